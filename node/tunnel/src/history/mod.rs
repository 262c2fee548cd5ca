//! Recent events of this node: closed tunnels and control streams (K-CLS-1), and the [`event`]s, connections and rejected
//! calls of sessions (O-WHY-1).
//!
//! Each node keeps its own in memory, and the admin API gathers them. Successful calls record nothing.

mod event;
mod ring;
mod snapshot;

pub use event::Event;

use crate::tunnel::close::{Close, CloseReason};
use crate::tunnel::{Destination, Target};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, RequestId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer as pb;
use pontoon_proto::peer::session_event::Kind;
use pontoon_raft::catalog::Catalog;
use ring::{KEPT, Ring, ago_ms};
use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of entries of each kind.
///
/// A closed tunnel takes 128 bytes and its text up to 256, a visit 160, and an event 168 and 100 for its user. A node where 28 sessions a
/// second begin and end has 100,000 of each: 80 MB, and up to 25 MB of texts. A query scans all of them.
pub(crate) const KEPT_MAX: usize = 100_000;

/// The limit for rejected calls and control streams, of which clients can cause any number.
const OTHERS_MAX: usize = 10_000;

/// How much later than the sidecar a node may learn of a session's end.
const ECHO_WITHIN: Duration = Duration::from_secs(1);

/// The close reasons of a tunnel whose sidecar learned of the session's end first.
const ECHOES: [CloseReason; 2] = [CloseReason::Broken, CloseReason::WorkerClosed];

/// Each kind has its own ring, because hundreds of tunnels may close in a second and control streams rarely do.
pub struct History {
    tunnels: Ring<Closed>,
    sidecars: Ring<Closed>,
    past_connections: Ring<PastConnection>,
    /// By the number of their kind.
    events: [Ring<Event>; 5],
    subscriber: OnceLock<Subscriber>,
    rejected: Ring<RejectedCall>,
    recently_ended: Ring<RequestId>,
}

/// Receives the events that this node publishes. It must not block.
type Subscriber = Box<dyn Fn(&pb::SessionEvent) + Send + Sync>;

impl std::fmt::Debug for History {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("History").finish_non_exhaustive()
    }
}

