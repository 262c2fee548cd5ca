//! Drains a node, on an operator's command or on SIGTERM. An operator's drain leaves the process running, and can be
//! cancelled.
//!
//! ```text
//! Serving ──drain──▶ Draining ──nothing left, or the deadline──▶ Drained
//!    ▲                  │                                           │
//!    └──────undrain─────┴─────────────────undrain───────────────────┘
//! ```
//!
//! A draining node immediately reports that it is not ready, asks its sidecars to attach elsewhere, and transfers its
//! leaderships. It closes its client ports and sends GOAWAY only after load balancers have had time to notice.
//! Otherwise they would route new and reconnecting clients to a closed port. At the deadline the remaining calls are
//! aborted, and the node reports that it is drained, with `cut` set.
//!
//! While no other node is both ready and not stopping, clients have nowhere to go. So after SIGTERM the node then serves until no call
//! is in flight, even if its drain has begun.

use pontoon_net::clock;
use pontoon_net::drain::{Drain, DrainControl, Stage};
use pontoon_proto::id::WorkerId;
use pontoon_proto::peer::NodeState;
use pontoon_proto::peer::node_state;
use pontoon_raft::cluster::Cluster;
use pontoon_tunnel::WorkerPort;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// How often a drain checks the remaining work.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The same for a stopping node that still serves, which waits for a gap between calls.
const IDLE_CHECK_EVERY: Duration = Duration::from_millis(10);

/// How long that node keeps serving for the first requests of new connections. Clients that only connect can't delay it further.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long that node waits for its clients to close their connections. It rejects new ones meanwhile.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the drain is announced again, because sidecars and groups can appear during it.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// A node's remaining work. A drain waits for it, and reports it as progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Work {
    /// Client calls in flight, except those of silent clients.
    pub(super) calls: u64,
    /// Client connections.
    pub(super) connections: u64,
    /// Those whose first request is expected.
    pub(super) new_connections: u64,
    /// Sessions of those connections.
    pub(super) sessions: u64,
    /// Tunnels to workers.
    pub(super) tunnels: u64,
    /// Tunnels that it relays for other nodes.
    pub(super) relays: u64,
    /// Groups that it leads.
    pub(super) groups_led: u64,
    /// Control streams of sidecars.
    pub(super) sidecars: u64,
    /// Control streams of sidecars that are attached to no other node.
    pub(super) sidecars_only_here: u64,
}

impl std::fmt::Display for Work {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} calls, {} connections, {} sessions, {} tunnels, {} relays, {} groups led, {} sidecars ({} only here)",
            self.calls,
            self.connections,
            self.sessions,
            self.tunnels,
            self.relays,
            self.groups_led,
            self.sidecars,
            self.sidecars_only_here
        )
    }
}

impl Work {
    /// Whether the process can exit without disruption. Control streams and parked tunnels don't count: they stay until
    /// the exit, and a session's next call gets a new tunnel.
    fn is_done(self) -> bool {
        self.is_idle() && self.groups_led == 0 && self.sidecars_only_here == 0
    }

    /// Whether no call is in flight, local or relayed, and no client is connected that could start one.
    pub(super) fn is_idle(self) -> bool {
        self.has_no_calls() && self.connections == 0
    }

    fn has_no_calls(self) -> bool {
        self.calls == 0 && self.relays == 0
    }
}

/// The state of a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Serving,
    /// Clients are sent away at `from`, and `by` is the deadline.
    Draining {
        from: Instant,
        by: Instant,
    },
    Drained {
        timed_out: bool,
    },
}

impl Progress {
    /// Starts a drain, or changes its deadline. Has no effect on a drained node.
    fn drain(self, from: Instant, by: Instant) -> Progress {
        match self {
            Progress::Serving => Progress::Draining { from, by },
            // Load balancers that have noticed the drain need no second notice period.
            Progress::Draining { from: begun, .. } => Progress::Draining {
                from: begun.min(from),
                by,
            },
            drained @ Progress::Drained { .. } => drained,
        }
    }

    /// Finishes the drain if the work is done or the deadline has passed.
    fn advance(self, now: Instant, work: Work) -> Progress {
        match self {
            Progress::Draining { from, .. } if now >= from && work.is_done() => {
                Progress::Drained { timed_out: false }
            }
            Progress::Draining { by, .. } if now >= by => Progress::Drained { timed_out: true },
            same => same,
        }
    }
}

/// Counts the open work.
pub(super) type Count = Arc<dyn Fn() -> Work + Send + Sync>;

