//! Ties a data directory to one process, one node and one cluster.
//!
//! The data directory has a lock file, held for the lifetime of the process, and an identity record with the cluster id and the
//! node's name, number, data epoch and boot epoch. The *data epoch* counts the data directories that the node has had. Every open
//! increments and syncs the boot epoch before any message is sent, so that the actions of an earlier process can be
//! distinguished from this one's.
//!
//! ```text
//!            fresh ────────── bootstrapped by initial members ──────▶ assigned, data epoch 1
//!              └── admitted by the catalog: a new node, or one ─────▶ assigned, data epoch 1, 2, ...
//!                  that lost its data directory
//! ```
//!
//! A fresh data directory must not replace a lost one, whose votes and acknowledgements other nodes rely on. So each initial
//! member persists the first data directory id that it sees for each node ([`Identity::greet`]), and a node bootstraps only if
//! enough of them confirm that they have seen no other: see [`may_bootstrap`].
//!
//! The cluster id is derived from the first join token, and survives token rotation. So a data directory stores the tokens with
//! which it was last opened, and rejects a start with none of them: that node is configured for another cluster, or has an
//! outdated token.

mod record;

pub use record::Replica;

use crate::codec;
use crate::maps::SortedMap;
use crate::member::{DataDirId, boot_before};
use crate::store::Written;
use crate::store::disk::{SPACE_MIN, free};
use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::cluster::JoinTokens;
use pontoon_proto::id::{GroupId, NodeBoot, NodeId};
use pontoon_proto::peer::FolderAge;
use record::{Stored, read, write};
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

/// The reason why a data directory can't be used. Each message names the remedy.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process holds the lock.
    #[error(
        "data directory {dir} is in use by another process: stop that node first, or give this one its own directory"
    )]
    InUse {
        /// The data directory.
        dir: PathBuf,
    },
    /// It belongs to another cluster.
    #[error(
        "data directory {dir} belongs to another cluster: give this node an empty directory, or correct its join \
         token and initial members. If the token was rotated while this node was down, set \
         cluster.old_join_token_file to the previous one"
    )]
    OtherCluster {
        /// The data directory.
        dir: PathBuf,
    },
    /// It belongs to another node.
    #[error(
        "data directory {dir} belongs to node {found}, not to {wanted}: start that node with it, or give this one its \
         own directory"
    )]
    OtherNode {
        /// The data directory.
        dir: PathBuf,
        /// The node that owns it.
        found: String,
        /// The node that tried to open it.
        wanted: String,
    },
    /// The disk is full.
    #[error(
        "the disk of data directory {dir} is full ({free} MiB free, 64 MiB needed): free up disk space"
    )]
    NoSpace {
        /// The data directory.
        dir: PathBuf,
        /// Free space, in MiB.
        free: u64,
    },
    /// The identity record is corrupt.
    #[error(
        "data directory {dir} has a damaged identity record ({why}): start this node with an empty directory, and it \
         will replicate from the other nodes"
    )]
    Damaged {
        /// The data directory.
        dir: PathBuf,
        /// The decoding error.
        why: codec::Corrupt,
    },
    /// It is an outdated copy, for example from a backup.
    #[error(
        "data directory {dir} is an old copy, for example from a backup: node {name} has run with a newer one. Start \
         it with an empty directory, and it will replicate from the other nodes. If they are lost and this is the \
         best remaining copy, remove the file {OLDER_COPY} from it"
    )]
    OlderCopy {
        /// The data directory.
        dir: PathBuf,
        /// The node's name.
        name: String,
    },
    /// It has bootstrapped a second cluster.
    #[error(
        "data directory {dir} has bootstrapped a second cluster: node {name} already belongs to an older one, with another \
         data directory. This node's catalog is saved in {dir}/{SECOND_CLUSTER_EXPORT}. Move the directory aside, \
         start the node with an empty one and cluster.bootstrap = false, and keep the saved changes with `pontoon \
         cluster import`. If the older cluster was abandoned, stop its nodes instead, and remove the file \
         {SECOND_CLUSTER} from the directory"
    )]
    SecondCluster {
        /// The data directory.
        dir: PathBuf,
        /// The node's name.
        name: String,
    },
    /// It contains no cluster state.
    #[error(
        "data directory {dir} contains no cluster state: recover from the data directory of a former member. Nodes \
         with an empty directory will replicate from that node"
    )]
    Empty {
        /// The data directory.
        dir: PathBuf,
    },
    /// A catalog recovery from it was interrupted.
    #[error(
        "a recovery of the catalog from data directory {dir} was interrupted: run `pontoon node recover-catalog` \
         again, with the same arguments"
    )]
    HalfRecovered {
        /// The data directory.
        dir: PathBuf,
    },
    /// It can't be read or written.
    #[error("data directory {dir} can't be used: {source}")]
    Files {
        /// The data directory.
        dir: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

/// The file that marks a data directory as an outdated copy.
const OLDER_COPY: &str = "older-copy";

/// The file that marks a data directory which has bootstrapped a second cluster.
const SECOND_CLUSTER: &str = "second-cluster";

/// The file in such a data directory with an export of its catalog.
pub const SECOND_CLUSTER_EXPORT: &str = "second-cluster.json";

/// The file that marks a data directory from which the catalog is being recovered.
const RECOVERING: &str = "recovering-catalog";

/// The state of a data directory whose log is open.
#[derive(Debug)]
struct Opened {
    /// The boot epoch when the log was opened.
    boot: u64,
    written: Written,
}

/// An initial member's knowledge of the data directory that another presents in its greeting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GreetOutcome {
    /// It is the first data directory that the member has seen for that node.
    FirstSeen,
    /// The member has seen a different one before.
    Conflict,
    /// The member can't know: it lost its own data directory, or is no initial member.
    Unknown,
}

