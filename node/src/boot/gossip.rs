//! Lets the pings between nodes exchange what each has learned from its calls.

use pontoon_health::Activity;
use pontoon_peer::{Gossip, Peers};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::PingReply;

struct Exchange(Activity);

/// Creates the node's observations, and attaches them to the pings.
pub(super) fn start(peers: &Peers) -> Activity {
    let activity = Activity::default();
    peers.set_gossip(Exchange(activity.clone()));
    activity
}

impl Gossip for Exchange {
    fn fill(&self, reply: &mut PingReply) {
        self.0.fill_ping(reply);
    }

    fn receive(&self, node: NodeId, reply: &PingReply) {
        self.0.receive_ping(node, reply);
    }

    fn end_round(&self, known: &[NodeId], replies: Vec<PingReply>) {
        self.0.end_round(known, replies);
    }
}
