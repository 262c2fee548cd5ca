//! Runs an attached sidecar's control stream: sends pings, handles its reports, and ends the sessions that it must release.
//!
//! The sidecar's status is level-triggered: it is compared with the replica periodically, not proposed once. So a lost proposal
//! is repeated, and one node's outdated proposal is corrected within [`SYNC_INTERVAL`].

mod departure;
mod held;
mod record;
mod saves;

use super::directories::is_bound;
use super::heartbeat::Heartbeat;
use super::hello::{AcceptedHello, Rejection};
use super::key_watch::KeyWatch;
use super::models::ModelWatch;
use super::sidecars::{Registration, Report, Sender, try_send};
use super::{WorkerPort, propose};
use crate::history::WorkerLabel;
use crate::timeouts;
use futures::future::OptionFuture;
use pontoon_health::WorkerHealth;
use pontoon_net::on_wake::OnWake;
use pontoon_net::{clock, tasks};
use pontoon_proto::connect::printable;
use pontoon_proto::id::{NodeBoot, RequestId};
use pontoon_proto::peer::pass_reply::Outcome;
use pontoon_proto::worker::refused::Reason;
use pontoon_proto::worker::sidecar_message::Message;
use pontoon_proto::worker::{
    DialFailed, Draining, HeldSession, NodeAddress, NodeList, OnlyWorker, OpenTunnel, Ping,
    SessionEnded, SidecarMessage, Succession, node_message,
};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Command, DrainReason, EndReason};
use pontoon_raft::wakes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::{Status, Streaming};

/// How often the sidecar's status is compared with the replica.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum time between proposals of a sidecar's status. A change in between waits for the next comparison, which limits
/// the proposals in flight.
const PROPOSE_INTERVAL: Duration = Duration::from_secs(1);

/// How often the attach itself is checked, and the node list sent if it changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The delay before an attach without a response is proposed again.
const ATTACH_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The delay before a worker whose last open got no tunnel is probed. A probe only tests the path to this node, so an immediate
/// one would hide that another node is unreachable.
const PROBE_DELAY: Duration = Duration::from_secs(30);

/// The delay of the detach after this node closed a stream for its key. It may be the sidecar's only one, and the worker must
/// not be lost while the sidecar reconnects.
const REKEY_DETACH_DELAY: Duration = Duration::from_secs(5);

/// The reason why a control stream closed (K-CLS-1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamEnd {
    NodeStopping,
    /// The sidecar closed it cleanly.
    SidecarClosed,
    /// A ping timed out.
    Unresponsive,
    /// The connection failed.
    Broken,
    /// The sidecar opened another stream to this node, because it suspected this one.
    Replaced,
    /// The sidecar exits, and its worker keeps running.
    SidecarStopped,
    /// The sidecar violated the protocol.
    SecondHello,
    /// The sidecar reported that its worker is dead.
    WorkerDead,
    /// Its worker key is revoked or expired: the sidecar must reconnect with its current key.
    KeyInvalid,
    /// This node rejected the sidecar, and sent the reason.
    Rejected,
}

impl StreamEnd {
    /// The label in logs and in the admin API.
    fn label(self) -> &'static str {
        match self {
            StreamEnd::NodeStopping => "node_stopping",
            StreamEnd::SidecarClosed => "sidecar_closed",
            StreamEnd::Unresponsive => "silent",
            StreamEnd::Broken => "broken",
            StreamEnd::Replaced => "replaced",
            StreamEnd::SidecarStopped => "sidecar_stopped",
            StreamEnd::SecondHello => "second_hello",
            StreamEnd::WorkerDead => "worker_dead",
            StreamEnd::KeyInvalid => "key_invalid",
            StreamEnd::Rejected => "refused",
        }
    }
}

