//! Adapts a state machine to openraft: applies entries, publishes the state, and builds and restores snapshots.
//!
//! The state is only in memory, and is rebuilt at startup from the last snapshot and the log. A clone is published after every
//! applied batch and before any reply is sent, so a proposer that has a reply from this replica also sees its effect there. See
//! [`published`].

mod published;
#[cfg(test)]
mod tests;

pub(crate) use published::{MachineTimes, Published};

use super::history::{self, History};
use super::log::{GroupLog, invalid};
use super::types::{self, LogId, Payload, Replies, SnapshotMeta, StoredMembership, TypeConfig};
use crate::codec::{self, Corrupt, Role};
use crate::machine::{Clock, Machine};
use crate::store::snapshot::{SnapshotFile, SnapshotReader, SnapshotWriter, Snapshots};
use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt};
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{OptionalSend, Snapshot};
use pontoon_host::tasks::blocking_io;
use pontoon_proto::format::{CHECKSUM_FORMAT, FORMAT};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::io;
use std::sync::Arc;

/// Maximum number of entries that are applied before the state is published and their replies are sent.
const PUBLISH_EVERY: usize = 64;

/// The payload of one log entry.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// The entry format, which defines the meaning of the commands; see [`FORMAT`].
    pub(crate) format: u16,
    /// The leader's state clock.
    pub(crate) stamp: Clock,
    /// Encoded commands, in order.
    pub(crate) commands: Vec<ByteBuf>,
}

/// Serializes a captured state. That takes seconds for a large one, so it runs on a blocking thread.
type WriteState = Box<dyn FnOnce(&mut SnapshotWriter) -> io::Result<()> + Send + Sync>;

/// A type-erased state machine, so that openraft is compiled once for all of them.
pub(crate) trait Applier: Send + Sync + 'static {
    /// Applies one entry. `fresh`: its effects may be acted on. `answer`: encode and return the replies.
    fn apply(
        &mut self,
        index: u64,
        record: &Bytes,
        fresh: bool,
        answer: bool,
    ) -> Result<Replies, Corrupt>;
    /// Publishes the state to readers, unless they have seen a newer one. `replaying`: more entries follow that were in the log
    /// at startup.
    fn publish(&mut self, index: u64, replaying: bool);
    /// Whether a command since the last call has withdrawn access; see [`Machine::withdraws_access`].
    fn take_withdrawal(&mut self) -> bool;
    /// The value that starts the running checksum, if the last applied entry has a format with one.
    fn initial_checksum(&self) -> Option<u32>;
    /// The first byte of this machine's records.
    fn kind(&self) -> u8;
    /// Captures the current state, to be serialized on another thread.
    fn view(&self) -> WriteState;
    /// Replaces the state with a snapshot's, if the whole snapshot is valid.
    fn restore(&mut self, state: SnapshotReader) -> io::Result<()>;
}

/// The only implementation of [`Applier`].
pub(crate) struct Typed<M: Machine> {
    machine: M,
    effects: Vec<M::Effect>,
    fresh: Vec<M::Effect>,
    /// The state has unpublished changes that no effect reports.
    silent: bool,
    has_withdrawn: bool,
    /// The format of the last applied entry.
    format: u16,
    /// The group's generation, as [`Published`] counts them.
    generation_count: u64,
    published: Arc<Published<M>>,
}

impl<M: Machine> Typed<M> {
    pub(crate) fn new(machine: M, published: Arc<Published<M>>) -> Self {
        let generation_count = *published.generation_count();
        Self {
            generation_count,
            machine,
            effects: Vec::new(),
            fresh: Vec::new(),
            silent: false,
            has_withdrawn: false,
            format: 0,
            published,
        }
    }
}

