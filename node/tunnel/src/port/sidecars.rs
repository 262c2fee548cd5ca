//! The sidecars that are attached to this node, and the queues of messages to them.
//!
//! There is one control stream per worker id; a sidecar may replace its own. A sidecar whose queue is full counts as not
//! attached, and its silence will end the stream.

use crate::timeouts;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::{KeyId, RegionId, RequestId, VersionId, WorkerId};
use pontoon_proto::peer::pass_reply::Outcome;
use pontoon_proto::worker::node_message::Message;
use pontoon_proto::worker::{EndSession, NodeMessage, QuorumReach, Welcome};
use pontoon_raft::directory::command::EndReason;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The maximum number of messages queued for one sidecar: all sessions of a worker with 256 slots may end together.
pub(crate) const QUEUE: usize = 256;

/// The sending half of a control stream.
pub(crate) type Sender = mpsc::Sender<Result<NodeMessage, Status>>;

/// Queues a message, or drops it if the queue is full.
pub(super) fn try_send(sender: &Sender, message: Message) {
    let message = Some(message);
    let _or_full = sender.try_send(Ok(NodeMessage { message }));
}

/// The message that ends a session at its sidecar, on behalf of one generation of its home group. It asks for no reply,
/// unless [`Sidecars::pass`] waits for one.
pub(crate) fn end_session(
    id: RequestId,
    binding_index: u64,
    reason: Option<EndReason>,
    generation: u64,
) -> Message {
    Message::EndSession(EndSession {
        request_id: id.to_bytes().to_vec().into(),
        binding_index,
        reason: reason.map_or("gone", EndReason::label).to_owned(),
        generation,
        no_reply: true,
    })
}

/// A sidecar's report that a task may be waiting for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Report {
    SessionEnded(RequestId),
    /// By ticket, not by session: each connection of a session dials for itself, and may fail alone.
    DialFailed(String),
}

/// The control streams of this node, by worker.
#[derive(Default)]
pub struct Sidecars {
    streams: Mutex<BTreeMap<WorkerId, Stream>>,
    /// The number of the last control stream.
    last: AtomicU64,
    /// A stateless worker has attached.
    pub stateless_attached: Notify,
}

/// A control stream as its sidecar numbers it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamId {
    pub(crate) instance: u64,
    pub number: u64,
}

/// A control stream that asks to be registered.
pub(super) struct NewStream<'a> {
    pub(super) id: StreamId,
    pub(super) key: KeyId,
    /// The worker's home region.
    pub(super) region: RegionId,
    /// It is welcomed without a quorum.
    pub(super) is_provisional: bool,
    /// The sidecar's streams that it must not replace.
    pub(super) live: &'a [u64],
    pub(super) sender: Sender,
    pub(super) round_trip: Duration,
    /// Cancelled when a later stream replaces it.
    pub(super) replaced: CancellationToken,
}

impl NewStream<'_> {
    fn replaces(&self, old: StreamId) -> bool {
        old.instance == self.id.instance
            && old.number < self.id.number
            && !self.live.contains(&old.number)
    }
}

struct Stream {
    number: u64,
    id: StreamId,
    key: KeyId,
    region: RegionId,
    /// It was welcomed without a quorum, and its attach is not committed yet.
    is_provisional: bool,
    check: Arc<Notify>,
    round_trip: Duration,
    /// The arrival of the last pong.
    ponged: Instant,
    /// Its report on a quorum.
    quorum: QuorumReach,
    /// The worker's version, if that is stateless.
    stateless: Option<VersionId>,
    replaced: CancellationToken,
    /// Cancelled when this entry has been removed.
    removed: CancellationToken,
    sender: Sender,
    /// Messages held back until the welcome, which must come first. An attach takes a round trip or two, and requests for
    /// tunnels don't wait for it.
    held_back: Option<Vec<NodeMessage>>,
    waiters: BTreeMap<Report, Vec<oneshot::Sender<Outcome>>>,
}

impl Stream {
    /// Queues a message; false if the queue is full or closed.
    fn push(&mut self, message: NodeMessage) -> bool {
        match &mut self.held_back {
            None => self.sender.try_send(Ok(message)).is_ok(),
            // One place is reserved for the welcome.
            Some(held) if held.len() + 1 < QUEUE && !self.sender.is_closed() => {
                held.push(message);
                true
            }
            Some(_) => false,
        }
    }
}