/// A control stream after its hello.
pub(super) struct Control<'a> {
    port: &'a Arc<WorkerPort>,
    pub(super) hello: AcceptedHello,
    sender: Sender,
    pub(super) registration: Registration<'a>,

    key: KeyWatch,
    models: ModelWatch,
    saves: saves::Reported,
    /// The boot epoch under which the attach was last proposed.
    attached: Option<NodeBoot>,
    /// The sidecar was welcomed without the directory's reply.
    is_unconfirmed: bool,
    /// The worker is in this node's table of stateless workers.
    is_published: bool,
    began: Instant,
    /// The stale sessions that the sidecar must release before its attach.
    pub(super) unreleased: BTreeSet<RequestId>,
    /// When the last message arrived.
    received: Instant,
    heartbeat: Heartbeat,
    /// The sidecar's count, from its last pong.
    resumed_tunnels: u64,
    /// When the measurements were last proposed.
    updated: Option<Instant>,
    /// Why the stream has ended. A message that arrived before the attach may set this.
    pub(super) end: Option<StreamEnd>,
    /// The cause of the worker's death, if the sidecar has reported it.
    death: String,
    /// That death is a stop of the sidecar.
    was_stopped: bool,
    /// The drain reasons as the sidecar wants them.
    drains: BTreeMap<DrainReason, bool>,
    /// With `--recycle`, the process has got its session, and the sidecar is not stopping.
    is_used: bool,
    /// The directory counts the process as spent, but the sidecar has reported no session or stop.
    may_be_unspent: bool,
    /// When a drain reason was last proposed.
    proposed: Option<Instant>,
    /// The node list that the sidecar has.
    nodes: Vec<NodeAddress>,
    /// When this stream first saw that the worker's tunnels fail, or last probed it.
    failing_since: Option<Instant>,
    probe: Option<JoinHandle<()>>,
    /// The read that verifies the sidecar's sessions.
    verifying: Option<JoinHandle<()>>,
    /// The sidecar reports that `/health` fails.
    is_unhealthy: bool,
    /// Set once the sidecar has reported that or a canary, or the worker has been in doubt.
    health: Option<Arc<WorkerHealth>>,
}

impl Drop for Control<'_> {
    /// Proposes the detach however the stream ended, even by a panic.
    fn drop(&mut self) {
        if let Some(health) = &self.health {
            health.set_unhealthy(false);
            health.set_unresponsive(None);
        }
        self.unpublish();
        let Some(at) = self.attached else { return };
        let worker = self.hello.worker;
        let stream = self.registration.number;
        let delay = match self.end {
            Some(StreamEnd::KeyInvalid) => REKEY_DETACH_DELAY,
            _ => Duration::ZERO,
        };
        let command = Command::CloseStream {
            worker,
            at,
            stream,
            silent_ms: (self.received.elapsed() + delay).as_millis() as u64,
            stopped: self.end == Some(StreamEnd::SidecarStopped),
        };
        self.propose(command, delay);
    }
}

impl<'a> Control<'a> {
    pub(super) fn new(
        port: &'a Arc<WorkerPort>,
        hello: AcceptedHello,
        sender: Sender,
        registration: Registration<'a>,
    ) -> Self {
        let mut drains = BTreeMap::from([(DrainReason::Health, !hello.serving)]);
        if hello.succession == Succession::TakingOver {
            // A proposal of the predecessor's drain may still be in flight.
            drains.extend([(DrainReason::Sidecar, false), (DrainReason::Restart, false)]);
        }

        Self {
            port,
            key: KeyWatch::new(hello.grant.key, hello.grant.key_valid),
            models: ModelWatch::default(),
            saves: saves::Reported::default(),
            drains,
            heartbeat: Heartbeat::new(hello.handshake),
            is_unconfirmed: port.sidecars.is_provisional(hello.worker),
            hello,
            sender,
            registration,
            attached: None,
            is_published: false,
            began: clock::now(),
            unreleased: BTreeSet::new(),
            received: clock::now(),
            resumed_tunnels: 0,
            updated: None,
            end: None,
            death: String::new(),
            was_stopped: false,
            is_used: false,
            may_be_unspent: false,
            proposed: None,
            nodes: port.directories.nodes(),
            failing_since: None,
            probe: None,
            verifying: None,
            is_unhealthy: false,
            health: None,
        }
    }

