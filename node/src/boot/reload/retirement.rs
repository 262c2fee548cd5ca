//! The rest of a process's life once it has released the node: it waits for its successor, and then serves its remaining connections.

use super::Lineage;
use super::launch::Successor;
use super::predecessor::START_TIMEOUT;
use super::request::{self, Handover};
use crate::boot::clients;
use crate::boot::error::Error;
use crate::boot::parts::Parts;
use crate::boot::retired::STAGES;
use crate::boot::stops::Stops;
use futures::FutureExt as _;
use pontoon_net::channel::{self, Channel, Outbox};
use pontoon_net::drain::Stage;
use pontoon_net::{clock, duration};
use pontoon_proto::reload::{
    self as pb, Reply, order::Order, reply::Result as Outcome, report::Report,
};
use pontoon_proxy::{Active, Retirement};
use prost::Message as _;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::time::{Instant, interval, timeout};

/// How long before its deadline a process asks its clients to leave, if it has twice that time.
const GOAWAY_AHEAD: Duration = Duration::from_secs(30);

/// How long the connections of an ending process may take to close, and then its tunnels.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a successor that is not ready in time may take to report why.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the old binary may take to serve again. Nothing else is left to try.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(300);

/// How often the process checks its work and its deadline.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A process that has released the node, and whose successor has not started yet.
pub struct Retiring {
    pub(super) parts: Parts,
    pub(super) active: Active,
    pub(super) retirement: Retirement,
    pub(super) handover: Handover,
    pub(super) lineage: Lineage,
    pub(super) stops: Stops,
    pub(super) snapshot: pb::Snapshot,
    pub(super) taken_at: Instant,
    /// The active process's ends of the channels of the snapshot's processes.
    pub(super) channels: Vec<OwnedFd>,
    /// This process's end of its own.
    pub(super) channel: OwnedFd,
    pub(super) reports: Outbox<pb::Report>,
}

impl Retiring {
    /// Runs until this process may exit, and returns its exit code. The runtime that has run the node must be gone.
    ///
    /// # Errors
    /// If no process has taken over, so that a supervisor must restart the node.
    pub async fn run(self) -> Result<u8, Error> {
        let failed = |error: io::Error| Error::Start(format!("the reload has failed: {error}"));
        let Self {
            parts,
            active,
            retirement,
            handover,
            lineage,
            mut stops,
            mut snapshot,
            taken_at,
            channels,
            channel,
            reports,
        } = self;
        let Handover {
            mut successor,
            command,
            deadline,
        } = handover;
        let mut command = command.and_then(|socket| channel::stream(socket).ok());
        let mut respond = async |reply: Reply| {
            if let Some(command) = &mut command {
                request::respond(command, &reply).await;
            }
        };
        parts.cluster.identity().release().map_err(failed)?;
        snapshot.age_ms = taken_at.elapsed().as_millis() as u64;
        let failure = successor
            .start(&snapshot, &channels, START_TIMEOUT + REPORT_TIMEOUT)
            .await
            .err();
        if let Some(failure) = &failure {
            tracing::warn!(
                "reload: {}; starting the binary from before the reload, with its settings",
                failure.text
            );
            let fallback = async {
                let mut fallback = Successor::check(&lineage, &parts.sockets, true).await?;
                snapshot.age_ms = taken_at.elapsed().as_millis() as u64;
                fallback
                    .start(&snapshot, &channels, FALLBACK_TIMEOUT)
                    .await
                    .map(|()| fallback)
            };
            successor = match fallback.await {
                Ok(fallback) => fallback,
                Err(again) => {
                    let text = format!(
                        "{}\nThe binary from before the reload has failed to start too, so the node exits: {}",
                        failure.text, again.text
                    );
                    respond(Reply::new(Outcome::Failed, &text)).await;
                    return Err(Error::Start(text));
                }
            };
        }

        let pid = successor.pid();
        let checked = successor.checked.clone();
        lineage.parent.announce(pid).map_err(failed)?;
        // The parent forwards its own.
        let is_stopping =
            !lineage.parent.is_first_process() && stops.next().now_or_never().is_some();
        let (child, serves) = successor.commit(is_stopping).await;
        drop(channels);
        clients::serve_backlog(&parts, &active, &checked.unused);
        parts.sockets.retain(|_| false);

        let own = snapshot.processes.pop().unwrap_or_default();
        drop(snapshot);

        let report = async {
            let serves = serves.await;
            retirement.commit();
            let reply = match (serves, failure) {
                (true, None) => {
                    Reply::new(Outcome::Reloaded, success(pid, &checked, &own, deadline))
                }
                (true, Some(failure)) => Reply {
                    text: format!(
                        "{}\nThe binary from before the reload serves again, with its settings. A restart would use the \
                         installed files, so first correct them, or install that binary again.",
                        failure.text
                    ),
                    ..failure
                },
                (false, _) => Reply::new(
                    Outcome::Failed,
                    "the new process has exited after the handover: see the node's log",
                ),
            };
            respond(reply).await;
        };
        // The parent reaps its own children.
        let child = child.filter(|_| !lineage.parent.is_first_process());
        let retired = Retired {
            parts: &parts,
            retirement: &retirement,
            reports,
            schedule: Schedule::new(deadline),
            child,
        };
        let life = async {
            let channel = Channel::new(channel)?;
            tokio::join!(report, retired.serve(channel));
            io::Result::Ok(())
        };
        let Some(mut parent) = lineage.parent.into_parent(stops) else {
            return life.await.map(|()| 0).map_err(failed);
        };
        if lineage.options.exit_with_stdin {
            pontoon_net::shutdown::exit_with_stdin();
        }
        tokio::select! {
            biased;
            code = parent.run() => return code.map_err(failed),
            ended = life => ended.map_err(failed)?,
        }
        if let Err(error) = parent.shrink(lineage.options.exit_with_stdin).await {
            tracing::warn!(%error, "the node's first process can't free its memory");
        }
        parent.run().await.map_err(failed)
    }
}