/// Whether a fresh data directory may bootstrap as one of `members` initial members. `None` if more responses are needed.
///
/// More than half of the other members must confirm it. Any two such sets intersect, so a second data directory of the same
/// node reaches at least one member that remembers the first. In that case, or if too many are unsure, a catalog must already
/// exist, and it decides.
pub fn may_bootstrap(members: usize, outcomes: &[GreetOutcome]) -> Option<bool> {
    let others = members.saturating_sub(1);
    let needed = if others == 0 { 0 } else { others / 2 + 1 };
    let count = |outcome| outcomes.iter().filter(|one| **one == outcome).count();
    if count(GreetOutcome::Conflict) > 0
        || others - count(GreetOutcome::Unknown).min(others) < needed
    {
        return Some(false);
    }
    (count(GreetOutcome::FirstSeen) >= needed).then_some(true)
}

/// A locked data directory. Dropping this releases the lock.
#[derive(Debug)]
pub struct Identity {
    dir: PathBuf,
    join_tokens: JoinTokens,
    stored: Mutex<Stored>,
    /// Whether this process may write. Held during a write. `stored` is not, so that a disk that hangs blocks no reader.
    writing: Mutex<bool>,
    opened: OnceLock<Opened>,
    lock_file: File,
}

impl Drop for Identity {
    /// Unlocks explicitly, because a child process that is being spawned holds a copy of the descriptor until it execs.
    fn drop(&mut self) {
        // Best effort: the lock ends with the last copy in any case.
        let _ = self.lock_file.unlock();
    }
}

