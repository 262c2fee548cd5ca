//! Aborts the calls in flight of keys that are revoked (C-KEY-10).

use pontoon_proxy::InFlight;
use pontoon_raft::cluster::Cluster;
use std::sync::Arc;
use std::time::Duration;

/// The delay of the second check, for a call that was authenticated just before the revocation. It also limits the rate of checks.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// Checks the calls after each change of the catalog. Never returns.
pub(super) async fn abort_calls(cluster: Cluster, calls: Arc<InFlight>) {
    let mut changed = cluster.catalog().changed();
    // A key may have been revoked during a reload.
    changed.mark_changed();
    let check = || {
        let count = calls.end_revoked(&cluster.catalog().state());
        if count > 0 {
            tracing::info!(count, "aborted the calls of a revoked key");
        }
    };
    while changed.changed().await.is_ok() {
        check();
        tokio::time::sleep(RECHECK_DELAY).await;
        check();
    }
    std::future::pending().await
}
