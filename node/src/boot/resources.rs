//! Watches a node's disk space and its connection limit, for the cluster's findings.

use crate::config::Config;
use crate::ops::overview::DiskFacts;
use pontoon_net::{clock, tasks};
use pontoon_proxy::{CloseReason, Counters};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// As long as for failed calls.
pub(super) const REJECTIONS_SHOWN_FOR: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Default)]
pub(super) struct Resources {
    /// The free bytes of the disk, and its size.
    pub(super) disk: Option<(u64, u64)>,
    pub(super) has_rejected_clients: bool,
}

pub(super) fn disk(data: &Path) -> Option<DiskFacts> {
    let told = rustix::fs::statvfs(data).ok()?;
    Some(DiskFacts {
        free: told.f_bavail * told.f_frsize,
        size: told.f_blocks * told.f_frsize,
    })
}

/// Starts a task that keeps the facts current. Pings only read them, because a query of a hung network volume blocks.
pub(super) fn watch(config: Arc<Config>, counters: Arc<Counters>) -> watch::Receiver<Resources> {
    let (sender, receiver) = watch::channel(Resources::default());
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
            sender.send_replace(Resources {
                disk: disk.map(|disk| (disk.free, disk.size)),
                has_rejected_clients: rejects,
            });
            pontoon_raft::wakes::pause(CHECK_INTERVAL).await;
        }
    });
    receiver
}
