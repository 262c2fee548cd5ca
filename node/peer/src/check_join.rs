//! Responds to `pontoon init --from`, which checks a node's name and its peer port before the node's first start (O-INI-3).

use super::Peers;
use pontoon_net::socket;
use pontoon_proto::peer as pb;
use pontoon_raft::cluster::Cluster;
use std::time::Duration;
use tonic::Status;

/// The timeout of the catalog's read, which allows for an election, and that of the dial.
const TIMEOUT: Duration = Duration::from_secs(5);

/// `cluster` is `None` while this node is joining.
pub(super) async fn handle(
    peers: &Peers,
    cluster: Option<&Cluster>,
    request: &pb::CheckJoinRequest,
) -> Result<pb::CheckJoinReply, Status> {
    let cluster = cluster.ok_or_else(|| Status::unavailable("it has not joined yet"))?;
    // The caller may delete a data directory because of the response, so a stale replica won't do.
    let catalog = cluster.catalog().read(TIMEOUT).await;
    let catalog = catalog.map_err(|_| Status::unavailable("the catalog has no quorum"))?;
    let member = catalog.node_by_name(&request.name);
    let is_running = member.is_some_and(|node| peers.answers(node.at.node));
    let was_admitted = catalog.nodes().any(|node| node.name == request.name);
    let dial_error = if request.peer.is_empty() || is_running {
        None
    } else {
        socket::dial_wan(&request.peer, TIMEOUT).await.err()
    };
    Ok(pb::CheckJoinReply {
        was_admitted,
        is_running,
        dial_error: dial_error.map_or_else(String::new, |error| error.to_string()),
    })
}
