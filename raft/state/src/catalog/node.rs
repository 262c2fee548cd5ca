//! The catalog's node records: admits and registers nodes, marks them as dead, and removes them.

use super::audit::CLUSTER;
use super::command::{Admission, Effect, FirstVoter, Node, NodeStatus, Region, Reply, Skipped};
use super::{Catalog, Outcome, valid};
use crate::format::LIVES_FORMAT;
use crate::member::boot_before;
use pontoon_proto::id::{NodeBoot, NodeId, RegionId};
use pontoon_proto::sentences::{FORMAT_TOO_OLD, NODE_REMOVED};
use std::sync::Arc;

impl Catalog {
    /// Assigns a number and a data epoch to a node with an empty data directory. A retry with the same data directory gets the same
    /// reply.
    ///
    /// A known name rejoins in its next data epoch, which voids the promises that it made as a voter or an entry node. An initial
    /// member counts as having had a first data epoch, even if none was recorded. A new region starts with its first node as the only
    /// voter, and later nodes are promoted as they join.
    pub(super) fn admit_node(
        &mut self,
        index: u64,
        admission: Admission,
        effects: &mut Vec<Effect>,
    ) -> Result<Reply, Reply> {
        let Admission {
            data_dir_id,
            initial_member,
            initial_member_count,
            region,
            survive,
            mut node,
        } = admission;
        if node.format < self.format() {
            return Err(Reply::Refused(format!(
                "{FORMAT_TOO_OLD} {}, but the cluster uses format {}: \
                 upgrade this node",
                node.format,
                self.format()
            )));
        }
        node_texts(&node)?;
        valid::label("a region's name", &region)?;
        let known = self.node_by_name(&node.name).cloned();
        if let Some(known) = &known {
            if self
                .region(known.region)
                .is_none_or(|home| home.name != region)
            {
                let home = self.region(known.region);
                let home = home.map_or_else(|| known.region.to_string(), |home| home.name.clone());
                return Err(Reply::Conflict(format!(
                    "node {} belongs to region {home}, not to {region}: correct its region, or \
                     give it a unique name",
                    node.name
                )));
            }
            if known.data_dir_id == data_dir_id {
                return Ok(admitted(known));
            }
        }
        let born = self.region_by_name(&region).map(|region| region.number);
        // A removed initial member rejoins under its number with an unused data epoch. In an earlier data epoch it may have voted.
        let lived = initial_member.map_or(0, |number| match self.node(number) {
            Some(removed) if self.format() >= LIVES_FORMAT => removed.data_epoch,
            _ => 1,
        });
        let number = match &known {
            Some(known) => known.at.node,
            None => initial_member.unwrap_or_else(|| self.next_number(initial_member_count)),
        };
        let data_epoch = 1 + known.as_ref().map_or(lived, |known| known.data_epoch);
        node.data_epoch = data_epoch.max(self.next(Skipped::DataEpochs));
        node.at = NodeBoot {
            node: number,
            boot: boot_before(node.data_epoch),
        };
        node.data_dir_id = data_dir_id;
        node.status = NodeStatus::Member;
        node.region = match born {
            Some(number) => number,
            None => {
                let first = FirstVoter {
                    node: number,
                    data_epoch: node.data_epoch,
                };
                let number = self.next_region()?;
                let region = Region::new(number, &region, survive, vec![first]);
                self.add_region(index, region, effects)?;
                number
            }
        };
        let what = format!(
            "admit node {} ({number}), life {}",
            node.name, node.data_epoch
        );
        self.log(index, CLUSTER, what);
        let reply = admitted(&node);
        self.insert_node(node, effects);
        Ok(reply)
    }

    /// Registers a node: a new one, a later boot epoch, or changed addresses. Its name, region, data directory and data epoch can't
    /// change.
    pub(super) fn put_node(&mut self, mut node: Node, effects: &mut Vec<Effect>) -> Outcome {
        let id = node.at.node;
        valid::ensure(id.0 >= 1, || {
            "a node's number must be at least 1".to_owned()
        })?;
        super::region::number_in_range(node.region)?;
        node_texts(&node)?;
        node.status = NodeStatus::Member;
        if let Some(known) = self.node(id) {
            if known.status == NodeStatus::Removed {
                let text = format!(
                    "node {} {NODE_REMOVED}: to use this machine again, give it an \
                     empty data directory",
                    known.name
                );
                // The node itself decodes the reply, so its own format counts.
                return Err(if node.format >= crate::format::REMOVAL_REPLY_FORMAT {
                    Reply::Removed(text)
                } else {
                    Reply::Refused(text)
                });
            }
            // Accept a data epoch that the catalog had assigned, but lost in a recovery.
            let forgotten = known.data_epoch < node.data_epoch
                && node.data_epoch < self.next(Skipped::DataEpochs);
            let same = (node.data_epoch, node.data_dir_id) == (known.data_epoch, known.data_dir_id);
            if node.at.boot < known.at.boot || !same && !forgotten {
                return Err(Reply::Stale);
            }
            node.status = known.status;
            if **known == node {
                return Ok(());
            }
            if (&known.name, known.region) != (&node.name, node.region) {
                let place = format!("{} of region {}", known.name, known.region);
                return Err(Reply::Conflict(format!("node {id} is {place}")));
            }
            if node.at.boot == known.at.boot && known.peer != node.peer {
                return Err(Reply::Conflict(format!(
                    "node {} is running at {} with the same data: two processes use copies of one \
                     data directory; stop one of them, and give it an empty data directory and a \
                     unique name",
                    known.name, known.peer
                )));
            }
        } else if let Some(other) = self.node_by_name(&node.name) {
            return Err(Reply::Conflict(format!(
                "the name is taken by node {}",
                other.at.node
            )));
        } else if self.skipped(Skipped::Regions) > 0 && self.region(node.region).is_none() {
            return Err(Reply::Refused(format!(
                "the catalog was recovered, and knows neither node {} nor its region: give it an empty data directory",
                node.name
            )));
        }
        self.insert_node(node, effects);
        Ok(())
    }

