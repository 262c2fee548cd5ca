//! Starts a single-node Raft cluster for tests. It is apart from the other helpers, so that those need neither openraft nor sled.

#![allow(clippy::unwrap_used, reason = "only tests use it")]

use pontoon_proto::id::NodeId;
use pontoon_raft::cluster::{self, Cluster};
use pontoon_raft::group::Timing;
use pontoon_raft::group::network::Transport;
use pontoon_raft::identity::Identity;
use pontoon_raft::member::Survive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Starts a cluster of one node in the region `us-east`, with `folder` as its data directory.
pub async fn single_node_cluster(
    folder: &Path,
    cluster_id: [u8; 16],
    node: NodeId,
    name: &str,
    transport: Arc<dyn Transport>,
) -> Cluster {
    let identity = Identity::open(folder, cluster_id.into(), name, Some(node), [7; 16]).unwrap();
    identity.assign(node, 1).unwrap();
    let options = cluster::Options {
        data_dir: folder.into(),
        members: vec![cluster::Member {
            node,
            name: name.to_owned(),
            region: "us-east".into(),
        }],
        timing: Some(Timing::LAN),
        survive: Survive::Region,
        node_lost_after: Duration::from_secs(5),
        may_finish_upgrade: Arc::new(|_| true),
        node_dead_after: Duration::from_secs(600),
        distance: Arc::new(|_| None),
        transport,
    };
    Cluster::start(Arc::new(identity), options).await.unwrap()
}
