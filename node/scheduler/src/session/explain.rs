//! Turns a directory's effects and this node's failed opens into events of sessions, and serves the queries of `pontoon session explain`
//! (O-WHY).

use super::Sessions;
use super::ages::Ages;
use crate::admission::CallRequest;
use pontoon_net::random;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_proto::peer::session_event::Kind;
use pontoon_proto::peer::{ClosesReply, ClosesRequest};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Account, Effect};
use pontoon_raft::group::Group;
use pontoon_tunnel::SessionEvent as Event;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

/// A user's failed opens are recorded once in this time for each fault and name, and for about this many names. That limits floods.
const REPEAT_AFTER: Duration = Duration::from_secs(4);
const FAILED_NAMES_MAX: u64 = 32;

impl Sessions {
    /// Returns this node's recent events. A query for one session also gets that session's current connections.
    pub fn happened(&self, request: &ClosesRequest) -> ClosesReply {
        let mut reply = self
            .port()
            .history
            .query(request, &self.0.cluster.catalog().state());
        let id = RequestId::from_slice(&request.request_id);
        if let Some(local) = id.and_then(|id| self.0.locals.get(id)) {
            let present = local.clients().into_iter();
            let present = present.map(|one| one.to_proto(&local.target, local.version));
            reply.visits.splice(0..0, present);
        }
        reply
    }

    /// Records the events of an effect, which `ages` has just been given. `was_announced` is true unless it ends a session whose opening
    /// was not recorded.
    pub(super) fn record(
        &self,
        group: &Group<Directory>,
        effect: &Effect,
        ages: &mut Ages,
        was_announced: bool,
    ) {
        if !group.status().votes {
            return;
        }
        let event = match effect.clone() {
            Effect::Opened { id, .. } | Effect::Bound { id, .. } => {
                // The replica may be ahead of its effects.
                opening(&group.state(), id).filter(|_| ages.announce(id))
            }
            Effect::Ended {
                id,
                reason,
                binding,
                lasted_ms,
                name,
                account,
                worker,
                cause,
            } => {
                let opened = Event {
                    id: Some(id),
                    name,
                    account,
                    worker,
                    slot: binding.map_or(0, |binding| binding.slot),
                    ..Event::new(Kind::Opened)
                };
                if binding.is_some() && !was_announced {
                    self.share(group, opened.clone());
                }
                Some(Event {
                    kind: Kind::Ended,
                    reason: reason.label().into(),
                    cause: cause.map_or("", |cause| cause.texts().0).into(),
                    lasted_ms,
                    ..opened
                })
            }
            Effect::Transferred {
                id,
                outcome,
                state,
                worker,
                name,
                account,
            } => Some(Event {
                id: Some(id),
                reason: outcome.label().into(),
                name,
                account,
                worker: Some(worker),
                state: Some(state),
                ..Event::new(Kind::State)
            }),
            Effect::TakenOver { worker, paused_ms } => Some(Event {
                cause: "sidecar_restarted".into(),
                lasted_ms: paused_ms,
                worker: Some(worker),
                ..Event::new(Kind::Paused)
            }),
            _ => None,
        };
        event.into_iter().for_each(|event| self.share(group, event));
    }

    /// Each voter keeps an event, so that a query finds it even if some nodes are down. Only the leader publishes it.
    fn share(&self, group: &Group<Directory>, event: Event) {
        let history = &self.port().history;
        // An end without a worker is only one of an open's attempts.
        if group.leads() && event.worker.is_some() {
            history.publish(&event, Some(&self.0.cluster.catalog().state()));
        }
        history.keep(event);
    }

    /// Records an open that has failed at this node, unless it repeats a recent one.
    pub(super) fn record_failure(&self, request: &CallRequest, fault: Fault) {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let name = hasher.hash_one(request.name.as_ref().map(|name| &name.text)) % FAILED_NAMES_MAX;
        let repeat = hasher.hash_one((
            request.tenant,
            request.owner.0,
            request.function,
            fault.row().label,
            name,
        ));
        if self.0.failures.within(repeat, REPEAT_AFTER) {
            return;
        }
        self.0.failures.note(repeat);
        let catalog = self.0.cluster.catalog().state();
        let cause = match fault {
            Fault::NoWorkerInTime if self.name_awaits_save(request) => "saving",
            Fault::NoWorkerInTime
                if self
                    .find_shared(request)
                    .is_some_and(|(_, is_bound)| is_bound) =>
            {
                "restoring"
            }
            Fault::NoWorkerInTime if self.is_busy(request) => "busy",
            Fault::NoWorkerInTime => "no_worker",
            _ => "",
        };
        let account = request.versions.first().map(|version| Account {
            tenant: request.tenant,
            function: request.function,
            version: version.id,
            credential: request.credential.clone(),
        });
        let event = Event {
            id: Some(RequestId::from_random(random::bytes())),
            reason: fault.row().label.into(),
            cause: cause.into(),
            lasted_ms: request.began.elapsed().as_millis() as u64,
            name: request.name.clone(),
            account: account.map(Arc::new),
            ..Event::new(Kind::Failed)
        };
        self.port().history.publish(&event, Some(&catalog));
        self.port().history.keep(event);
    }
}

/// `None` unless the session has a slot.
fn opening(state: &Directory, id: RequestId) -> Option<Event> {
    let session = state.session(id)?;
    let binding = session.binding()?;
    Some(Event {
        id: Some(id),
        name: state.name_of(id).cloned(),
        account: state.account(session).map(Arc::new),
        worker: Some(state.worker(binding.worker)?.names()),
        slot: binding.slot,
        ..Event::new(Kind::Opened)
    })
}