    /// Marks an unresponsive node as dead, or as alive again.
    ///
    /// Only one region at a time may have dead nodes. If nodes of several regions stop responding, a network fault is more
    /// likely than that many machine failures, and the reassigned votes would have to move back.
    pub(super) fn mark_node(
        &mut self,
        index: u64,
        id: NodeId,
        dead: bool,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let known = self.known(id)?.clone();
        let status = match (known.status, dead) {
            (NodeStatus::Removed, _) => return Ok(()),
            (_, true) => NodeStatus::Dead,
            (_, false) => NodeStatus::Member,
        };
        if status == known.status {
            return Ok(());
        }
        if let Some(other) = self
            .nodes()
            .find(|one| one.status == NodeStatus::Dead && one.region != known.region)
            && dead
        {
            return Err(Reply::Refused(format!(
                "node {} of region {} is already dead: nodes can be marked dead in only one \
                 region at a time; remove a node manually if it is permanently lost",
                other.name, other.region
            )));
        }
        let what = if dead { "dead" } else { "alive" };
        self.log(index, CLUSTER, format!("mark node {} {what}", known.name));
        self.insert_node(
            Node {
                status,
                ..Node::clone(&known)
            },
            effects,
        );
        Ok(())
    }

    /// Removes a node permanently. Its number is never reused, but its name may be.
    pub(super) fn remove_node(
        &mut self,
        index: u64,
        id: NodeId,
        actor: &str,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let known = self.known(id)?.clone();
        if known.status == NodeStatus::Removed {
            return Ok(());
        }
        let others = self
            .members()
            .filter(|one| one.at.node != id && one.status == NodeStatus::Member);
        if others.count() == 0 {
            return Err(Reply::Refused(format!(
                "node {} is the last live node: a cluster needs at least one",
                known.name
            )));
        }
        self.log(index, actor, format!("remove node {} ({id})", known.name));
        let removed = Node {
            status: NodeStatus::Removed,
            ..Node::clone(&known)
        };
        self.records.nodes.insert(id, Arc::new(removed));
        effects.push(Effect::NodeChanged(id));
        Ok(())
    }

    /// All nodes that were not removed, by number.
    pub fn members(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes()
            .filter(|node| node.status != NodeStatus::Removed)
    }

    fn known(&self, id: NodeId) -> Result<&Arc<Node>, Reply> {
        self.node(id)
            .ok_or_else(|| Reply::NotFound(format!("there is no node {id}")))
    }

    fn insert_node(&mut self, node: Node, effects: &mut Vec<Effect>) {
        let id = node.at.node;
        self.records.nodes.insert(id, Arc::new(node));
        effects.push(Effect::NodeChanged(id));
    }

    fn next_number(&self, founders: u32) -> NodeId {
        let last = self.records.nodes.keys().next_back().map_or(0, |id| id.0);
        NodeId((last.max(founders) + 1).max(self.next(Skipped::Nodes)))
    }

    /// The first number of a kind that no lost node can have assigned. 1 if the catalog was never recovered.
    fn next(&self, numbers: Skipped) -> u32 {
        u32::try_from(self.skipped(numbers)).map_or(u32::MAX, |last| last.saturating_add(1))
    }

    fn next_region(&self) -> Result<RegionId, Reply> {
        let last = self.records.regions.keys().next_back().map_or(0, |id| id.0);
        let next = u32::from(last.saturating_add(1)).max(self.next(Skipped::Regions));
        let next = RegionId(u16::try_from(next).unwrap_or(u16::MAX));
        super::region::number_in_range(next)?;
        Ok(next)
    }
}

fn admitted(node: &Node) -> Reply {
    Reply::Admitted {
        node: node.at.node,
        data_epoch: node.data_epoch,
    }
}

fn node_texts(node: &Node) -> Outcome {
    valid::name("a node's name", &node.name)?;
    for (what, address) in [
        ("client address", &node.client),
        ("worker address", &node.worker),
        ("peer address", &node.peer),
        ("admin address", &node.admin),
        ("ops address", &node.ops),
    ] {
        valid::text(what, address)?;
    }
    Ok(())
}