    /// Runs until the stream ends. Returns the rejection if this node ends it with one.
    pub(super) async fn run(mut self, mut inbound: Streaming<SidecarMessage>) -> Option<Rejection> {
        let worker = self.hello.worker;
        let stream = self.registration.number;
        tracing::info!(%worker, stream, name = self.hello.name, "a sidecar has attached");
        let (end, rejection) = match self.serve(&mut inbound).await {
            Ok(end) => (end, None),
            Err(rejection) => (StreamEnd::Rejected, Some(rejection)),
        };
        self.end = Some(end);
        self.record_departure(end);
        let reason = end.label();
        tracing::info!(%worker, stream, reason, "a sidecar's control stream has ended");
        let text = rejection
            .as_ref()
            .map_or(&self.death, |rejection| &rejection.text);
        let label = WorkerLabel {
            name: self.hello.name.clone(),
            host: self.hello.host.name.clone(),
            function: self.hello.grant.function,
        };
        self.port
            .history
            .sidecar(worker, label, reason, text, self.began.elapsed());
        rejection
    }

    async fn serve(
        &mut self,
        inbound: &mut Streaming<SidecarMessage>,
    ) -> Result<StreamEnd, Rejection> {
        if let Some(end) = self.end {
            return Ok(end);
        }
        let port = self.port;
        let mut boots = port.directories.boots();
        let replaced = self.registration.replaced.clone();
        let sender = self.sender.clone();
        let mut ended = OnWake::new(async move {
            tokio::select! {
                () = port.stop.cancelled() => StreamEnd::NodeStopping,
                () = sender.closed() => StreamEnd::SidecarClosed,
                () = replaced.cancelled() => StreamEnd::Replaced,
            }
        });

        let mut ping = ticker(timeouts::PING_INTERVAL);
        self.send_ping();
        let mut sync = ticker(SYNC_INTERVAL);
        let mut check = ticker(CHECK_INTERVAL);
        let mut silence = self.silence_timer();
        // The stream is served while the attach is proposed again.
        let mut attaching = self.is_unconfirmed.then(|| self.attach_again());
        let check_now = Arc::clone(&self.registration.check);
        // A sidecar attaches again after its path has failed.
        port.close_links(self.hello.worker);
        self.keep_ready();
        loop {
            tokio::select! {
                end = &mut ended => return Ok(end),
                () = silence.expired() => return Ok(StreamEnd::Unresponsive),
                received = inbound.message() => {
                    silence = self.silence_timer();
                    if let Some(end) = self.receive(received) {
                        return Ok(end);
                    }
                }
                Ok(()) = boots.changed() => {
                    port.tickets.set_boot(*boots.borrow_and_update());
                    self.publish();
                    attaching = Some(self.attach_again());
                }
                Some(attached) = OptionFuture::from(attaching.as_mut()) => {
                    attaching = None;
                    match attached {
                        Err(Rejection { reason: Reason::Unavailable, .. }) => check.reset_after(ATTACH_RETRY_DELAY),
                        Err(rejection) => return Err(rejection),
                        Ok(()) => self.registration.confirm(),
                    }
                }
                _ = ping.tick() => self.send_ping(),
                _ = sync.tick() => {
                    if self.key.check(&port.directories, port.at().node, &self.hello) {
                        return Ok(StreamEnd::KeyInvalid);
                    }
                    if port.directories.is_removed(self.hello.region) {
                        return Err(super::hello::region_removed());
                    }
                    self.sync_status();
                    self.sync_slots();
                    self.sync_server();
                    self.sync_saves();
                    self.publish();
                    self.sync_models();
                    self.sync_contact();
                    self.keep_ready();
                }
                _ = check.tick() => {
                    self.send_nodes();
                    if attaching.is_none() && (!self.is_in_replica() || port.sidecars.is_provisional(self.hello.worker)) {
                        attaching = Some(self.attach_again());
                    }
                }
                () = check_now.notified() => check.reset_immediately(),
            }
        }
    }

    /// Prepares for the worker's next call, so that it takes one round trip.
    fn keep_ready(&mut self) {
        let port = self.port;
        let hello = &self.hello;
        // An order on an idle link would bypass the check for named sessions.
        if !port.sidecars.is_provisional(hello.worker) {
            port.keep_links(hello.worker_ref(), hello.idle_links, hello.slots);
        }
        if hello.grant.stateless {
            self.registration.set_stateless(hello.grant.version);
        }
        // The replica may not have had the worker when its sidecar reported.
        if self.is_unhealthy && self.health.is_none() {
            self.report_health();
        }
    }

    fn health(&mut self) -> Option<&WorkerHealth> {
        if self.health.is_none() {
            let health = self.port.health.worker(self.hello.worker);
            self.health = health.inspect(|health| health.set_supervision(self.hello.supervision));
        }
        self.health.as_deref()
    }

