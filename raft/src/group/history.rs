//! Detects that a replica differs from its leader (O-DIV-1). Raft rules that out unless a disk has gone back in time.
//!
//! Each replica keeps a running checksum of the entries that it has applied, as etcd's corruption check does. There are three proofs:
//!
//! * the leader's checksum at an index is another one,
//! * this replica has applied more than the leader has committed, or
//! * the leader sends another entry for an index that this replica has applied.
//!
//! Nothing is repaired, because this replica may be the better copy. The finding is stored, so that it survives a restart.

use super::types::{LogId, Vote};
use crate::codec::HEADER;
use crate::member::node_of;
use crate::store::snapshot::Snapshots;
use parking_lot::Mutex;
use pontoon_host::tasks::blocking_io;
use pontoon_proto::id::{GroupId, NodeId};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::watch;

/// The number of recent entries that are kept, 32 bytes each. They must cover a heartbeat's way from the leader.
const RECENT: usize = 1024;

/// The finding that a replica differs from its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The replicas differ at this index, or before.
    pub index: u64,
    /// The leader at the time.
    pub leader: NodeId,
}

impl Divergence {
    fn parse(text: &str) -> Option<Self> {
        let (index, leader) = text.trim().split_once(' ')?;
        Some(Self {
            index: index.parse().ok()?,
            leader: NodeId(leader.parse().ok()?),
        })
    }
}

/// A replica's checksum after an entry; `None` before the first entry of the format that has checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) index: u64,
    pub(crate) checksum: Option<u32>,
}

/// The checksum after another entry. A record's header has the checksum of its body.
pub(super) fn extend(checksum: u32, id: LogId, record: &[u8]) -> u32 {
    let id = [id.leader_id.term, id.leader_id.node_id, id.index].map(u64::to_le_bytes);
    let checksum = crc32c::crc32c_append(checksum, id.as_flattened());
    crc32c::crc32c_append(checksum, &record[..HEADER.min(record.len())])
}

/// The entries that one replica has applied recently.
#[derive(Debug, Default)]
pub(crate) struct History {
    state: Mutex<State>,
    divergence: watch::Sender<Option<Divergence>>,
}

#[derive(Debug, Default)]
struct State {
    /// Consecutive entries, each with the checksum after it.
    recent: VecDeque<(LogId, Option<u32>)>,
    /// A leader's checkpoint that this replica has not reached yet.
    expected: Option<(Checkpoint, NodeId)>,
    /// The last leader that has contradicted an applied entry.
    rejected: Option<Vote>,
}

impl State {
    fn get(&self, index: u64) -> Option<(LogId, Option<u32>)> {
        let offset = index.checked_sub(self.recent.front()?.0.index)?;
        self.recent.get(usize::try_from(offset).ok()?).copied()
    }
}

impl History {
    /// Starts with the stored finding, if there is one. Blocks.
    pub(super) fn load(snapshots: &Snapshots) -> std::io::Result<Self> {
        // A torn file still proves the finding.
        let unknown = Divergence {
            index: 0,
            leader: NodeId(0),
        };
        let found = snapshots
            .divergence()?
            .map(|text| Divergence::parse(&text).unwrap_or(unknown));
        Ok(Self {
            state: Mutex::default(),
            divergence: watch::Sender::new(found),
        })
    }

    /// Stores each change of the finding.
    pub(super) fn store(
        self: Arc<Self>,
        group: GroupId,
        snapshots: Snapshots,
    ) -> impl Future<Output = ()> {
        let mut changes = self.divergence.subscribe();
        async move {
            while changes.changed().await.is_ok() {
                let found = *changes.borrow_and_update();
                if let Some(Divergence { index, leader }) = found {
                    tracing::error!(%group, index, %leader, "this replica differs from its leader");
                } else {
                    tracing::info!(%group, "this replica no longer differs from its leader");
                }
                let text = found.map(|found| format!("{} {}\n", found.index, found.leader.0));
                let snapshots = snapshots.clone();
                if let Err(error) = blocking_io(move || snapshots.set_divergence(text)).await {
                    tracing::error!(%group, %error, "cannot store whether this replica differs");
                }
            }
        }
    }

    pub(super) fn divergence(&self) -> Option<Divergence> {
        *self.divergence.borrow()
    }

    /// Records an applied entry, or the last one of a snapshot.
    pub(super) fn push(&self, id: LogId, checksum: Option<u32>) {
        let mut state = self.state.lock();
        if state
            .recent
            .back()
            .is_some_and(|(last, _)| last.index + 1 != id.index)
        {
            state.recent.clear();
        }
        if state.recent.len() == RECENT {
            state.recent.pop_front();
        }
        state.recent.push_back((id, checksum));
        let due = state
            .expected
            .take_if(|(theirs, _)| theirs.index <= id.index);
        if let Some((theirs, leader)) = due.filter(|(theirs, _)| theirs.index == id.index) {
            self.conclude(checksum, theirs, leader);
        }
    }

    /// The checkpoint after the last applied entry.
    pub(super) fn latest(&self) -> Option<Checkpoint> {
        let (id, checksum) = *self.state.lock().recent.back()?;
        Some(Checkpoint {
            index: id.index,
            checksum,
        })
    }

