//! Remembers since when this node runs its release, from which the day for a rollback counts (O-UPG-3).
//!
//! The record is a file in the data directory, which the last release ignores. Every start of any release increments the boot epoch,
//! so a gap after the recorded one reveals a rollback. A record that is missing or unreadable begins a new day, which loses nothing.

use pontoon_net::host::atomic_file;
use pontoon_net::{clock, tasks};
use pontoon_proto::format::FORMAT;
use pontoon_proto::peer as pb;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::wakes;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

const FILE: &str = "upgrade.json";

/// How long a rollback stays possible, in seconds.
const WAIT: u64 = 24 * 60 * 60;

/// How often the boot epoch is compared with the record, while the format is old.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The record of this node's upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Upgrade {
    /// The newest format of the release.
    format: u16,
    /// The time of the release's first start, in seconds since 1970.
    since: u64,
    /// Its last boot epoch.
    boot: u64,
    has_founded: bool,
}

impl Upgrade {
    /// Reads the record at the start of a boot epoch, and updates it.
    pub(super) async fn begin(data_dir: &Path, boot: u64) -> Self {
        let path = data_dir.join(FILE);
        let bytes = tasks::blocking_io(move || fs::read(path)).await;
        let stored = bytes
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let upgrade = Self::continued(stored, boot, clock::unix_seconds());
        upgrade.save(data_dir).await;
        upgrade
    }

    /// Records whether a new data directory is about to found a cluster. That comes first, so that a crash can't lose it.
    pub(super) async fn set_founding(data_dir: &Path, has_founded: bool) {
        let first = Self::continued(None, 1, clock::unix_seconds());
        Self {
            has_founded,
            ..first
        }
        .save(data_dir)
        .await;
    }

    fn continued(stored: Option<Self>, boot: u64, now: u64) -> Self {
        match stored {
            Some(stored)
                if stored.format == FORMAT
                    && matches!(boot.checked_sub(stored.boot), Some(0 | 1)) =>
            {
                Self { boot, ..stored }
            }
            _ => Self {
                format: FORMAT,
                since: now,
                boot,
                has_founded: false,
            },
        }
    }

    /// The report for the catalog's leader.
    pub(super) fn report(&self) -> pb::Upgrade {
        pb::Upgrade {
            wait_s: (self.since + WAIT).saturating_sub(clock::unix_seconds()),
            has_founded: self.has_founded,
            format: self.format.into(),
        }
    }

    /// Records each further boot epoch of this process, which it gets after it was declared lost.
    pub(super) async fn follow(mut self, data_dir: &Path, cluster: Cluster) {
        while cluster.catalog().state().format() < FORMAT {
            let boot = cluster.at().boot;
            if std::mem::replace(&mut self.boot, boot) != boot {
                self.save(data_dir).await;
            }
            wakes::pause(CHECK_INTERVAL).await;
        }
    }

    async fn save(self, data_dir: &Path) {
        let path = data_dir.join(FILE);
        let write = move || {
            let bytes = serde_json::to_vec(&self).map_err(io::Error::other)?;
            atomic_file::write(
                &path,
                &path.with_extension("new"),
                &bytes,
                atomic_file::Options::DURABLE,
            )
        };
        if let Err(error) = tasks::blocking_io(write).await {
            tracing::warn!(%error, "cannot save {FILE}, so a restart may prolong the wait for a newer stored format");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_upg_3_day_begins_again_only_after_another_release_has_run() {
        for (format, boot, now, since) in [
            (FORMAT, 8, 200, 100),
            (FORMAT, 9, 200, 200),
            (FORMAT, 3, 200, 200),
            (FORMAT - 1, 8, 200, 200),
            (FORMAT + 1, 8, 200, 200),
            // The clock is behind, as before its first synchronization.
            (FORMAT, 8, 50, 100),
        ] {
            let stored = Upgrade {
                format,
                since: 100,
                boot: 7,
                has_founded: false,
            };
            assert_eq!(
                Upgrade::continued(Some(stored), boot, now).since,
                since,
                "format {format}, boot {boot}"
            );
        }
    }
}