/// Starts and cancels a node's drain. Clones share the state.
#[derive(Clone)]
pub(super) struct DrainHandle(Arc<Inner>);

struct Inner {
    drain: Drain,
    progress: watch::Sender<Progress>,
    /// The process is shutting down.
    ending: AtomicBool,
    /// The drain is an operator's or the final one, so it continues without other nodes.
    is_required: AtomicBool,
    cluster: Cluster,
    port: Arc<WorkerPort>,
    count: Count,
    /// How long load balancers take to notice that the node is not ready.
    notice: Duration,
    /// The further time for which browsers may keep this node's address. Only an operator's drain waits for it.
    browser_notice: BrowserNotice,
}

/// Returns that time for a drain that begins now.
pub(super) type BrowserNotice = Box<dyn Fn() -> Duration + Send + Sync>;

impl DrainHandle {
    pub(super) fn new(
        cluster: Cluster,
        port: Arc<WorkerPort>,
        count: Count,
        notice: Duration,
        browser_notice: BrowserNotice,
    ) -> DrainHandle {
        DrainHandle(Arc::new(Inner {
            drain: Drain::default(),
            progress: watch::Sender::new(Progress::Serving),
            ending: AtomicBool::new(false),
            is_required: AtomicBool::new(false),
            cluster,
            port,
            count,
            notice,
            browser_notice,
        }))
    }

    /// Broadcasts the stage of the drain to the node's components.
    pub(super) fn stages(&self) -> &Drain {
        &self.0.drain
    }

    /// Counts the open work.
    pub(super) fn work(&self) -> Work {
        (self.0.count)()
    }

    /// Whether the node is drained.
    pub(super) fn is_drained(&self) -> bool {
        matches!(*self.0.progress.borrow(), Progress::Drained { .. })
    }

    /// Starts a drain, or changes its deadline. The notice period takes at most half of `within`; the rest is for
    /// calls.
    fn begin(&self, within: Duration) {
        self.0.is_required.store(true, Ordering::Release);
        let extended = self.0.notice + (self.0.browser_notice)();
        let notice = if extended <= within / 2 {
            extended
        } else {
            self.0.notice.min(within / 2)
        };
        self.begin_after(notice, within);
    }

    /// Like `begin`, but sends clients away after `notice`.
    fn begin_after(&self, notice: Duration, within: Duration) {
        let now = clock::now();
        self.0
            .progress
            .send_modify(|progress| *progress = progress.drain(now + notice, now + within));
        // The progress is updated first: a stage is never entered for a drained node.
        self.0.drain.enter(Stage::Leaving);
        self.send_clients_away();
        self.announce();
        let after = if notice.is_zero() {
            String::new()
        } else {
            format!(" after {notice:?}")
        };
        tracing::info!("draining: no new connections{after}; calls may finish within {within:?}");
    }

    /// Closes the client ports and asks connected clients to leave, if the notice period is over.
    fn send_clients_away(&self) {
        // The drain can't be cancelled while this is borrowed.
        let progress = self.0.progress.borrow();
        let due = match *progress {
            Progress::Serving => false,
            Progress::Draining { from, .. } => clock::now() >= from,
            Progress::Drained { .. } => true,
        };
        if due {
            self.0.drain.enter(Stage::Draining);
        }
    }

    /// Starts a drain with this deadline unless one is in progress. `None` cancels it, unless it has another cause by then.
    pub(super) fn set_handover(&self, within: Option<Duration>) {
        let has_other_cause =
            self.0.is_required.load(Ordering::Acquire) || self.0.ending.load(Ordering::Acquire);
        match within {
            _ if has_other_cause => {}
            Some(within) if self.is_serving() => self.begin_after(self.0.notice, within),
            Some(_) => {}
            None => self.resume(),
        }
    }

    /// Starts the final drain before exit, which can't be cancelled. Returns its deadline once clients are being sent
    /// away; they have `grace` from then on. A drain in progress keeps its deadline, unless `may_shorten` and the new
    /// one is earlier.
    pub(super) async fn begin_final(&self, grace: Duration, may_shorten: bool) -> Instant {
        self.mark_stopping();
        self.0.is_required.store(true, Ordering::Release);
        let now = clock::now();
        let usual = self.0.notice + grace;
        let within = match *self.0.progress.borrow() {
            Progress::Draining { by, .. } if may_shorten => {
                by.saturating_duration_since(now).min(usual)
            }
            Progress::Draining { by, .. } => by.saturating_duration_since(now),
            Progress::Serving | Progress::Drained { .. } => usual,
        };
        self.begin_until(now + within).await;
        now + within
    }

