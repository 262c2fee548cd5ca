//! Tests that sled's file levels off while two logs are written and purged as in a running node.

use super::*;
use std::os::unix::fs::MetadataExt as _;

/// The entries between two snapshots. A node takes four times as many.
const SNAPSHOT_EVERY: u64 = 5_000;

const BATCH: u64 = 50;

/// The limit of the file's size in bytes, while a gigabyte passes through it. The size varies between 20 and 30 MB with the timing of
/// sled's threads, so the test compares the halves of a run, and not single spans.
const FILE_MAX: u64 = 35_000_000;

/// A log, with the typical size of its entries and the number of its batches for each of the catalog's.
struct Written {
    log: Log,
    entry_bytes: usize,
    batches: usize,
    next: u64,
}

impl Written {
    async fn append_batch(&mut self) {
        let len = |index: u64| self.entry_bytes / 2 + (index as usize * 7919) % self.entry_bytes;
        let batch = (self.next..self.next + BATCH).map(|index| record(index, len(index)));
        append(&self.log, batch.collect()).await.unwrap();
        self.next += BATCH;
        if self.next.is_multiple_of(SNAPSHOT_EVERY) {
            let upto = self.next - SNAPSHOT_EVERY / 4;
            let mark = frame(Role::Mark, 0, upto, b"mark").unwrap();
            self.log.purge(upto, mark).await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "writes a gigabyte: .ci/release-check storage"]
async fn the_file_of_purged_logs_levels_off() {
    let dir = tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap();
    let store = Store::open(&dir.path().join("log")).unwrap();
    let mut logs = Vec::new();
    for (group, entry_bytes, batches) in [(GroupId::Catalog, 400, 5), (GROUP, 250, 11)] {
        let (log, _) = store.log(group).await.unwrap();
        logs.push(Written {
            log,
            entry_bytes,
            batches,
            next: 0,
        });
    }
    // The largest size in each span of 20 snapshots of the catalog.
    let mut peaks = [0; 10];
    for (span, peak) in (1..).zip(&mut peaks) {
        while logs[0].next < span * 20 * SNAPSHOT_EVERY {
            for written in &mut logs {
                for _ in 0..written.batches {
                    written.append_batch().await;
                }
            }
            *peak = dir
                .path()
                .join("log/db")
                .metadata()
                .unwrap()
                .size()
                .max(*peak);
        }
        eprintln!("span {span}: {} MB", *peak / 1_000_000);
    }
    store.close().await;
    assert!(peaks.iter().all(|peak| *peak < FILE_MAX), "{peaks:?}");
    let (early, late) = peaks.split_at(peaks.len() / 2);
    let total = |peaks: &[u64]| peaks.iter().sum::<u64>();
    assert!(total(late) <= total(early) * 13 / 10, "{peaks:?}");
}
