//! Periodically records in the catalog when each API key was last used.

use pontoon_auth::KeyUses;
use pontoon_net::clock;
use pontoon_proto::id::KeyId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, KeyTimes};
use pontoon_raft::cluster::Cluster;
use std::sync::Arc;
use std::time::Duration;

/// How often this node collects the keys that were used.
const EVERY: Duration = Duration::from_secs(10);

/// The resolution of the recorded time, in seconds. A key costs at most one write per hour, however often it is used.
const COARSE: u64 = 3_600;

/// Maximum number of keys in one command: 32 KB.
const KEYS_MAX: usize = 1_000;

/// The timeout of one write.
const WITHIN: Duration = Duration::from_secs(5);

/// How long a stopping node waits for its last write.
const LAST_WITHIN: Duration = Duration::from_secs(1);

/// Periodically records key usage. Never returns.
pub(super) async fn write(cluster: Cluster, uses: Arc<KeyUses>) {
    loop {
        tokio::time::sleep(EVERY).await;
        record(&cluster, &uses).await;
    }
}

/// Records the uses since the last write, before the node stops.
pub(super) async fn flush(cluster: &Cluster, uses: &KeyUses) {
    if cluster.catalog().connected() {
        clock::within(LAST_WITHIN, record(cluster, uses)).await;
    }
}

async fn record(cluster: &Cluster, uses: &KeyUses) {
    let catalog = cluster.catalog().state();
    if !catalog.can_serve() {
        return;
    }
    let now = clock::unix_seconds();
    let due: Vec<KeyId> = uses
        .take()
        .into_iter()
        .filter(|key| is_due(&catalog, *key, now))
        .collect();
    for keys in due.chunks(KEYS_MAX) {
        let times = KeyTimes {
            created: 0,
            used: now,
        };
        let command = Command::KeyTimes(keys.iter().map(|key| (*key, times)).collect());
        if let Err(error) = cluster.catalog().propose(command, WITHIN).await {
            tracing::debug!(%error, "cannot record key usage; retrying");
            keys.iter().for_each(|key| uses.note(*key));
        }
    }
}

fn is_due(catalog: &Catalog, key: KeyId, now: u64) -> bool {
    now >= catalog.key(key).map_or(0, |key| key.times.used) + COARSE
}