impl<M: Machine> Applier for Typed<M> {
    fn apply(
        &mut self,
        index: u64,
        record: &Bytes,
        fresh: bool,
        answer: bool,
    ) -> Result<Replies, Corrupt> {
        let (_, body) = codec::unframe(Role::Batch, M::KIND, record)?;
        let batch: Batch = codec::decode(&body)?;
        if !(1..=FORMAT).contains(&batch.format) {
            return Err(Corrupt::Version(batch.format.min(255) as u8));
        }
        let now = self.machine.clock().advanced_to(batch.stamp);
        self.machine.set_format(batch.format);
        self.format = batch.format;
        let mut replies = Replies::default();
        for command in &batch.commands {
            let command = codec::decode(command)?;
            self.has_withdrawn |= M::withdraws_access(&command);
            let reply = self.machine.apply(index, now, command, &mut self.effects);
            if answer {
                replies.0.push(codec::encode(&reply)?);
            }
        }
        let seen = index <= self.published.seen();
        if fresh && !seen {
            self.fresh.append(&mut self.effects);
        }
        self.silent |= !fresh && !seen;
        self.effects.clear();
        Ok(replies)
    }

    fn publish(&mut self, index: u64, replaying: bool) {
        let published = &self.published;
        // A stopped replica still applies its queued entries, but must not publish them into a newer generation.
        let generation_count = published.generation_count();
        if *generation_count != self.generation_count || published.is_old(index) {
            return;
        }
        published.show(&self.machine, index);
        for effect in self.fresh.drain(..) {
            // Nobody listening is fine: effects are hints.
            published.effects.send(effect).ok();
        }
        if self.silent && !replaying {
            self.silent = false;
            published.restored.send_modify(|count| *count += 1);
        }
    }

    fn take_withdrawal(&mut self) -> bool {
        std::mem::take(&mut self.has_withdrawn)
    }

    fn initial_checksum(&self) -> Option<u32> {
        (self.format >= CHECKSUM_FORMAT).then(|| self.machine.initial_checksum())
    }

    fn kind(&self) -> u8 {
        M::KIND
    }

    fn view(&self) -> WriteState {
        let machine = self.machine.clone();
        Box::new(move |writer| codec::write_state(&machine, writer))
    }

    fn restore(&mut self, mut state: SnapshotReader) -> io::Result<()> {
        if state.machine() != M::KIND {
            return Err(invalid("the snapshot is for another type of state machine"));
        }
        let machine = codec::read_state(&mut state)?;
        state.finish()?;
        self.machine = machine;
        self.silent = true;
        Ok(())
    }
}

/// The state machine that openraft drives.
pub(crate) struct Replica {
    /// `None` while a snapshot is being loaded on another thread, and after that has failed.
    applier: Option<Box<dyn Applier>>,
    snapshots: Snapshots,
    last: Option<LogId>,
    membership: StoredMembership,
    /// The last index that was in the log at startup. Effects up to it are suppressed (H-18), however late those entries are
    /// committed.
    replayed_upto: Option<u64>,
    /// `None` in tests of the state machine alone.
    log: Option<GroupLog>,
    /// The running checksum of the applied entries.
    checksum: Option<u32>,
    history: Arc<History>,
}

impl Replica {
    pub(crate) fn new(
        applier: Box<dyn Applier>,
        snapshots: Snapshots,
        replayed_upto: Option<u64>,
        log: Option<GroupLog>,
        history: Arc<History>,
    ) -> Self {
        Self {
            applier: Some(applier),
            snapshots,
            last: None,
            membership: StoredMembership::default(),
            replayed_upto,
            log,
            checksum: None,
            history,
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last,
            last_membership: self.membership.clone(),
        }
    }
}

/// Whether entries that were in the log at startup follow this one.
fn replaying(upto: Option<u64>, index: u64) -> bool {
    upto.is_some_and(|upto| index < upto)
}

fn gone() -> io::Error {
    io::Error::other("the state was lost when a snapshot could not be read")
}

