//! Waits for the events that make a running node exit: a signal, an outdated data directory, or a second
//! bootstrap of its cluster. Each function returns when the node may stop, after a drain if it needs one.

use super::parts::Parts;
use super::stops::Stops;
use pontoon_net::drain::Stage;
use pontoon_net::{clock, tasks};
use pontoon_peer::Peers;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::identity::SECOND_CLUSTER_EXPORT;
use std::sync::Arc;
use std::time::Duration;

/// The longest drain of a node that can't write to its disk: its groups miss its votes until the restart.
const LOST_DISK_DEADLINE: Duration = Duration::from_secs(30);

/// How often a stopping node checks whether another one can take its clients.
const SUCCESSOR_CHECK_EVERY: Duration = Duration::from_millis(100);

/// Returns an error message if the data directory turns out to be an older copy, and marks it so that no process starts
/// with it again.
pub(super) async fn outdated(peers: &Peers, cluster: &Cluster) -> String {
    peers.outdated().await;
    let identity = Arc::clone(cluster.identity());
    let marked = tasks::blocking(move || identity.set_older_copy()).await;
    marked.map_or_else(|error| error.to_string(), |why| why.to_string())
}

/// Returns an error message if this node turns out to have bootstrapped a second cluster. Saves its catalog as an
/// export, and marks the data directory so that no process starts with it again.
pub(super) async fn second_cluster(peers: &Peers, cluster: &Cluster) -> String {
    peers.founded_second_cluster().await;
    // First, so that no write is acknowledged which the export lacks.
    cluster.catalog().stop().await;
    let identity = Arc::clone(cluster.identity());
    let catalog = cluster.catalog().state();
    let marked = tasks::blocking(move || {
        let export = identity.dir().join(SECOND_CLUSTER_EXPORT);
        match pontoon_admin::save(&catalog, &identity.cluster(), &export) {
            Ok(()) => identity.set_second_cluster().to_string(),
            // Without the mark, the next start tries again.
            Err(error) => format!(
                "this node has bootstrapped a second cluster, and cannot save its catalog in {}: {error}",
                export.display()
            ),
        }
    });
    marked.await.unwrap_or_else(|error| error.to_string())
}

/// SIGTERM drains, and a second one stops immediately. SIGINT is equivalent (O-DRN-1). A node that an operator has
/// already drained exits on the first signal.
pub(super) async fn drain_on_signal(parts: &Parts, stops: &mut Stops) {
    stops.next().await;
    // A drained node may have started to relay new tunnels.
    if !(parts.drain.is_drained() && parts.drain.work().is_idle()) {
        tokio::select! {
            () = drain_for_restart(parts) => {}
            () = stops.next() => tracing::info!("second shutdown signal received: stopping immediately"),
        }
    }
    parts.drain.stages().enter(Stage::Stopped);
}

/// Sends clients elsewhere only while another node is ready for them, and not stopping too. The deadline never moves.
pub(super) async fn drain_for_restart(parts: &Parts) {
    let drain = &parts.drain;
    let peers = &parts.peers;
    if !drain.is_serving() {
        return drain_before_exit(parts).await;
    }
    drain.mark_stopping();
    let stays = |node| {
        peers
            .state(node)
            .is_some_and(|state| state.ready && !state.stopping)
    };
    let has_successor = || peers.known().into_iter().any(stays);
    let notice = has_successor().then(|| parts.config.drain_notice());
    let deadline = clock::now() + notice.unwrap_or_default() + grace(parts);
    let stop = async {
        loop {
            let drains = has_successor();
            let finish = async {
                if drains {
                    drain.begin_until(deadline).await;
                    parts.idle().await;
                } else {
                    drain.serve_until_idle().await;
                }
            };
            let change = async {
                while has_successor() == drains || (drains && !drain.serve_again()) {
                    tokio::time::sleep(SUCCESSOR_CHECK_EVERY).await;
                }
            };
            tokio::select! {
                biased;
                () = finish => return,
                () = change => {}
            }
        }
    };
    if tokio::time::timeout_at(deadline, stop).await.is_err() {
        tracing::warn!(work = %drain.work(), "drain timed out: aborting calls in flight");
    }
}

/// Drains before the process ends. Calls get `limits.drain_deadline_ms`, once load balancers have noticed.
pub(super) async fn drain_before_exit(parts: &Parts) {
    let drain = &parts.drain;
    let has_lost_disk = parts.cluster.storage_failure().is_some();
    let deadline = drain.begin_final(grace(parts), has_lost_disk).await;
    if tokio::time::timeout_at(deadline, parts.idle())
        .await
        .is_err()
    {
        tracing::warn!(work = %drain.work(), "drain timed out: aborting calls in flight");
    }
}

/// How long calls may continue before the process ends.
fn grace(parts: &Parts) -> Duration {
    let grace = parts.config.drain_deadline();
    if parts.cluster.storage_failure().is_some() {
        grace.min(LOST_DISK_DEADLINE)
    } else {
        grace
    }
}