    /// Notifies the other nodes that this one won't take their clients.
    pub(super) fn mark_stopping(&self) {
        self.0.ending.store(true, Ordering::Release);
    }

    /// Starts a drain with this deadline, and returns once clients are being sent away.
    pub(super) async fn begin_until(&self, deadline: Instant) {
        let within = deadline.saturating_duration_since(clock::now());
        self.begin_after(self.0.notice.min(within), within);
        self.0.drain.listener().reached(Stage::Draining).await;
    }

    /// Cancels the drain of [`Self::begin_until`]. Returns false if it must continue, or has nothing left to wait for.
    pub(super) fn serve_again(&self) -> bool {
        let may_serve = !self.0.is_required.load(Ordering::Acquire) && !self.work().is_idle();
        if may_serve {
            self.resume();
        }
        may_serve
    }

    /// The drain before the process ends, if no other node could take its clients: it stays ready until no call is in flight.
    pub(super) async fn serve_until_idle(&self) {
        tracing::info!(
            "stopping: no other node can take its clients, so this one serves until no call is in flight"
        );
        let until = async |is_done: fn(Work) -> bool| {
            while !is_done(self.work()) {
                tokio::time::sleep(IDLE_CHECK_EVERY).await;
            }
        };
        loop {
            until(Work::has_no_calls).await;
            let expects_none = |work: Work| work.has_no_calls() && work.new_connections == 0;
            let _or_mute = timeout(FIRST_CALL_TIMEOUT, until(expects_none)).await;
            until(Work::has_no_calls).await;
            self.0.drain.enter(Stage::Draining);
            let _or_dead = timeout(CLOSE_TIMEOUT, until(Work::is_idle)).await;
            if self.work().has_no_calls() {
                return;
            }
            // A long call raced with the GOAWAY. An operator's drain stays in force.
            if self.is_serving() {
                self.0.drain.resume();
            }
        }
    }

    /// Whether no drain has begun.
    pub(super) fn is_serving(&self) -> bool {
        *self.0.progress.borrow() == Progress::Serving
    }

    /// Whether it is neither drained nor stopping.
    pub(super) fn is_in_service(&self) -> bool {
        self.is_serving() && !self.0.ending.load(Ordering::Acquire)
    }

    /// Cancels the drain.
    ///
    /// # Errors
    /// If the process is shutting down.
    fn cancel(&self) -> Result<(), String> {
        if self.0.ending.load(Ordering::Acquire) {
            return Err(
                "this node is shutting down, which can't be cancelled: restart it afterwards"
                    .to_owned(),
            );
        }
        self.resume();
        Ok(())
    }

    fn resume(&self) {
        self.0.is_required.store(false, Ordering::Release);
        if self.0.progress.send_replace(Progress::Serving) != Progress::Serving {
            self.0.cluster.set_leaving(false);
            self.0.port.set_draining(false);
            self.0.drain.resume();
            tracing::info!("serving again: the drain was cancelled");
        }
    }

    fn announce(&self) {
        self.0.cluster.set_leaving(true);
        self.0.port.set_draining(true);
    }

    /// Drives the drain's state machine. Never returns.
    pub(super) async fn watch(self) {
        let mut progress = self.0.progress.subscribe();
        let mut told = clock::now();
        loop {
            if *progress.borrow_and_update() == Progress::Serving {
                let _never = progress.changed().await;
                told = clock::now();
                continue;
            }
            if told.elapsed() >= ANNOUNCE_INTERVAL {
                told = clock::now();
                self.announce();
            }
            self.send_clients_away();
            let now = clock::now();
            let work = self.work();
            let moved = self.0.progress.send_if_modified(|progress| {
                let next = progress.advance(now, work);
                std::mem::replace(progress, next) != next
            });
            match *self.0.progress.borrow() {
                Progress::Drained { timed_out: false } if moved => {
                    tracing::info!("drained: no work is left on this node");
                }
                Progress::Drained { timed_out: true } if moved => {
                    tracing::warn!(
                        %work,
                        "drained: the deadline has passed with work left; any calls in flight are aborted"
                    );
                    self.0.drain.enter(Stage::Stopped);
                }
                _ => {}
            }
            tokio::select! {
                _ = progress.changed() => {}
                () = tokio::time::sleep(CHECK_EVERY) => {}
            }
        }
    }