    /// Compares a confirmed leader's checkpoint, now or once this replica reaches it.
    pub(super) fn compare(&self, theirs: Checkpoint, leader: NodeId) {
        let mut state = self.state.lock();
        if let Some((_, checksum)) = state.get(theirs.index) {
            self.conclude(checksum, theirs, leader);
        } else if state
            .recent
            .back()
            .is_none_or(|(last, _)| last.index < theirs.index)
        {
            // An earlier one stays, or a replica that always lags would never compare.
            state.expected.get_or_insert((theirs, leader));
        }
    }

    fn conclude(&self, own: Option<u32>, theirs: Checkpoint, leader: NodeId) {
        if own != theirs.checksum {
            self.report(theirs.index, leader);
        } else if own.is_some() {
            self.divergence.send_if_modified(|found| {
                found.take_if(|found| found.index <= theirs.index).is_some()
            });
        }
    }

    /// The index at which a leader's entries contradict the applied ones, if they do.
    pub(super) fn contradiction(&self, mut ids: impl Iterator<Item = LogId>) -> Option<u64> {
        let state = self.state.lock();
        let (last, _) = *state.recent.back()?;
        let contradicts = |theirs: &LogId| match state.get(theirs.index) {
            Some((own, _)) => own != *theirs,
            // Leaders never get older along a log.
            None if theirs.index < last.index => theirs.leader_id > last.leader_id,
            None => theirs.leader_id < last.leader_id,
        };
        ids.find(contradicts)
            .map(|theirs| theirs.index.min(last.index))
    }

    /// Records a leader's contradiction. This replica then ignores that leader, so that a majority of such replicas elects its own.
    pub(super) fn reject(&self, leader: Vote, index: u64) {
        self.state.lock().rejected = Some(leader);
        self.report(index, node_of(leader.leader_id.node_id));
    }

    pub(super) fn rejects(&self, leader: Vote) -> bool {
        self.state.lock().rejected == Some(leader)
    }

    /// Records a proof. The first one stays.
    pub(super) fn report(&self, index: u64, leader: NodeId) {
        self.divergence.send_if_modified(|found| {
            let is_new = found.is_none();
            found.get_or_insert(Divergence { index, leader });
            is_new
        });
    }

    /// Ends the finding, because a quorum has accepted this replica's log. The others compare with it now.
    pub(super) fn lead(&self) {
        self.divergence
            .send_if_modified(|found| found.take().is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::types::log_id;

    const LEADER: NodeId = NodeId(2);

    /// Entries of term 2, whose checksum is their index.
    fn apply(history: &History, indices: std::ops::RangeInclusive<u64>) {
        for index in indices {
            history.push(log_id(2, 1, index), Some(index as u32));
        }
    }

    fn compare(history: &History, index: u64, checksum: u32) -> Option<u64> {
        history.compare(
            Checkpoint {
                index,
                checksum: Some(checksum),
            },
            LEADER,
        );
        history.divergence().map(|found| found.index)
    }

    #[test]
    fn o_div_1_only_a_later_equal_checksum_ends_a_finding() {
        let history = History::default();
        apply(&history, 1..=9);
        assert_eq!(compare(&history, 5, 5), None);
        assert_eq!(compare(&history, 7, 0), Some(7));
        assert_eq!(compare(&history, 6, 6), Some(7));
        assert_eq!(compare(&history, 8, 8), None);
    }

    #[test]
    fn o_div_1_replica_that_always_lags_compares_when_it_arrives() {
        let history = History::default();
        apply(&history, 1..=3);
        assert_eq!(compare(&history, 5, 0), None);
        assert_eq!(compare(&history, 50, 0), None);
        apply(&history, 4..=5);
        assert_eq!(
            history.divergence(),
            Some(Divergence {
                index: 5,
                leader: LEADER
            })
        );
    }

    #[test]
    fn checksum_is_the_same_in_every_build() {
        assert_eq!(extend(7, log_id(2, 1, 3), b"head"), 0x1098_daad);
    }

    #[test]
    fn checkpoint_that_a_snapshot_skips_proves_nothing() {
        let history = History::default();
        apply(&history, 1..=3);
        assert_eq!(compare(&history, 5, 5), None);
        apply(&history, 20..=21);
        assert_eq!(compare(&history, 3, 0), None);
        assert_eq!(compare(&history, 21, 21), None);
    }

    #[test]
    fn o_div_1_other_entry_at_an_applied_index_is_a_contradiction() {
        let history = History::default();
        apply(&history, 1..=2000);
        let sent = |ids: &[(u64, u64)]| {
            history.contradiction(ids.iter().map(|&(term, index)| log_id(term, 1, index)))
        };
        assert_eq!(sent(&[(2, 2000), (3, 2001)]), None);
        assert_eq!(sent(&[(2, 1999), (3, 2000), (3, 2001)]), Some(2000));
        assert_eq!(sent(&[(1, 5)]), None, "too old to be known");
        assert_eq!(sent(&[(3, 5)]), Some(5));
        assert_eq!(sent(&[(1, 3000)]), Some(2000));
    }
}
