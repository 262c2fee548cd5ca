//! The logic of the storage thread: executes jobs, makes them durable in a group commit, and only then acknowledges them.
//!
//! ```text
//! take, take, take ... | commit: apply to the engine, sync it and the slot before | acknowledge | next slot
//! ```
//!
//! Purged entries and wiped logs are deleted incrementally while no jobs are waiting.
//!
//! This code blocks, but has no thread or timers of its own, so a simulation can step it.

use super::durable::{self, Durable, Found, Known};
use super::engine::{Engine, Tree, Unreadable, Write};
use super::error::{StoreError, is_damage};
use super::job::{Done, Job, Recovered};
use super::layout;
use super::open::OpenLog;
use super::recover;
use crate::maps::SortedMap;
use bytes::Bytes;
use pontoon_proto::id::GroupId;
use pontoon_proto::metrics::Histogram;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{oneshot, watch};

/// The error that has stopped a store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    /// The error, with its remedy.
    pub text: String,
    /// The disk has no space left.
    pub is_full: bool,
}

/// Keys deleted in one cleanup step, which delays the next append by about 2 ms.
const STEP_KEYS: usize = 256;

/// Bytes deleted in one cleanup step.
const STEP_BYTES: usize = 128 * 1024;

/// Bytes stored or deleted after which the engine is settled, once the callers have been acknowledged.
const UNSETTLED: usize = 128 * 1024;

/// Bytes stored or deleted after which the engine is settled immediately.
///
/// Sled reuses a 1 MiB segment once all its contents were rewritten at least a segment ago, whether or not that was synced. So
/// if a segment or more were written without a sync, a power cut could destroy the only copy of old, durable data. Storing or
/// deleting a value writes up to twice its length, and sled's cleaner as much again.
const UNSETTLED_MAX: usize = 256 * 1024;

/// A pending cleanup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cleanup {
    /// A group's entries up to the index.
    Purge(GroupId, u64),
    /// A tree that a wipe has replaced.
    Drop(Tree),
}

/// The store's write progress: a counter that never decreases, even across restarts, while the log is intact.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// The counter when the store was opened; `None` if the log was lost.
    pub at_open: Option<u64>,
    /// The current counter, which covers only durable writes.
    pub now: Arc<AtomicU64>,
    /// The durations of syncs that a caller waited for.
    pub syncs: Arc<Histogram>,
}

/// The owner of the engine.
pub(super) struct Core {
    engine: Box<dyn Engine>,
    durable: Durable,
    /// Set if the engine's contents can't be trusted, not even that it is empty.
    distrust: Option<String>,
    open: BTreeMap<GroupId, OpenLog>,
    cleanups: VecDeque<Cleanup>,
    /// Bytes that were stored or removed since the engine was settled.
    unsettled: usize,
    /// The callbacks that wait for the next sync.
    waiting: Vec<Done>,
    written: Written,
    /// The first failed write or sync. Nothing is acknowledged after it.
    failure: watch::Sender<Option<Failure>>,
}

impl Core {
    /// Reads the slots, and decides whether the engine can be trusted.
    pub(super) fn new(
        mut engine: Box<dyn Engine>,
        failure: watch::Sender<Option<Failure>>,
    ) -> Result<Core, StoreError> {
        let slots = engine.slots().map_err(StoreError::Engine)?;
        let found = durable::read(&slots)
            .map_err(|alien| alien.of_file(Path::new("the log engine's durability record")))?;
        let mut distrust = engine.broken();
        let mut is_new = false;
        let durable = match found {
            Found::Whole(durable) => durable,
            Found::Nothing if distrust.is_none() => {
                is_new = engine.trees().map_err(StoreError::Engine)?.is_empty();
                if !is_new {
                    distrust = Some("the durability record is missing".into());
                }
                Durable::default()
            }
            Found::Nothing => Durable::default(),
            Found::Damaged(why) => {
                distrust.get_or_insert(format!("the durability record is invalid: {why}"));
                Durable::default()
            }
        };
        if distrust.is_none() && durable.lost && durable.groups.is_empty() {
            let trees = engine.trees().map_err(StoreError::Engine)?;
            distrust =
                (!trees.is_empty()).then(|| "it was marked as damaged in a previous run".into());
        }
        let mut core = Core {
            engine,
            durable,
            distrust,
            open: BTreeMap::new(),
            cleanups: VecDeque::new(),
            unsettled: 0,
            waiting: Vec::new(),
            written: Written::default(),
            failure,
        };
        core.written.at_open = core.distrust.is_none().then(|| core.durable.found());
        if is_new {
            core.persist().map_err(StoreError::Engine)?;
        }
        core.report_written();
        Ok(core)
    }

