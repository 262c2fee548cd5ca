//! Records ended sessions in this node's event history, and serves the queries of `pontoon session explain` from it (O-WHY-1).

use super::Sessions;
use pontoon_proto::id::RequestId;
use pontoon_proto::peer::{ClosesReply, ClosesRequest};
use pontoon_raft::directory::Directory;
use pontoon_tunnel::SessionEnd as End;

use pontoon_raft::group::Group;
use std::sync::Arc;

impl Sessions {
    /// Returns this node's recent events. A query for one session also gets that session's current connections.
    pub fn happened(&self, request: &ClosesRequest) -> ClosesReply {
        let mut reply = self.port().history.query(request);
        let id = RequestId::from_slice(&request.request_id);
        if let Some(local) = id.and_then(|id| self.0.locals.get(id)) {
            let present = local.clients().into_iter();
            let present = present.map(|one| one.to_proto(&local.target, local.version));
            reply.visits.splice(0..0, present);
        }
        reply
    }

    /// Records a session's end at each voter of its group, so that a later query finds it even if some nodes are down.
    pub(super) fn note_end(&self, group: &Group<Directory>, mut end: End) {
        if !group.status().votes {
            return;
        }
        let state = group.state();
        let worker = end.binding.and_then(|binding| state.worker(binding.worker));
        end.worker = worker.map(|worker| Arc::clone(&worker.name));
        self.port().history.end(end);
    }
}
