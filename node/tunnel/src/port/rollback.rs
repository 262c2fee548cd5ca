//! Detects that the cluster has gone back in time behind a running sidecar, for example by a restore of virtual machines (K-ATT-5).
//!
//! The sidecar's fences are then ahead of the log, and it would reject every new binding. They are never lowered, so it starts over
//! under a new id. A lagging replica looks the same (H-4), so only a linearizable read is proof.

use super::directories::Directories;
use super::hello::{AcceptedHello, Rejection, read_directory, unavailable};
use crate::timeouts;
use pontoon_proto::worker::refused::Reason;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Command;

/// Rejects the worker id of a sidecar that knows a binding or a generation which the cluster has lost.
pub(super) async fn check(
    directories: &dyn Directories,
    hello: &AcceptedHello,
) -> Result<(), Rejection> {
    if hello.grant.stateless || !is_ahead(directories, hello).await? {
        return Ok(());
    }
    // Otherwise the sidecar would take over its old id, with restored sessions that it has ended.
    let dead = Command::WorkerDead {
        worker: hello.worker,
    };
    let proposed = directories
        .propose(hello.region, dead, timeouts::SIDECAR_GROUP)
        .await;
    proposed.map_err(|_| unavailable("the worker's home group did not respond"))?;
    let text = "the cluster's data has gone back to an earlier state, and this worker's sessions have ended";
    Err(Rejection::new(Reason::WorkerId, text.to_owned()))
}

async fn is_ahead(directories: &dyn Directories, hello: &AcceptedHello) -> Result<bool, Rejection> {
    let region = hello.region;
    let (generation, index) = hello.fence;
    if generation > directories.generation(region) {
        let has_lost = directories.has_lost_generation(region, generation).await;
        if has_lost.map_err(|_| unavailable("the catalog did not respond"))? {
            return Ok(true);
        }
    }
    let lacks_binding = |directory: &Directory| {
        directory.last_binding_index() < index && directories.generation(region) == generation
    };
    // A node that is starting has no replica yet, and must not admit the sidecar unchecked once it has one.
    let replica = directories.replica(region);
    let may_lack = replica.as_deref().map_or(index > 0, lacks_binding);
    Ok(may_lack && lacks_binding(&*read_directory(directories, region).await?))
}
