//! The state that a sidecar's tasks share during one worker incarnation (`WorkerIncarnation`): the worker's id, slots, sessions and tunnels.
//! Admits sessions to slots, and ends them.
//!
//! A worker incarnation begins when the worker is healthy, and ends when it dies or restarts, or when the nodes reject
//! its id. All its sessions end with it, so that none continues on a restarted worker that has lost its state. One lock
//! guards both [`Slots`] and the open tunnels.

pub(super) mod process_record;
mod processes;

use super::Counters;
use super::control::contact::Contact;
use super::stateless::callers::Callers;
use super::tunnel::attempts::{Attempt, Attempts};
use crate::credentials::ServerKey;
use futures::future::join_all;
use std::sync::OnceLock;

use super::control::doubts::Doubts;
use super::control::quorum::Quorums;
use super::control::status::Drains;
use super::control::status::WorkerStatus;
use super::options::Settings;
use super::saves::Saves;
use super::tunnel::handover::{Handover, Handovers, SessionTunnels};
use super::tunnel::in_use::InUse;
use super::tunnel::links::Links;
use super::tunnel::occupancy::Occupancy;
use super::tunnel::routes::Routes;
use super::tunnel::slots::{Decision, Fence, Slots};
use super::worker::detected::Detected;
use super::worker::identity::Identity;
use super::worker::model_reads;
use super::worker::websockets::WebSockets;
use crate::timeouts;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::{clock, random, tasks};
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_proto::worker::sidecar_message::Message;
use pontoon_proto::worker::{
    EndSession, Forget, HeldSession, Inherited, OpenTunnel, SessionEnded, SessionState,
    SidecarMessage, Succession,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, OnceCell, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// The host for workers that reject public ones.
pub(super) const LOCALHOST: &str = "localhost";

/// The end reasons which mean that the session's slot was reassigned.
const GIVEN_AWAY: [&str; 2] = ["preempted", "superseded"];

/// The end reason of a session whose process no longer accepts connections. The process may still finish its calls.
const WORKER_LOST: &str = "worker_lost";

/// Sends responses to the node that a message came from.
pub(super) type Reply = mpsc::Sender<SidecarMessage>;

/// The shared state of one worker incarnation.
pub(super) struct WorkerIncarnation {
    pub(super) id: WorkerId,
    /// Distinguishes this sidecar from others with the same worker id: its start time, and 16 random bits.
    pub(super) instance: u64,
    /// The identity of the worker's process, if a restarted sidecar can recognize it.
    pub(super) process: Option<[u8; 32]>,
    pub(super) settings: Arc<Settings>,
    pub(super) counters: Arc<Counters>,
    pub(super) saves: Arc<Saves>,
    /// False between two runs, when the sidecar attaches only for its saves.
    pub(super) has_worker: bool,
    /// The status that every control stream reports to its node.
    pub(super) status: watch::Sender<WorkerStatus>,
    /// The reasons for a drain, for `--on-drain`.
    pub(super) drains: watch::Sender<Drains>,
    /// The worker's protocol and processes, as detected by the health check.
    pub(super) worker: Detected,
    /// Its listeners on the port of `--grpc-worker`, as of the first session there.
    pub(super) grpc_sockets: OnceLock<BTreeSet<u64>>,
    /// Cancelled when the worker is dead; ends idle links, which belong to no session.
    pub(super) ended: CancellationToken,
    /// Cancelled when the server's only child has exited, which has the state of all sessions.
    pub(super) child_exited: CancellationToken,
    /// Cancelled when its only session has ended, with `--recycle`.
    pub(super) spent: CancellationToken,
    /// Notified when `--on-end` has finished for a session.
    pub(super) released: Notify,
    pub(super) in_use: InUse,
    /// The state of stateless calls.
    pub(super) callers: Callers,
    pub(super) links: Links,
    pub(super) websockets: WebSockets,
    /// Whether its version has `--models`; set by the first welcome.
    pub(super) lists_models: OnceLock<bool>,
    pub(super) model_reads: model_reads::Reads,
    /// Whether the worker accepts only [`LOCALHOST`], once that has been tested.
    pub(super) needs_localhost: OnceCell<bool>,
    /// The key of the worker's server, as of this incarnation's start.
    pub(super) server_key: Option<String>,
    /// Notified when the process of a session has become known.
    attributed: Notify,
    started: Instant,
    drain_deadline: OnceLock<Instant>,
    /// The catalog incarnation that its fences belong to.
    catalog_incarnation: OnceLock<Bytes>,
    routes: Mutex<Routes>,
    quorums: Mutex<Quorums>,
    contact: Mutex<Contact>,
    doubts: Mutex<Doubts>,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The worker is dead. No more tunnels are opened, because another process may use its port by now.
    pub(super) ended: bool,
    pub(super) slots: Slots,
    /// The only session of this process, with `--recycle`.
    pub(super) first: Option<RequestId>,
    pub(super) held: BTreeMap<RequestId, Held>,
    /// Sessions whose tunnels are being closed; cancelled when that is done.
    pub(super) ending: BTreeMap<RequestId, CancellationToken>,
    handovers: Handovers,
    pub(super) occupancy: Occupancy,
    /// Tickets of the tunnels that are open or being dialed. A node that gets no tunnel in time repeats its request
    /// through another node, and this set deduplicates those requests.
    pub(super) tickets: BTreeSet<String>,
    /// The worker's identity as of the last health check.
    identity: Arc<Identity>,
    /// Speculative calls, which arrive through another node than their entry node.
    attempts: Attempts,
    /// The relation to a predecessor, until the first welcome.
    pub(super) succession: Succession,
}

/// The source of a worker incarnation's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// A random id, unless the nodes name a predecessor: the sidecar has just started.
    Start,
    /// The id of the predecessor that the nodes have named.
    Takeover(WorkerId),
    /// A random id.
    Fresh,
    /// A random id, for a sidecar that only saves.
    BetweenRuns,
}

