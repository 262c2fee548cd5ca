//! Measures `fdatasync` latency after a 4 KiB append, which is the lower bound of every durable write.

use super::numbers::percentile;
use crate::cluster::folder::Folder;
use crate::error::Error;
use pontoon_net::clock;
use serde::Serialize;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

/// Number of samples: 200 take 60 ms on a disk that needs 0.3 ms for each.
const SYNCS: usize = 200;

/// The content of one write.
const BLOCK: [u8; 4096] = [0x5a; 4096];

/// Latency of `fdatasync` after an append of 4 KiB, in microseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Disk {
    /// The median.
    pub fdatasync_p50_us: u64,
    /// The 99th percentile.
    pub fdatasync_p99_us: u64,
}

/// Measures the disk that holds `folder`, and blocks the thread. Waits for `pause` before each write: a disk that was idle
/// for a few milliseconds takes several times as long as a busy one.
pub fn measure(folder: &Path, pause: Duration) -> Result<Disk, Error> {
    let folder = Folder::inside(folder)?;
    let path = folder.path().join("fdatasync");
    let failed = |error: std::io::Error| Error::file("write", &path, &error);
    let mut file = std::fs::File::create(&path).map_err(failed)?;
    let mut took = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        std::thread::sleep(pause);
        let began = clock::now();
        file.write_all(&BLOCK).map_err(failed)?;
        file.sync_data().map_err(failed)?;
        took.push(began.elapsed().as_micros() as u64);
    }
    took.sort_unstable();
    Ok(Disk {
        fdatasync_p50_us: percentile(&took, 0.5),
        fdatasync_p99_us: percentile(&took, 0.99),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_path_is_created_and_left_empty() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("bench");
        measure(&folder, Duration::ZERO).unwrap();
        assert_eq!(std::fs::read_dir(folder).unwrap().count(), 0);
    }
}