    /// Executes a job, or stages it for the next commit. For `Close`, returns the channel to notify once the store has closed.
    pub(super) fn take(&mut self, job: Job) -> Option<oneshot::Sender<()>> {
        match job {
            Job::Open { group, reply } => {
                reply.send(self.recover(group)).ok();
            }
            Job::Append {
                group,
                records,
                done,
            } => {
                let result = self.append(group, &records);
                self.note(result);
                self.waiting.push(done);
            }
            Job::Mark {
                group,
                name,
                record,
                done,
            } => {
                let result = self.of(group).map(|log| log.mark(name, record));
                self.note(result);
                self.waiting.push(done);
            }
            Job::Lazy {
                group,
                name,
                record,
            } => {
                let result = self.of(group).map(|log| log.mark_lazily(name, record));
                self.note(result);
            }
            Job::Truncate { group, from } => {
                let result = self.truncate(group, from);
                self.note(result);
            }
            Job::Purge { group, upto, mark } => {
                let result = self.of(group).map(|log| log.purge(upto, mark));
                if let Ok(true) = result {
                    self.later(Cleanup::Purge(group, upto));
                }
                self.note(result.map(|_| ()));
            }
            Job::Read {
                group,
                from,
                to,
                bytes_max,
                reply,
            } => {
                reply.send(self.read(group, from, to, bytes_max)).ok();
            }
            Job::Wipe { group, reply } => {
                reply.send(self.wipe(group)).ok();
            }
            Job::Salvage { group, from, reply } => {
                reply.send(self.salvage(group, from)).ok();
            }
            Job::Sync { done } => self.waiting.push(done),
            Job::Probe { reply } => {
                reply.send(self.engine.probe()).ok();
            }
            Job::Close { reply } => return Some(reply),
        }
        None
    }

    /// The error that has stopped the store.
    #[cfg(test)]
    pub(super) fn failure(&self) -> Option<Failure> {
        self.failure.borrow().clone()
    }

    /// The store's write progress.
    pub(super) fn written(&self) -> Written {
        self.written.clone()
    }

    fn report_written(&self) {
        let now = self.durable.written();
        self.written.now.store(now, Ordering::Release);
    }

