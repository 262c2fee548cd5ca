//! Recent events of this node: closed tunnels and control streams (K-CLS-1), and the connections, ends and rejected calls of
//! sessions (O-WHY-1).
//!
//! Each node keeps its own in memory, and the admin API gathers them. Successful calls record nothing.

use crate::tunnel::close::{Close, CloseReason};
use crate::tunnel::{Destination, Target};
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, RequestId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer as pb;
use pontoon_raft::directory::command::{Account, Binding, EndReason, Name};
use pontoon_raft::directory::saves::{StateId, Transfer};
use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of entries of each kind.
///
/// A closed tunnel takes 120 bytes and its text up to 256, a visit 160, and an end 128 and its name. A node where 28 sessions a second
/// begin and end has 100,000 of each: 50 MB, and up to 25 MB of texts. A query scans all of them in a few milliseconds.
pub(crate) const KEPT_MAX: usize = 100_000;

/// The number of entries of each kind that are kept regardless of age.
pub(crate) const KEPT: usize = 1_000;

/// The limit for rejected calls and control streams, of which clients can cause any number.
const OTHERS_MAX: usize = 10_000;

/// How long the entries beyond [`KEPT`] are kept.
const KEPT_FOR: Duration = Duration::from_secs(3600);

/// How much later than the sidecar a node may learn of a session's end.
const ECHO_WITHIN: Duration = Duration::from_secs(1);

/// The close reasons of a tunnel whose sidecar learned of the session's end first.
const ECHOES: [CloseReason; 2] = [CloseReason::Broken, CloseReason::WorkerClosed];

/// Each kind has its own ring, because hundreds of tunnels may close in a second and control streams rarely do.
#[derive(Debug)]
pub struct History {
    tunnels: Ring<Closed>,
    sidecars: Ring<Closed>,
    past_connections: Ring<PastConnection>,
    ends: Ring<End>,
    transfers: Ring<(RequestId, Transfer, Arc<StateId>)>,
    rejected: Ring<RejectedCall>,
    recently_ended: Ring<RequestId>,
}

/// A closed tunnel, or a closed control stream if `session` is `None`.
#[derive(Debug)]
struct Closed {
    session: Option<RequestId>,
    worker: WorkerId,
    reason: &'static str,
    code: Option<u32>,
    text: Box<str>,
    lasted: Duration,
    /// Set for a control stream.
    label: Option<Box<WorkerLabel>>,
}

/// What identifies a worker to operators after the directory has forgotten it.
#[derive(Debug)]
pub(crate) struct WorkerLabel {
    pub name: String,
    pub host: String,
    pub function: FunctionId,
}

/// A client connection that is in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientConnection {
    /// The client's address.
    pub client: IpAddr,
    /// The caller's tenant.
    pub tenant: TenantId,
    /// When it has joined the session.
    pub joined_at: Instant,
}

/// A client connection that was in a session.
#[derive(Debug)]
pub struct PastConnection {
    /// The session.
    pub target: Target,
    /// Its version.
    pub version: VersionId,
    /// The connection.
    pub client: ClientConnection,
    /// The connection broke or a call on it was aborted, so its client may return.
    pub broken: bool,
}

/// A session that has ended.
#[derive(Debug)]
pub struct End {
    /// The session.
    pub id: RequestId,
    /// The reason for its end.
    pub reason: EndReason,
    /// Its slot, if it had one.
    pub binding: Option<Binding>,
    /// The worker's name, if it was still known.
    pub worker: Option<Arc<str>>,
    /// Its duration.
    pub lasted: Duration,
    /// Its name, if it had one.
    pub name: Option<Arc<Name>>,
    /// The user whose usage it counts for.
    pub account: Option<Arc<Account>>,
}

/// A rejected call that named a session or belonged to one.
#[derive(Debug)]
struct RejectedCall {
    id: RequestId,
    client: IpAddr,
    fault: Fault,
}