/// Waits for a report. Dropping it removes the waiter.
struct Waiter<'a> {
    sidecars: &'a Sidecars,
    worker: WorkerId,
    report: Report,
    outcome: oneshot::Receiver<Outcome>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.outcome.close();
        if let Some(stream) = self.sidecars.streams.lock().get_mut(&self.worker)
            && let Some(waiters) = stream.waiters.get_mut(&self.report)
        {
            waiters.retain(|other| !other.is_closed());
            if waiters.is_empty() {
                stream.waiters.remove(&self.report);
            }
        }
    }
}

/// A control stream's entry in [`Sidecars`]. Dropping it removes the entry.
pub(crate) struct Registration<'a> {
    sidecars: &'a Sidecars,
    worker: WorkerId,
    /// Rises with each control stream of this process.
    pub number: u64,
    /// Cancelled when a later stream of the same sidecar waits for this one to end.
    pub(super) replaced: CancellationToken,
    /// Notified if the stream should check its attach now.
    pub(super) check: Arc<Notify>,
}

impl Registration<'_> {
    /// Records a pong.
    pub(super) fn record_pong(&self, round_trip: Duration, quorum: QuorumReach) {
        if let Some(stream) = self.sidecars.streams.lock().get_mut(&self.worker) {
            stream.round_trip = round_trip;
            stream.ponged = clock::now();
            stream.quorum = quorum;
        }
    }

    /// Records that the stream's attach is committed.
    pub(super) fn confirm(&self) {
        if let Some(stream) = self.sidecars.streams.lock().get_mut(&self.worker) {
            stream.is_provisional = false;
        }
    }

    pub(super) fn set_stateless(&self, version: VersionId) {
        if let Some(stream) = self.sidecars.streams.lock().get_mut(&self.worker)
            && stream.stateless.replace(version).is_none()
        {
            self.sidecars.stateless_attached.notify_one();
        }
    }

    /// Sends the welcome, and then the messages that were held back for it.
    pub(crate) fn welcome(&self, welcome: Welcome) {
        if let Some(stream) = self.sidecars.streams.lock().get_mut(&self.worker) {
            let held = stream.held_back.take().unwrap_or_default();
            try_send(&stream.sender, Message::Welcome(welcome));
            for message in held {
                stream.push(message);
            }
        }
    }

    /// Wakes the tasks that wait for a report.
    pub(crate) fn report(&self, report: &Report, outcome: Outcome) {
        let mut streams = self.sidecars.streams.lock();
        let waiters = streams
            .get_mut(&self.worker)
            .and_then(|stream| stream.waiters.remove(report));
        for waiter in waiters.into_iter().flatten() {
            let _or_dropped = waiter.send(outcome);
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        if let Some(stream) = self.sidecars.streams.lock().remove(&self.worker) {
            stream.removed.cancel();
        }
    }
}

impl Sidecars {
    /// Passes a message to a worker's sidecar.
    ///
    /// With `confirm`, waits that long for its report: after an `EndSession` that the session has ended, after an `OpenTunnel`
    /// that the dial failed. A dial without a report counts as `Passed`.
    pub async fn pass(
        &self,
        worker: WorkerId,
        mut message: NodeMessage,
        confirm: Option<Duration>,
    ) -> Outcome {
        let report = match &mut message.message {
            Some(Message::EndSession(end)) => {
                end.no_reply = confirm.is_none();
                RequestId::from_slice(&end.request_id).map(Report::SessionEnded)
            }
            Some(
                Message::OpenTunnel(open)
                | Message::OpenWithoutQuorum(open)
                | Message::ResumeTunnel(open),
            ) => Some(Report::DialFailed(open.ticket.clone())),
            _ => None,
        };
        let (mut waiter, within) = {
            let mut streams = self.streams.lock();
            let Some(stream) = streams.get_mut(&worker) else {
                return Outcome::NotAttached;
            };
            // Any number of calls may wait for the end of one session, and must not fill the queue.
            let is_requested = matches!(&report, Some(report @ Report::SessionEnded(_)) if stream.waiters.contains_key(report));
            if !is_requested && !stream.push(message) {
                return Outcome::NotAttached;
            }
            let (Some(report), Some(within)) = (report, confirm) else {
                return Outcome::Passed;
            };
            let (sender, outcome) = oneshot::channel();
            let waiters = stream.waiters.entry(report.clone()).or_default();
            waiters.push(sender);
            (
                Waiter {
                    sidecars: self,
                    worker,
                    report,
                    outcome,
                },
                within,
            )
        };
        match timeout(within, &mut waiter.outcome).await {
            Ok(Ok(outcome)) => outcome,
            Err(_) if matches!(waiter.report, Report::DialFailed(_)) => Outcome::Passed,
            _ => Outcome::Unconfirmed,
        }
    }

