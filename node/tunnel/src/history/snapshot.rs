//! Passes the newest entries of each kind to the next process, at a reload (O-WHY-1b).

use super::ring::{KEPT, before};
use super::{ClientConnection, Closed, Event, History, PastConnection, RejectedCall, WorkerLabel};
use crate::tunnel::Target;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, RequestId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer as pb;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::command::Binding;
use std::time::Duration;

impl History {
    /// Each kind is newest first.
    pub fn snapshot(&self, catalog: &Catalog) -> pb::ClosesReply {
        let closed = [&self.tunnels, &self.sidecars]
            .map(|ring| ring.newest(KEPT, |_| true, Closed::to_proto));
        pb::ClosesReply {
            closed: closed.concat(),
            visits: self
                .past_connections
                .newest(KEPT, |_| true, PastConnection::to_proto),
            refused: self.rejected.newest(KEPT, |_| true, RejectedCall::to_proto),
            ..self.events(KEPT, catalog, |_| true)
        }
    }

    /// Fills an empty history with a snapshot that is `age_ms` old.
    pub fn restore(&self, snapshot: pb::ClosesReply, age_ms: u64) {
        for one in snapshot.closed.into_iter().rev() {
            let ring = if one.request_id.is_empty() {
                &self.sidecars
            } else {
                &self.tunnels
            };
            let ago_ms = one.ago_ms + age_ms;
            closed(one)
                .into_iter()
                .for_each(|closed| ring.restore(ago_ms, closed));
        }
        for one in snapshot.visits.iter().rev() {
            let ago_ms = one.left_ms() + age_ms;
            visit(one, age_ms)
                .into_iter()
                .for_each(|visit| self.past_connections.restore(ago_ms, visit));
        }
        for one in snapshot.refused.iter().rev() {
            rejected(one)
                .into_iter()
                .for_each(|call| self.rejected.restore(one.ago_ms + age_ms, call));
        }
        for one in snapshot.ended.into_iter().chain(snapshot.events).rev() {
            let ago_ms = one.ago_ms + age_ms;
            if let Some(event) = Event::from_proto(one) {
                self.events[event.kind as usize].restore(ago_ms, event);
            }
        }
    }
}

fn closed(closed: pb::Closed) -> Option<Closed> {
    let label = |function| {
        Box::new(WorkerLabel {
            name: closed.name,
            host: closed.host,
            function,
        })
    };
    Some(Closed {
        session: RequestId::from_slice(&closed.request_id),
        worker: WorkerId::from_slice(&closed.worker)?,
        label: FunctionId::from_slice(&closed.function).map(label),
        reason: closed.reason.into(),
        code: closed.code,
        text: closed.text.into(),
        lasted: Duration::from_millis(closed.lasted_ms),
    })
}

fn visit(visit: &pb::Visit, age_ms: u64) -> Option<PastConnection> {
    let id = RequestId::from_slice(&visit.request_id)?;
    let binding = Binding {
        worker: WorkerId::from_slice(&visit.worker)?,
        slot: visit.slot,
        index: 0,
    };
    Some(PastConnection {
        target: Target {
            id,
            region: id.region()?,
            generation: 0,
            binding,
        },
        version: VersionId::from_slice(&visit.version)?,
        client: ClientConnection {
            client: visit.client.parse().ok()?,
            tenant: TenantId::from_slice(&visit.tenant)?,
            joined_at: before(visit.came_ms + age_ms),
        },
        broken: visit.broken,
    })
}

fn rejected(call: &pb::Refused) -> Option<RejectedCall> {
    Some(RejectedCall {
        id: RequestId::from_slice(&call.request_id)?,
        client: call.client.parse().ok()?,
        fault: Fault::ALL
            .into_iter()
            .find(|fault| fault.row().label == call.fault)?,
    })
}