    fn report_health(&mut self) {
        let is_unhealthy = self.is_unhealthy;
        self.health()
            .inspect(|health| health.set_unhealthy(is_unhealthy));
    }

    fn grace(&self) -> Duration {
        self.port.directories.grace(self.hello.grant.version)
    }

    fn silence_timer(&self) -> clock::IdleTimer {
        clock::IdleTimer::new(self.heartbeat.timeout(self.grace()))
    }

    fn send_ping(&mut self) {
        let has_quorum = self.port.directories.has_quorum(self.hello.region);
        let (stall, failing) = self.port.health.doubts(self.hello.worker);
        if stall.is_some() || failing.is_some() {
            // The warning about the worker needs to know whether its sidecar restarts it.
            self.health();
        }
        let ping = Ping {
            stall,
            failing,
            nonce: Heartbeat::nonce(self.began.elapsed()),
            no_quorum: !has_quorum,
            incarnation: self.port.incarnation(self.hello.region),
            grace_ms: self.grace().as_millis() as u64,
            round_trip_us: self.heartbeat.round_trip().as_micros() as u64,
            connected_sessions: self.connected_sessions().filter(|_| has_quorum),
            drained: self.is_drained().filter(|_| has_quorum),
            only_worker: self.only_worker(),
            slots: self.hello.slots,
        };
        try_send(&self.sender, node_message::Message::Ping(ping));
    }

    /// Set if the worker's version has no other ready worker, so that its sidecar serves on after SIGTERM (K-ATT-3).
    fn only_worker(&self) -> Option<OnlyWorker> {
        let directories = &self.port.directories;
        let hello = &self.hello;
        // Each ping asks, and each commit outdates a view. With a quorum, the replica is about to have all workers.
        let directory = |region| {
            if hello.grant.stateless && !directories.has_quorum(region) {
                directories.local_directory(region)
            } else {
                directories.replica(region)
            }
        };
        let home = directory(hello.region)?;
        let version = hello.grant.version;
        let elsewhere = || {
            let others = directories
                .regions()
                .into_iter()
                .filter(|region| *region != hello.region);
            others
                .filter_map(directory)
                .any(|replica| replica.has_worker(version))
        };
        if home.has_worker_except(version, &[hello.worker].into()) || elsewhere() {
            return None;
        }
        let has_clients = home
            .sessions_of(hello.worker)
            .any(|session| home.hold(session).is_none());
        Some(OnlyWorker { has_clients })
    }

    /// Whether an operator has drained the worker.
    fn is_drained(&self) -> Option<bool> {
        Some(
            self.replica()?
                .worker(self.hello.worker)?
                .draining
                .contains(&DrainReason::Operator),
        )
    }

    /// The number of sessions that have a client connection, if the sidecar waits for those to drain.
    fn connected_sessions(&self) -> Option<u32> {
        let replica = self.replica()?;
        let worker = self.hello.worker;
        replica
            .worker(worker)?
            .draining
            .get(&DrainReason::Restart)?;
        let connected = replica
            .sessions_of(worker)
            .filter(|session| replica.hold(session).is_none());
        Some(connected.count() as u32)
    }

    /// Handles everything that follows the hello, before and after the attach. Returns the reason if the stream has ended.
    pub(super) fn receive(
        &mut self,
        received: Result<Option<SidecarMessage>, Status>,
    ) -> Option<StreamEnd> {
        match received {
            Ok(Some(received)) => {
                self.received = clock::now();
                self.handle(received.message?)
            }
            Ok(None) => Some(StreamEnd::SidecarClosed),
            Err(_) => Some(StreamEnd::Broken),
        }
    }