    /// Sends a message to a sidecar, if it is attached here and its queue has room.
    pub fn send(&self, worker: WorkerId, message: Message) {
        if let Some(stream) = self.streams.lock().get_mut(&worker) {
            let message = Some(message);
            stream.push(NodeMessage { message });
        }
    }

    /// The same to every sidecar.
    pub(super) fn broadcast(&self, message: &Message) {
        for worker in self.workers() {
            self.send(worker, message.clone());
        }
    }

    /// Whether a worker's sidecar is attached to this node.
    pub fn is_attached(&self, worker: WorkerId) -> bool {
        self.stream_number(worker).is_some()
    }

    /// Whether a sidecar was welcomed here without a quorum, and its attach is not committed yet.
    pub(super) fn is_provisional(&self, worker: WorkerId) -> bool {
        self.streams
            .lock()
            .get(&worker)
            .is_some_and(|stream| stream.is_provisional)
    }

    /// Makes a worker's control stream check its attach. False if there is none whose key `is_valid`.
    pub(super) fn request_check(
        &self,
        worker: WorkerId,
        is_valid: impl FnOnce(KeyId) -> bool,
    ) -> bool {
        let stream = self
            .streams
            .lock()
            .get(&worker)
            .map(|stream| (stream.key, Arc::clone(&stream.check)));
        let stream = stream.filter(|(key, _)| is_valid(*key));
        stream.map(|(_, check)| check.notify_one()).is_some()
    }

    /// The measured round trip to a sidecar that is attached here.
    pub fn round_trip(&self, worker: WorkerId) -> Option<Duration> {
        Some(self.streams.lock().get(&worker)?.round_trip)
    }

    /// Whether a sidecar is attached here, and has missed a pong.
    pub(crate) fn is_late(&self, worker: WorkerId) -> bool {
        let is_late =
            |stream: &Stream| stream.ponged.elapsed() > timeouts::PONG_LATE + stream.round_trip;
        self.streams.lock().get(&worker).is_some_and(is_late)
    }

    /// A sidecar's last report on a quorum, if it is attached here.
    pub(super) fn quorum_report(&self, worker: WorkerId) -> Option<QuorumReach> {
        Some(self.streams.lock().get(&worker)?.quorum)
    }

    /// The distinct reports of the attached sidecars on a quorum, with their home regions.
    pub(super) fn quorum_reports(&self) -> BTreeSet<(RegionId, QuorumReach)> {
        self.streams
            .lock()
            .values()
            .map(|stream| (stream.region, stream.quorum))
            .collect()
    }

    /// The stateless workers that are attached here, by version.
    pub fn stateless(&self) -> BTreeMap<VersionId, Vec<WorkerId>> {
        let mut versions = BTreeMap::<_, Vec<_>>::new();
        for (worker, stream) in &*self.streams.lock() {
            if let Some(version) = stream.stateless {
                versions.entry(version).or_default().push(*worker);
            }
        }
        versions
    }

    pub(super) fn stream_number(&self, worker: WorkerId) -> Option<u64> {
        Some(self.streams.lock().get(&worker)?.number)
    }

    /// Whether a sidecar has its welcome, so that messages reach it immediately.
    pub(super) fn is_welcomed(&self, worker: WorkerId) -> bool {
        let streams = self.streams.lock();
        streams
            .get(&worker)
            .is_some_and(|stream| stream.held_back.is_none())
    }

    /// The workers that are attached here.
    pub fn workers(&self) -> Vec<WorkerId> {
        self.streams.lock().keys().copied().collect()
    }