impl Identity {
    /// Locks the data directory, validates its owner, and increments the boot epoch if it is settled. A missing or empty one
    /// becomes this node's, with the id `fresh`. `number` is the node's position among the initial members, if it is one.
    pub fn open(
        dir: &Path,
        tokens: JoinTokens,
        name: &str,
        number: Option<NodeId>,
        fresh: DataDirId,
    ) -> Result<Identity, IdentityError> {
        let files = |source| of_files(dir, source);
        fs::create_dir_all(dir).map_err(files)?;
        let (lock, stored) = Self::lock_and_read(dir, &tokens, name, number)?;
        if dir.join(RECOVERING).try_exists().map_err(files)? {
            return Err(IdentityError::HalfRecovered { dir: dir.into() });
        }
        let mut stored = stored.unwrap_or_else(|| Stored {
            cluster: tokens.first(),
            name: name.into(),
            data_dir_id: fresh,
            node: NodeId(0),
            data_epoch: 0,
            boot: 0,
            greeted: SortedMap::default(),
            groups: SortedMap::default(),
            join_tokens: Vec::new(),
        });
        stored.learn(&tokens);
        stored.boot += u64::from(stored.data_epoch > 0);
        write(dir, &stored).map_err(files)?;
        Ok(Self::of(dir, tokens, stored, lock))
    }

    /// Locks the data directory of a stopped node without modifying it.
    pub fn open_stopped(
        dir: &Path,
        tokens: JoinTokens,
        name: &str,
        number: Option<NodeId>,
    ) -> Result<Identity, IdentityError> {
        let empty = || IdentityError::Empty { dir: dir.into() };
        let has_record = dir.join("identity").try_exists();
        if !has_record.map_err(|source| of_files(dir, source))? {
            return Err(empty());
        }
        let (lock, stored) = Self::lock_and_read(dir, &tokens, name, number)?;
        let stored = stored
            .filter(|stored| stored.data_epoch > 0)
            .ok_or_else(empty)?;
        Ok(Self::of(dir, tokens, stored, lock))
    }

    fn of(dir: &Path, join_tokens: JoinTokens, stored: Stored, lock_file: File) -> Identity {
        Identity {
            dir: dir.into(),
            join_tokens,
            stored: Mutex::new(stored),
            writing: Mutex::new(true),
            opened: OnceLock::new(),
            lock_file,
        }
    }