impl Default for History {
    fn default() -> Self {
        Self {
            tunnels: Ring::new(KEPT_MAX),
            sidecars: Ring::new(OTHERS_MAX),
            past_connections: Ring::new(KEPT_MAX),
            ends: Ring::new(KEPT_MAX),
            transfers: Ring::new(KEPT_MAX),
            rejected: Ring::new(OTHERS_MAX),
            recently_ended: Ring::new(KEPT),
        }
    }
}

impl History {
    /// A tunnel has closed.
    pub(crate) fn tunnel(&self, destination: Destination, close: &Close, lasted: Duration) {
        let id = destination.id();
        self.tunnels.push(Closed {
            session: Some(id),
            worker: destination.worker(),
            reason: close.reason.label(),
            code: close.code,
            text: close.text.as_str().into(),
            label: None,
            lasted,
        });
        if ECHOES.contains(&close.reason) && self.recently_ended.contains_recent(&id) {
            self.relabel_echoes(id);
        }
    }

    /// A session has ended.
    pub fn ended(&self, id: RequestId) {
        // First, so that a tunnel that closes concurrently is relabelled here or in `tunnel`.
        self.recently_ended.push(id);
        self.relabel_echoes(id);
    }

    /// Relabels tunnels that only seemed to break: the sidecar closed them because it learned of the session's end first.
    fn relabel_echoes(&self, id: RequestId) {
        let echoes = ECHOES.map(CloseReason::label);
        let now = clock::now();
        let mut all = self.tunnels.lock();
        let recent = |(at, _): &&mut (Instant, Closed)| *at + ECHO_WITHIN > now;
        for (_, closed) in all.iter_mut().rev().take_while(recent) {
            if closed.session == Some(id) && echoes.contains(&closed.reason) {
                closed.reason = CloseReason::SessionEnded(None).label();
            }
        }
    }

    /// A sidecar's control stream has closed.
    pub(crate) fn sidecar(
        &self,
        worker: WorkerId,
        label: WorkerLabel,
        reason: &'static str,
        text: &str,
        lasted: Duration,
    ) {
        self.sidecars.push(Closed {
            session: None,
            worker,
            reason,
            code: None,
            text: text.into(),
            label: Some(Box::new(label)),
            lasted,
        });
    }

    /// A client connection has left a session.
    pub fn visit(&self, visit: PastConnection) {
        self.past_connections.push(visit);
    }

    /// Records the details of an ended session.
    pub fn end(&self, end: End) {
        self.ends.push(end);
    }

    /// The restore or the save of a session has a result.
    pub fn transfer(&self, id: RequestId, outcome: Transfer, state: Arc<StateId>) {
        self.transfers.push((id, outcome, state));
    }

    /// A call that named this session or belonged to it was rejected.
    pub fn refused(&self, id: RequestId, client: IpAddr, fault: Fault) {
        self.rejected.push(RejectedCall { id, client, fault });
    }

    /// The matching entries, newest first. A query for a session also returns its visits, its end and its rejected calls.
    pub fn query(&self, request: &pb::ClosesRequest) -> pb::ClosesReply {
        let limit = request.limit as usize;
        let matches = |closed: &Closed| {
            let session = closed.session.map(RequestId::to_bytes).unwrap_or_default();
            (request.worker.is_empty() || request.worker == closed.worker.to_bytes()[..])
                && (request.request_id.is_empty() || request.request_id == session[..])
        };
        let tunnels_max = if request.without_tunnels { 0 } else { limit };
        let mut closed = self.tunnels.newest(tunnels_max, matches, Closed::to_proto);
        closed.extend(self.sidecars.newest(limit, matches, Closed::to_proto));
        closed.sort_by_key(|closed| closed.ago_ms);
        closed.truncate(limit);
        let mut reply = pb::ClosesReply {
            closed,
            ..pb::ClosesReply::default()
        };
        if !request.request_id.is_empty() {
            let is = |id: RequestId| request.request_id == id.to_bytes()[..];
            let visits = &self.past_connections;
            reply.visits = visits.newest(limit, |one| is(one.target.id), PastConnection::to_proto);
            reply.ended = self.ends.newest(limit, |one| is(one.id), End::to_proto);
            reply.transfers = self.transfers.newest(
                limit,
                |(id, ..)| is(*id),
                |(_, outcome, state), ago_ms| {
                    let [key, serial] = state.texts();
                    pb::Transfer {
                        outcome: outcome.label().to_owned(),
                        key,
                        serial,
                        ago_ms,
                    }
                },
            );
            let rejected = &self.rejected;
            reply.refused = rejected.newest(limit, |one| is(one.id), RejectedCall::to_proto);
        }
        if !request.session_name.is_empty() {
            let has_name = |one: &End| {
                one.name
                    .as_ref()
                    .is_some_and(|name| name.text == request.session_name)
            };
            reply.ended = self.ends.newest(limit, has_name, End::to_proto);
        }
        reply
    }
}