    /// Registers a control stream, after the end of one that it replaces. `None` while another one of this worker is open (H-21).
    pub(super) async fn register(
        &self,
        worker: WorkerId,
        new: NewStream<'_>,
    ) -> Option<Registration<'_>> {
        loop {
            let removed = match self.streams.lock().entry(worker) {
                Entry::Occupied(old) if new.replaces(old.get().id) => {
                    old.get().replaced.cancel();
                    old.get().removed.clone()
                }
                Entry::Occupied(_) => return None,
                Entry::Vacant(entry) => {
                    // A node whose disk was restored repeats a boot epoch, of which a directory may know earlier streams.
                    self.last
                        .fetch_max(pontoon_net::clock::unix_ms(), Ordering::Relaxed);
                    let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
                    let check = Arc::<Notify>::default();
                    entry.insert(Stream {
                        number,
                        key: new.key,
                        region: new.region,
                        is_provisional: new.is_provisional,
                        check: Arc::clone(&check),
                        id: new.id,
                        round_trip: new.round_trip,
                        ponged: clock::now(),
                        quorum: QuorumReach::Unspecified,
                        stateless: None,
                        replaced: new.replaced.clone(),
                        removed: CancellationToken::new(),
                        sender: new.sender,
                        held_back: Some(Vec::new()),
                        waiters: BTreeMap::new(),
                    });
                    return Some(Registration {
                        sidecars: self,
                        worker,
                        number,
                        replaced: new.replaced,
                        check,
                    });
                }
            };
            removed.cancelled().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use pontoon_proto::worker::OpenTunnel;

    fn new_stream(instance: u64, number: u64, live: &[u64], sender: Sender) -> NewStream<'_> {
        NewStream {
            id: StreamId { instance, number },
            key: KeyId::from_random([1; 16]),
            region: RegionId(1),
            is_provisional: false,
            live,
            sender,
            round_trip: Duration::ZERO,
            replaced: CancellationToken::new(),
        }
    }

    impl Sidecars {
        /// Registers the first stream of a worker.
        pub(crate) fn register_now(&self, worker: WorkerId, sender: Sender) -> Registration<'_> {
            let registered = self.register(worker, new_stream(0, 0, &[], sender));
            registered.now_or_never().flatten().unwrap()
        }
    }

    #[test]
    fn h_21_only_a_later_stream_of_the_same_sidecar_replaces_one_that_it_has_abandoned() {
        let sidecars = Sidecars::default();
        let worker = WorkerId::from_random([7; 16]);
        let register = |instance, number, live: &'static [u64]| {
            sidecars.register(
                worker,
                new_stream(instance, number, live, mpsc::channel(1).0),
            )
        };
        let old = register(1, 5, &[]).now_or_never().flatten().unwrap();
        for (instance, number, live) in [(2, 6, &[][..]), (1, 4, &[]), (1, 6, &[5])] {
            assert!(
                register(instance, number, live)
                    .now_or_never()
                    .unwrap()
                    .is_none()
            );
            assert!(!old.replaced.is_cancelled());
        }
        let mut new = Box::pin(register(1, 6, &[3]));
        assert!(new.as_mut().now_or_never().is_none() && old.replaced.is_cancelled());
        drop(old);
        assert!(new.now_or_never().unwrap().is_some());
    }

    fn message(message: Message) -> NodeMessage {
        NodeMessage {
            message: Some(message),
        }
    }

    #[tokio::test]
    async fn the_welcome_is_the_first_message_to_a_sidecar() {
        let sidecars = Sidecars::default();
        let worker = WorkerId::from_random([7; 16]);
        let (sender, mut heard) = mpsc::channel(QUEUE);
        let registration = sidecars.register_now(worker, sender);
        let open = || message(Message::OpenTunnel(OpenTunnel::default()));
        assert_eq!(sidecars.pass(worker, open(), None).await, Outcome::Passed);
        assert!(heard.try_recv().is_err(), "the attach does not stand yet");
        let welcome = || message(Message::Welcome(Welcome::default()));
        registration.welcome(Welcome::default());
        assert_eq!(heard.try_recv().unwrap().unwrap(), welcome());
        assert_eq!(heard.try_recv().unwrap().unwrap(), open());
        assert_eq!(sidecars.pass(worker, open(), None).await, Outcome::Passed);
        assert_eq!(heard.try_recv().unwrap().unwrap(), open());
    }
}