/// The permission to open a tunnel for a session.
pub(super) struct Admitted {
    pub(super) ticket: String,
    pub(super) token: TaskTrackerToken,
    pub(super) abort: CancellationToken,
    /// The end of the slot's previous session, which the tunnel must wait for.
    pub(super) handover: Option<Handover>,
    /// The speculative call that the tunnel carries, if any.
    pub(super) attempt: Option<Arc<Attempt>>,
    /// The state to restore first.
    pub(super) state: Option<Box<SessionState>>,
}

/// The state of an open session.
#[derive(Clone, Default)]
pub(super) struct Held {
    tunnels: SessionTunnels,
    /// The process that has the session's state, if the worker's layout needs a record of that.
    process: Option<u32>,
    /// The session has had a connection to the worker, so it may have state there.
    has_connected: bool,
}

impl WorkerIncarnation {
    /// The host that replaces the one in clients' requests.
    pub(super) fn host(&self) -> Option<&str> {
        let detected = (self.needs_localhost.get() == Some(&true)).then_some(LOCALHOST);
        self.settings.host.as_deref().or(detected)
    }

    /// A worker incarnation without sessions.
    pub(super) fn new(
        settings: Arc<Settings>,
        counters: Arc<Counters>,
        saves: Arc<Saves>,
        status: WorkerStatus,
        worker: Detected,
        process: Option<[u8; 32]>,
        origin: Origin,
    ) -> Self {
        let random_id = WorkerId::from_random(random::bytes());
        let (id, succession) = match origin {
            Origin::Start => (random_id, Succession::Seeking),
            Origin::Takeover(id) => (id, Succession::TakingOver),
            Origin::Fresh | Origin::BetweenRuns => (random_id, Succession::Unspecified),
        };
        let state = State {
            succession,
            identity: Arc::new(worker.identity.clone()),
            ..State::default()
        };
        Self {
            id,
            instance: (clock::unix_ms() << 16) | u64::from(u16::from_le_bytes(random::bytes())),
            process,
            lists_models: OnceLock::new(),
            model_reads: model_reads::Reads::default(),
            needs_localhost: OnceCell::new(),
            contact: Mutex::default(),
            doubts: Mutex::default(),
            server_key: settings.worker.server_key.as_ref().map(ServerKey::current),
            settings,
            counters,
            saves,
            has_worker: origin != Origin::BetweenRuns,
            status: watch::Sender::new(status),
            drains: watch::Sender::default(),
            worker,
            grpc_sockets: OnceLock::new(),
            ended: CancellationToken::new(),
            child_exited: CancellationToken::new(),
            spent: CancellationToken::new(),
            released: Notify::new(),
            in_use: InUse::default(),
            callers: Callers::default(),
            links: Links::default(),
            websockets: WebSockets::default(),
            attributed: Notify::new(),
            started: clock::now(),
            drain_deadline: OnceLock::new(),
            catalog_incarnation: OnceLock::new(),
            routes: Mutex::default(),
            quorums: Mutex::default(),
            state: Mutex::new(state),
        }
    }