/// The newest entries of one kind, oldest first.
#[derive(Debug)]
struct Ring<T> {
    capacity: usize,
    all: Mutex<VecDeque<(Instant, T)>>,
}

impl<T> Ring<T> {
    fn new(capacity: usize) -> Self {
        let all = Mutex::default();
        Self { capacity, all }
    }

    fn push(&self, entry: T) {
        let now = clock::now();
        let mut all = self.lock();
        // Two per push, so that the ring shrinks after a busy hour.
        for _ in 0..2 {
            let old = all.front().is_some_and(|(at, _)| *at + KEPT_FOR < now);
            if all.len() >= self.capacity || (old && all.len() >= KEPT) {
                all.pop_front();
            }
        }
        // A ring buffer eventually writes to all of its capacity, so doubling it would double the resident memory.
        let len = all.len();
        let fitting = (len + len / 16 + 16).min(self.capacity);
        if len == all.capacity() {
            all.reserve_exact(fitting - len);
        } else if all.capacity() > 2 * fitting {
            all.shrink_to(fitting);
        }
        all.push_back((now, entry));
    }

    /// The newest `limit` matching entries. `to_proto` also gets the age of each in milliseconds.
    fn newest<M>(
        &self,
        limit: usize,
        matches: impl Fn(&T) -> bool,
        to_proto: impl Fn(&T, u64) -> M,
    ) -> Vec<M> {
        let all = self.lock();
        let found = all.iter().rev().filter(|(_, one)| matches(one)).take(limit);
        found.map(|(at, one)| to_proto(one, ago_ms(*at))).collect()
    }

    /// Whether this entry was pushed within [`ECHO_WITHIN`].
    fn contains_recent(&self, entry: &T) -> bool
    where
        T: PartialEq,
    {
        let now = clock::now();
        let all = self.lock();
        let mut recent = all
            .iter()
            .rev()
            .take_while(|(at, _)| *at + ECHO_WITHIN > now);
        recent.any(|(_, one)| one == entry)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Instant, T)>> {
        self.all.lock()
    }
}

fn ago_ms(at: Instant) -> u64 {
    at.elapsed().as_millis() as u64
}

impl Closed {
    fn to_proto(&self, ago_ms: u64) -> pb::Closed {
        let session = self.session.map(|id| id.to_bytes().to_vec());
        let label = self.label.as_deref();
        pb::Closed {
            name: label.map(|label| label.name.clone()).unwrap_or_default(),
            host: label.map(|label| label.host.clone()).unwrap_or_default(),
            function: label
                .map(|label| label.function.to_bytes().to_vec())
                .unwrap_or_default()
                .into(),
            worker: self.worker.to_bytes().to_vec().into(),
            request_id: session.unwrap_or_default().into(),
            reason: self.reason.to_owned(),
            code: self.code,
            text: self.text.to_string(),
            lasted_ms: self.lasted.as_millis() as u64,
            time_unix_ms: clock::unix_ms().saturating_sub(ago_ms),
            ago_ms,
        }
    }
}

