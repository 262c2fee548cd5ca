//! Pings every other node once a second: whether it answers, its round trip, and its state.

use super::Peers;
use futures::future::join_all;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::tasks;
use pontoon_proto::grpc::strip_code;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::NodeState;
use pontoon_raft::group::network::Unreachable;
use pontoon_raft::wakes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often every node is pinged, and how long it has to answer: at most one ping per node is ever
/// under way.
const EVERY: Duration = Duration::from_secs(1);

/// How many answers that took about as long as the fastest one tell how far a node is: a machine that has just started is busy,
/// and answers now soon, now late.
const SURE: u32 = 5;

/// After how many pings without an answer the log says that a node is silent.
const SILENT: u32 = 3;

/// What is known of the other nodes.
#[derive(Default)]
pub(super) struct Pings {
    /// Those that answered their last ping.
    answering: Mutex<BTreeMap<NodeId, LastPing>>,
    /// How many pings the others have left unanswered, and why the last one.
    missed: Mutex<BTreeMap<NodeId, (u32, String)>>,
    /// When each node's last ping arrived here.
    received: Mutex<BTreeMap<NodeId, Instant>>,
}

/// What is known of a node that answered its last ping.
#[derive(Clone, Debug, PartialEq)]
struct LastPing {
    /// The smoothed round trip.
    rtt: Duration,
    /// The least of the last ones; none after the first, for which the connection was made.
    least: Option<Duration>,
    /// How many answers took about as long as the fastest one.
    alike: u32,
    /// When it was asked, and what it said of itself.
    asked: Instant,
    state: Option<NodeState>,
}

impl Pings {
    pub(super) fn rtt(&self, node: NodeId) -> Option<Duration> {
        Some(self.table().get(&node)?.rtt)
    }

    pub(super) fn least(&self, node: NodeId) -> Option<Duration> {
        self.table().get(&node)?.least
    }

    /// The least round trip, once it tells how far the node is.
    pub(super) fn distance(&self, node: NodeId) -> Option<Duration> {
        let sure = self.table().get(&node)?.alike >= SURE;
        sure.then(|| self.least(node)).flatten()
    }

    /// What it said of itself.
    pub(super) fn state(&self, node: NodeId) -> Option<NodeState> {
        self.table().get(&node)?.state.clone()
    }

    /// Notes an answer, smoothed as TCP smooths its own (RFC 6298: an eighth of the new sample), or
    /// its absence, after which smoothing starts anew. The first answer counts until there is another: a dial was in it.
    fn note(&self, node: NodeId, answer: Option<LastPing>) {
        let mut table = self.table();
        match (answer, table.get(&node).cloned()) {
            (None, _) => table.remove(&node),
            (Some(first), None) => table.insert(node, first),
            (Some(answer), Some(old)) => {
                let (rtt, least) = match old.least {
                    None => (answer.rtt, answer.rtt),
                    // An old one counts for less and less: a way may have become longer.
                    Some(least) => (
                        (old.rtt * 7 + answer.rtt) / 8,
                        answer.rtt.min(least * 9 / 8),
                    ),
                };
                let alike = old.alike.saturating_add(u32::from(answer.rtt <= least * 2));
                let newer = match old.asked > answer.asked {
                    true => old,
                    false => answer,
                };
                table.insert(
                    node,
                    LastPing {
                        rtt,
                        least: Some(least),
                        alike,
                        ..newer
                    },
                )
            }
        };
    }

    /// Notes what a node has said of itself just now; an answer to an earlier ping does not undo it.
    pub(super) fn told(&self, node: NodeId, state: NodeState) {
        if let Some(beat) = self.table().get_mut(&node) {
            beat.asked = clock::now();
            beat.state = Some(state);
        }
    }

    /// How many pings a node has left unanswered, this one included, or before this answer.
    fn missed(&self, node: NodeId, error: Option<&Unreachable>) -> u32 {
        let mut missed = self.missed.lock();
        let Some(error) = error else {
            return missed.remove(&node).map_or(0, |(count, _)| count);
        };
        let (count, why) = missed.entry(node).or_default();
        *count = count.saturating_add(1);
        why.clone_from(&error.cause);
        *count
    }

    /// Why a node has not answered its last ping; `None` where it has.
    pub(super) fn why_silent(&self, node: NodeId) -> Option<String> {
        let missed = self.missed.lock();
        missed.get(&node).map(|(_, why)| why.clone())
    }

    fn table(&self) -> parking_lot::MutexGuard<'_, BTreeMap<NodeId, LastPing>> {
        self.answering.lock()
    }
}