    /// Locks the data directory and validates its owner. Returns its identity record, if it has one.
    fn lock_and_read(
        dir: &Path,
        tokens: &JoinTokens,
        name: &str,
        number: Option<NodeId>,
    ) -> Result<(File, Option<Stored>), IdentityError> {
        let files = |source| of_files(dir, source);
        let lock = lock(dir)?;
        if dir.join(OLDER_COPY).try_exists().map_err(files)? {
            return Err(IdentityError::OlderCopy {
                dir: dir.into(),
                name: name.into(),
            });
        }
        if dir.join(SECOND_CLUSTER).try_exists().map_err(files)? {
            return Err(IdentityError::SecondCluster {
                dir: dir.into(),
                name: name.into(),
            });
        }
        let free = free(dir).map_err(files)?;
        if free < SPACE_MIN {
            return Err(IdentityError::NoSpace {
                dir: dir.into(),
                free: free >> 20,
            });
        }
        let mut stored = match fs::read(dir.join("identity")) {
            Ok(record) => read(&record.into()).map_err(|why| IdentityError::Damaged {
                dir: dir.into(),
                why,
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((lock, None)),
            Err(error) => return Err(files(error)),
        };
        if stored.data_epoch == 0 {
            // It has joined no cluster yet, so its join token or initial members may still be corrected.
            stored.cluster = tokens.first();
        } else if !stored.knows(tokens) {
            return Err(IdentityError::OtherCluster { dir: dir.into() });
        }
        let settled = stored.data_epoch > 0;
        if stored.name != name || (settled && number.is_some_and(|number| stored.node != number)) {
            let known = |number: NodeId| match number.0 {
                0 => String::new(),
                number => format!(" (number {number})"),
            };
            return Err(IdentityError::OtherNode {
                dir: dir.into(),
                found: format!("{}{}", stored.name, known(stored.node)),
                wanted: format!("{name}{}", known(number.unwrap_or(NodeId(0)))),
            });
        }
        Ok((lock, Some(stored)))
    }

    /// This node's number and data epoch; `None` while its data directory is fresh.
    pub fn assigned(&self) -> Option<(NodeId, u32)> {
        let stored = self.lock();
        (stored.data_epoch > 0).then_some((stored.node, stored.data_epoch))
    }

    /// Records that the log is open. Call before the first write to it.
    pub(crate) fn set_opened(&self, written: Written) {
        let boot = self.at().boot;
        // A process opens it once.
        let _ = self.opened.set(Opened { boot, written });
    }

    /// The progress of this data directory, with `process` left at 0. `None` until its log is open.
    pub fn age(&self) -> Option<FolderAge> {
        let batches = self.opened.get()?.written.now.load(Ordering::Acquire);
        let stored = self.lock();
        Some(FolderAge {
            life: stored.data_epoch,
            boot: stored.boot,
            batches,
            process: 0,
        })
    }

    /// Whether this data directory is behind `before`, the progress that an earlier process reported. A lost log does not count
    /// as an outdated copy: its replica rejoins as a new member.
    pub fn is_older_than(&self, before: FolderAge) -> bool {
        let (Some(opened), data_epoch) = (self.opened.get(), self.lock().data_epoch) else {
            return false;
        };
        let lacks = |batches: u64| before.batches > batches;
        // Different data epochs are not comparable: the catalog decides which data directory is the node's.
        before.life == data_epoch
            && (before.boot >= opened.boot || opened.written.at_open.is_some_and(lacks))
    }

    /// Marks the data directory as an outdated copy, so that no process starts with it again. Blocks.
    pub fn set_older_copy(&self) -> IdentityError {
        match self.mark(OLDER_COPY) {
            Ok(()) => IdentityError::OlderCopy {
                dir: self.dir.clone(),
                name: self.name(),
            },
            Err(error) => error,
        }
    }

    /// Marks the data directory as having bootstrapped a second cluster, so that no process starts with it again. Blocks.
    pub fn set_second_cluster(&self) -> IdentityError {
        let marked = self.mark(SECOND_CLUSTER).err();
        marked.unwrap_or_else(|| IdentityError::SecondCluster {
            dir: self.dir.clone(),
            name: self.name(),
        })
    }

    /// Whether a catalog recovery from this data directory was started and has not finished.
    pub fn is_recovering(&self) -> bool {
        self.dir.join(RECOVERING).exists()
    }

    /// Sets or clears the marker for a catalog recovery. No node starts with the data directory while it is set. Blocks.
    pub(crate) fn set_recovering(&self, recovering: bool) -> Result<(), IdentityError> {
        if recovering {
            return self.mark(RECOVERING);
        }
        let removed = fs::remove_file(self.dir.join(RECOVERING));
        let removed = removed.and_then(|()| File::open(&self.dir)?.sync_all());
        removed.map_err(|error| of_files(&self.dir, error))
    }

    fn mark(&self, name: &str) -> Result<(), IdentityError> {
        let marked = File::create(self.dir.join(name)).and_then(|file| file.sync_all());
        let marked = marked.and_then(|()| File::open(&self.dir)?.sync_all());
        marked.map_err(|error| of_files(&self.dir, error))
    }

    /// The cluster's id.
    pub fn cluster(&self) -> [u8; 16] {
        self.lock().cluster
    }

    /// The join tokens with which it was opened.
    pub fn join_tokens(&self) -> JoinTokens {
        self.join_tokens
    }

    /// The data directory's random id.
    pub fn data_dir_id(&self) -> DataDirId {
        self.lock().data_dir_id
    }

    /// Gives a fresh data directory the id of the cluster that admits it, which was created with an earlier join token. Blocks.
    pub fn set_cluster(&self, cluster: [u8; 16]) -> Result<(), IdentityError> {
        self.change(|stored| {
            stored.cluster = cluster;
            stored.learn(&self.join_tokens);
        })
    }

    /// Assigns a node number and data epoch to a fresh data directory, and starts its first boot epoch. Blocks until that is durable.
    pub fn assign(&self, node: NodeId, data_epoch: u32) -> Result<NodeBoot, IdentityError> {
        self.change(|stored| {
            stored.node = node;
            stored.data_epoch = data_epoch;
            stored.boot = boot_before(data_epoch) + 1;
        })?;
        Ok(self.at())
    }

    /// Checks another initial member's data directory. Blocks until a first sighting is durable.
    pub fn greet(
        &self,
        from: NodeId,
        data_dir_id: DataDirId,
    ) -> Result<GreetOutcome, IdentityError> {
        // One lock covers check and insert: of two concurrent requests, only one may be the first.
        let writing = self.writing.lock();
        let stored = self.lock().clone();
        if stored.data_epoch > 1 {
            return Ok(GreetOutcome::Unknown);
        }
        match stored.greeted.get(&from) {
            Some(known) if *known == data_dir_id => Ok(GreetOutcome::FirstSeen),
            Some(_) => Ok(GreetOutcome::Conflict),
            None => {
                self.change_in(&writing, |stored| {
                    stored.greeted.insert(from, data_dir_id);
                })?;
                Ok(GreetOutcome::FirstSeen)
            }
        }
    }

    /// The record of this data directory's replica of a group.
    pub fn replica(&self, group: GroupId) -> Option<Replica> {
        self.lock().groups.get(&group.number()).copied()
    }

    /// Persists the record of this data directory's replica of a group. Blocks.
    pub fn set_replica(&self, group: GroupId, replica: Replica) -> Result<(), IdentityError> {
        if self.replica(group) == Some(replica) {
            return Ok(());
        }
        self.change(|stored| {
            stored.groups.insert(group.number(), replica);
        })
    }

    /// This node and its current boot epoch.
    pub fn at(&self) -> NodeBoot {
        let stored = self.lock();
        NodeBoot {
            node: stored.node,
            boot: stored.boot,
        }
    }

    /// The node's name.
    pub fn name(&self) -> String {
        self.lock().name.clone()
    }

    /// The path of the data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Unlocks the data directory for a successor. Every later change fails.
    pub fn release(&self) -> io::Result<()> {
        *self.writing.lock() = false;
        self.lock_file.unlock()
    }

    /// Increments the boot epoch. Blocks until that is durable.
    pub fn raise_boot(&self) -> Result<NodeBoot, IdentityError> {
        self.change(|stored| stored.boot += 1)?;
        Ok(self.at())
    }

    fn change(&self, change: impl FnOnce(&mut Stored)) -> Result<(), IdentityError> {
        self.change_in(&self.writing.lock(), change)
    }

    fn change_in(
        &self,
        may_write: &MutexGuard<'_, bool>,
        change: impl FnOnce(&mut Stored),
    ) -> Result<(), IdentityError> {
        if !**may_write {
            return Err(IdentityError::InUse {
                dir: self.dir.clone(),
            });
        }
        let mut next = self.lock().clone();
        change(&mut next);
        write(&self.dir, &next).map_err(|error| of_files(&self.dir, error))?;
        *self.lock() = next;
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Stored> {
        self.stored.lock()
    }
}

fn lock(dir: &Path) -> Result<File, IdentityError> {
    let lock = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join("lock"))
        .map_err(|error| of_files(dir, error))?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(IdentityError::InUse { dir: dir.into() }),
        Err(error) => Err(of_files(dir, error.into())),
    }
}

fn of_files(dir: &Path, source: io::Error) -> IdentityError {
    match source.kind() {
        io::ErrorKind::StorageFull => IdentityError::NoSpace {
            dir: dir.into(),
            free: 0,
        },
        _ => IdentityError::Files {
            dir: dir.into(),
            source,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: [u8; 16] = [1; 16];

    fn open(
        dir: &Path,
        cluster: [u8; 16],
        name: &str,
        node: u32,
    ) -> Result<Identity, IdentityError> {
        Identity::open(dir, cluster.into(), name, Some(NodeId(node)), [9; 16])
    }

    fn assigned(dir: &Path) -> Identity {
        let identity = open(dir, A, "us-east-1", 1).unwrap();
        if identity.assigned().is_none() {
            identity.assign(NodeId(1), 1).unwrap();
        }
        identity
    }

    #[test]
    fn every_open_increments_the_boot_epoch() {
        let dir = tempfile::tempdir().unwrap();
        for boot in [1, 2] {
            assert_eq!(assigned(dir.path()).at().boot, boot);
        }
        let identity = assigned(dir.path());
        assert_eq!(identity.raise_boot().unwrap().boot, 4);
        drop(identity);
        assert_eq!(assigned(dir.path()).at().boot, 5);
    }

    #[test]
    fn h_8_boot_epochs_of_a_new_data_epoch_exceed_all_earlier_ones() {
        let dir = tempfile::tempdir().unwrap();
        let identity = open(dir.path(), A, "us-east-1", 1).unwrap();
        assert_eq!(identity.assigned(), None);
        let at = identity.assign(NodeId(1), 2).unwrap();
        assert!(at.boot > u64::from(u32::MAX), "{at}");
        assert_eq!(identity.assigned(), Some((NodeId(1), 2)));
    }

    #[test]
    fn data_directory_rejects_other_process_cluster_or_node() {
        let dir = tempfile::tempdir().unwrap();
        let open = |cluster, name, node| open(dir.path(), cluster, name, node);
        let first = assigned(dir.path());
        assert!(matches!(
            open(A, "us-east-1", 1),
            Err(IdentityError::InUse { .. })
        ));
        drop(first);
        assert!(matches!(
            open([2; 16], "us-east-1", 1),
            Err(IdentityError::OtherCluster { .. })
        ));
        let other = open(A, "us-west-1", 1).unwrap_err();
        assert!(matches!(other, IdentityError::OtherNode { .. }));
        assert!(
            other
                .to_string()
                .contains("belongs to node us-east-1 (number 1)"),
            "{other}"
        );
        assert!(matches!(
            open(A, "us-east-1", 2),
            Err(IdentityError::OtherNode { .. })
        ));
        assert_eq!(
            open(A, "us-east-1", 1).unwrap().at().boot,
            2,
            "refusals raise nothing"
        );
    }

    #[test]
    fn fresh_data_directory_accepts_corrected_token_and_keeps_greetings() {
        let dir = tempfile::tempdir().unwrap();
        let first = open(dir.path(), [2; 16], "us-east-1", 1).unwrap();
        first.greet(NodeId(2), [1; 16]).unwrap();
        let data_dir_id = first.data_dir_id();
        drop(first);
        let corrected = open(dir.path(), A, "us-east-1", 1).unwrap();
        assert_eq!(corrected.data_dir_id(), data_dir_id);
        assert_eq!(
            corrected.greet(NodeId(2), [2; 16]).unwrap(),
            GreetOutcome::Conflict
        );
        corrected.assign(NodeId(1), 1).unwrap();
        drop(corrected);
        assert!(matches!(
            open(dir.path(), [2; 16], "us-east-1", 1),
            Err(IdentityError::OtherCluster { .. })
        ));
    }

    #[test]
    fn data_directory_survives_join_token_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let open = |present, old| {
            let tokens = JoinTokens { present, old };
            Identity::open(dir.path(), tokens, "us-east-1", None, [9; 16])
        };
        let refuses = |present, old| {
            let refused = open(present, old);
            assert!(matches!(refused, Err(IdentityError::OtherCluster { .. })));
        };
        let second = [2; 16];
        let third = [3; 16];
        drop(assigned(dir.path()));
        for (old, new) in [(A, second), (second, third), (third, A)] {
            refuses(new, None);
            assert_eq!(open(new, Some(old)).unwrap().cluster(), A);
            assert_eq!(open(old, None).unwrap().cluster(), A, "there is a way back");
            drop(open(new, Some(old)).unwrap());
            assert_eq!(open(new, None).unwrap().cluster(), A);
            refuses(old, None);
        }
    }

    #[test]
    fn fresh_data_directory_adopts_cluster_id_after_token_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let later = [2; 16];
        let identity = open(dir.path(), later, "us-east-1", 1).unwrap();
        identity.set_cluster(A).unwrap();
        identity.assign(NodeId(1), 1).unwrap();
        drop(identity);
        assert_eq!(
            open(dir.path(), later, "us-east-1", 1).unwrap().cluster(),
            A
        );
        let refused = open(dir.path(), A, "us-east-1", 1);
        assert!(matches!(refused, Err(IdentityError::OtherCluster { .. })));
    }

    #[test]
    fn corrupt_identity_record_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        drop(assigned(dir.path()));
        let path = dir.path().join("identity");
        let mut record = fs::read(&path).unwrap();
        record[30] ^= 1;
        fs::write(&path, record).unwrap();
        let refused = open(dir.path(), A, "us-east-1", 1);
        assert!(matches!(refused, Err(IdentityError::Damaged { .. })));
    }