impl ClientConnection {
    /// The record of a visit that has not ended.
    pub fn to_proto(self, target: &Target, version: VersionId) -> pb::Visit {
        pb::Visit {
            client: self.client.to_string(),
            tenant: self.tenant.to_bytes().to_vec().into(),
            version: version.to_bytes().to_vec().into(),
            worker: target.binding.worker.to_bytes().to_vec().into(),
            slot: target.binding.slot,
            came_ms: ago_ms(self.joined_at),
            left_ms: None,
            broken: false,
        }
    }
}

impl PastConnection {
    fn to_proto(&self, ago_ms: u64) -> pb::Visit {
        pb::Visit {
            left_ms: Some(ago_ms),
            broken: self.broken,
            ..self.client.to_proto(&self.target, self.version)
        }
    }
}

impl End {
    fn to_proto(&self, ago_ms: u64) -> pb::Ended {
        let binding = self.binding;
        let worker = binding.map(|binding| binding.worker.to_bytes().to_vec());
        let account = self.account.as_deref();
        let key = account.and_then(|account| account.credential.key);
        pb::Ended {
            tenant: account
                .map(|account| account.tenant.to_bytes().to_vec())
                .unwrap_or_default()
                .into(),
            subject: account
                .and_then(|account| account.credential.subject.as_deref())
                .unwrap_or_default()
                .to_owned(),
            key: key
                .map(|key| key.to_bytes().to_vec())
                .unwrap_or_default()
                .into(),
            reason: self.reason.label().to_owned(),
            name: self
                .name
                .as_ref()
                .map(|name| name.text.clone())
                .unwrap_or_default(),
            request_id: self.id.to_bytes().to_vec().into(),
            worker: worker.unwrap_or_default().into(),
            worker_name: self.worker.as_deref().unwrap_or_default().to_owned(),
            slot: binding.map_or(0, |binding| binding.slot),
            lasted_ms: self.lasted.as_millis() as u64,
            ago_ms,
        }
    }
}

