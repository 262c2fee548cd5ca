//! Reports to sidecars of other regions whether this node has a quorum, and combines the reports of this node's own sidecars (O-DNS-1d).

use super::WorkerPort;
use crate::tunnel::WorkerRef;
use pontoon_proto::id::RegionId;
use pontoon_proto::worker::quorum_server::Quorum;
use pontoon_proto::worker::{GetQuorumReply, GetQuorumRequest, QuorumReach};
use std::collections::BTreeSet;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The gRPC service.
pub(super) struct QuorumService(pub(super) Arc<WorkerPort>);

#[tonic::async_trait]
impl Quorum for QuorumService {
    async fn get_quorum(
        &self,
        _: Request<GetQuorumRequest>,
    ) -> Result<Response<GetQuorumReply>, Status> {
        let directories = &self.0.directories;
        let here = u64::from(self.0.at().node.0);
        let own = directories
            .nodes()
            .into_iter()
            .find(|known| known.node == here);
        let own = own.ok_or_else(|| Status::unavailable("this node is not a member yet"))?;
        Ok(Response::new(GetQuorumReply {
            has_quorum: directories
                .regions()
                .into_iter()
                .any(|region| directories.has_quorum(region)),
            region: own.region,
        }))
    }
}

impl WorkerPort {
    /// Whether this node, which has no quorum, reaches a sidecar that may not be attached to any node with one.
    pub fn is_cut_off_with(&self, to: WorkerRef) -> bool {
        self.can_reach(to) && self.sidecars.quorum_report(to.worker) != Some(QuorumReach::Attached)
    }

    /// The home regions of the attached sidecars that reach no quorum. It is empty if any reports that it reaches one.
    pub fn regions_without_quorum(&self) -> BTreeSet<RegionId> {
        let mut regions = BTreeSet::new();
        for (region, report) in self.sidecars.quorum_reports() {
            match report {
                QuorumReach::Attached | QuorumReach::Elsewhere => return BTreeSet::new(),
                QuorumReach::None => regions.extend([region]),
                QuorumReach::Unspecified => {}
            }
        }
        regions
    }
}
