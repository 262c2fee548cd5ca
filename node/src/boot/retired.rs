//! The active process's table of the retired ones: it exchanges their reports and orders, and decides when each must end.

use parking_lot::Mutex;
use pontoon_health::Activity;
use pontoon_net::channel::{self, Channel, Outbox};
use pontoon_net::clock;
use pontoon_net::drain::Stage;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::peer::{self, UsageRows};
use pontoon_proto::reload::{self as pb, order::Order, report::Report};
use pontoon_proxy::{Active, Adoption, Load};
use pontoon_tunnel::{RetiredTunnels, WorkerPort};
use prost::Message as _;
use rustix::process::{Pid, Signal, kill_process};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The stages of a drain, by their numbers in a [`pb::Schedule`].
pub(super) const STAGES: [Stage; 4] = [
    Stage::Serving,
    Stage::Leaving,
    Stage::Draining,
    Stage::Stopped,
];

/// The number of processes that may be retired.
pub(super) const RETIRED_MAX: usize = 4;

/// How long after its deadline a process is killed.
const KILL_AFTER: Duration = Duration::from_secs(5);

/// How long a process may take to read its last orders from this one, or to exit after a stop.
const LAST_ORDERS_WITHIN: Duration = Duration::from_secs(1);

/// For how long a description of the processes is reused. It takes a pass over all calls.
const DESCRIPTION_VALID_FOR: Duration = Duration::from_secs(1);

/// The retired processes of this node, the oldest first.
#[derive(Default)]
pub(super) struct RetiredProcesses {
    list: Mutex<Vec<Arc<Process>>>,
    active: OnceLock<Active>,
    description: Mutex<Option<(Instant, Vec<peer::Process>)>>,
    /// Cancelled when the channels are passed to a successor.
    frozen: CancellationToken,
    tasks: TaskTracker,
}

struct Process {
    /// Without its connections and calls.
    record: pb::Process,
    schedule: Mutex<Schedule>,
    adoption: Adoption,
    orders: Outbox<pb::Order>,
    channel: Channel,
}

#[derive(Clone, Copy)]
struct Schedule {
    deadline: Instant,
    is_leaving: bool,
}

impl Schedule {
    fn left_ms(self) -> u64 {
        self.deadline
            .saturating_duration_since(clock::now())
            .as_millis() as u64
    }
}

impl Process {
    fn send_schedule(&self, node: Stage) {
        let schedule = *self.schedule.lock();
        let stage = if schedule.is_leaving {
            node.max(Stage::Draining)
        } else {
            node
        };
        let stage = STAGES
            .iter()
            .position(|known| *known == stage)
            .unwrap_or_default() as u32;
        self.orders.send(Order::Schedule(pb::Schedule {
            left_ms: schedule.left_ms(),
            stage,
            only_makes_room: schedule.is_leaving && node == Stage::Serving,
        }));
    }
}

impl RetiredProcesses {
    /// Takes over the processes of a snapshot, with their `channels`. It reads none of them before [`Self::start`].
    pub(super) fn adopt(
        &self,
        active: Active,
        port: &WorkerPort,
        snapshot: &pb::Snapshot,
        channels: Vec<OwnedFd>,
    ) -> io::Result<()> {
        let now = clock::now();
        active.balancer.inherit(
            &snapshot.leases,
            now.checked_sub(Duration::from_millis(snapshot.age_ms))
                .unwrap_or(now),
        );
        let mut list = Vec::new();
        let mut tunnels = Vec::new();
        for (process, channel) in snapshot.processes.iter().zip(channels) {
            let orders = Outbox::default();
            tunnels.push(RetiredTunnels::new(process, orders.clone()));
            let adoption = Adoption::new(&active, process, orders.clone());
            adoption.adopt_calls(process);
            list.push(Arc::new(Process {
                record: pb::Process {
                    connections: Vec::new(),
                    calls: Vec::new(),
                    build: process.build.clone(),
                    ..*process
                },
                schedule: Mutex::new(Schedule {
                    deadline: now + Duration::from_millis(process.left_ms),
                    is_leaving: process.is_leaving,
                }),
                adoption,
                orders,
                channel: Channel::new(channel)?,
            }));
        }
        port.adopt(tunnels);
        active.balancer.finish_inheriting();
        *self.list.lock() = list;
        self.active.get_or_init(|| active);
        Ok(())
    }

    /// Serves the processes, once this one is active.
    pub(super) fn start(self: &Arc<Self>, port: &Arc<WorkerPort>, activity: &Activity) {
        for process in self.processes() {
            let all = Arc::clone(self);
            let port = Arc::clone(port);
            let activity = activity.clone();
            let counted = self.tasks.token();
            tasks::spawn(Kind::Critical, "retired process", async move {
                if all
                    .frozen
                    .run_until_cancelled(all.serve(&process, &port, &activity))
                    .await
                    .is_some()
                {
                    tracing::info!(pid = process.record.pid, "a retired process has exited");
                    process.orders.close();
                    all.list
                        .lock()
                        .retain(|other| !Arc::ptr_eq(other, &process));
                    all.description.lock().take();
                }
                drop(counted);
            });
        }
    }

    fn processes(&self) -> Vec<Arc<Process>> {
        self.list.lock().clone()
    }

    fn stage(&self) -> Stage {
        self.active
            .get()
            .map_or(Stage::Serving, |active| active.draining.stage())
    }

