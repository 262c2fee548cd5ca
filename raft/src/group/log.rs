//! openraft's log storage for one group: the store's log, with an in-memory cache of its tail.
//!
//! Recent entries are read from the cache, so that replication and apply never wait for the storage thread. Reads for a lagging
//! follower go to that thread, and queue behind earlier writes.

use super::types::{self, Entry, LogId, TypeConfig, Vote};
use crate::store::log::{COMMITTED, VOTE};
use crate::store::{Log, Recovered};
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::vote::RaftLeaderId as _;
use openraft::{OptionalSend, RaftTypeConfig};
use parking_lot::{Mutex, MutexGuard};
use pontoon_host::clock::{self, Instant};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// Size of the tail cache: at 300 bytes per command, the last 50,000 commands.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// Maximum size of one read. The network sends at most one message of it at a time.
const READ_BYTES: usize = 4 * 1024 * 1024;

/// The time without a commit after which the commit mark gets a sync of its own.
const IDLE_AFTER: Duration = Duration::from_millis(500);

/// One group's log. Clones share it, and only the one in openraft's core writes.
#[derive(Clone)]
pub(crate) struct GroupLog {
    log: Log,
    shared: Arc<Mutex<Shared>>,
    vote_sync: watch::Sender<VoteSync>,
    /// Notified when the commit mark is set.
    marked: watch::Sender<()>,
}

/// The state of the latest write of a vote.
#[derive(Clone, Copy, Debug)]
pub(super) enum VoteSync {
    InProgress,
    Done { took: Duration, is_committed: bool },
}

struct Shared {
    vote: Option<Vote>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    /// The commit mark that is known to be durable.
    synced_commit: Option<LogId>,
    last: Option<LogId>,
    /// The tail of the log, without gaps.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// The number of appends that are not durable yet.
    unsynced: usize,
    /// When the last append became durable, or the oldest pending one began if that is later.
    progressed_at: Instant,
}

impl Shared {
    fn push(&mut self, entry: Entry) {
        // openraft truncates before it overwrites, and leaves no gaps. If it ever does, the cache must not serve one.
        let follows = |last: &Entry| last.log_id().index + 1 == entry.log_id().index;
        if !self.cache.back().is_none_or(follows) {
            self.cache.clear();
            self.cache_bytes = 0;
        }
        self.last = Some(entry.log_id());
        self.cache_bytes += weight(&entry);
        self.cache.push_back(entry);
        while self.cache_bytes > CACHE_BYTES && self.cache.len() > 1 {
            if let Some(entry) = self.cache.pop_front() {
                self.cache_bytes -= weight(&entry);
            }
        }
    }

    fn truncate(&mut self, after: Option<LogId>) {
        if after.is_some_and(|after| self.last.is_none_or(|last| last.index <= after.index)) {
            return;
        }
        let keep = |entry: &Entry| after.is_some_and(|after| entry.log_id().index <= after.index);
        while let Some(entry) = self.cache.pop_back_if(|entry| !keep(entry)) {
            self.cache_bytes -= weight(&entry);
        }
        self.last = after.max(self.purged);
    }

    fn purge(&mut self, upto: LogId) {
        while let Some(entry) = self
            .cache
            .pop_front_if(|entry| entry.log_id().index <= upto.index)
        {
            self.cache_bytes -= weight(&entry);
        }
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
        }
    }

    /// The entries in `from..to` if all are cached. Otherwise the error is the range to read from the store.
    fn cached(&self, from: u64, to: u64) -> Result<Vec<Entry>, (u64, u64)> {
        let next = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        let from = from.max(next(self.purged));
        let to = to.min(next(self.last));
        if from >= to {
            return Ok(Vec::new());
        }
        let first = self
            .cache
            .front()
            .map_or(u64::MAX, |entry| entry.log_id().index);
        if from < first {
            return Err((from, to));
        }
        let range = (from - first) as usize..(to - first) as usize;
        Ok(self.cache.range(range).cloned().collect())
    }
}

fn weight(entry: &Entry) -> usize {
    64 + match &entry.payload {
        types::Payload::Normal(record) => record.0.len(),
        _ => 0,
    }
}

