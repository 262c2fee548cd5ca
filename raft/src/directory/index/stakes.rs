//! An index from each node's boot epochs to the records that depend on them (*stakes*), so that cleaning up after an epoch
//! needs no scan.
//!
//! There is one set per epoch and kind, so an entered session costs its 16 bytes and a share of a tree node. There is one epoch
//! per node, plus a few that are being swept.

use crate::maps::dense;
use imbl::{OrdMap, OrdSet};
use pontoon_proto::id::{NodeBoot, NodeId, RequestId, WorkerId};
use uuid::Uuid;

/// A record that depends on a boot epoch. Workers are swept first, then waiting opens, then sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::directory) enum Stake {
    /// A worker is attached.
    Attached(WorkerId),
    /// An open waits.
    Waiting(RequestId),
    /// A session is entered.
    Inside(RequestId),
}

/// Stakes by node and boot epoch.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::directory) struct Stakes {
    lives: OrdMap<(NodeId, u64), Staked>,
}

/// The stakes of one boot epoch, by the UUIDs of their ids. Never empty.
#[derive(Clone, Debug, Default, PartialEq)]
struct Staked {
    attached: OrdSet<Uuid>,
    waiting: OrdSet<Uuid>,
    inside: OrdSet<Uuid>,
}

impl Staked {
    /// The set that a stake belongs in, and its key there.
    fn set_of(&mut self, stake: Stake) -> (&mut OrdSet<Uuid>, Uuid) {
        match stake {
            Stake::Attached(id) => (&mut self.attached, id.0),
            Stake::Waiting(id) => (&mut self.waiting, id.0),
            Stake::Inside(id) => (&mut self.inside, id.0),
        }
    }

    fn is_empty(&self) -> bool {
        self.attached.is_empty() && self.waiting.is_empty() && self.inside.is_empty()
    }

    fn iter(&self) -> impl Iterator<Item = Stake> + '_ {
        let attached = self
            .attached
            .iter()
            .map(|id| Stake::Attached(WorkerId(*id)));
        let waiting = self.waiting.iter().map(|id| Stake::Waiting(RequestId(*id)));
        let inside = self.inside.iter().map(|id| Stake::Inside(RequestId(*id)));
        attached.chain(waiting).chain(inside)
    }
}

impl Stakes {
    /// Sets the waiting opens and the entered sessions of a boot epoch.
    pub(super) fn fill(&mut self, at: NodeBoot, waiting: Vec<Uuid>, inside: Vec<Uuid>) {
        let staked = self.lives.entry((at.node, at.boot)).or_default();
        staked.waiting = dense::set(waiting);
        staked.inside = dense::set(inside);
    }

    pub(super) fn insert(&mut self, at: NodeBoot, stake: Stake) {
        let staked = self.lives.entry((at.node, at.boot)).or_default();
        let (set, id) = staked.set_of(stake);
        set.insert(id);
    }

    pub(super) fn remove(&mut self, at: NodeBoot, stake: Stake) {
        let key = (at.node, at.boot);
        let Some(staked) = self.lives.get_mut(&key) else {
            return;
        };
        let (set, id) = staked.set_of(stake);
        set.remove(&id);
        if staked.is_empty() {
            self.lives.remove(&key);
        }
    }

    /// The first stake of this or an earlier boot epoch of a node, oldest epoch first.
    pub(in crate::directory) fn first(&self, at: NodeBoot) -> Option<Stake> {
        let mut lives = self.lives.range((at.node, 0)..=(at.node, at.boot));
        lives.find_map(|(_, staked)| staked.iter().next())
    }

    /// A node's stakes in boot epochs after `over`.
    pub(in crate::directory) fn after(&self, over: NodeBoot) -> impl Iterator<Item = Stake> + '_ {
        let boot = over.boot.saturating_add(1);
        let lives = self.lives.range((over.node, boot)..=(over.node, u64::MAX));
        lives.flat_map(|(_, staked)| staked.iter())
    }
}
