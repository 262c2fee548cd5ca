//! Aborts the calls in flight whose access is withdrawn (C-KEY-10).

use pontoon_proxy::InFlight;
use pontoon_raft::cluster::Cluster;
use std::sync::Arc;
use std::time::Duration;

/// The delay of the second check, for a call that was authenticated just before the change. It also limits the rate of checks.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// Checks the calls after each change of the catalog. Never returns.
pub(super) async fn abort_calls(cluster: Cluster, calls: Arc<InFlight>) {
    let mut changed = cluster.catalog().changed();
    // Access may have been withdrawn during a reload.
    changed.mark_changed();
    let catalog = cluster.catalog();
    let check = |has_caught_up| {
        let count = calls.end_withdrawn(|| catalog.state(), has_caught_up);
        if count > 0 {
            tracing::info!(count, "aborted calls whose access was withdrawn");
        }
    };
    let mut has_caught_up = false;
    while !has_caught_up || changed.changed().await.is_ok() {
        check(has_caught_up);
        tokio::time::sleep(RECHECK_DELAY).await;
        has_caught_up = has_caught_up || catalog.read(RECHECK_DELAY).await.is_ok();
        check(has_caught_up);
    }
    std::future::pending().await
}