    fn handle(&mut self, message: Message) -> Option<StreamEnd> {
        let worker = self.hello.worker;
        match message {
            Message::Hello(_) => return Some(StreamEnd::SecondHello),
            Message::Pong(pong) => {
                self.heartbeat.pong(pong.nonce, self.began.elapsed());
                self.registration
                    .record_pong(self.heartbeat.round_trip(), pong.quorum());
                self.resumed_tunnels = pong.resumed_tunnels;
                self.port.in_use.report(worker, &pong.in_use);
                self.renew_saves();
                // A session may end before it reaches the sidecar, which then keeps its process. It would have reported one by now.
                if std::mem::take(&mut self.may_be_unspent) {
                    let command = Command::DrainWorker {
                        worker,
                        reason: DrainReason::Spent,
                        on: false,
                    };
                    propose::once(&self.port.directories, self.hello.region, command);
                }
                if let Some(age) = pong.canary_passed_ms.map(Duration::from_millis) {
                    self.health().inspect(|health| health.pass_canary(age));
                }
                // A session's worker may block for any time.
                let silence = pong.unresponsive_ms.filter(|_| self.hello.grant.stateless);
                if silence.is_some() || self.health.is_some() {
                    let silence = silence.map(Duration::from_millis);
                    self.health()
                        .inspect(|health| health.set_unresponsive(silence));
                }
            }
            Message::Stopping(_) => return Some(StreamEnd::SidecarStopped),
            Message::SessionEnded(ended) => self.session_ended(&ended),
            Message::DialFailed(failed) => {
                let cause = printable(&failed.cause);
                let outcome = dial_outcome(&failed);
                if !matches!(outcome, Outcome::Releasing | Outcome::Restoring) {
                    tracing::info!(%worker, cause, "a sidecar could not dial");
                }
                self.registration
                    .report(&Report::DialFailed(failed.ticket), outcome);
            }
            Message::Health(health) => {
                self.set_drain(DrainReason::Health, !health.serving);
                self.sync_models();
                if std::mem::replace(&mut self.is_unhealthy, health.failing) != health.failing {
                    self.report_health();
                }
            }
            Message::PausedMs(lasted_ms) => self.record_pause(lasted_ms),
            Message::Saves(saves) => self.report_saves(saves),
            Message::Draining(drain) => self.drain(drain),
            Message::Undraining(_) => {
                self.drains.insert(DrainReason::Restart, false);
                self.set_drain(DrainReason::Sidecar, false);
            }
            Message::WorkerDead(dead) => {
                let cause = printable(&dead.cause);
                tracing::info!(%worker, cause, "a sidecar reports that its worker is dead");
                // A drain may have ended its last session, and must reach its successor.
                self.send_ping();
                self.was_stopped = pontoon_proto::sentences::is_stop(&dead);
                let mut command = Command::WorkerDead { worker };
                if self.was_stopped {
                    // The directory takes the cause of its sessions' ends from this reason.
                    command = Command::All(vec![
                        Command::DrainWorker {
                            worker,
                            reason: DrainReason::Restart,
                            on: true,
                        },
                        command,
                    ]);
                }
                if self.hello.grant.stateless {
                    self.propose(command, Duration::ZERO);
                } else {
                    // Otherwise its sessions would only become dormant in a partition, and a successor could take them over.
                    propose::until_applied(&self.port.directories, self.hello.region, command);
                }
                self.death = cause;
                return Some(StreamEnd::WorkerDead);
            }
            Message::Holding(holding) => {
                let binding = |one: &HeldSession| {
                    Some((
                        RequestId::from_slice(&one.request_id)?,
                        (one.generation, one.binding_index),
                    ))
                };
                self.hello.held = holding.held.iter().filter_map(binding).collect();
                self.verify(holding.held);
            }
            Message::Models(models) => {
                if models.one_slot {
                    self.hello.slots_max = 1;
                    self.sync_slots();
                    self.publish();
                }
                self.models.report(models.entries);
                self.sync_models();
            }
        }
        None
    }

    fn sync_models(&mut self) {
        let port = self.port;
        let is_serving = self.drains.get(&DrainReason::Health) != Some(&true);
        self.models
            .sync(&port.directories, port.at().node, &self.hello, is_serving);
    }

    /// The sidecar has ended a session. It ends in the directory too if its worker process has exited, or if all its nodes are
    /// lost, so that no client knows it (H-15).
    fn session_ended(&mut self, ended: &SessionEnded) {
        let Some(id) = RequestId::from_slice(&ended.request_id) else {
            return;
        };
        self.unreleased.remove(&id);
        self.registration
            .report(&Report::SessionEnded(id), Outcome::Passed);
        let worker = self.hello.worker;
        let binds = |replica: &Arc<Directory>| is_bound(replica, id, worker, ended.binding_index);
        let Some(replica) = self.replica().filter(binds) else {
            return;
        };
        let is_deserted = |session| replica.deserted(session).is_some();
        let reason = if ended.lost {
            EndReason::WorkerLost
        } else if replica.session(id).is_some_and(is_deserted) {
            tracing::info!(session = %id, %worker, "ending a session whose entry node died before the first tunnel was up");
            EndReason::NodeLost
        } else {
            return;
        };
        self.propose(Command::End { id, reason }, Duration::ZERO);
    }

