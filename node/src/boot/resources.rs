//! Watches a node's disk space and its connection limit, for the cluster's findings.

use crate::config::Config;
use crate::ops::overview::DiskFacts;
use pontoon_ctl::findings::Kind;
use pontoon_net::{clock, tasks};
use pontoon_proto::peer::Warning;
use pontoon_proxy::telemetry::close::CloseReason;
use pontoon_proxy::telemetry::counters::Counters;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Free space is low below both limits: the share of the alert `PontoonDiskFills`, and a size that large disks need no more than.
const LOW_PERCENT: u64 = 15;
const LOW_BYTES: u64 = 2 << 30;

/// As long as for failed calls.
const REJECTIONS_SHOWN_FOR: Duration = Duration::from_secs(300);

pub(super) fn disk(data: &Path) -> Option<DiskFacts> {
    let told = rustix::fs::statvfs(data).ok()?;
    Some(DiskFacts {
        free: told.f_bavail * told.f_frsize,
        size: told.f_blocks * told.f_frsize,
    })
}

/// Starts a task that keeps the warnings current. Pings only read them, because a query of a hung network volume blocks.
pub(super) fn watch(config: Arc<Config>, counters: Arc<Counters>) -> watch::Receiver<Vec<Warning>> {
    let (sender, receiver) = watch::channel(Vec::new());
    tasks::spawn(tasks::Kind::Worker, "resources", async move {
        let mut rejected = 0;
        let mut rejected_at = None;
        while !sender.is_closed() {
            let total = counters.closes(CloseReason::TooMany);
            if std::mem::replace(&mut rejected, total) < total {
                rejected_at = Some(clock::now());
            }
            let rejects = rejected_at.is_some_and(|at| at.elapsed() < REJECTIONS_SHOWN_FOR);
            let data = config.data_dir.clone();
            let disk = tasks::blocking(move || disk(&data)).await.ok().flatten();
            let warnings = [
                disk.and_then(|disk| low_space(&config.name, &disk)),
                rejects.then(|| connection_limit(&config.name)),
            ];
            sender.send_replace(warnings.into_iter().flatten().collect());
            pontoon_raft::wakes::pause(CHECK_INTERVAL).await;
        }
    });
    receiver
}

fn low_space(node: &str, disk: &DiskFacts) -> Option<Warning> {
    (disk.free < LOW_BYTES.min(disk.size / 100 * LOW_PERCENT)).then(|| Warning {
        kind: Kind::DiskSpace.into(),
        what: format!(
            "the disk of node {node} has only {} MB of free space",
            disk.free / 1_000_000
        ),
        cure: "delete other files on it, or enlarge it".into(),
        ..Warning::default()
    })
}

fn connection_limit(node: &str) -> Warning {
    Warning {
        kind: Kind::ConnectionLimit.into(),
        what: format!(
            "node {node} has rejected clients at its connection limit in the last 5 minutes"
        ),
        cure: "raise limits.connections_max and its limit of open files, or add a node".into(),
        ..Warning::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves O-WRN-3c.
    #[test]
    fn o_wrn_1_space_is_low_if_both_its_share_and_its_size_are() {
        for (free, size, is_low) in [
            (5 << 20, 64 << 20, true),
            (50 << 20, 64 << 20, false),
            (1 << 30, 1 << 40, true),
            (9 << 30, 1 << 40, false),
        ] {
            assert_eq!(
                low_space("n1", &DiskFacts { free, size }).is_some(),
                is_low,
                "{free} of {size}"
            );
        }
    }
}