impl Peers {
    /// Logs that another node refuses this one: once, until it answers. A node with a fresh data folder says by itself what it
    /// waits for.
    fn report_refusal(&self, node: NodeId, error: Option<&Unreachable>) {
        let addresses = self.0.addresses.load();
        let (Some(peer), said) = (addresses.get(&node), &self.0.dialer.said) else {
            return;
        };
        let Some(error) = error else {
            said.clear(&peer.name);
            return;
        };
        let refused = strip_code(&error.cause, tonic::Code::FailedPrecondition).is_some()
            && self.0.me.at.boot > 0;
        if refused && said.is_new(&peer.name, &error.cause) {
            tracing::warn!(
                node = peer.name,
                "a peer rejects this node: {}",
                error.cause
            );
        }
    }
}

impl Peers {
    /// For how long a node has neither responded to a ping nor sent one. A pause of this process doesn't count.
    pub fn silence(&self, node: NodeId) -> Duration {
        let Pings {
            missed, received, ..
        } = &self.0.pings;
        let missed = missed.lock().get(&node).map_or(0, |(count, _)| *count);
        let received = received.lock().get(&node).copied();
        (EVERY * missed).min(received.map_or(Duration::MAX, |at| at.elapsed()))
    }

    /// Records a ping from another node.
    pub(super) fn note_ping(&self, node: NodeId) {
        self.0.pings.received.lock().insert(node, clock::now());
    }

    /// Logs that another node has fallen silent, and that it is back.
    fn report_silence(&self, node: NodeId, error: Option<&Unreachable>) {
        let (answers, missed) = (error.is_none(), self.0.pings.missed(node, error));
        let addresses = self.0.addresses.load();
        let Some(name) = addresses.get(&node).map(|peer| &peer.name) else {
            return;
        };
        if answers && missed >= SILENT {
            let silent = EVERY * missed;
            tracing::info!(node = %name, ?silent, "peer is responding again");
        } else if !answers && missed == SILENT {
            tracing::warn!(node = %name, "peer is unresponsive");
        }
    }
}

/// Pings all known nodes for as long as anybody holds the peers.
pub(super) fn start(peers: &Peers) {
    let held = Arc::downgrade(&peers.0);
    tasks::spawn(tasks::Kind::Worker, "peer pulse", async move {
        let mut tick = wakes::ticks(EVERY);
        loop {
            tick.tick().await;
            // Others wake at this moment, too. What they have to do is no part of a round trip.
            tokio::task::yield_now().await;
            let Some(inner) = held.upgrade() else { return };
            let peers = Peers(inner);
            let known = peers.known();
            peers.0.pings.table().retain(|node, _| known.contains(node));
            peers.0.workers.retain(&known);
            let failures = join_all(known.into_iter().map(|node| {
                let peers = &peers;
                async move {
                    let asked = clock::now();
                    let answer = peers.hello(node, EVERY).await;
                    peers.report_refusal(node, answer.as_ref().err());
                    peers.report_silence(node, answer.as_ref().err());
                    let beat = answer.map(|(reply, rtt)| {
                        let beat = LastPing {
                            rtt,
                            least: None,
                            alike: 1,
                            asked,
                            state: reply.state,
                        };
                        (beat, (reply.calls, reply.failures, reply.workers))
                    });
                    let (beat, counts) = beat.ok().unzip();
                    let (calls, failures, workers) = counts.unwrap_or_default();
                    peers.0.workers.receive(node, &workers);
                    peers.0.usage.hear(node, calls);
                    peers.0.pings.note(node, beat);
                    (node, failures)
                }
            }))
            .await;
            peers
                .0
                .traffic
                .set_failures_elsewhere(failures.into_iter().collect());
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_answer_moves_the_round_trip_by_an_eighth_and_silence_forgets_it() {
        let (pings, node) = (Pings::default(), NodeId(7));
        let asked = clock::now();
        let beat = |rtt| {
            Some(LastPing {
                rtt,
                least: None,
                alike: 1,
                asked,
                state: None,
            })
        };
        // The first one had a dial in it.
        pings.note(node, beat(Duration::from_millis(800)));
        pings.note(node, beat(Duration::from_millis(80)));
        assert_eq!(pings.rtt(node), Some(Duration::from_millis(80)));
        pings.note(node, beat(Duration::from_millis(160)));
        assert_eq!(pings.rtt(node), Some(Duration::from_millis(90)));
        // Whatever a busy machine adds, the way is no longer than the least.
        pings.note(node, beat(Duration::from_millis(800)));
        assert_eq!(pings.least(node), Some(Duration::from_micros(101_250)));
        for rtt in [80, 800, 800] {
            pings.note(node, beat(Duration::from_millis(rtt)));
            assert_eq!(pings.distance(node), None);
        }
        pings.note(node, beat(Duration::from_millis(80)));
        assert_eq!(pings.distance(node), Some(Duration::from_millis(80)));
        pings.note(node, None);
        assert_eq!(pings.rtt(node), None);
        pings.note(node, beat(Duration::from_millis(20)));
        assert_eq!(pings.rtt(node), Some(Duration::from_millis(20)));
    }
}
