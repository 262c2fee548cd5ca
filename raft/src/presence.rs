//! A node's part in one directory: saying that it lives, noticing that it was given up, and, at the
//! leader, giving up those that are silent.

use crate::boots::Boots;
use crate::directory::Directory;
use crate::directory::command::{Command, Reply};
use crate::group::Group;
use crate::maps::SortedMap;
use pontoon_host::clock::{self, Instant};
use pontoon_proto::id::{NodeBoot, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of a proposal, which is then made again.
const WITHIN: Duration = Duration::from_secs(5);

/// Pause after a proposal that failed.
const RETRY: Duration = Duration::from_millis(200);

/// Interval at which a node checks whether the region was removed.
const GONE_LOOK: Duration = Duration::from_secs(10);

/// Interval at which the leader looks for silent nodes.
pub(crate) const LOOK: Duration = Duration::from_millis(500);

/// A leader that did not run for this long hears only now what it missed: its list of who was heard starts anew.
const PAUSED: Duration = Duration::from_secs(2);

/// Keeps this node's present boot alive in a directory, for as long as the process lives.
pub(crate) async fn announce_boots(group: Group<Directory>, boots: Arc<Boots>) {
    let mut changed = group.changed();
    let mut present = boots.watch();
    loop {
        let at = *present.borrow_and_update();
        let generation = group.generation();
        let announced = announce(&group, &boots, at).await;
        if group.is_stopped() {
            return;
        }
        if !announced {
            continue;
        }
        loop {
            // Another incarnation may not know of this boot.
            if group.generation() != generation {
                break;
            }
            if group.state().boot_over(at) {
                boots.raise(at).await;
            }
            if boots.at() != at {
                break;
            }
            tokio::select! {
                applied = changed.changed() => if applied.is_err() { return },
                raised = present.changed() => if raised.is_err() { return },
                () = tokio::time::sleep(GONE_LOOK) => {}
            }
            if group.is_stopped() {
                return;
            }
        }
    }
}

/// Proposes `NodeUp` until it stands; false when another boot must be announced.
async fn announce(group: &Group<Directory>, boots: &Boots, at: NodeBoot) -> bool {
    while boots.at() == at && !group.is_stopped() {
        match group
            .propose(Command::NodeUp { at }, WITHIN)
            .await
            .map(|proposed| proposed.reply)
        {
            Ok(Reply::Done) => return true,
            Ok(Reply::Stale) => boots.raise(at).await,
            Ok(_) | Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
    false
}

/// Gives up silent nodes, while this node leads.
pub(crate) struct Watch {
    looked: Instant,
    /// Nodes that were given up and have not been heard of since; with the life in which each came back, and since
    /// when that is known.
    lost: SortedMap<NodeId, Option<(NodeBoot, Instant)>>,
}

impl Watch {
    pub(crate) fn new() -> Self {
        Self {
            looked: clock::now(),
            lost: SortedMap::default(),
        }
    }

    /// Looks once.
    pub(crate) async fn look(
        &mut self,
        group: &Group<Directory>,
        known: &BTreeSet<NodeId>,
        lost_after: Duration,
    ) {
        let now = clock::now();
        if now.saturating_duration_since(self.looked) > PAUSED {
            group.core().forget_heard();
        }
        self.looked = now;
        // Without a quorum nobody can be told from a node that is merely on the other side.
        if !group.leads() || !group.connected() {
            return;
        }
        let silent = |node: &&NodeId| {
            group
                .silent_for(**node)
                .is_some_and(|span| span >= lost_after)
        };
        self.lost.retain(|node, _| silent(&node));
        for node in known.iter().filter(silent) {
            let at = stake(&group.state(), *node);
            if let Some(at) = at.filter(|at| !self.is_back(*at, now, lost_after)) {
                tracing::info!(group = %group.id(), %at, "a node is unresponsive: declaring it lost");
                let lost = group.propose(Command::NodeLost { at }, WITHIN).await;
                if lost.is_ok() {
                    self.lost.insert(*node, None);
                }
            }
        }
    }

    /// Whether a silent node that was given up has only just begun this life: what it proposes can be here before its
    /// beat is, and its silence was that of the life before.
    fn is_back(&mut self, at: NodeBoot, now: Instant, lost_after: Duration) -> bool {
        let Some(back) = self.lost.get_mut(&at.node) else {
            return false;
        };
        let (_, since) = back.take_if(|(life, _)| *life == at).unwrap_or((at, now));
        *back = Some((at, since));
        now.saturating_duration_since(since) < lost_after
    }
}

/// A life of a node in which it still has something in a directory.
fn stake(directory: &Directory, node: NodeId) -> Option<NodeBoot> {
    let attached = directory.attached_at(node).find_map(|worker| {
        let worker = directory.worker(worker)?;
        worker
            .attachments
            .iter()
            .map(|one| one.at)
            .filter(|at| at.node == node)
            .max()
    });
    let entered = || {
        directory.entered_at(node).find_map(|id| {
            let session = directory.session(id)?;
            session
                .entries
                .iter()
                .map(|entry| entry.at())
                .find(|at| at.node == node)
        })
    };
    let waiting = || {
        directory
            .waiting_at(node)
            .find_map(|id| Some(directory.session(id)?.waiting()?.at))
    };
    attached
        .or_else(entered)
        .or_else(waiting)
        .filter(|at| !directory.boot_over(*at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn h_10_a_node_that_was_given_up_and_is_back_is_not_given_up_for_its_old_silence() {
        const AFTER: Duration = Duration::from_secs(5);
        let life = |boot| NodeBoot {
            node: NodeId(4),
            boot,
        };
        let now = clock::now();
        let mut watch = Watch::new();
        assert!(!watch.is_back(life(1), now, AFTER), "it was never given up");
        watch.lost.insert(NodeId(4), None);
        for (boot, first) in [(2, 8), (3, 20)] {
            let at = |seconds| now + Duration::from_secs(seconds);
            assert!(watch.is_back(life(boot), at(first), AFTER));
            assert!(watch.is_back(life(boot), at(first + 4), AFTER));
            assert!(!watch.is_back(life(boot), at(first + 5), AFTER));
        }
    }
}
