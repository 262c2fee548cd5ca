//! Whose data folder this is: one process, one node, one cluster.
//!
//! The folder holds a lock that lives as long as the process, and a record with the cluster, the
//! node's name, number, life and boot. The boot is raised and synced at every open, before anything
//! is said to anybody, so that what an earlier boot did can be told from what this one does.
//!
//! ```text
//!            fresh ────────── founded by the first members ─────────▶ settled, life 1
//!              └── admitted by the catalog: a new node, or one ─────▶ settled, life 1, 2, ...
//!                  that lost its folder
//! ```
//!
//! A fresh folder must not take the place of one that was lost: as a voter, that one had promised
//! things. So each first member remembers, on its disk, which folder it met under which name
//! ([`Identity::greet`]), and a folder is founded only when enough of them vouch that they met no
//! other: see [`founded`].
//!
//! The cluster's id comes from its first join token, and stays when that is replaced. So a folder knows the tokens with which
//! it was opened last, and refuses a start without any of them: that is another cluster's, or one with a token of the past.

mod record;

pub use record::Replica;

use crate::codec;
use crate::maps::SortedMap;
use crate::member::{FolderId, boot_before};
use crate::store::Written;
use crate::store::disk::free;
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

/// Minimum free space for a start: the engine begins with a few MiB and grows by segments of 1 MiB.
const SPACE_MIN: u64 = 64 * 1024 * 1024;

/// Why a folder can't be used. Each says what to do.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process has it.
    #[error(
        "data directory {dir} is in use by another process: stop that node first, or give this one its own directory"
    )]
    InUse {
        /// The folder.
        dir: PathBuf,
    },
    /// It is another cluster's.
    #[error(
        "data directory {dir} belongs to another cluster: give this node an empty directory, or correct its join \
         token and initial members. If the token was rotated while this node was down, set \
         cluster.old_join_token_file to the previous one"
    )]
    OtherCluster {
        /// The folder.
        dir: PathBuf,
    },
    /// It is another node's.
    #[error(
        "data directory {dir} belongs to node {found}, not to {wanted}: start that node with it, or give this one its \
         own directory"
    )]
    OtherNode {
        /// The folder.
        dir: PathBuf,
        /// Whose it is.
        found: String,
        /// Who wants it.
        wanted: String,
    },
    /// The disk is full.
    #[error(
        "the disk of data directory {dir} is full ({free} MiB free, 64 MiB needed): free up disk space"
    )]
    NoSpace {
        /// The folder.
        dir: PathBuf,
        /// What is left.
        free: u64,
    },
    /// The record is damaged.
    #[error(
        "data directory {dir} has a damaged identity record ({why}): start this node with an empty directory, and it \
         will replicate from the other nodes"
    )]
    Damaged {
        /// The folder.
        dir: PathBuf,
        /// What is wrong with it.
        why: codec::Corrupt,
    },
    /// It is an older copy of itself.
    #[error(
        "data directory {dir} is an old copy, for example from a backup: node {name} has run with a newer one. Start \
         it with an empty directory, and it will replicate from the other nodes. If they are lost and this is the \
         best remaining copy, remove the file {OLDER_COPY} from it"
    )]
    OlderCopy {
        /// The folder.
        dir: PathBuf,
        /// Whose it is.
        name: String,
    },
    /// It has founded a second cluster.
    #[error(
        "data directory {dir} has bootstrapped a second cluster: node {name} already belongs to an older one, with another \
         data directory. This node's catalog is saved in {dir}/{SECOND_CLUSTER_EXPORT}. Move the directory aside, \
         start the node with an empty one and cluster.bootstrap = false, and keep the saved changes with `pontoon \
         cluster import`. If the older cluster was abandoned, stop its nodes instead, and remove the file \
         {SECOND_CLUSTER} from the directory"
    )]
    SecondCluster {
        /// The directory.
        dir: PathBuf,
        /// The node's name.
        name: String,
    },
    /// Nothing is in it that a cluster knows.
    #[error(
        "data directory {dir} contains no cluster state: recover from the data directory of a former member. Nodes \
         with an empty directory will replicate from that node"
    )]
    Empty {
        /// The folder.
        dir: PathBuf,
    },
    /// A recovery of the catalog was begun from it, and did not finish.
    #[error(
        "a recovery of the catalog from data directory {dir} was interrupted: run `pontoon node recover-catalog` \
         again, with the same arguments"
    )]
    HalfRecovered {
        /// The folder.
        dir: PathBuf,
    },
    /// The folder can't be read or written.
    #[error("data directory {dir} can't be used: {source}")]
    Files {
        /// The folder.
        dir: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

/// The file that marks a folder as an older copy of itself.
const OLDER_COPY: &str = "older-copy";

/// The file that marks a data directory which has founded a second cluster.
const SECOND_CLUSTER: &str = "second-cluster";

/// The file in such a directory with an export of its catalog.
pub const SECOND_CLUSTER_EXPORT: &str = "second-cluster.json";

/// The file that marks a folder from which the catalog is being recovered.
const RECOVERING: &str = "recovering-catalog";

/// A folder whose log is open.
#[derive(Debug)]
struct Opened {
    /// The boot that it began with.
    boot: u64,
    written: Written,
}

/// What one first member says about the folder of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is the first one that it met under that name.
    Founder,
    /// It met another one before.
    Other,
    /// It lost its own memory, or was no first member: it can't say.
    Unsure,
}