impl RejectedCall {
    fn to_proto(&self, ago_ms: u64) -> pb::Refused {
        pb::Refused {
            client: self.client.to_string(),
            fault: self.fault.row().label.to_owned(),
            text: self.fault.row().text.to_owned(),
            ago_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::RegionId;

    fn worker(number: u128) -> WorkerId {
        WorkerId(uuid::Uuid::from_u128(number))
    }

    fn session(number: u8) -> RequestId {
        RequestId::mint(RegionId(1), [number; 16])
    }

    fn query(history: &History, of: Option<u128>, limit: u32) -> Vec<u64> {
        let worker = of.map(|of| worker(of).to_bytes().to_vec().into());
        let reply = history.query(&pb::ClosesRequest {
            worker: worker.unwrap_or_default(),
            limit,
            ..pb::ClosesRequest::default()
        });
        reply.closed.iter().map(|one| one.lasted_ms).collect()
    }

    #[test]
    fn k_cls_1_tunnel_broken_by_session_end_is_relabelled() {
        let history = History::default();
        let close = |number, reason| {
            let close = Close::from(reason);
            history.tunnel(
                Destination::Opening(session(number)),
                &close,
                Duration::ZERO,
            );
        };
        close(1, CloseReason::Broken);
        close(1, CloseReason::Released);
        close(2, CloseReason::Broken);
        let reasons = || {
            let all = history.tunnels.lock();
            all.iter().map(|(_, one)| one.reason).collect::<Vec<_>>()
        };
        history.ended(session(1));
        assert_eq!(reasons(), ["session_ended", "released", "broken"]);
        // It may also break a moment later.
        close(1, CloseReason::Broken);
        close(2, CloseReason::Broken);
        assert_eq!(reasons()[3..], ["session_ended", "broken"]);
    }

    /// Proves K-CLS-1b.
    #[test]
    fn k_cls_1_the_newest_ends_are_remembered_and_the_oldest_forgotten() {
        let history = History::default();
        for number in 0..OTHERS_MAX as u64 + 2 {
            let lasted = Duration::from_millis(number);
            let label = WorkerLabel {
                name: String::new(),
                host: String::new(),
                function: FunctionId(uuid::Uuid::nil()),
            };
            history.sidecar(worker(u128::from(number % 2)), label, "silent", "", lasted);
        }
        let last = OTHERS_MAX as u64 + 1;
        assert_eq!(query(&history, None, 2), [last, last - 1]);
        assert_eq!(query(&history, Some(0), 2), [last - 1, last - 3]);
        assert!(query(&history, Some(7), 2).is_empty());
        let all = query(&history, None, u32::MAX);
        assert_eq!((all.len(), all.last()), (OTHERS_MAX, Some(&2)));
    }

    /// Proves O-WHY-1b.
    #[tokio::test(start_paused = true)]
    async fn o_why_1_a_thousand_are_kept_and_more_of_them_for_an_hour() {
        let ring = Ring::new(KEPT_MAX);
        let push = |count| (0..count).for_each(|_| ring.push(()));
        push(3 * KEPT);
        tokio::time::advance(KEPT_FOR / 2).await;
        push(KEPT);
        assert_eq!(ring.lock().len(), 4 * KEPT);
        tokio::time::advance(KEPT_FOR / 2 + ECHO_WITHIN).await;
        push(3 * KEPT);
        // The first are gone, and those of half an hour ago are there.
        assert_eq!(ring.lock().len(), 4 * KEPT);
        push(KEPT_MAX);
        assert_eq!(ring.lock().len(), KEPT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn ring_allocation_follows_its_length() {
        let ring = Ring::new(KEPT_MAX);
        let push = |count| (0..count).for_each(|_| ring.push(()));
        push(70_000);
        assert!(ring.lock().capacity() < 75_000);
        push(KEPT_MAX);
        assert_eq!(ring.lock().capacity(), KEPT_MAX);
        // A trickle after a busy hour.
        for _ in 0..KEPT_MAX / 100 {
            tokio::time::advance(KEPT_FOR + ECHO_WITHIN).await;
            push(100);
        }
        assert!(ring.lock().capacity() < 3 * KEPT);
    }

    #[test]
    fn o_why_1_entry_sizes_match_the_documented_limit() {
        let sizes = [
            size_of::<(Instant, Closed)>(),
            size_of::<(Instant, PastConnection)>(),
            size_of::<(Instant, End)>(),
        ];
        assert_eq!(sizes, [120, 160, 128]);
    }

    #[test]
    fn o_why_1_query_returns_all_and_only_the_sessions_entries() {
        let history = History::default();
        for number in [1, 2] {
            let id = session(number);
            let client = IpAddr::from([192, 0, 2, number]);
            history.visit(PastConnection {
                target: Target {
                    id,
                    region: RegionId(1),
                    generation: 1,
                    binding: Binding {
                        worker: worker(1),
                        slot: 0,
                        index: 1,
                    },
                },
                version: VersionId::from_random([5; 16]),
                client: ClientConnection {
                    client,
                    tenant: TenantId::from_random([6; 16]),
                    joined_at: clock::now(),
                },
                broken: true,
            });
            history.end(End {
                id,
                reason: EndReason::Expired,
                binding: None,
                worker: Some("gpu-7".into()),
                lasted: Duration::from_secs(7),
                name: None,
                account: None,
            });
            history.refused(id, client, Fault::SessionNotFound);
        }
        let reply = history.query(&pb::ClosesRequest {
            request_id: session(2).to_bytes().to_vec().into(),
            limit: 10,
            ..pb::ClosesRequest::default()
        });
        let [visit] = &reply.visits[..] else {
            panic!("{reply:?}");
        };
        assert_eq!((&*visit.client, visit.broken), ("192.0.2.2", true));
        assert!(visit.left_ms.is_some());
        let [end] = &reply.ended[..] else {
            panic!("{reply:?}");
        };
        assert_eq!((&*end.reason, &*end.worker_name), ("expired", "gpu-7"));
        assert_eq!(reply.refused.len(), 1);
        let all = history.query(&pb::ClosesRequest::default());
        assert_eq!(all, pb::ClosesReply::default());
    }
}