    fn drain(&mut self, drain: Draining) {
        self.is_used = drain.is_used;
        self.may_be_unspent = false;
        self.set_drain(
            if drain.keeps_sessions {
                DrainReason::Restart
            } else {
                DrainReason::Sidecar
            },
            true,
        );
    }

    fn set_drain(&mut self, reason: DrainReason, on: bool) {
        self.drains.insert(reason, on);
        self.publish();
        if self
            .proposed
            .is_none_or(|at| at.elapsed() >= PROPOSE_INTERVAL)
        {
            self.sync_status();
        }
    }

    /// Proposes the drain reasons in which the replica and the sidecar differ, and probes a worker whose tunnels failed (H-27):
    /// it gets few opens or none that could show its recovery.
    pub(super) fn sync_status(&mut self) {
        let worker = self.hello.worker;
        let region = self.hello.region;
        let replica = self.replica();
        let Some(known) = replica.as_ref().and_then(|r| r.worker(worker)) else {
            return;
        };
        self.may_be_unspent = known.draining.contains(&DrainReason::Spent)
            && self.drains.get(&DrainReason::Sidecar) != Some(&true);
        // A directory that has the worker's terms gives it no second session.
        let is_full = self.is_used
            && replica
                .as_ref()
                .is_some_and(|replica| replica.terms(worker).is_some());
        for (&reason, &on) in &self.drains {
            let on = on && !(is_full && reason == DrainReason::Sidecar);
            if known.draining.contains(&reason) != on {
                self.proposed = Some(clock::now());
                let command = Command::DrainWorker { worker, reason, on };
                propose::once(&self.port.directories, region, command);
            }
        }
        if known.failed_links == 0 {
            self.failing_since = None;
            return;
        }
        let is_excluded = known.draining.contains(&DrainReason::NoLink);
        let since = *self.failing_since.get_or_insert_with(clock::now);
        let is_idle = self.probe.as_ref().is_none_or(JoinHandle::is_finished);
        if is_idle && (is_excluded || since.elapsed() >= PROBE_DELAY) {
            self.failing_since = Some(clock::now());
            let port = Arc::clone(self.port);
            let probe = async move {
                let order = OpenTunnel {
                    probe: true,
                    ..OpenTunnel::default()
                };
                if port.request_local_dial(worker, order).await.is_ok() {
                    propose::once(&port.directories, region, Command::LinkUp { worker });
                }
            };
            self.probe = Some(tasks::spawn(tasks::Kind::Worker, "link-probe", probe));
        }
    }

    /// Sends the node list if it changed.
    fn send_nodes(&mut self) {
        let nodes = self.port.directories.nodes();
        if nodes != self.nodes {
            self.nodes.clone_from(&nodes);
            try_send(
                &self.sender,
                node_message::Message::Nodes(NodeList { nodes }),
            );
        }
    }

    fn replica(&self) -> Option<Arc<Directory>> {
        self.port.directories.replica(self.hello.region)
    }

    fn propose(&self, command: Command, delay: Duration) {
        if !self.port.is_retired() {
            propose::with_retries(&self.port.directories, self.hello.region, command, delay);
        }
    }
}

fn dial_outcome(failed: &DialFailed) -> Outcome {
    match failed {
        DialFailed {
            restore_failed: true,
            ..
        } => Outcome::RestoreFailed,
        DialFailed {
            restoring: true, ..
        } => Outcome::Restoring,
        DialFailed {
            releasing: true, ..
        } => Outcome::Releasing,
        DialFailed { busy: true, .. } => Outcome::Busy,
        _ => Outcome::DialFailed,
    }
}

/// Starts on a shared tick, so that one wake-up of the node serves several of its sidecars.
fn ticker(period: Duration) -> tokio::time::Interval {
    let mut ticker = interval_at(wakes::next(period), period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticker
}
