//! Detects that this node's data directory is an outdated copy, before its log takes part in consensus.
//!
//! An outdated copy, such as a restored backup, has lost votes and acknowledged entries. Each ping carries the *age* of the
//! sender's data directory, which measures its progress. The response carries the last age that the sender's previous process
//! reported. A node takes part in consensus with a peer only after this check.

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

/// How long after startup consensus with a peer waits for a failing check. By then other nodes have had time to object.
const OBJECT_WITHIN: Duration = Duration::from_secs(10);

/// The random number of this process. A joining node has two [`Peers`] for a moment, and others must not take them for two
/// processes.
static PROCESS: Local<u64> = Local::new(|| u64::from_le_bytes(random::bytes()));

/// The ages of this node's data directory and those of its peers.
pub(super) struct StaleCopyCheck {
    /// This node's data directory. Nothing is compared until it is set.
    identity: OnceLock<Arc<Identity>>,
    /// This process's random number.
    process: u64,
    started: Instant,
    known: Mutex<Known>,
    /// Whether this node's data directory is an outdated copy.
    outdated: watch::Sender<bool>,
}

#[derive(Default)]
struct Known {
    ages: BTreeMap<NodeId, PeerAges>,
    /// The peers that have seen no newer copy of this node's data directory.
    asked: BTreeSet<NodeId>,
    /// The peers that could not be checked, and are exempt.
    excused: BTreeSet<NodeId>,
}

/// The ages that a peer has reported for its data directory.
struct PeerAges {
    now: FolderAge,
    /// The last age that its previous process reported.
    before: Option<FolderAge>,
}

impl StaleCopyCheck {
    pub(super) fn new() -> Self {
        Self {
            identity: OnceLock::new(),
            process: PROCESS.with(|number| *number),
            started: clock::now(),
            known: Mutex::default(),
            outdated: watch::Sender::new(false),
        }
    }

    /// This node's data directory.
    pub(super) fn identity(&self) -> Option<&Arc<Identity>> {
        self.identity.get()
    }

    /// The age of this node's data directory.
    pub(super) fn age(&self) -> Option<FolderAge> {
        Some(FolderAge {
            process: self.process,
            ..self.identity.get()?.age()?
        })
    }

    /// Records the age of a peer's data directory. Returns the last age that its previous process reported.
    pub(super) fn record(&self, of: NodeId, now: FolderAge) -> Option<FolderAge> {
        let mut known = self.known();
        let heard = known.ages.remove(&of);
        let before = heard.and_then(|heard| {
            if heard.now.process == now.process {
                heard.before
            } else {
                Some(heard.now)
            }
        });
        known.ages.insert(of, PeerAges { now, before });
        before
    }

    /// Compares this node's data directory with `before`, the age that a peer received from this node's previous process.
    ///
    /// The response counts only if the ping carried an age (`told`); there is none until the log is open. Only a peer's first
    /// response counts: later ones may describe a copy that was started beside this process, which the catalog rejects.
    pub(super) fn compare(&self, with: NodeId, told: Option<FolderAge>, before: Option<FolderAge>) {
        let Some(identity) = self.identity.get() else {
            return;
        };
        if told.is_none() || self.known().asked.contains(&with) {
            return;
        }
        if let Some(before) = before.filter(|before| identity.is_older_than(*before)) {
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
        (asked || self.identity.get().is_none()) && !*self.outdated.borrow()
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }
}

impl Peers {
    /// Sets the data directory that is compared with the ages that peers have seen.
    pub fn set_identity(&self, identity: Arc<Identity>) {
        // A process has only one data directory.
        let _ = self.0.copies.identity.set(identity);
    }

    /// Returns when a peer has seen a newer copy of this node's data directory.
    pub async fn outdated(&self) {
        let mut outdated = self.0.copies.outdated.subscribe();
        // The sender lives as long as this does.
        let _ = outdated.wait_for(|outdated| *outdated).await;
    }

    /// Checks once per peer that it has seen no newer copy of this node's data directory. Must precede anything that relies on
    /// the log.
    pub(super) async fn agree(&self, with: NodeId, within: Duration) -> Result<(), Unreachable> {
        let copies = &self.0.copies;
        if !copies.agrees(with)
            && let Err(error) = self.hello(with, within).await
        {
            // A new node learns the addresses from the leader, so it may not know the leader's own address yet.
            if self.known().contains(&with) && copies.started.elapsed() < OBJECT_WITHIN {
                return Err(error);
            }
            copies.known().excused.insert(with);
        }
        if copies.agrees(with) {
            Ok(())
        } else {
            Err(Unreachable {
                node: with,
                cause: "this node's data directory may be an outdated copy".into(),
                unsent: true,
                rejection: None,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn h_38_all_peers_of_one_process_report_the_same_number() {
        let number = || StaleCopyCheck::new().process;
        let first = pontoon_net::host::Host::new(1);
        let second = pontoon_net::host::Host::new(2);
        assert_eq!(first.enter(number), first.enter(number));
        assert_ne!(first.enter(number), second.enter(number));
    }

    #[test]
    fn response_counts_only_if_the_ping_carried_an_age() {
        let folder = tempfile::tempdir().unwrap();
        let other = NodeId(2);
        let opened = Identity::open(
            folder.path(),
            [7; 16].into(),
            "n1",
            Some(NodeId(1)),
            [1; 16],
        );
        let copies = StaleCopyCheck::new();
        copies.identity.set(Arc::new(opened.unwrap())).unwrap();
        copies.compare(other, None, None);
        assert!(!copies.agrees(other), "nothing was compared");
        copies.compare(other, Some(FolderAge::default()), None);
        assert!(copies.agrees(other));
    }
}
