//! Bundles everything that a node learns from calls, and exchanges it with the other nodes in pings.

use crate::budget::Budgets;
use crate::call_counts::CallCounts;
use crate::traffic::Traffic;
use crate::workers::Reports;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::PingReply;

/// The observations of all nodes. Clones share them.
#[derive(Clone, Default)]
pub struct Activity {
    /// The problems of workers, and the machines that were lost.
    pub workers: Reports,
    /// This node's calls per function, and the recent failures at other nodes.
    pub traffic: Traffic,
    /// The stateless calls that are in flight or waiting.
    pub calls: CallCounts,
    /// What the limited users have spent. The pings leave it out, because it can be large.
    pub budgets: Budgets,
}

impl Activity {
    /// Adds this node's reports to its response to a ping.
    pub fn fill_ping(&self, reply: &mut PingReply) {
        reply.calls = self.calls.own();
        reply.failures = self.traffic.own_failures();
        reply.workers = self.workers.own();
        reply.departures = self.workers.losses.own();
    }

    /// Replaces another node's reports. `reply` is empty if that node did not respond.
    pub fn receive_ping(&self, node: NodeId, reply: &PingReply) {
        self.workers.losses.receive(&reply.departures);
        self.workers.receive(node, &reply.workers);
        self.calls.record(node, reply.calls.clone());
    }

    /// Sums the failures in a round of pings, and forgets the nodes that are no longer `known`.
    pub fn end_round(&self, known: &[NodeId], replies: Vec<PingReply>) {
        self.workers.retain(known);
        self.calls.retain(|node| known.contains(node));
        let failures = Vec::from_iter(replies.into_iter().flat_map(|reply| reply.failures));
        self.traffic.set_failures_elsewhere(&failures);
    }
}