impl GroupLog {
    /// Wraps a recovered log.
    pub(crate) fn new(log: Log, found: Recovered) -> io::Result<Self> {
        let mark = |record: &Option<bytes::Bytes>| {
            record
                .as_ref()
                .map(types::read_mark)
                .transpose()
                .map_err(invalid)
        };
        let mut shared = Shared {
            vote: found
                .vote
                .as_ref()
                .map(types::read_vote)
                .transpose()
                .map_err(invalid)?,
            purged: mark(&found.purged)?,
            committed: mark(&found.committed)?,
            synced_commit: mark(&found.committed)?,
            last: mark(&found.purged)?,
            cache: VecDeque::new(),
            cache_bytes: 0,
            unsynced: 0,
            progressed_at: clock::now(),
        };
        for record in &found.tail {
            shared.push(types::read_entry(record).map_err(invalid)?);
        }
        Ok(Self {
            log,
            shared: Arc::new(Mutex::new(shared)),
            vote_sync: watch::channel(VoteSync::InProgress).0,
            marked: watch::Sender::default(),
        })
    }

    /// Changes when the write of a vote begins or ends.
    pub(super) fn vote_syncs(&self) -> watch::Receiver<VoteSync> {
        self.vote_sync.subscribe()
    }

    /// Whether appends are pending, and none has become durable for `limit`.
    pub(super) fn is_stalled(&self, limit: Duration) -> bool {
        let shared = self.lock();
        shared.unsynced > 0 && shared.progressed_at.elapsed() >= limit
    }

    /// Makes the commit mark durable, so that a restart without a quorum applies all that is applied now.
    pub(super) async fn sync_commit_mark(&self) -> io::Result<()> {
        let committed = self.lock().committed;
        if self.lock().synced_commit < committed {
            self.log.sync().await?;
            let mut shared = self.lock();
            shared.synced_commit = shared.synced_commit.max(committed);
        }
        Ok(())
    }

    /// Syncs the commit mark once the log is idle; in a busy one, the next append does. Returns if the store fails.
    pub(super) async fn sync_idle_commit_marks(self) {
        let mut marked = self.marked.subscribe();
        loop {
            let mut is_busy = true;
            while is_busy {
                marked.mark_unchanged();
                tokio::time::sleep(IDLE_AFTER).await;
                is_busy = marked.has_changed().unwrap_or(false);
            }
            if self.sync_commit_mark().await.is_err() || marked.changed().await.is_err() {
                return;
            }
        }
    }

    /// The stored vote.
    pub(super) fn vote(&self) -> Option<Vote> {
        self.lock().vote
    }