fn success(pid: u32, successor: &pb::Checked, own: &pb::Process, deadline: Duration) -> String {
    let mut text = format!("The node runs {} now, as process {pid}.", successor.build);
    if !own.connections.is_empty() {
        text += &format!(
            " The old process keeps its connections until they close, for at most {} (connections: {}, calls: {}).",
            duration::show(deadline.as_millis() as u64),
            own.connections.len(),
            own.calls.len()
        );
    }
    successor
        .warnings
        .iter()
        .fold(text, |text, warning| format!("{text}\nwarning: {warning}"))
}

/// The times at which a retired process ends its work.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    goaway_at: Instant,
    deadline: Instant,
    /// The stage that the active process has ordered.
    ordered: Stage,
}

impl Schedule {
    fn new(left: Duration) -> Self {
        let deadline = clock::now() + left;
        Self {
            goaway_at: deadline - GOAWAY_AHEAD.min(left / 2),
            deadline,
            ordered: Stage::Serving,
        }
    }

    /// The times never move back.
    fn update(&mut self, order: &pb::Schedule) {
        let new = Self::new(Duration::from_millis(order.left_ms));
        self.goaway_at = self.goaway_at.min(new.goaway_at);
        self.deadline = self.deadline.min(new.deadline);
        self.ordered = STAGES
            .get(if order.only_makes_room {
                0
            } else {
                order.stage as usize
            })
            .copied()
            .unwrap_or(Stage::Stopped);
    }

    fn stage(&self, now: Instant) -> Stage {
        let own = if now >= self.deadline {
            Stage::Stopped
        } else if now >= self.goaway_at {
            Stage::Draining
        } else {
            Stage::Serving
        };
        own.max(self.ordered)
    }
}

struct Retired<'a> {
    parts: &'a Parts,
    retirement: &'a Retirement,
    reports: Outbox<pb::Report>,
    schedule: Schedule,
    /// The successor, unless the parent reaps it.
    child: Option<std::process::Child>,
}

impl Retired<'_> {
    /// Returns once this process has no more work, or the active one has exited.
    async fn serve(mut self, channel: Channel) {
        let parts = self.parts;
        let stages = parts.drain.stages();
        let mut checks = interval(CHECK_INTERVAL);
        checks.reset();
        let mut ending_since = None;
        let mut actives = 0;
        loop {
            tokio::select! {
                biased;
                _ = checks.tick() => {}
                _closed = self.reports.write_to(&channel) => return,
                received = channel.receive() => {
                    let Ok(Some((pb::Order { order }, mut sockets))) = received else { return };
                    let Some(order) = order else { continue };
                    self.retirement.obey(&order);
                    parts.upstream.obey(&order, sockets.pop().and_then(|socket| channel::stream(socket).ok()));
                    actives += u32::from(matches!(order, Order::Reconnect(_)));
                    let Order::Schedule(schedule) = order else { continue };
                    self.schedule.update(&schedule);
                }
            }
            let now = clock::now();
            let stage = self.schedule.stage(now);
            if stage < stages.stage() && self.schedule.deadline > now {
                stages.resume();
            }
            stages.enter(stage);
            // Only the parent may see the exit status of an active process.
            if actives > 1 {
                self.child
                    .take_if(|child| matches!(child.try_wait(), Ok(Some(_))));
            }
            self.report_usage();
            let is_idle = self.retirement.is_idle();
            ending_since = ending_since
                .or(Some(now))
                .filter(|_| is_idle || stage == Stage::Stopped);
            if is_idle && parts.metrics.worker_connections_active.get() == 0
                || ending_since.is_some_and(|since| now >= since + CLOSE_TIMEOUT)
            {
                break;
            }
        }
        if !self.retirement.is_idle() {
            tracing::warn!(
                calls = parts.counters.calls.get(),
                "a retired process ends: aborting its calls in flight"
            );
        }
        self.report_usage();
        let _or_gone = timeout(CLOSE_TIMEOUT, self.reports.flush(&channel)).await;
    }

    fn report_usage(&self) {
        if let Some(rows) = self.parts.activity.traffic.daily.take_rows() {
            self.reports
                .send(Report::Usage(rows.encode_to_vec().into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn o_rld_4_clients_are_asked_to_leave_before_the_deadline_which_only_moves_closer() {
        let seconds = Duration::from_secs;
        let began = clock::now();
        let mut schedule = Schedule::new(seconds(3_600));
        let stages = |schedule: Schedule, times: [u64; 3]| {
            times.map(|time| schedule.stage(began + seconds(time)))
        };
        let in_order = [Stage::Serving, Stage::Draining, Stage::Stopped];
        assert_eq!(stages(schedule, [3_569, 3_570, 3_600]), in_order);

        schedule.update(&pb::Schedule {
            left_ms: 10_000,
            stage: 0,
            only_makes_room: false,
        });
        assert_eq!(stages(schedule, [4, 5, 10]), in_order);
        schedule.update(&pb::Schedule {
            left_ms: 99_000,
            stage: 2,
            only_makes_room: false,
        });
        assert_eq!(
            stages(schedule, [0, 5, 10]),
            [Stage::Draining, Stage::Draining, Stage::Stopped]
        );
        schedule.update(&pb::Schedule {
            left_ms: 99_000,
            stage: 0,
            only_makes_room: false,
        });
        assert_eq!(stages(schedule, [4, 5, 10]), in_order);
    }
}