impl RaftStateMachine<TypeConfig> for Replica {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut answers = Vec::new();
        let applier = self.applier.as_mut().ok_or_else(gone)?;
        while let Some(next) = entries.next().await {
            let mut next = Some(next);
            for _ in 0..PUBLISH_EVERY {
                let Some(item) = next
                    .take()
                    .or_else(|| entries.next().now_or_never().flatten())
                else {
                    break;
                };
                let (entry, responder) = item?;
                let id = entry.log_id();
                let fresh = self.replayed_upto.is_none_or(|upto| id.index > upto);
                let record = match &entry.payload {
                    Payload::Normal(record) => &record.0[..],
                    _ => &[],
                };
                self.checksum = self
                    .checksum
                    .map(|checksum| history::extend(checksum, id, record));
                let replies = match entry.payload {
                    Payload::Blank => Replies::default(),
                    Payload::Normal(record) => applier
                        .apply(id.index, &record.0, fresh, responder.is_some())
                        .map_err(|why| {
                            invalid(format!("entry {} can't be applied: {why}", id.index))
                        })?,
                    Payload::Membership(membership) => {
                        self.membership = StoredMembership::new(Some(id), membership);
                        Replies::default()
                    }
                };
                self.last = Some(id);
                self.checksum = self.checksum.or_else(|| applier.initial_checksum());
                self.history.push(id, self.checksum);
                answers.extend(responder.map(|responder| (responder, replies)));
            }
            if applier.take_withdrawal()
                && let Some(log) = &self.log
            {
                log.sync_commit_mark().await?;
            }
            if let Some(last) = self.last {
                applier.publish(last.index, replaying(self.replayed_upto, last.index));
            }
            for (responder, replies) in answers.drain(..) {
                responder.send(replies);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let applier = self.applier.as_ref();
        Builder {
            meta: self.meta(),
            checksum: self.checksum,
            view: applier.map(|applier| (applier.kind(), applier.view())),
            snapshots: self.snapshots.clone(),
        }
    }

    /// Postpones the snapshot if the disk lacks space: a failed one would stop the replica, while the log can wait. A snapshot
    /// that another replica needs (`force`) is always attempted.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        if force || self.snapshots.has_room() {
            Some(self.get_snapshot_builder().await)
        } else {
            None
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let snapshots = self.snapshots.clone();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let replaying = replaying(self.replayed_upto, index);
        let mut applier = self.applier.take().ok_or_else(gone)?;
        // Loading a million sessions takes seconds, and so does dropping the old state, so don't block a runtime thread.
        let reading = blocking_io(move || {
            let (file_meta, state) = snapshot.open()?;
            applier.restore(state)?;
            snapshots.place(index, snapshot)?;
            applier.publish(index, replaying);
            Ok((applier, types::read_checksum(&file_meta)))
        });
        let (applier, checksum) = reading.await?;
        self.applier = Some(applier);
        self.checksum = checksum;
        if let Some(last) = meta.last_log_id {
            self.history.push(last, checksum);
        }
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot1>, io::Error> {
        let snapshots = self.snapshots.clone();
        let found = if snapshots.take_damage() {
            Err(io::ErrorKind::InvalidData.into())
        } else {
            blocking_io(move || snapshots.current()).await
        };
        match found {
            Ok(None) => Ok(None),
            Ok(Some((meta, snapshot))) => Ok(Some(Snapshot {
                meta: types::read_meta(&meta).map_err(invalid)?,
                snapshot,
            })),
            Err(error) if error.kind() == io::ErrorKind::InvalidData && self.last.is_some() => {
                tracing::warn!("a snapshot is damaged; building a new one");
                let mut builder = self.get_snapshot_builder().await;
                builder.build_snapshot().await.map(Some)
            }
            Err(error) => Err(error),
        }
    }
}

type Snapshot1 = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// Writes a captured state to a snapshot file.
pub(crate) struct Builder {
    meta: SnapshotMeta,
    checksum: Option<u32>,
    view: Option<(u8, WriteState)>,
    snapshots: Snapshots,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot1, io::Error> {
        let (machine, view) = self
            .view
            .take()
            .ok_or_else(|| io::Error::other("this snapshot was already built"))?;
        let meta = self.meta.clone();
        let snapshots = self.snapshots.clone();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let body = types::file_meta_body(&meta, self.checksum).map_err(invalid)?;
        let snapshot = blocking_io(move || snapshots.write(index, machine, &body, view)).await?;
        Ok(Snapshot { meta, snapshot })
    }
}