    /// Whether a job waits for a commit.
    pub(super) fn is_waited_for(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Makes the staged jobs durable, and acknowledges them.
    pub(super) fn commit(&mut self) {
        let began = pontoon_host::clock::now();
        let result = self.sync();
        self.written.syncs.observe(began.elapsed());
        self.note(result);
        let failure = self.failure.borrow().clone();
        for done in self.waiting.drain(..) {
            done(match &failure {
                None => Ok(()),
                Some(why) => Err(io::Error::other(why.to_string())),
            });
        }
        if failure.is_none() {
            let result = self.note_durable();
            self.note(result);
            if self.unsettled >= UNSETTLED {
                let result = self.settle();
                self.note(result);
            }
        }
    }

    /// The final commit, which also brings the slots up to date.
    pub(super) fn close(&mut self) {
        self.commit();
        if self.usable().is_ok() {
            let result = self.engine.sync().and_then(|()| self.settle());
            self.note(result);
        }
    }

    /// Whether there is cleanup to do while idle.
    pub(super) fn has_chores(&self) -> bool {
        !self.cleanups.is_empty() && self.usable().is_ok()
    }

    /// Runs one cleanup step.
    pub(super) fn chore(&mut self) {
        let result = match self.cleanups.pop_front() {
            Some(Cleanup::Purge(group, upto)) => self.purge_step(group, upto),
            Some(Cleanup::Drop(tree)) => self.drop_step(tree),
            None => Ok(()),
        };
        self.note(result);
    }

    fn later(&mut self, chore: Cleanup) {
        if !self.cleanups.contains(&chore) {
            self.cleanups.push_back(chore);
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.usable()?;
        for log in self.open.values_mut() {
            log.fold();
            if let Some(writes) = log.seal()? {
                self.engine.apply(log.tree, writes)?;
            }
        }
        self.engine.sync()
    }

    fn settle(&mut self) -> io::Result<()> {
        self.engine.settle()?;
        self.unsettled = 0;
        Ok(())
    }

    /// Counts bytes that were stored or deleted. Syncs and settles the engine when they reach the limit.
    fn count(&mut self, bytes: usize) -> io::Result<()> {
        self.unsettled += bytes;
        if self.unsettled < UNSETTLED_MAX {
            return Ok(());
        }
        self.sync()?;
        self.note_durable()?;
        self.settle()
    }

    /// Writes each log's durable position to the next slot.
    fn note_durable(&mut self) -> io::Result<()> {
        let mut changed = false;
        for (group, log) in &self.open {
            if let Some(known) = self.durable.groups.get_mut(&group.number())
                && known.tip.sequence != log.sequence()
            {
                known.tip = log.tip();
                changed = true;
            }
        }
        if changed {
            let (slot, record) = self.durable.next_slot()?;
            self.engine.write_slot(slot, &record)?;
            self.report_written();
        }
        Ok(())
    }

    /// Writes and syncs both slots, so that a torn write can't bring back an older record.
    fn persist(&mut self) -> io::Result<()> {
        for _ in 0..2 {
            let (slot, record) = self.durable.next_slot()?;
            self.engine.write_slot(slot, &record)?;
            self.engine.sync()?;
        }
        Ok(())
    }

    fn usable(&self) -> io::Result<()> {
        match &*self.failure.borrow() {
            None => Ok(()),
            Some(why) => Err(io::Error::other(why.to_string())),
        }
    }

    fn note(&mut self, result: io::Result<()>) {
        let Err(error) = result else { return };
        if self.failure.borrow().is_some() {
            return;
        }
        let is_full = error.kind() == io::ErrorKind::StorageFull;
        let advice = if is_full {
            "free up disk space"
        } else {
            "check its disk"
        };
        if Unreadable::is(&error) {
            // Mark the engine as damaged. Otherwise every later process would hit the same error some time after its start.
            self.durable.lost = true;
            self.durable.groups = SortedMap::default();
            // The first slot is written even if the engine can no longer sync.
            if let Err(error) = self.persist() {
                tracing::warn!(%error, "cannot persist the damage marker");
            }
        }
        tracing::error!(
            %error,
            "storage failed: this process stops its groups and acknowledges no more writes; acknowledged writes are \
             kept; {advice}"
        );
        let text = format!("storage failed: {error}; {advice}");
        self.failure.send_replace(Some(Failure { text, is_full }));
    }

    fn of(&mut self, group: GroupId) -> io::Result<&mut OpenLog> {
        let log = self.open.get_mut(&group);
        log.ok_or_else(|| io::Error::other(format!("the log of {group} is not open")))
    }

    /// Applies one group's pending writes to the engine. If that fails they are lost, so the store stops acknowledging for all
    /// groups.
    fn apply(&mut self, group: GroupId) -> io::Result<()> {
        self.usable()?;
        let log = self.of(group)?;
        let tree = log.tree;
        if let Some(writes) = log.seal()? {
            let result = self.engine.apply(tree, writes);
            self.note(result);
        }
        self.usable()
    }

    fn append(&mut self, group: GroupId, records: &[(u64, Bytes)]) -> io::Result<()> {
        for (index, record) in records {
            self.of(group)?.append(*index, record)?;
            self.count(record.len())?;
        }
        Ok(())
    }

    fn read(
        &mut self,
        group: GroupId,
        from: u64,
        to: u64,
        bytes_max: usize,
    ) -> io::Result<Vec<Bytes>> {
        self.apply(group)?;
        let log = self.of(group)?;
        let tree = log.tree;
        let from = from.max(log.first());
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut each = |_, record: Bytes| {
            bytes += record.len();
            records.push(record);
            bytes < bytes_max
        };
        if from < to {
            layout::entries(self.engine.as_mut(), tree, from, Some(to), &mut each).map_err(
                |flaw| {
                    let why = format!("the log of {group} is damaged: {flaw}");
                    io::Error::new(io::ErrorKind::InvalidData, why)
                },
            )?;
        }
        Ok(records)
    }

    /// Removes the end of a log, last key first, so that it never has a hole.
    fn truncate(&mut self, group: GroupId, from: u64) -> io::Result<()> {
        self.apply(group)?;
        let log = self.of(group)?;
        if from >= log.next() {
            return Ok(());
        }
        let tree = log.tree;
        let begin = layout::entry_key(from, 0);
        let mut found = Vec::new();
        let mut each = |key: &[u8], value: &[u8]| {
            found.push((key.to_vec(), value.len()));
            true
        };
        self.engine.scan(tree, &begin, &layout::END, &mut each)?;
        let mut writes = Vec::new();
        let mut bytes = 0;
        while let Some((key, length)) = found.pop() {
            let begins = layout::begins(&key);
            writes.push(Write::Delete(key));
            bytes += length;
            let is_step = writes.len() >= STEP_KEYS || bytes >= STEP_BYTES;
            if let Some(index) = begins.filter(|index| is_step || *index == from) {
                let log = self.of(group)?;
                log.truncate(index, std::mem::take(&mut writes));
                self.apply(group)?;
                self.count(std::mem::take(&mut bytes))?;
            }
        }
        Ok(())
    }

    fn purge_step(&mut self, group: GroupId, upto: u64) -> io::Result<()> {
        // The purge mark goes first: without it, the deleted entries would look like a gap.
        self.apply(group)?;
        let tree = self.of(group)?.tree;
        let end = layout::entry_key(upto.saturating_add(1), 0);
        // The tip covers nothing that changes here, so it need not be rewritten.
        if self.remove_some(tree, &layout::ENTRIES, &end)? {
            self.later(Cleanup::Purge(group, upto));
        }
        Ok(())
    }

    /// Deletes a part of a wiped tree. Unreadable data is ignored: it only wastes space.
    fn drop_step(&mut self, tree: Tree) -> io::Result<()> {
        match self.remove_some(tree, &[], &layout::BEYOND) {
            Ok(true) => {
                self.later(Cleanup::Drop(tree));
                return Ok(());
            }
            Err(error) if !is_damage(&error) => return Err(error),
            Ok(false) | Err(_) => {}
        }
        if let Err(error) = self.engine.drop_tree(tree) {
            tracing::warn!(%tree, %error, "cannot remove the remains of a wiped log");
        }
        Ok(())
    }

    /// Deletes the first keys in `from..to`. Returns whether there may be more.
    fn remove_some(&mut self, tree: Tree, from: &[u8], to: &[u8]) -> io::Result<bool> {
        let mut writes = Vec::new();
        let mut bytes = 0;
        let mut more = false;
        let mut each = |key: &[u8], value: &[u8]| {
            writes.push(Write::Delete(key.to_vec()));
            bytes += value.len();
            more = writes.len() >= STEP_KEYS || bytes >= STEP_BYTES;
            !more
        };
        self.engine.scan(tree, from, to, &mut each)?;
        if !writes.is_empty() {
            self.engine.apply(tree, writes)?;
            self.count(bytes)?;
        }
        Ok(more)
    }

    fn recover(&mut self, group: GroupId) -> Result<Recovered, StoreError> {
        self.usable().map_err(StoreError::Engine)?;
        if let Some(log) = self.open.get_mut(&group) {
            log.fold();
            self.apply(group).map_err(StoreError::Engine)?;
        }
        let damaged = |why: String| StoreError::Damaged {
            group,
            index: 0,
            why,
        };
        if let Some(why) = &self.distrust {
            return Err(damaged(why.clone()));
        }
        let trees = self.trees(group).map_err(StoreError::Engine)?;
        let known = match self.durable.groups.get(&group.number()) {
            Some(known) => *known,
            None if self.durable.lost => {
                return Err(damaged("its durability record was lost".into()));
            }
            None if !trees.is_empty() => {
                return Err(damaged("the durability record is missing".into()));
            }
            None => self.begin(group, 1).map_err(StoreError::Engine)?,
        };
        if trees.iter().any(|tree| tree.epoch > known.epoch) {
            return Err(damaged(
                "it has a newer epoch than its durability record".into(),
            ));
        }
        self.drop_trees(&trees, known.epoch);
        let (recovered, open) = recover::recover(self.engine.as_mut(), group, known)?;
        if open.first() > 0 {
            self.later(Cleanup::Purge(group, open.first() - 1));
        }
        self.open.insert(group, open);
        Ok(recovered)
    }

    /// The valid entries of a damaged log, from an index up to the first flaw.
    fn salvage(&mut self, group: GroupId, from: u64) -> Vec<Bytes> {
        self.engine.open_broken();
        let newest = self.trees(group).unwrap_or_default().into_iter().max();
        // After an interrupted wipe, the newest tree is an outdated one.
        let known = self.durable.groups.get(&group.number());
        let mut records = Vec::new();
        if let Some(tree) =
            newest.filter(|tree| known.is_none_or(|known| tree.epoch >= known.epoch))
        {
            let mut each = |_, record| {
                records.push(record);
                true
            };
            let _up_to_the_flaw =
                layout::entries(self.engine.as_mut(), tree, from, None, &mut each);
        }
        records
    }

    /// Starts a new epoch of a group, whose durable state is an empty tree.
    fn begin(&mut self, group: GroupId, epoch: u32) -> io::Result<Known> {
        let known = Known {
            epoch,
            tip: Default::default(),
        };
        self.durable.groups.insert(group.number(), known);
        self.persist()?;
        Ok(known)
    }

    /// Empties a group's log, even a damaged one. Writing the slots is the commit point. The old tree is deleted afterwards, or
    /// after the next start.
    fn wipe(&mut self, group: GroupId) -> Result<(), StoreError> {
        self.commit();
        self.usable().map_err(StoreError::Engine)?;
        self.wipe_now(group).map_err(|error| {
            let text = error.to_string();
            self.note(Err(error));
            StoreError::Engine(io::Error::other(text))
        })
    }

    fn wipe_now(&mut self, group: GroupId) -> io::Result<()> {
        if let Some(why) = self.distrust.clone() {
            tracing::error!(
                why,
                "moving the damaged log engine aside: all replicas on this node are lost"
            );
            self.durable.lost = true;
            self.persist()?;
            self.engine.restart()?;
            self.distrust = None;
        }
        self.open.remove(&group);
        let is_its = |chore: &Cleanup| matches!(chore, Cleanup::Purge(other, _) if *other == group);
        self.cleanups.retain(|chore| !is_its(chore));
        let trees = self.trees(group)?;
        let known = self.durable.groups.get(&group.number());
        let epochs = trees.iter().map(|tree| tree.epoch);
        let last = epochs.chain(known.map(|known| known.epoch)).max();
        let known = self.begin(group, last.unwrap_or(0) + 1)?;
        self.drop_trees(&trees, known.epoch);
        Ok(())
    }

    fn trees(&mut self, group: GroupId) -> io::Result<Vec<Tree>> {
        let mut trees = self.engine.trees()?;
        trees.retain(|tree| tree.group == group.number());
        Ok(trees)
    }

    /// Schedules the deletion of a group's trees from before `epoch`.
    fn drop_trees(&mut self, trees: &[Tree], epoch: u32) {
        for tree in trees.iter().filter(|tree| tree.epoch < epoch) {
            self.later(Cleanup::Drop(*tree));
        }
    }
}