/// A closed tunnel, or a closed control stream if `session` is `None`.
#[derive(Debug)]
struct Closed {
    session: Option<RequestId>,
    worker: WorkerId,
    reason: Cow<'static, str>,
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
            events: [KEPT_MAX, KEPT_MAX, OTHERS_MAX, OTHERS_MAX, OTHERS_MAX].map(Ring::new),
            subscriber: OnceLock::new(),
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
            reason: close.reason.label().into(),
            code: close.code,
            text: close.text.as_str().into(),
            label: None,
            lasted,
        });
        if ECHOES.contains(&close.reason) && self.recently_ended.contains_recent(&id, ECHO_WITHIN) {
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
            if closed.session == Some(id) && echoes.contains(&&*closed.reason) {
                closed.reason = CloseReason::SessionEnded(None).label().into();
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
            reason: reason.into(),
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

    /// Sets the only subscriber.
    pub fn subscribe(&self, subscriber: impl Fn(&pb::SessionEvent) + Send + Sync + 'static) {
        self.subscriber.get_or_init(|| Box::new(subscriber));
    }

    /// Logs an event, and passes it to the subscriber. Only one node does that for each event.
    pub fn publish(&self, event: &Event, catalog: Option<&Catalog>) {
        let event = event.to_proto(catalog, 0);
        event::log(&event);
        self.subscriber
            .get()
            .inspect(|subscriber| subscriber(&event));
    }

    /// Keeps an event for queries. Several nodes may do that.
    pub fn keep(&self, event: Event) {
        self.events[event.kind as usize].push(event);
    }

    /// A call that named this session or belonged to it was rejected.
    pub fn refused(&self, id: RequestId, client: IpAddr, fault: Fault) {
        self.rejected.push(RejectedCall { id, client, fault });
    }

    /// The matching entries, newest first. A query for a session also returns its visits, its events and its rejected calls, and one
    /// for a worker its pauses.
    pub fn query(&self, request: &pb::ClosesRequest, catalog: &Catalog) -> pb::ClosesReply {
        let limit = request.limit as usize;
        if let Some(search) = &request.search {
            return self.events(limit, catalog, |event| event.matches(search, catalog));
        }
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
        let is = |id: RequestId| request.request_id == id.to_bytes()[..];
        let mut reply = if !request.request_id.is_empty() {
            pb::ClosesReply {
                visits: self.past_connections.newest(
                    limit,
                    |one| is(one.target.id),
                    PastConnection::to_proto,
                ),
                refused: self
                    .rejected
                    .newest(limit, |one| is(one.id), RejectedCall::to_proto),
                ..self.events(limit, catalog, |event| event.id.is_some_and(is))
            }
        } else if !request.session_name.is_empty() {
            self.events(limit, catalog, |event| {
                event
                    .name
                    .as_ref()
                    .is_some_and(|name| name.text == request.session_name)
            })
        } else {
            let is_of_worker = |event: &Event| {
                event
                    .worker
                    .as_ref()
                    .is_some_and(|worker| request.worker == worker.id.to_bytes()[..])
            };
            let pauses = &self.events[Kind::Paused as usize];
            pb::ClosesReply {
                events: pauses.newest(limit, is_of_worker, |one, ago| one.to_proto(None, ago)),
                ..Default::default()
            }
        };
        reply.closed = closed;
        reply
    }

    /// The newest `limit` matching events of each kind.
    fn events(
        &self,
        limit: usize,
        catalog: &Catalog,
        matches: impl Fn(&Event) -> bool,
    ) -> pb::ClosesReply {
        let [ended, others @ ..] = self
            .events
            .each_ref()
            .map(|ring| ring.newest(limit, &matches, |one, ago| one.to_proto(Some(catalog), ago)));
        pb::ClosesReply {
            ended,
            events: others.concat(),
            ..Default::default()
        }
    }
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
            reason: self.reason.to_string(),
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
            request_id: target.id.to_bytes().to_vec().into(),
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

impl RejectedCall {
    fn to_proto(&self, ago_ms: u64) -> pb::Refused {
        pb::Refused {
            request_id: self.id.to_bytes().to_vec().into(),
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
    use pontoon_raft::directory::command::{Binding, WorkerNames};

    fn worker(number: u128) -> WorkerId {
        WorkerId(uuid::Uuid::from_u128(number))
    }

    fn session(number: u8) -> RequestId {
        RequestId::mint(RegionId(1), [number; 16])
    }

    fn query(history: &History, of: Option<u128>, limit: u32) -> Vec<u64> {
        let worker = of.map(|of| worker(of).to_bytes().to_vec().into());
        let reply = history.query(
            &pb::ClosesRequest {
                worker: worker.unwrap_or_default(),
                limit,
                ..pb::ClosesRequest::default()
            },
            &Catalog::default(),
        );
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
            all.iter()
                .map(|(_, one)| one.reason.clone())
                .collect::<Vec<_>>()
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

    #[test]
    fn o_why_1_entry_sizes_match_the_documented_limit() {
        let sizes = [
            size_of::<(Instant, Closed)>(),
            size_of::<(Instant, PastConnection)>(),
            size_of::<(Instant, Event)>(),
        ];
        assert_eq!(sizes, [128, 160, 168]);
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
            history.keep(Event {
                id: Some(id),
                reason: "expired".into(),
                worker: Some(WorkerNames {
                    id: worker(1),
                    name: "gpu-7".into(),
                    host: None,
                }),
                ..Event::new(Kind::Ended)
            });
            history.refused(id, client, Fault::SessionNotFound);
        }
        // A reload passes all of that on.
        let snapshot = history.snapshot(&Catalog::default());
        let history = History::default();
        history.restore(snapshot, 0);
        let reply = history.query(
            &pb::ClosesRequest {
                request_id: session(2).to_bytes().to_vec().into(),
                limit: 10,
                ..pb::ClosesRequest::default()
            },
            &Catalog::default(),
        );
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
        let all = history.query(&pb::ClosesRequest::default(), &Catalog::default());
        assert_eq!(all, pb::ClosesReply::default());
    }
}