    #[test]
    fn h_2_second_data_directory_of_a_node_is_detected_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let identity = assigned(dir.path());
            assert_eq!(
                identity.greet(NodeId(2), [1; 16]).unwrap(),
                GreetOutcome::FirstSeen
            );
            assert_eq!(
                identity.greet(NodeId(2), [2; 16]).unwrap(),
                GreetOutcome::Conflict
            );
        }
    }

    #[test]
    fn member_that_lost_its_data_directory_is_unsure() {
        let dir = tempfile::tempdir().unwrap();
        let identity = open(dir.path(), A, "us-east-1", 1).unwrap();
        identity.assign(NodeId(1), 2).unwrap();
        assert_eq!(
            identity.greet(NodeId(2), [1; 16]).unwrap(),
            GreetOutcome::Unknown
        );
    }

    #[test]
    fn replica_record_is_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let replica = Replica {
            generation: 2,
            damages: 1,
            holds: true,
        };
        let identity = assigned(dir.path());
        assert_eq!(identity.replica(GroupId::Catalog), None);
        identity.set_replica(GroupId::Catalog, replica).unwrap();
        drop(identity);
        assert_eq!(
            assigned(dir.path()).replica(GroupId::Catalog),
            Some(replica)
        );
    }

    #[test]
    fn bootstrap_needs_a_majority_of_the_others_and_no_objection() {
        use GreetOutcome::{Conflict, FirstSeen, Unknown};
        assert_eq!(may_bootstrap(1, &[]), Some(true));
        assert_eq!(may_bootstrap(2, &[]), None);
        assert_eq!(may_bootstrap(2, &[FirstSeen]), Some(true));
        assert_eq!(may_bootstrap(3, &[FirstSeen]), None);
        assert_eq!(may_bootstrap(3, &[FirstSeen, FirstSeen]), Some(true));
        assert_eq!(may_bootstrap(3, &[FirstSeen, Conflict]), Some(false));
        assert_eq!(may_bootstrap(3, &[Unknown]), Some(false));
        assert_eq!(may_bootstrap(5, &[FirstSeen, FirstSeen, Unknown]), None);
        assert_eq!(
            may_bootstrap(5, &[FirstSeen, FirstSeen, FirstSeen, Unknown]),
            Some(true)
        );
        assert_eq!(may_bootstrap(5, &[Unknown, Unknown]), Some(false));
    }
}
