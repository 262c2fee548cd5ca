//! The admin request that raises the stored format without the day's wait (O-UPG-3).

use super::Context;
use super::access::Caller;
use super::status::upgrade::pending;
use pontoon_proto::admin as pb;
use pontoon_proto::format::FORMAT;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, NodeStatus};
use tonic::{Response, Status};

impl Context {
    /// Whether the cluster keeps an old format for a rollback.
    pub(super) fn upgrade_waits(&self, catalog: &Catalog) -> bool {
        pending(catalog, self.cluster.at().node, |node| {
            self.state_of(node)?.upgrade
        })
        .is_some()
    }

    pub(super) async fn finish_upgrade(
        &self,
        caller: Caller,
        request: pb::FinishUpgradeRequest,
    ) -> Result<Response<pb::Cluster>, Status> {
        let catalog = self.catalog();
        if catalog.format() < FORMAT {
            self.require_newest_format_at_all_nodes(&catalog)?;
        }
        let command = Command::RaiseFormat { format: FORMAT };
        let written = self
            .write_or_check(&caller, command, "format", request.dry_run)
            .await?;
        Ok(written.with(self.show_cluster()))
    }

    fn require_newest_format_at_all_nodes(&self, catalog: &Catalog) -> Result<(), Status> {
        let directories = self
            .cluster
            .regions()
            .into_iter()
            .map(|(_, group)| group.status());
        let voters = Vec::from_iter(
            directories
                .chain([self.cluster.catalog().status()])
                .flat_map(|group| group.voters),
        );
        let outdated = catalog.nodes().filter(|node| node.format < FORMAT);
        // A removed node votes until it has been replaced.
        let outdated = outdated
            .filter(|node| node.status != NodeStatus::Removed || voters.contains(&node.at.node));
        match Vec::from_iter(outdated.map(|node| &*node.name)).join(", ") {
            names if names.is_empty() => Ok(()),
            names => Err(Status::failed_precondition(format!(
                "nothing was changed, because format {FORMAT} is not supported by {names}: restart each with this release and without \
                 cluster.max_format, or remove it and wait until it has no vote"
            ))),
        }
    }
}
