//! Pings every other node once a second, to track its liveness, round trip and state.

use super::Peers;
use futures::future::join_all;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::tasks;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::{NodeState, PingReply};
use pontoon_raft::group::network::Unreachable;
use pontoon_raft::wakes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The ping interval and timeout. At most one ping per node is in flight.
const EVERY: Duration = Duration::from_secs(1);

/// The number of round trips near the minimum that are needed to trust it as the distance. A machine that has just started is
/// busy, so its response times vary.
const DISTANCE_SAMPLES: u32 = 5;

/// The number of round trips whose minimum is the floor.
const FLOOR_SAMPLES: usize = 4;

/// The number of missed pings after which a node is logged as unresponsive.
const SILENT: u32 = 3;

/// How long a node that has announced a reload may miss pings. Its successor has 10 s to start.
const RELOAD_PAUSE_MAX: Duration = Duration::from_secs(12);

/// Every eighth ping is larger than an Ethernet packet. Otherwise a path that drops such packets would only stall tunnels and
/// replication, and get no detour (O-DET-1).
const PADDED_EVERY: u64 = 8;
const PADDING: &[u8] = &[0; 2048];

/// The reports that pings exchange besides the nodes' states. A slow implementation inflates the measured round trips.
pub trait Gossip: Send + Sync + 'static {
    /// Adds this node's reports to its response.
    fn fill(&self, reply: &mut PingReply);

    /// Takes another node's response, which is empty if the ping has failed.
    fn receive(&self, node: NodeId, reply: &PingReply);

    /// Takes all responses of a round, and the nodes that are still `known`.
    fn end_round(&self, known: &[NodeId], replies: Vec<PingReply>);
}

/// The ping results of all other nodes.
#[derive(Default)]
pub(super) struct Pings {
    /// The nodes that responded to their last ping.
    responsive: Mutex<BTreeMap<NodeId, LastPing>>,
    /// For the other nodes, the number of missed pings and the last error.
    missed: Mutex<BTreeMap<NodeId, (u32, String)>>,
    /// When each node's last ping arrived here.
    received: Mutex<BTreeMap<NodeId, Instant>>,
}

/// The measurements of a node that responded to its last ping.
#[derive(Clone, Debug, PartialEq)]
struct LastPing {
    /// The smoothed round trip.
    rtt: Duration,
    /// The minimum of the recent round trips. `None` after the first ping, which includes the dial.
    least: Option<Duration>,
    /// The number of round trips that were at most twice the minimum.
    alike: u32,
    /// The last round trips, newest first; zero for those that are missing.
    recent: [Duration; FLOOR_SAMPLES],
    /// When `state` was requested.
    asked: Instant,
    state: Option<NodeState>,
    /// Its round trips in microseconds to the nodes for which it offers a detour.
    offers: BTreeMap<u64, u64>,
}

impl Pings {
    pub(super) fn rtt(&self, node: NodeId) -> Option<Duration> {
        Some(self.table().get(&node)?.rtt)
    }

    pub(super) fn least(&self, node: NodeId) -> Option<Duration> {
        self.table().get(&node)?.least
    }

    /// The minimum of the last few round trips; zero until there are enough.
    pub(super) fn floor(&self, node: NodeId) -> Option<Duration> {
        self.table().get(&node)?.recent.into_iter().min()
    }

    /// The minimum round trip, once enough samples confirm it.
    pub(super) fn distance(&self, node: NodeId) -> Option<Duration> {
        let sure = self.table().get(&node)?.alike >= DISTANCE_SAMPLES;
        sure.then(|| self.least(node)).flatten()
    }

    /// The round trip between two other nodes, if the first offers a detour to the second.
    pub(super) fn offer(&self, node: NodeId, to: NodeId) -> Option<Duration> {
        let micros = *self.table().get(&node)?.offers.get(&u64::from(to.0))?;
        Some(Duration::from_micros(micros))
    }

    /// Replaces the measurements of a node whose path has changed.
    pub(super) fn reset_rtt(&self, node: NodeId, rtt: Duration) {
        if let Some(last) = self.table().get_mut(&node) {
            last.rtt = rtt;
            last.least = Some(rtt);
        }
    }

    /// Whether the last ping to a node has failed.
    pub(super) fn has_missed(&self, node: NodeId) -> bool {
        self.missed.lock().contains_key(&node)
    }

