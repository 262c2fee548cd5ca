//! Notifies waiting opens of the events that may change their placement, so that they need not poll.

use super::Sessions;
use futures::future::{BoxFuture, FutureExt as _, select_all};
use pontoon_proto::id::VersionId;
use tokio::sync::watch;

/// Completes at the next change of a watched value.
pub(super) fn next<T: Send + Sync + 'static>(
    mut value: watch::Receiver<T>,
) -> BoxFuture<'static, ()> {
    async move {
        // A closed channel belongs to a group that has stopped.
        if value.changed().await.is_err() {
            std::future::pending().await
        }
    }
    .boxed()
}

impl Sessions {
    /// Completes once the catalog, a directory, its quorum or the health of these versions has changed since this call.
    pub(super) fn next_change(
        &self,
        versions: impl Iterator<Item = VersionId>,
    ) -> BoxFuture<'static, ()> {
        let cluster = &self.0.cluster;
        let mut changes = vec![
            next(cluster.catalog().changed()),
            next(cluster.region_begun()),
            next(self.0.turnover.counted.subscribe()),
        ];
        for (_, group) in cluster.regions() {
            changes.extend([next(group.changed()), next(group.connection())]);
        }
        let health = &self.port().health;
        changes.extend(versions.map(|id| next(health.version(id).changed.subscribe())));
        select_all(changes).map(drop).boxed()
    }
}