    /// The last entry's log id; `None` if there has never been one.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.lock().last
    }

    /// Whether nothing was ever stored here. Only then may this node initialize the group.
    pub(crate) fn is_pristine(&self) -> bool {
        let shared = self.lock();
        shared.vote.is_none() && shared.last.is_none()
    }

    /// Discards the log if the snapshot is newer, even from another term. This follows a crash between installing a snapshot
    /// and purging the log. The snapshot is committed, so such a log has no committed entry that the snapshot lacks.
    pub(crate) async fn discard_if_behind_snapshot(
        &mut self,
        snapshot: Option<LogId>,
    ) -> io::Result<()> {
        let (purged, last) = {
            let shared = self.lock();
            (shared.purged, shared.last)
        };
        let Some(upto) = snapshot.filter(|upto| last < Some(*upto)) else {
            return Ok(());
        };
        tracing::warn!(
            last = last.map(|id| id.index),
            upto = upto.index,
            "the log is older than the snapshot: continuing from the snapshot"
        );
        self.truncate_after(purged).await?;
        self.purge(upto).await
    }

    /// For a recovery: appends a membership in which `member` is the only voter. Committed entries stay, and uncommitted ones
    /// may become committed. The old voters are fenced by the group's generation, not by this.
    pub(crate) async fn force_single_voter(&self, member: u64) -> io::Result<()> {
        let (last, vote) = {
            let shared = self.lock();
            (shared.last, shared.vote)
        };
        let seen = last.map_or(0, |last| last.leader_id.term);
        let term = vote.map_or(0, |vote| vote.leader_id.term).max(seen) + 1;
        let index = last.map_or(0, |last| last.index + 1);
        let members = types::Membership::new_with_defaults(vec![[member].into()], [member]);
        let entry = Entry::new(
            types::log_id(term, member, index),
            types::Payload::Membership(members),
        );
        let vote = Vote {
            leader_id: types::LeaderId::new(term, member),
            committed: true,
        };
        let record = types::entry_record(&entry).map_err(invalid)?;
        let (sender, written) = oneshot::channel();
        let done = Box::new(move |result| {
            sender.send(result).ok();
        });
        self.log.append(vec![(index, record)], done).await?;
        written
            .await
            .map_err(|_| io::Error::other("the storage thread has stopped"))??;
        let record = types::vote_record(&vote).map_err(invalid)?;
        self.log.mark(VOTE, record).await?;
        let mut shared = self.lock();
        shared.push(entry);
        shared.vote = Some(vote);
        Ok(())
    }

    /// A batch of entries from `index` on; empty at the end of the log.
    pub(crate) async fn read_from(&self, index: u64) -> io::Result<Vec<Entry>> {
        self.entries(index, u64::MAX, READ_BYTES).await
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
    }

    async fn entries(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let (from, to) = match self.lock().cached(from, to) {
            Ok(entries) => return Ok(entries),
            Err(range) => range,
        };
        let records = self.log.read(from, to, bytes_max).await?;
        records
            .iter()
            .map(|record| types::read_entry(record).map_err(invalid))
            .collect()
    }
}

impl RaftLogReader<TypeConfig> for GroupLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(from, to, usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let mut entries = self.entries(start, end, READ_BYTES).await?;
        // openraft purges nothing that a replication task may still read. It would send later entries as if they began at `start`.
        if start < end && entries.first().is_none_or(|first| first.index() != start) {
            return Err(io::Error::other(format!("entry {start} is not in the log")));
        }
        let mut bytes = 0;
        let fits = entries.iter().take_while(|entry| {
            bytes += weight(entry);
            bytes <= super::network::MESSAGE_MAX
        });
        let count = fits.count().max(1);
        entries.truncate(count);
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.lock().vote)
    }
}

impl RaftLogStorage<TypeConfig> for GroupLog {
    type LogReader = GroupLog;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let shared = self.lock();
        Ok(LogState {
            last_purged_log_id: shared.purged,
            last_log_id: shared.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let record = types::vote_record(vote).map_err(invalid)?;
        let began = clock::now();
        self.vote_sync.send_replace(VoteSync::InProgress);
        self.log.mark(VOTE, record).await?;
        self.lock().vote = Some(*vote);
        self.vote_sync.send_replace(VoteSync::Done {
            took: began.elapsed(),
            is_committed: vote.committed,
        });
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let Some(id) = committed else { return Ok(()) };
        let record = types::mark_record(&id).map_err(invalid)?;
        self.log.mark_lazily(COMMITTED, record);
        self.lock().committed = committed;
        self.marked.send_replace(());
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let shared = self.lock();
        Ok(shared.committed.min(shared.last))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = <TypeConfig as RaftTypeConfig>::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        {
            let mut shared = self.lock();
            for entry in entries {
                let record = types::entry_record(&entry).map_err(invalid)?;
                records.push((entry.log_id().index, record));
                shared.push(entry);
            }
            if shared.unsynced == 0 {
                shared.progressed_at = clock::now();
            }
            shared.unsynced += 1;
        }
        let shared = Arc::clone(&self.shared);
        let done = Box::new(move |result| {
            {
                let mut shared = shared.lock();
                shared.unsynced -= 1;
                shared.progressed_at = clock::now();
            }
            callback.io_completed(result);
        });
        self.log.append(records, done).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.lock().truncate(last_log_id);
        self.log
            .truncate(last_log_id.map_or(0, |id| id.index + 1))
            .await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let mark = types::mark_record(&log_id).map_err(invalid)?;
        self.lock().purge(log_id);
        self.log.purge(log_id.index, mark).await
    }
}

pub(crate) fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}