    /// Returns when the process has exited.
    async fn serve(
        &self,
        process: &Process,
        port: &Arc<WorkerPort>,
        activity: &Activity,
    ) -> Option<()> {
        let mut draining = self.active.get()?.draining.clone();
        process.orders.send(Order::Reconnect(true));
        let read = async {
            while let Ok(Some((pb::Report { report }, mut sockets))) =
                process.channel.receive().await
            {
                match (report, sockets.pop()) {
                    (Some(Report::Usage(rows)), _) => activity
                        .traffic
                        .daily
                        .add_rows(&UsageRows::decode(rows).unwrap_or_default()),
                    (Some(Report::Resume(request)), Some(socket)) => channel::stream(socket)
                        .into_iter()
                        .for_each(|stream| port.resume_for_retired(request.clone(), stream)),
                    (Some(report), socket) => process.adoption.apply(report, socket),
                    (None, _) => {}
                }
            }
        };
        let write = async {
            // Its last reports may still be unread.
            let _closed = process.orders.write_to(&process.channel).await;
            std::future::pending().await
        };
        let follow_drain = async {
            loop {
                process.send_schedule(draining.stage());
                draining.changed().await;
            }
        };
        let enforce_deadline = async {
            loop {
                sleep_until(clock::now() + KILL_AFTER).await;
                if !process.record.is_parent
                    && process.schedule.lock().deadline + KILL_AFTER <= clock::now()
                {
                    tracing::warn!(
                        pid = process.record.pid,
                        "a retired process has missed its deadline: killing it"
                    );
                    let _or_gone = Pid::from_raw(process.record.pid as i32)
                        .map(|pid| kill_process(pid, Signal::KILL));
                }
            }
        };
        tokio::select! {
            () = read => Some(()),
            never = write => never,
            never = follow_drain => never,
            never = enforce_deadline => never,
        }
    }

    /// Makes every process end within this time. Returns their number.
    pub(super) fn shorten(&self, within: Duration) -> usize {
        let processes = self.processes();
        for process in &processes {
            let mut schedule = process.schedule.lock();
            schedule.deadline = schedule.deadline.min(clock::now() + within);
            drop(schedule);
            process.send_schedule(self.stage());
        }
        self.description.lock().take();
        processes.len()
    }

    /// The releases of the processes.
    pub(super) fn releases(&self) -> Vec<u32> {
        self.processes()
            .iter()
            .map(|process| process.record.release)
            .collect()
    }

    /// Makes room for one more process. Returns false if all have a stream or a pin.
    pub(super) async fn make_room(&self) -> bool {
        let mut staying = self.processes();
        staying.retain(|process| !process.schedule.lock().is_leaving);
        if staying.len() < RETIRED_MAX {
            return true;
        }
        for process in staying {
            if !process.adoption.is_needed().await {
                process.schedule.lock().is_leaving = true;
                process.send_schedule(self.stage());
                return true;
            }
        }
        false
    }

    /// Stops reading the channels, so that a successor can.
    pub(super) async fn freeze(&self) {
        self.frozen.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        for process in self.processes() {
            let _or_stuck =
                timeout(LAST_ORDERS_WITHIN, process.orders.flush(&process.channel)).await;
        }
    }

    /// Adds the processes to a snapshot, each with at most `within` to live, and returns their channels.
    pub(super) fn snapshot(
        &self,
        within: Duration,
        snapshot: &mut pb::Snapshot,
    ) -> io::Result<Vec<OwnedFd>> {
        let add = |process: &Arc<Process>| {
            let schedule = *process.schedule.lock();
            let left_ms = schedule.left_ms().min(within.as_millis() as u64);
            let mut record = pb::Process {
                left_ms,
                is_leaving: schedule.is_leaving,
                ..process.record.clone()
            };
            process.adoption.snapshot(&mut record);
            snapshot.processes.push(record);
            process.orders.close();
            process.channel.socket()
        };
        self.processes().iter().map(add).collect()
    }

    /// Forgets the processes, once a successor has them.
    pub(super) fn clear(&self) {
        self.list.lock().clear();
    }

    /// After a stop, waits briefly for the processes' exits, and so for their last reports.
    pub(super) async fn await_exits(&self) {
        let deadline = clock::now() + LAST_ORDERS_WITHIN;
        while !self.list.lock().is_empty() && clock::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// All processes of the node, the active one first; empty if none is retired.
    pub(super) fn describe(&self) -> Vec<peer::Process> {
        let processes = self.processes();
        let Some(active) = self.active.get().filter(|_| !processes.is_empty()) else {
            return Vec::new();
        };
        let mut description = self.description.lock();
        description.take_if(|(at, _)| at.elapsed() >= DESCRIPTION_VALID_FOR);
        let row = |role: &str, pid, build: &str, load: Load, left_ms| peer::Process {
            pid,
            role: role.to_owned(),
            build: build.to_owned(),
            connections: load.connections,
            calls: load.calls,
            users: load.users,
            left_ms,
        };
        let describe = || {
            let own = row(
                "active",
                std::process::id(),
                crate::version::text(),
                active.load(),
                0,
            );
            let retired = processes.iter().rev().map(|one| {
                row(
                    if one.record.is_parent {
                        "retired, parent"
                    } else {
                        "retired"
                    },
                    one.record.pid,
                    &one.record.build,
                    one.adoption.load(),
                    one.schedule.lock().left_ms(),
                )
            });
            (clock::now(), std::iter::once(own).chain(retired).collect())
        };
        description.get_or_insert_with(describe).1.clone()
    }
}