    /// Records a session's connection to the worker, and returns whether it is the first.
    pub(super) fn record_connection(&self, id: RequestId) -> bool {
        let mut state = self.lock();
        state
            .held
            .get_mut(&id)
            .is_some_and(|held| !std::mem::replace(&mut held.has_connected, true))
    }

    /// The routes to nodes.
    pub(super) fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock()
    }

    /// The quorum state that the attached nodes report for the home region's directory.
    pub(super) fn quorums(&self) -> MutexGuard<'_, Quorums> {
        self.quorums.lock()
    }

    /// The state of the control streams.
    pub(super) fn contact(&self) -> MutexGuard<'_, Contact> {
        self.contact.lock()
    }

    /// The evidence that the worker hangs or fails.
    pub(super) fn doubts(&self) -> MutexGuard<'_, Doubts> {
        self.doubts.lock()
    }

    /// How long the worker keeps its streams while it is unreachable, as the nodes last reported it.
    pub(super) fn grace(&self) -> Duration {
        self.contact().grace()
    }

    /// The longest measured round trip to the attached nodes.
    pub(super) fn round_trip(&self) -> Duration {
        self.contact().round_trip()
    }

    /// Completes the succession on a welcome. Only the first welcome of a takeover loads its bindings; false if it has
    /// none.
    pub(super) fn settle_succession(
        self: &Arc<Self>,
        inherited: Option<Inherited>,
        generation: u64,
    ) -> bool {
        let mut state = self.lock();
        if state.succession == Succession::TakingOver {
            let Some(Inherited {
                sessions,
                last_binding_index,
            }) = inherited
            else {
                return false;
            };
            tracing::info!(worker = %self.id, sessions = sessions.len(), "took over the worker from an earlier sidecar");
            let fence = |index| Fence { generation, index };
            let sessions = sessions.iter().filter_map(|held| {
                Some((
                    RequestId::from_slice(&held.request_id)?,
                    held.slot,
                    fence(held.binding_index),
                ))
            });
            state.slots.inherit(sessions, fence(last_binding_index));
            self.inherit_processes(&mut state);
        }
        state.succession = Succession::Unspecified;
        true
    }

    /// The end of `--drain-timeout`. That starts when this function first runs: at SIGTERM, or when the worker stops.
    pub(super) fn drain_deadline(&self) -> Instant {
        *self
            .drain_deadline
            .get_or_init(|| clock::now() + self.settings.drain_timeout)
    }

    /// The time since this worker incarnation began.
    pub(super) fn age(&self) -> Duration {
        clock::now().saturating_duration_since(self.started)
    }

    /// A dial timeout of `base` plus five round trips: one each for TCP, a forward proxy, TLS, a WebSocket and the
    /// request.
    pub(super) fn dial_timeout(&self, base: Duration) -> Duration {
        base + 5 * self.round_trip()
    }

    /// Records a message from a node.
    pub(super) fn record_contact(&self) {
        self.contact().record_message(self.age());
    }

    /// Whether a node that has been unresponsive `since` then is lost: other nodes have sent messages for
    /// [`timeouts::NODE_LOST`] plus `allowance`, or the grace period has expired.
    pub(super) fn has_lost_node(&self, since: Instant, allowance: Duration) -> bool {
        let silent_since = since.saturating_duration_since(self.started);
        let outlasted = self.contact().lasted_since(silent_since);
        outlasted >= timeouts::NODE_LOST + allowance || since.elapsed() >= self.grace()
    }

    /// Raises the generation of the home region's directory; it never decreases.
    pub(super) fn raise(&self, generation: u64) {
        self.lock().slots.raise(generation);
    }

    /// Records the catalog incarnation of a node that has accepted this worker, if it reports one. Only the first is
    /// kept.
    pub(super) fn join_catalog(&self, incarnation: &[u8]) {
        if !incarnation.is_empty() {
            self.catalog_incarnation
                .get_or_init(|| Bytes::copy_from_slice(incarnation));
        }
    }

    /// The recorded catalog incarnation; empty if there is none.
    pub(super) fn catalog_incarnation(&self) -> Bytes {
        self.catalog_incarnation.get().cloned().unwrap_or_default()
    }

    /// The open sessions, as reported to nodes.
    pub(super) fn held(&self) -> Vec<HeldSession> {
        let state = self.lock();
        let carried = state.slots.sessions();
        carried
            .map(|(id, slot, fence)| HeldSession {
                request_id: id.to_bytes().to_vec().into(),
                generation: fence.generation,
                binding_index: fence.index,
                slot,
            })
            .collect()
    }

    /// The number of sessions, including those that are being closed or saved, plus the credits granted for stateless calls.
    pub(super) fn sessions(&self) -> usize {
        let calls = self.callers.granted();
        let state = self.lock();
        state.slots.len() + state.ending.len() + calls + self.saves.table.borrow().releasing()
    }

    /// Whether the worker has a session, or a stateless call in flight.
    pub(super) fn has_work(&self) -> bool {
        let calls = self.callers.lock().credits.active();
        calls > 0 || self.lock().slots.len() > 0
    }

    /// Checks that `open` is addressed to this worker incarnation, and returns its request id.
    pub(super) fn addressed(&self, open: &OpenTunnel) -> Result<RequestId, &'static str> {
        let id = RequestId::from_slice(&open.request_id).ok_or("a malformed request id")?;
        if WorkerId::from_slice(&open.worker_id) == Some(self.id) {
            Ok(id)
        } else {
            Err("the worker has another id now")
        }
    }

    /// Decides whether a session may open another tunnel, and reserves its slot. Returns `None` for a duplicate
    /// request, whose tunnel is already open or being dialed.
    pub(super) fn admit(
        self: &Arc<Self>,
        id: RequestId,
        open: &OpenTunnel,
    ) -> Result<Option<Admitted>, &'static str> {
        let fence = Fence {
            generation: open.generation,
            index: open.binding_index,
        };
        let mut state = self.lock();
        if state.ended || !self.has_worker || self.status.borrow().dead.is_some() {
            return Err("the worker is dead");
        }
        if self.settings.recycle && state.first.is_some_and(|first| first != id) {
            return Err("its process has served another session");
        }
        if open.unless != 0 && state.slots.predates_takeover(fence) {
            return Err("the call may have reached the worker through an earlier sidecar");
        }
        if !state.attempts.give_up(open.unless) {
            return Err("the call has reached the worker");
        }
        let is_new = !state.slots.holds(id, open.slot, fence);
        let evicted = match state.slots.open(id, open.slot, fence) {
            Decision::Reject(refusal) => return Err(refusal.text()),
            Decision::Dial { evicted } => evicted,
        };
        if let Some(evicted) = evicted {
            self.let_go(&mut state, evicted, Some(open.slot), "superseded");
        }
        let is_released = self.settings.on_end.is_some() || self.saves.is_enabled();
        if is_new && is_released && !state.held.contains_key(&id) {
            state.occupancy.waiting.insert(id);
        }
        let handover = state.handovers.of(open.slot);
        if !state.tickets.insert(open.ticket.clone()) {
            return Ok(None);
        }
        if self.settings.recycle {
            state.first = Some(id);
            self.status.send_modify(|status| status.is_used = true);
        }
        let attempt = state.attempts.get(open.attempt);
        // Registered under the lock, so that any later end of the session waits for this tunnel.
        let tunnels = &state.held.entry(id).or_default().tunnels;
        let (token, abort) = tunnels.add(open.returning);
        Ok(Some(Admitted {
            ticket: open.ticket.clone(),
            token,
            abort,
            handover,
            attempt,
            state: open.state.clone().map(Box::new),
        }))
    }

    /// Handles the end of a session: closes its tunnels, then confirms if the node waits for that.
    pub(super) fn end_session(self: &Arc<Self>, end: &EndSession, reply: Reply) {
        let Some(id) = RequestId::from_slice(&end.request_id) else {
            return;
        };
        if self.lock().slots.is_over(end.generation) {
            tracing::info!(session = %id, "ignored an old request to end this session: its region was recovered since");
            return;
        }
        if end.no_reply {
            drop(self.end(id, &end.reason))
        } else {
            self.end_and_confirm(id, end.binding_index, &end.reason, reply)
        }
    }

    /// Ends a session, and confirms that once its tunnels are closed.
    pub(super) fn end_and_confirm(
        self: &Arc<Self>,
        id: RequestId,
        binding_index: u64,
        reason: &str,
        reply: Reply,
    ) {
        let done = self.end(id, reason);
        let ended = SessionEnded {
            lost: false,
            request_id: id.to_bytes().to_vec().into(),
            binding_index,
        };
        tasks::spawn(tasks::Kind::Worker, "sidecar-end", async move {
            if let Some(done) = done {
                done.cancelled().await;
            }
            let _or_gone = reply.send(message(Message::SessionEnded(ended))).await;
        });
    }

    /// Records that a tunnel of a session is about to be offered to a node; false when the session has ended.
    pub(super) fn offer(&self, id: RequestId, slot: u32) -> bool {
        self.lock().slots.offer(id, slot)
    }

    /// Records that the node has rejected the offered tunnel.
    pub(super) fn retract(&self, id: RequestId, slot: u32) {
        self.lock().slots.retract(id, slot);
    }

    /// Handles the loss of sessions' entry nodes: ends the sessions for which no tunnel was offered, so that no client
    /// can know of them, and confirms each.
    pub(super) fn forget(self: &Arc<Self>, forget: Forget, reply: &Reply) {
        for session in forget.sessions {
            let Some(id) = RequestId::from_slice(&session.request_id) else {
                continue;
            };
            {
                let State { ended, slots, .. } = &mut *self.lock();
                // A sidecar that stops has emptied its slots, and a successor may keep their sessions.
                if *ended || slots.is_over(session.generation) || !slots.forget(id, session.slot) {
                    continue;
                }
            }
            self.end_and_confirm(id, session.binding_index, "node_lost", reply.clone());
        }
    }

    /// Ends a session. The token is cancelled once its tunnels are closed; `None` when there was no such session.
    pub(super) fn end(self: &Arc<Self>, id: RequestId, reason: &str) -> Option<CancellationToken> {
        let mut state = self.lock();
        let slot = state.slots.end(id);
        if slot.is_some() || state.held.contains_key(&id) {
            self.let_go(&mut state, id, slot, reason);
        } else {
            self.saves.end(id, reason);
        }
        state.ending.get(&id).cloned()
    }

    /// Stops opening tunnels, and waits for the open ones to deliver the last bytes of a worker that has exited.
    pub(super) async fn flush(&self) {
        self.lock().ended = true;
        let _or_cut = tokio::time::timeout(timeouts::FLUSH, self.tunnels_closed()).await;
    }

    /// Whether a session's tunnel is open or being dialed.
    pub(super) fn has_session_tunnels(&self) -> bool {
        let state = self.lock();
        !state.ending.is_empty() || state.held.values().any(|held| !held.tunnels.is_empty())
    }

    /// Returns when the tunnels that are open now have closed.
    pub(super) async fn tunnels_closed(&self) {
        let (held, ending) = {
            let state = self.lock();
            let held = Vec::from_iter(state.held.values().map(|held| held.tunnels.clone()));
            (held, Vec::from_iter(state.ending.values().cloned()))
        };
        tokio::join!(
            join_all(held.iter().map(SessionTunnels::closed)),
            join_all(ending.iter().map(CancellationToken::cancelled)),
            self.callers.closed(),
        );
    }

    pub(super) fn report_death(&self, cause: &str) {
        self.status
            .send_modify(|status| status.dead = Some(cause.to_owned()));
    }

    /// Ends all sessions, because the worker has died or the sidecar stops. Returns when their tunnels are closed.
    pub(super) async fn die(self: &Arc<Self>, cause: &str) {
        self.report_death(cause);
        self.end_all().await;
    }

    /// Ends all sessions. Returns when their tunnels are closed and, if the worker is alive, `--on-end` has been sent for each.
    pub(super) async fn end_all(self: &Arc<Self>) {
        let ids: Vec<RequestId> = {
            let mut state = self.lock();
            state.ended = true;
            state.slots.sessions().map(|(id, ..)| id).collect()
        };
        self.ended.cancel();
        for id in ids {
            self.end(id, WORKER_LOST);
        }
        let ending: Vec<_> = self.lock().ending.values().cloned().collect();
        for done in ending {
            done.cancelled().await;
        }
    }

    /// Closes a session's tunnels, and reports its end to the worker.
    fn let_go(self: &Arc<Self>, state: &mut State, id: RequestId, slot: Option<u32>, reason: &str) {
        let held = state.held.remove(&id).unwrap_or_default();
        self.saves.set_process(id, held.process);
        self.saves.end(id, reason);
        // A save must not wait for a client.
        let is_lost = reason == WORKER_LOST && !self.saves.is_enabled();
        let finishes = !is_lost && held.tunnels.cut(GIVEN_AWAY.contains(&reason));
        let done = CancellationToken::new();
        state.ending.insert(id, done.clone());
        let closed = CancellationToken::new();
        if let Some(slot) = slot {
            let now = clock::now();
            state.handovers.begin(slot, finishes, closed.clone(), now);
        }
        // The worker knows nothing of a session that was still waiting.
        let has_started = !state.occupancy.waiting.remove(&id);
        let is_saved_first = self.saves.is_enabled() && !self.settings.recycle;
        let needs_release = self.settings.on_end.is_some() && has_started && !is_saved_first;
        state.occupancy.releasing += usize::from(needs_release);
        let incarnation = Arc::clone(self);
        let reason = reason.to_owned();
        tasks::spawn(tasks::Kind::Worker, "sidecar-let-go", async move {
            tokio::select! {
                () = held.tunnels.closed() => {}
                () = incarnation.ended.cancelled() => {}
                () = tokio::time::sleep(incarnation.settings.drain_timeout), if is_lost => {}
            }
            held.tunnels.cut(false);
            held.tunnels.closed().await;
            incarnation.counters.sessions_ended.add();
            closed.cancel();
            if is_saved_first {
                incarnation.saves.release(|one| one == id);
            }
            if needs_release {
                incarnation.release(id, &reason).await;
            }
            incarnation.lock().ending.remove(&id);
            done.cancel();
            if incarnation.settings.recycle {
                incarnation.spent.cancel();
            }
        });
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Wraps a message for a control stream.
pub(super) fn message(message: Message) -> SidecarMessage {
    SidecarMessage {
        message: Some(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::{Options, tests::options};
    use crate::worker::health::LastReceived;
    use pontoon_proto::id::RegionId;

    fn incarnation() -> Arc<WorkerIncarnation> {
        let key = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(key.path(), "key").expect("written");
        let options = Options {
            worker_key_file: Some(key.path().to_owned()),
            ..options()
        };
        let settings = Arc::new(options.settings().expect("settings"));
        let probe = settings.health_probe(LastReceived::default());
        let status = WorkerStatus {
            serving: true,
            ..WorkerStatus::default()
        };
        Arc::new(WorkerIncarnation::new(
            Arc::clone(&settings),
            Arc::default(),
            Saves::new(settings),
            status,
            probe.found().clone(),
            None,
            Origin::Fresh,
        ))
    }

    #[tokio::test(start_paused = true)]
    async fn k_att_3_h_15_stopping_sidecar_does_not_report_a_used_session_as_unknown() {
        for (is_used, stops) in [(false, false), (true, false), (true, true)] {
            let incarnation = incarnation();
            let id = RequestId::mint(RegionId(1), random::bytes());
            let admitted = incarnation.admit(id, &OpenTunnel::default());
            drop(admitted.expect("a free slot"));
            if is_used {
                assert!(incarnation.offer(id, 0));
            }
            let sessions = incarnation.held();
            if stops {
                incarnation.die("the sidecar stops").await;
            }

            let (reply, mut replies) = mpsc::channel(1);
            incarnation.forget(Forget { sessions }, &reply);
            drop(reply);
            assert_eq!(replies.recv().await.is_none(), is_used, "stops: {stops}");
        }
    }
}
