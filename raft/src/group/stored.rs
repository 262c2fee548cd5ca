//! Reads a group's state from a data directory offline, without starting a replica, and salvages a damaged one.

use super::GroupError;
use super::log::{GroupLog, invalid};
use super::machine::{Applier as _, Published, Typed};
use super::types::{self, Entry, LogId, Payload, SnapshotMeta, StoredMembership};
use crate::codec;
use crate::machine::Machine;
use crate::store::Store;
use crate::store::snapshot::Snapshots;
use pontoon_host::tasks::blocking_io;
use pontoon_proto::id::GroupId;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// A replica's state with its whole log applied, including uncommitted entries.
pub(crate) struct Stored<M> {
    pub(crate) state: Arc<M>,
    meta: SnapshotMeta,
}

impl<M: Machine> Stored<M> {
    /// The index of the last entry.
    pub(crate) fn last(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.index)
    }

    /// The voters: one set, or two during a change.
    pub(crate) fn voters(&self) -> &[BTreeSet<u64>] {
        self.meta.last_membership.membership().get_joint_config()
    }

    /// Replaces a damaged log with a snapshot of this state. After a crash in between, [`salvage`] finds that snapshot.
    pub(crate) async fn replace_log(
        &self,
        store: &Store,
        data_dir: &Path,
        group: GroupId,
    ) -> Result<(), GroupError> {
        let files = |source| GroupError::Files { group, source };
        let snapshots = Snapshots::open(data_dir, group).map_err(files)?;
        let meta = types::meta_body(&self.meta).map_err(|why| files(invalid(why)))?;
        let state = Arc::clone(&self.state);
        let index = self.last();
        let written = blocking_io(move || {
            snapshots.write(index, M::KIND, &meta, |writer| {
                codec::write_state(&*state, writer)
            })?;
            snapshots.remove_after(index)
        });
        written.await.map_err(files)?;
        store.wipe(group).await?;
        let (log, found) = store.log(group).await?;
        let mut log = GroupLog::new(log, found).map_err(files)?;
        log.discard_if_behind_snapshot(self.meta.last_log_id)
            .await
            .map_err(files)
    }
}

/// Applies a snapshot and entries.
struct Replay<M: Machine> {
    machine: Typed<M>,
    published: Arc<Published<M>>,
    last: Option<LogId>,
    members: StoredMembership,
}

impl<M: Machine> Replay<M> {
    fn new(empty: M) -> Self {
        let published = Arc::new(Published::new(&empty));
        Self {
            machine: Typed::new(empty, published.clone()),
            published,
            last: None,
            members: StoredMembership::default(),
        }
    }

    /// Loads the group's snapshot, if it has one. An error changes nothing.
    fn restore(&mut self, data_dir: &Path, group: GroupId) -> io::Result<()> {
        if let Some((meta, snapshot)) = Snapshots::open(data_dir, group)?.current()? {
            let meta = types::read_meta(&meta).map_err(invalid)?;
            self.machine.restore(snapshot.open()?.1)?;
            self.last = meta.last_log_id;
            self.members = meta.last_membership;
        }
        Ok(())
    }

    fn next(&self) -> u64 {
        self.last.map_or(0, |id| id.index + 1)
    }

    fn apply(&mut self, entry: Entry) -> io::Result<()> {
        let id = entry.log_id;
        match entry.payload {
            Payload::Blank => {}
            Payload::Normal(record) => drop(
                self.machine
                    .apply(id.index, &record.0, false, false)
                    .map_err(invalid)?,
            ),
            Payload::Membership(latest) => self.members = StoredMembership::new(Some(id), latest),
        }
        self.last = Some(id);
        Ok(())
    }

    fn finish(mut self) -> Stored<M> {
        self.machine.publish(self.next().saturating_sub(1), false);
        Stored {
            state: self.published.state.load_full(),
            meta: SnapshotMeta {
                last_log_id: self.last,
                last_membership: self.members,
            },
        }
    }
}

/// Reads a group's snapshot and log. `empty` is the state before both.
pub(crate) async fn read<M: Machine>(
    store: &Store,
    data_dir: &Path,
    group: GroupId,
    empty: M,
) -> Result<Stored<M>, GroupError> {
    let files = |source| GroupError::Files { group, source };
    let (log, found) = store.log(group).await?;
    let log = GroupLog::new(log, found).map_err(files)?;
    let mut replay = Replay::new(empty);
    replay.restore(data_dir, group).map_err(files)?;
    loop {
        let entries = log.read_from(replay.next()).await.map_err(files)?;
        if entries.is_empty() {
            return Ok(replay.finish());
        }
        for entry in entries {
            replay.apply(entry).map_err(files)?;
        }
    }
}

/// Reads the valid part of a damaged replica: its snapshot if that is intact, and the following entries up to the first flaw.
pub(crate) async fn salvage<M: Machine>(
    store: &Store,
    data_dir: &Path,
    group: GroupId,
    empty: M,
) -> Result<Stored<M>, GroupError> {
    let files = |source| GroupError::Files { group, source };
    let mut replay = Replay::new(empty);
    match replay.restore(data_dir, group) {
        Err(error) if error.kind() != io::ErrorKind::InvalidData => return Err(files(error)),
        Ok(()) | Err(_) => {}
    }
    for record in store.salvage(group, replay.next()).await? {
        let entry = types::read_entry(&record).map_err(|why| files(invalid(why)))?;
        // The snapshot has superseded this log.
        if Some(entry.log_id) < replay.last {
            break;
        }
        replay.apply(entry).map_err(files)?;
    }
    Ok(replay.finish())
}
