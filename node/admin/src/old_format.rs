//! Rejects writes while the catalog has a format at which this build doesn't serve, and names the members that keep it there
//! (O-UPG-1).

use super::Context;
use pontoon_proto::format::MIN_SERVED_FORMAT;
use pontoon_proto::id::NodeId;
use pontoon_raft::catalog::Catalog;
use tonic::Status;

/// The steps that let the format rise, if other members than `me` prevent that. This node's own record may be outdated.
pub fn upgrade_advice(catalog: &Catalog, me: NodeId) -> Option<String> {
    let outdated = catalog
        .members()
        .filter(|node| node.format < MIN_SERVED_FORMAT && node.at.node != me);
    let names = Vec::from_iter(outdated.map(|node| &*node.name));
    (!catalog.can_serve() && !names.is_empty()).then(|| {
        format!(
            "the cluster has stored format {}, and this release serves only from format {MIN_SERVED_FORMAT}: start {} with this \
             release and without cluster.max_format, or remove lost nodes with `pontoon node remove NAME --force`",
            catalog.format(),
            names.join(", ")
        )
    })
}

impl Context {
    /// Fails unless this build serves at the catalog's format. Waits if the format is about to rise, as at the start of a cluster.
    pub(super) async fn require_served_format(&self) -> Result<(), Status> {
        let me = self.cluster.at().node;
        let mut changed = self.cluster.catalog().changed();
        let is_decided = |_: &u64| {
            let catalog = self.catalog();
            let is_settled = catalog.can_serve() && catalog.format() >= catalog.format_supported();
            is_settled || self.upgrade_waits(&catalog) || upgrade_advice(&catalog, me).is_some()
        };
        let _or_late = tokio::time::timeout(super::GROUP_WAIT, changed.wait_for(is_decided)).await;
        let catalog = self.catalog();
        if catalog.can_serve() {
            return Ok(());
        }
        Err(match upgrade_advice(&catalog, me) {
            Some(advice) => {
                Status::failed_precondition(format!("nothing was changed, because {advice}"))
            }
            None => Status::unavailable(format!(
                "this node's catalog has not reached stored format {MIN_SERVED_FORMAT} yet, and nothing was written: {}",
                self.advice()
            )),
        })
    }
}