/// Whether a fresh folder of one of `members` first members may take the place that the list of first
/// members has for it; none while more must be asked.
///
/// It takes more than half of the other members to vouch for it. Any two such sets have a member in
/// common, so a second folder of the same name meets at least one that remembers the first. Then,
/// and when too many can't say, the catalog has to decide: there must be one.
pub fn founded(members: usize, verdicts: &[Verdict]) -> Option<bool> {
    let others = members.saturating_sub(1);
    let needed = if others == 0 { 0 } else { others / 2 + 1 };
    let count = |verdict| verdicts.iter().filter(|one| **one == verdict).count();
    if count(Verdict::Other) > 0 || others - count(Verdict::Unsure).min(others) < needed {
        return Some(false);
    }
    (count(Verdict::Founder) >= needed).then_some(true)
}

/// A locked data folder. Dropping it lets go of the folder.
#[derive(Debug)]
pub struct Identity {
    dir: PathBuf,
    join_tokens: JoinTokens,
    stored: Mutex<Stored>,
    opened: OnceLock<Opened>,
    lock_file: File,
}

impl Drop for Identity {
    /// Unlocks at once: a process that is being started has a copy of the file until it runs.
    fn drop(&mut self) {
        // Best effort: the lock ends with the last copy in any case.
        let _ = self.lock_file.unlock();
    }
}

impl Identity {
    /// Locks the folder, checks whose it is, and raises the boot if it is settled. A missing or empty
    /// folder becomes this node's, named `fresh`. `number` is the node's place among the first
    /// members, if it has one.
    pub fn open(
        dir: &Path,
        tokens: JoinTokens,
        name: &str,
        number: Option<NodeId>,
        fresh: FolderId,
    ) -> Result<Identity, IdentityError> {
        let files = |source| of_files(dir, source);
        fs::create_dir_all(dir).map_err(files)?;
        let (lock, stored) = Self::look(dir, &tokens, name, number)?;
        if dir.join(RECOVERING).try_exists().map_err(files)? {
            return Err(IdentityError::HalfRecovered { dir: dir.into() });
        }
        let mut stored = stored.unwrap_or_else(|| Stored {
            cluster: tokens.first(),
            name: name.into(),
            folder: fresh,
            node: NodeId(0),
            life: 0,
            boot: 0,
            greeted: SortedMap::default(),
            groups: SortedMap::default(),
            join_tokens: Vec::new(),
        });
        stored.learn(&tokens);
        stored.boot += u64::from(stored.life > 0);
        write(dir, &stored).map_err(files)?;
        Ok(Self::of(dir, tokens, stored, lock))
    }

