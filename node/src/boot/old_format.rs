//! Keeps a node from serving while its catalog has a format from before the last release, and reports why (O-UPG-1).
//!
//! The node still replicates the catalog and votes in it, so that the format can rise once all members support that.

use pontoon_admin::upgrade_advice;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::wakes;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const REASON: &str =
    "the cluster's stored format is too old for this release: see `pontoon cluster health`";

/// The reason to reject clients and sidecars, if the format is too old. An empty replica says nothing about the cluster's format.
pub(super) fn rejection(cluster: &Cluster) -> Option<&'static str> {
    let catalog = cluster.catalog().state();
    (!catalog.can_serve() && catalog.members().next().is_some()).then_some(REASON)
}

/// The same for an operator, with the members to upgrade or remove.
pub(super) fn trouble(cluster: &Cluster) -> Option<String> {
    upgrade_advice(&cluster.catalog().state(), cluster.at().node)
}

/// Logs each change of the [`trouble`], until the format has risen.
pub(super) async fn log_until_served(cluster: Cluster) {
    let mut logged = None;
    loop {
        // The first pause lets a new replica replay the cluster's older formats.
        wakes::pause(CHECK_INTERVAL).await;
        if cluster.catalog().state().can_serve() {
            break;
        }
        if let Some(why) = trouble(&cluster).filter(|why| logged.as_ref() != Some(why)) {
            tracing::error!("this node serves no clients or sidecars, because {why}");
            logged = Some(why);
        }
    }
    if logged.is_some() {
        tracing::info!("the stored format has risen: this node starts to serve");
    }
}