    /// The node's state, without the fields that `switch` adds.
    fn state(&self) -> NodeState {
        let progress = *self.0.progress.borrow();
        let work = self.work();
        let (stage, left, timed_out) = match progress {
            Progress::Serving => (node_state::Stage::Serving, Duration::ZERO, false),
            Progress::Draining { by, .. } => {
                let left = by.saturating_duration_since(clock::now());
                (node_state::Stage::Draining, left, false)
            }
            Progress::Drained { timed_out } => {
                (node_state::Stage::Drained, Duration::ZERO, timed_out)
            }
        };
        NodeState {
            ready: false,
            stopping: self.0.ending.load(Ordering::Acquire),
            stage: stage.into(),
            drain_left_ms: left.as_millis() as u64,
            cut: timed_out,
            calls: work.calls,
            connections: work.connections,
            sessions: work.sessions,
            tunnels: work.tunnels,
            relays: work.relays,
            groups_led: work.groups_led,
            sidecars: work.sidecars,
            sidecars_only_here: work.sidecars_only_here,
            build: env!("CARGO_PKG_VERSION").to_owned(),
            ..NodeState::default()
        }
    }

    /// Returns the handle through which other components drain the node and read its state. `complete` adds to that state
    /// what the drain doesn't know.
    pub(super) fn switch(
        &self,
        complete: impl Fn(NodeState) -> NodeState + Send + Sync + 'static,
    ) -> DrainControl {
        let asked = self.clone();
        let told = self.clone();
        DrainControl {
            state: Arc::new(move || complete(asked.state())),
            drain: Arc::new(move |within| match within {
                Some(within) => {
                    told.begin(within);
                    Ok(())
                }
                None => told.cancel(),
            }),
        }
    }
}

/// The sidecars that are attached here and nowhere else.
pub(super) fn sidecars_only_here(cluster: &Cluster, port: &WorkerPort) -> Vec<WorkerId> {
    let here = cluster.at().node;
    let mut attached = port.sidecars.workers();
    let states = cluster.local_directories();
    attached.retain(|id| {
        let known = states
            .iter()
            .find_map(|state| Some((state, state.worker(*id)?)));
        known.is_some_and(|(state, worker)| state.attached(worker).all(|at| at.node == here))
    });
    attached
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITHIN: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn o_drn_1_drain_ends_when_idle_or_aborts_at_its_deadline() {
        let now = clock::now();
        let draining = Progress::Serving.drain(now, now + WITHIN);
        let one = Work {
            calls: 1,
            ..Work::default()
        };
        assert_eq!(draining.advance(now, one), draining);
        let done = draining.advance(now, Work::default());
        assert_eq!(done, Progress::Drained { timed_out: false });
        let cut = draining.advance(now + WITHIN, one);
        assert_eq!(cut, Progress::Drained { timed_out: true });
        assert_eq!(done.advance(now + WITHIN, one), done, "it stays so");
    }

    #[tokio::test]
    async fn o_drn_1_the_last_deadline_counts_and_a_drained_node_has_none() {
        let now = clock::now();
        let draining = Progress::Serving.drain(now, now + WITHIN);
        let sooner = draining.drain(now, now);
        assert_eq!(sooner, Progress::Draining { from: now, by: now });
        let drained = Progress::Drained { timed_out: true };
        assert_eq!(drained.drain(now, now + WITHIN), drained);
    }

    #[tokio::test]
    async fn a_drain_waits_until_load_balancers_have_noticed_and_only_once() {
        let now = clock::now();
        let noticed = now + WITHIN / 2;
        let draining = Progress::Serving.drain(noticed, now + WITHIN);
        assert_eq!(draining.advance(now, Work::default()), draining);
        let done = Progress::Drained { timed_out: false };
        assert_eq!(draining.advance(noticed, Work::default()), done);
        let again = draining.drain(noticed + WITHIN, now + 3 * WITHIN);
        assert_eq!(again.advance(noticed, Work::default()), done);
    }

    #[test]
    fn drain_waits_for_each_kind_of_blocking_work() {
        let keeps: [fn(&mut Work); 5] = [
            |work| work.calls = 1,
            |work| work.connections = 1,
            |work| work.relays = 1,
            |work| work.groups_led = 1,
            |work| work.sidecars_only_here = 1,
        ];
        for keep in keeps {
            let mut work = Work::default();
            keep(&mut work);
            assert!(!work.is_done(), "{work:?}");
        }
        let stays = Work {
            sessions: 1,
            tunnels: 1,
            sidecars: 1,
            ..Work::default()
        };
        assert!(stays.is_done());
    }
}
