//! Notices that a node's data folder is an older copy of itself, before its log counts.
//!
//! An older copy, from a backup for instance, has forgotten votes and acknowledged entries. Each ping says how far the
//! sender's folder is, and its answer how far that was under the process before. A node takes part in consensus only with
//! nodes that it has asked.

use super::{Peers, Unreachable};
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::host::Local;
use pontoon_net::{clock, random};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::FolderAge;
use pontoon_raft::identity::Identity;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long whoever can't be asked is kept waiting. Other nodes have had the time to object by then.
const OBJECT_WITHIN: Duration = Duration::from_secs(10);

/// The random number of this process. A joining node has two [`Peers`] for a moment, and others must not take them for two
/// processes.
static PROCESS: Local<u64> = Local::new(|| u64::from_le_bytes(random::bytes()));

/// What is known of this node's folder, and of those of others.
pub(super) struct Copies {
    /// Without it nothing is compared.
    folder: OnceLock<Arc<Identity>>,
    /// This process's random number.
    process: u64,
    started: Instant,
    known: Mutex<Known>,
    /// Whether this node's folder is an older copy.
    outdated: watch::Sender<bool>,
}

#[derive(Default)]
struct Known {
    folders: BTreeMap<NodeId, Folder>,
    /// The nodes that know of no later copy of this one's folder.
    asked: BTreeSet<NodeId>,
    /// Those that could not be asked.
    excused: BTreeSet<NodeId>,
}

/// What another node has said of its folder.
struct Folder {
    now: FolderAge,
    /// The last that an earlier process said.
    before: Option<FolderAge>,
}

impl Copies {
    pub(super) fn new() -> Self {
        Self {
            folder: OnceLock::new(),
            process: PROCESS.with(|number| *number),
            started: clock::now(),
            known: Mutex::default(),
            outdated: watch::Sender::new(false),
        }
    }

    /// This node's data directory.
    pub(super) fn folder(&self) -> Option<&Arc<Identity>> {
        self.folder.get()
    }

    /// How far this node's folder is.
    pub(super) fn age(&self) -> Option<FolderAge> {
        Some(FolderAge {
            process: self.process,
            ..self.folder.get()?.age()?
        })
    }

    /// Notes how far another node's folder is. Returns how far it was under the process before.
    pub(super) fn hear(&self, of: NodeId, now: FolderAge) -> Option<FolderAge> {
        let mut known = self.known();
        let heard = known.folders.remove(&of);
        let before = heard.and_then(|heard| match heard.now.process == now.process {
            true => heard.before,
            false => Some(heard.now),
        });
        known.folders.insert(of, Folder { now, before });
        before
    }

    /// Notes what another node has heard from the process before this one, if it was told how far this folder is: there was
    /// nothing to say before the log was open. Only its first word counts: later ones may be of a copy that somebody has
    /// started beside this process, and the catalog refuses that one.
    pub(super) fn compare(&self, with: NodeId, told: Option<FolderAge>, before: Option<FolderAge>) {
        let Some(folder) = self.folder.get() else {
            return;
        };
        if told.is_none() || self.known().asked.contains(&with) {
            return;
        }
        if let Some(before) = before.filter(|before| folder.is_older_than(*before)) {
            let before = format!(
                "incarnation {}, boot epoch {}, {} batches",
                before.life, before.boot, before.batches
            );
            tracing::error!(node = %with, before, "a peer has seen a newer copy of this data directory");
            self.outdated.send_replace(true);
        } else {
            self.known().asked.insert(with);
        }
    }

    /// Whether this node may take part in consensus with that one.
    fn agrees(&self, node: NodeId) -> bool {
        let known = self.known();
        let asked = known.asked.contains(&node) || known.excused.contains(&node);
        (asked || self.folder.get().is_none()) && !*self.outdated.borrow()
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }
}

impl Peers {
    /// From now on this folder is compared with what others have heard of it.
    pub fn set_folder(&self, folder: Arc<Identity>) {
        // There is one for the life of a process.
        let _ = self.0.copies.folder.set(folder);
    }

    /// Returns when another node has seen a later copy of this node's data folder.
    pub async fn outdated(&self) {
        let mut outdated = self.0.copies.outdated.subscribe();
        // The sender lives as long as this does.
        let _ = outdated.wait_for(|outdated| *outdated).await;
    }

    /// Asks a node, once, whether it has seen a later copy of this one's folder. What counts on the log comes after that.
    pub(super) async fn agree(&self, with: NodeId, within: Duration) -> Result<(), Unreachable> {
        let copies = &self.0.copies;
        if !copies.agrees(with)
            && let Err(error) = self.hello(with, within).await
        {
            // A new node learns the others' addresses from whoever leads, which may be one that it doesn't know.
            if self.known().contains(&with) && copies.started.elapsed() < OBJECT_WITHIN {
                return Err(error);
            }
            copies.known().excused.insert(with);
        }
        match copies.agrees(with) {
            true => Ok(()),
            false => Err(Unreachable {
                node: with,
                cause: "this node's data directory may be an outdated copy".into(),
                unsent: true,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn h_38_all_peers_of_one_process_report_the_same_number() {
        let number = || Copies::new().process;
        let (first, second) = (
            pontoon_net::host::Host::new(1),
            pontoon_net::host::Host::new(2),
        );
        assert_eq!(first.enter(number), first.enter(number));
        assert_ne!(first.enter(number), second.enter(number));
    }

    #[test]
    fn an_answer_counts_only_if_its_question_said_how_far_the_folder_is() {
        let folder = tempfile::tempdir().unwrap();
        let other = NodeId(2);
        let opened = Identity::open(
            folder.path(),
            [7; 16].into(),
            "n1",
            Some(NodeId(1)),
            [1; 16],
        );
        let copies = Copies::new();
        copies.folder.set(Arc::new(opened.unwrap())).unwrap();
        copies.compare(other, None, None);
        assert!(!copies.agrees(other), "nothing was compared");
        copies.compare(other, Some(FolderAge::default()), None);
        assert!(copies.agrees(other));
    }
}