    /// Locks the folder of a node that was stopped, and changes nothing in it.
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
        let (lock, stored) = Self::look(dir, &tokens, name, number)?;
        let stored = stored.filter(|stored| stored.life > 0).ok_or_else(empty)?;
        Ok(Self::of(dir, tokens, stored, lock))
    }

    fn of(dir: &Path, join_tokens: JoinTokens, stored: Stored, lock_file: File) -> Identity {
        Identity {
            dir: dir.into(),
            join_tokens,
            stored: Mutex::new(stored),
            opened: OnceLock::new(),
            lock_file,
        }
    }

    /// Locks the folder, and checks whose it is; without a record it is nobody's.
    fn look(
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
        if stored.life == 0 {
            // Nobody has taken it in: its join token or list of first members was corrected.
            stored.cluster = tokens.first();
        } else if !stored.knows(tokens) {
            return Err(IdentityError::OtherCluster { dir: dir.into() });
        }
        let settled = stored.life > 0;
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

    /// Whether the disk has the room that a start needs. Blocks.
    pub fn has_room(&self) -> bool {
        // What can't be asked is for the next start to report.
        free(&self.dir).map_or(true, |free| free >= SPACE_MIN)
    }

    /// The number and the life of this node; none while its folder is fresh.
    pub fn settled(&self) -> Option<(NodeId, u32)> {
        let stored = self.lock();
        (stored.life > 0).then_some((stored.node, stored.life))
    }

    /// The log is open, and nothing was written to it yet.
    pub(crate) fn set_opened(&self, written: Written) {
        let boot = self.at().boot;
        // A process opens it once.
        let _ = self.opened.set(Opened { boot, written });
    }

    /// How far the folder is, without the number of its process; none until its log is open.
    pub fn age(&self) -> Option<FolderAge> {
        let batches = self.opened.get()?.written.now.load(Ordering::Acquire);
        let stored = self.lock();
        Some(FolderAge {
            life: stored.life,
            boot: stored.boot,
            batches,
            process: 0,
        })
    }

    /// Whether an earlier process had a later copy of this folder, by how far that was. A log that was lost is no older
    /// copy: it begins anew, as another member.
    pub fn is_older_than(&self, before: FolderAge) -> bool {
        let (Some(opened), life) = (self.opened.get(), self.lock().life) else {
            return false;
        };
        let lacks = |batches: u64| before.batches > batches;
        // Another folder's is not compared: the catalog says whose the node's place is.
        before.life == life
            && (before.boot >= opened.boot || opened.written.at_open.is_some_and(lacks))
    }

    /// Marks the folder as an older copy of itself: no process starts with it any more. Blocks.
    pub fn set_older_copy(&self) -> IdentityError {
        match self.mark(OLDER_COPY) {
            Ok(()) => IdentityError::OlderCopy {
                dir: self.dir.clone(),
                name: self.name(),
            },
            Err(error) => error,
        }
    }

    /// Marks the directory as the founder of a second cluster: no process starts with it any more. Blocks.
    pub fn set_second_cluster(&self) -> IdentityError {
        let marked = self.mark(SECOND_CLUSTER).err();
        marked.unwrap_or_else(|| IdentityError::SecondCluster {
            dir: self.dir.clone(),
            name: self.name(),
        })
    }

    /// Whether a recovery of the catalog was begun from this folder, and did not finish.
    pub fn is_recovering(&self) -> bool {
        self.dir.join(RECOVERING).exists()
    }

    /// Says whether the catalog is being recovered from this folder: no node starts with it meanwhile. Blocks.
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

    /// The folder's own name.
    pub fn folder(&self) -> FolderId {
        self.lock().folder
    }

    /// A fresh folder learns the id of the cluster that admits it, which was founded with an earlier join token. Blocks.
    pub fn set_cluster(&self, cluster: [u8; 16]) -> Result<(), IdentityError> {
        self.change(|stored| {
            stored.cluster = cluster;
            stored.learn(&self.join_tokens);
        })
    }

    /// A fresh folder becomes this number's, in this life, and begins its first boot. It is on the
    /// disk when this returns. Blocks.
    pub fn settle(&self, node: NodeId, life: u32) -> Result<NodeBoot, IdentityError> {
        self.change(|stored| {
            stored.node = node;
            stored.life = life;
            stored.boot = boot_before(life) + 1;
        })?;
        Ok(self.at())
    }

    /// Another first member shows its folder. What is answered is remembered: it is on the disk when
    /// this returns. Blocks.
    pub fn greet(&self, from: NodeId, folder: FolderId) -> Result<Verdict, IdentityError> {
        // Under one lock: two folders that greet at the same moment must not both be the first.
        let mut stored = self.lock();
        if stored.life > 1 {
            return Ok(Verdict::Unsure);
        }
        match stored.greeted.get(&from) {
            Some(known) if *known == folder => Ok(Verdict::Founder),
            Some(_) => Ok(Verdict::Other),
            None => {
                self.change_in(&mut stored, |stored| {
                    stored.greeted.insert(from, folder);
                })?;
                Ok(Verdict::Founder)
            }
        }
    }

    /// What this folder has of a group.
    pub fn replica(&self, group: GroupId) -> Option<Replica> {
        self.lock().groups.get(&group.number()).copied()
    }

    /// Writes down what this folder has of a group from now on. Blocks.
    pub fn set_replica(&self, group: GroupId, replica: Replica) -> Result<(), IdentityError> {
        if self.replica(group) == Some(replica) {
            return Ok(());
        }
        self.change(|stored| {
            stored.groups.insert(group.number(), replica);
        })
    }

    /// This node and its present boot.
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

    /// Where it is.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Begins another boot. It is on the disk when this returns. Blocks.
    pub fn raise_boot(&self) -> Result<NodeBoot, IdentityError> {
        self.change(|stored| stored.boot += 1)?;
        Ok(self.at())
    }

    fn change(&self, change: impl FnOnce(&mut Stored)) -> Result<(), IdentityError> {
        self.change_in(&mut self.lock(), change)
    }

    fn change_in(
        &self,
        stored: &mut Stored,
        change: impl FnOnce(&mut Stored),
    ) -> Result<(), IdentityError> {
        let mut next = stored.clone();
        change(&mut next);
        write(&self.dir, &next).map_err(|error| of_files(&self.dir, error))?;
        *stored = next;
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

    fn settled(dir: &Path) -> Identity {
        let identity = open(dir, A, "us-east-1", 1).unwrap();
        if identity.settled().is_none() {
            identity.settle(NodeId(1), 1).unwrap();
        }
        identity
    }

    #[test]
    fn every_open_is_another_boot() {
        let dir = tempfile::tempdir().unwrap();
        for boot in [1, 2] {
            assert_eq!(settled(dir.path()).at().boot, boot);
        }
        let identity = settled(dir.path());
        assert_eq!(identity.raise_boot().unwrap().boot, 4);
        drop(identity);
        assert_eq!(settled(dir.path()).at().boot, 5);
    }

    #[test]
    fn h_8_a_later_life_begins_above_every_boot_of_the_lives_before() {
        let dir = tempfile::tempdir().unwrap();
        let identity = open(dir.path(), A, "us-east-1", 1).unwrap();
        assert_eq!(identity.settled(), None);
        let at = identity.settle(NodeId(1), 2).unwrap();
        assert!(at.boot > u64::from(u32::MAX), "{at}");
        assert_eq!(identity.settled(), Some((NodeId(1), 2)));
    }

    #[test]
    fn a_folder_has_one_process_one_cluster_one_node() {
        let dir = tempfile::tempdir().unwrap();
        let open = |cluster, name, node| open(dir.path(), cluster, name, node);
        let first = settled(dir.path());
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
    fn a_fresh_folder_takes_a_corrected_cluster_and_remembers_whom_it_met() {
        let dir = tempfile::tempdir().unwrap();
        let first = open(dir.path(), [2; 16], "us-east-1", 1).unwrap();
        first.greet(NodeId(2), [1; 16]).unwrap();
        let folder = first.folder();
        drop(first);
        let corrected = open(dir.path(), A, "us-east-1", 1).unwrap();
        assert_eq!(corrected.folder(), folder);
        assert_eq!(corrected.greet(NodeId(2), [2; 16]).unwrap(), Verdict::Other);
        corrected.settle(NodeId(1), 1).unwrap();
        drop(corrected);
        assert!(matches!(
            open(dir.path(), [2; 16], "us-east-1", 1),
            Err(IdentityError::OtherCluster { .. })
        ));
    }

    #[test]
    fn a_folder_follows_its_cluster_from_one_join_token_to_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let open = |present, old| {
            let tokens = JoinTokens { present, old };
            Identity::open(dir.path(), tokens, "us-east-1", None, [9; 16])
        };
        let refuses = |present, old| {
            let refused = open(present, old);
            assert!(matches!(refused, Err(IdentityError::OtherCluster { .. })));
        };
        let (second, third) = ([2; 16], [3; 16]);
        drop(settled(dir.path()));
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
    fn a_fresh_folder_learns_the_id_of_a_cluster_with_a_later_join_token() {
        let dir = tempfile::tempdir().unwrap();
        let later = [2; 16];
        let identity = open(dir.path(), later, "us-east-1", 1).unwrap();
        identity.set_cluster(A).unwrap();
        identity.settle(NodeId(1), 1).unwrap();
        drop(identity);
        assert_eq!(
            open(dir.path(), later, "us-east-1", 1).unwrap().cluster(),
            A
        );
        let refused = open(dir.path(), A, "us-east-1", 1);
        assert!(matches!(refused, Err(IdentityError::OtherCluster { .. })));
    }

    #[test]
    fn a_damaged_record_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(settled(dir.path()));
        let path = dir.path().join("identity");
        let mut record = fs::read(&path).unwrap();
        record[30] ^= 1;
        fs::write(&path, record).unwrap();
        let refused = open(dir.path(), A, "us-east-1", 1);
        assert!(matches!(refused, Err(IdentityError::Damaged { .. })));
    }

    #[test]
    fn h_2_a_second_folder_of_a_name_is_told_from_the_first_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let identity = settled(dir.path());
            assert_eq!(
                identity.greet(NodeId(2), [1; 16]).unwrap(),
                Verdict::Founder
            );
            assert_eq!(identity.greet(NodeId(2), [2; 16]).unwrap(), Verdict::Other);
        }
    }

    #[test]
    fn who_lost_its_memory_does_not_vouch() {
        let dir = tempfile::tempdir().unwrap();
        let identity = open(dir.path(), A, "us-east-1", 1).unwrap();
        identity.settle(NodeId(1), 2).unwrap();
        assert_eq!(identity.greet(NodeId(2), [1; 16]).unwrap(), Verdict::Unsure);
    }

    #[test]
    fn what_a_folder_has_of_a_group_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let replica = Replica {
            generation: 2,
            damages: 1,
            holds: true,
        };
        let identity = settled(dir.path());
        assert_eq!(identity.replica(GroupId::Catalog), None);
        identity.set_replica(GroupId::Catalog, replica).unwrap();
        drop(identity);
        assert_eq!(settled(dir.path()).replica(GroupId::Catalog), Some(replica));
    }

    #[test]
    fn a_founder_needs_more_than_half_of_the_others_and_nobody_against_it() {
        use Verdict::{Founder, Other, Unsure};
        assert_eq!(founded(1, &[]), Some(true));
        assert_eq!(founded(2, &[]), None);
        assert_eq!(founded(2, &[Founder]), Some(true));
        assert_eq!(founded(3, &[Founder]), None);
        assert_eq!(founded(3, &[Founder, Founder]), Some(true));
        assert_eq!(founded(3, &[Founder, Other]), Some(false));
        assert_eq!(founded(3, &[Unsure]), Some(false));
        assert_eq!(founded(5, &[Founder, Founder, Unsure]), None);
        assert_eq!(founded(5, &[Founder, Founder, Founder, Unsure]), Some(true));
        assert_eq!(founded(5, &[Unsure, Unsure]), Some(false));
    }
}