    /// The state that the node last reported.
    pub(super) fn state(&self, node: NodeId) -> Option<NodeState> {
        self.table().get(&node)?.state.clone()
    }

    /// Records a ping result. The round trip is smoothed as in TCP (RFC 6298: an eighth of the new sample), and a missed ping
    /// resets it. The first sample includes a dial, so the second replaces it.
    fn note(&self, node: NodeId, answer: Option<LastPing>) {
        let mut table = self.table();
        match (answer, table.get(&node).cloned()) {
            (None, _) => table.remove(&node),
            (Some(first), None) => table.insert(node, first),
            (Some(answer), Some(old)) => {
                let (rtt, least) = match old.least {
                    None => (answer.rtt, answer.rtt),
                    // The old minimum grows with each sample, because the network path may have become longer.
                    Some(least) => (
                        (old.rtt * 7 + answer.rtt) / 8,
                        answer.rtt.min(least * 9 / 8),
                    ),
                };
                let alike = old.alike.saturating_add(u32::from(answer.rtt <= least * 2));
                let mut recent = old.recent;
                recent.rotate_right(1);
                recent[0] = answer.rtt;
                let newer = if old.asked > answer.asked {
                    old
                } else {
                    answer
                };
                table.insert(
                    node,
                    LastPing {
                        rtt,
                        least: Some(least),
                        alike,
                        recent,
                        ..newer
                    },
                )
            }
        };
    }

    /// Records a state that a node has just reported. The response to an earlier ping does not overwrite it.
    pub(super) fn told(&self, node: NodeId, state: NodeState) {
        if let Some(beat) = self.table().get_mut(&node) {
            beat.asked = clock::now();
            beat.state = Some(state);
        }
    }

    /// Whether a node has announced a reload so recently that it may not respond.
    fn is_reloading(&self, node: NodeId) -> bool {
        let is_excused = |last: &LastPing| {
            last.state.as_ref().is_some_and(|state| state.reloading)
                && last.asked.elapsed() < RELOAD_PAUSE_MAX
        };
        self.table().get(&node).is_some_and(is_excused)
    }

    /// Updates the count of missed pings. Returns the count including this failure, or the count before this success.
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

    /// The error of the last ping to a node; `None` if the ping succeeded.
    pub(super) fn last_ping_error(&self, node: NodeId) -> Option<String> {
        let missed = self.missed.lock();
        missed.get(&node).map(|(_, why)| why.clone())
    }

    fn table(&self) -> parking_lot::MutexGuard<'_, BTreeMap<NodeId, LastPing>> {
        self.responsive.lock()
    }
}

impl Peers {
    /// Logs that a peer rejects this node, once until a ping succeeds. A node with a new data directory logs elsewhere what it
    /// is waiting for.
    fn report_refusal(&self, node: NodeId, error: Option<&Unreachable>) {
        let addresses = self.0.addresses.load();
        let (Some(peer), said) = (addresses.get(&node), &self.0.log_filter) else {
            return;
        };
        let Some(error) = error else {
            said.clear(&peer.name);
            return;
        };
        let refused = error.rejection.is_some() && self.0.me.at.boot > 0;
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
    /// Makes the pings exchange these reports. Only the first call has an effect.
    pub fn set_gossip(&self, gossip: impl Gossip) {
        self.0.gossip.get_or_init(|| Box::new(gossip));
    }

    /// For how long a node has neither responded to a ping nor sent one. A pause of this process doesn't count.
    pub fn silence(&self, node: NodeId) -> Duration {
        let Pings {
            missed, received, ..
        } = &self.0.pings;
        let missed = missed.lock().get(&node).map_or(0, |(count, _)| *count);
        let received = received.lock().get(&node).copied();
        (EVERY * missed).min(received.map_or(Duration::MAX, |at| at.elapsed()))
    }

    /// The nodes that have missed several pings in a row.
    pub fn unreachable(&self) -> Vec<NodeId> {
        let mut nodes = self.known();
        let missed = self.0.pings.missed.lock();
        nodes.retain(|node| missed.get(node).is_some_and(|(count, _)| *count >= SILENT));
        nodes
    }

    /// Records a ping from another node.
    pub(super) fn note_ping(&self, node: NodeId) {
        self.0.pings.received.lock().insert(node, clock::now());
    }

    /// Pings a node, and records the result. Returns its response, which is empty if the ping has failed.
    async fn poll(&self, node: NodeId, padding: &'static [u8]) -> PingReply {
        let asked = clock::now();
        let result = self.padded_hello(node, EVERY, padding).await;
        if self.0.pings.is_reloading(node) {
            // Neither a miss nor the round trip says anything about the path.
            let mut reply = result.map(|(reply, _)| reply).unwrap_or_default();
            if let Some(state) = reply.state.take() {
                self.0.pings.told(node, state);
            }
            return reply;
        }
        self.report_refusal(node, result.as_ref().err());
        self.report_silence(node, result.as_ref().err());
        let (reply, rtt) = result.ok().unzip();
        let mut reply = reply.unwrap_or_default();
        if let Some(gossip) = self.0.gossip.get() {
            gossip.receive(node, &reply);
        }
        let last = rtt.map(|rtt| LastPing {
            rtt,
            least: None,
            alike: 1,
            recent: Default::default(),
            asked,
            state: reply.state.take(),
            offers: std::mem::take(&mut reply.round_trips_us),
        });
        self.0.pings.note(node, last);
        reply
    }

    /// Logs when a peer becomes unresponsive, and when it recovers.
    fn report_silence(&self, node: NodeId, error: Option<&Unreachable>) {
        let answers = error.is_none();
        let missed = self.0.pings.missed(node, error);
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

/// Pings all known nodes until the last `Peers` is dropped.
pub(super) fn start(peers: &Peers) {
    let held = Arc::downgrade(&peers.0);
    tasks::spawn(tasks::Kind::Worker, "peer pulse", async move {
        let mut tick = wakes::ticks(EVERY);
        for round in 1_u64.. {
            tick.tick().await;
            // Other tasks wake on the same tick. Let them run first, so that their work doesn't inflate the round trip.
            tokio::task::yield_now().await;
            let Some(inner) = held.upgrade() else { return };
            let peers = Peers(inner);
            let known = peers.known();
            peers.0.pings.table().retain(|node, _| known.contains(node));
            // On such a path it stalls the connection, which is only of use if there can be a detour.
            let is_padded = round.is_multiple_of(PADDED_EVERY) && peers.0.pings.table().len() > 1;
            let padding = if is_padded { PADDING } else { &[] };
            let replies = join_all(known.into_iter().map(|node| peers.poll(node, padding))).await;
            peers.check_routes();
            if let Some(gossip) = peers.0.gossip.get() {
                gossip.end_round(&peers.known(), replies);
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_is_smoothed_and_reset_by_a_missed_ping() {
        let pings = Pings::default();
        let node = NodeId(7);
        let asked = clock::now();
        let beat = |rtt| {
            Some(LastPing {
                rtt,
                least: None,
                alike: 1,
                recent: Default::default(),
                asked,
                state: None,
                offers: BTreeMap::new(),
            })
        };
        // The first sample includes a dial.
        pings.note(node, beat(Duration::from_millis(800)));
        pings.note(node, beat(Duration::from_millis(80)));
        assert_eq!(pings.rtt(node), Some(Duration::from_millis(80)));
        pings.note(node, beat(Duration::from_millis(160)));
        assert_eq!(pings.rtt(node), Some(Duration::from_millis(90)));
        // A slow sample from a busy machine barely raises the minimum.
        pings.note(node, beat(Duration::from_millis(800)));
        assert_eq!(pings.least(node), Some(Duration::from_micros(101_250)));
        for rtt in [80, 800, 800] {
            pings.note(node, beat(Duration::from_millis(rtt)));
            assert_eq!(pings.distance(node), None);
        }
        pings.note(node, beat(Duration::from_millis(80)));
        assert_eq!(pings.distance(node), Some(Duration::from_millis(80)));
        for floor in [80, 80, 80, 300] {
            pings.note(node, beat(Duration::from_millis(300)));
            assert_eq!(pings.floor(node), Some(Duration::from_millis(floor)));
        }
        pings.note(node, None);
        assert_eq!(pings.rtt(node), None);
        pings.note(node, beat(Duration::from_millis(20)));
        assert_eq!(pings.rtt(node), Some(Duration::from_millis(20)));
    }
}
