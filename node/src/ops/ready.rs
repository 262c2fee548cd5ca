//! Decides whether this node is ready for traffic, for `/readyz`.
//!
//! ```text
//! starting ──listening, every group connected once──▶ ready ──draining──▶ not ready
//! ```
//!
//! A node becomes ready once it is connected to every group, and their leaders have reached it. Before that, it could
//! reject valid calls. It waits at most 30 s for a region without a leader. Losing a quorum later doesn't make it
//! unready: it still forwards the calls of existing sessions, which removing it from DNS would interrupt.
//! `opens_available` then reports that new sessions are rejected (contract O-LIV-1). A node with stale replicas rejects
//! all new calls, and is not ready.
//!
//! The only state is a latch that records whether the node has joined its groups.

use pontoon_proto::peer::NodeState;
use pontoon_proto::peer::node_state::Stage;
use serde::Serialize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a node waits for the remaining groups, if it is connected to the catalog and at least one directory.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(30);

/// The inputs of the readiness check.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// Whether every listener is bound and accepts.
    pub listening: bool,
    /// How long the node has been running.
    pub age: Duration,
    /// Whether the node drains.
    pub draining: bool,
    /// The catalog lists no node yet, as in the first moments of a cluster. It rejects many writes until then.
    pub founding: bool,
    /// Why its replicas are too old to accept credentials, if they are.
    pub stale: Option<&'static str>,
    /// Its certificate has expired, so no sidecar or node can connect to it.
    pub is_expired: bool,
    /// The catalog and every region's directory, the catalog first.
    pub groups: Vec<GroupFacts>,
    /// How many groups there should be: the regions that the catalog names, and the catalog. While
    /// the catalog names none, the configured ones count.
    pub groups_expected: usize,
}

/// One group as this node sees it.
#[derive(Clone, Debug, Default)]
pub struct GroupFacts {
    /// `catalog` or the region's name.
    pub name: String,
    /// The leader's name, if one is known.
    pub leader: Option<String>,
    /// Whether a quorum has recently acknowledged a heartbeat of this node.
    pub connected: bool,
    /// No leader has connected to this process yet.
    pub unreached: bool,
    /// Raft term.
    pub term: u64,
    /// The newest entry in this node's log.
    pub last_log: u64,
    /// The newest entry known to be committed.
    pub committed: u64,
    /// The newest entry applied to this node's replica.
    pub applied: u64,
    /// Number of voters.
    pub voters: u32,
    /// Number of voters that may fail without losing the quorum. Negative while there is no quorum.
    pub failure_tolerance: i32,
    /// A directory's counts. `None` for the catalog.
    pub directory: Option<DirectoryFacts>,
}

/// The counts of workers, slots and sessions in one region's directory.
#[derive(Clone, Copy, Debug, Default)]
#[expect(missing_docs, reason = "the names of the counts")]
pub struct DirectoryFacts {
    pub workers_ready: u64,
    pub workers_other: u64,
    pub slots_free: u64,
    pub sessions_bound: u64,
    pub sessions_held: u64,
    /// Sessions that their clients have left, and whose slots a waiting session may take.
    pub sessions_left: u64,
    pub sessions_queued: u64,
}

/// The response of `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReadyReport {
    /// Whether to send traffic here.
    pub ready: bool,
    /// Whether a new session can be opened in some region.
    pub opens_available: bool,
    /// Why it is not ready, or what is degraded; empty when all is well.
    pub why_not: Vec<String>,
    /// The progress of a drain. Omitted if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<Drain>,
}

/// The progress of a drain: the node's remaining work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[expect(missing_docs, reason = "the names of the counts, as in the admin API")]
pub struct Drain {
    /// `draining`, `drained`, or `drained (cut)` when the deadline came before all was done.
    pub stage: &'static str,
    /// The time until the deadline.
    pub left_ms: u64,
    pub calls: u64,
    pub connections: u64,
    pub sessions: u64,
    pub tunnels: u64,
    pub relays: u64,
    pub groups_led: u64,
    pub sidecars: u64,
    pub sidecars_only_here: u64,
}

/// Extracts the drain's progress from a node's state. `None` if it is not draining.
pub fn drain(state: &NodeState) -> Option<Drain> {
    let stage = match state.stage() {
        Stage::Unspecified | Stage::Serving => return None,
        Stage::Draining => "draining",
        Stage::Drained if state.cut => "drained (cut)",
        Stage::Drained => "drained",
    };
    Some(Drain {
        stage,
        left_ms: state.drain_left_ms,
        calls: state.calls,
        connections: state.connections,
        sessions: state.sessions,
        tunnels: state.tunnels,
        relays: state.relays,
        groups_led: state.groups_led,
        sidecars: state.sidecars,
        sidecars_only_here: state.sidecars_only_here,
    })
}

/// Evaluates readiness, and remembers whether the node has been ready before.
#[derive(Debug, Default)]
pub struct Readiness {
    joined: AtomicBool,
}

impl Readiness {
    /// Evaluates readiness. Once all groups have been connected, losing one only degrades the node.
    pub fn evaluate(&self, facts: &Facts) -> ReadyReport {
        let mut why_not = Vec::new();
        let catalog = facts.groups.first().filter(|group| group.name == "catalog");
        for group in &facts.groups {
            let name = &group.name;
            if group.applied == 0 {
                why_not.push(format!("{name}: no log entry applied yet"));
            } else if group.leader.is_none() {
                why_not.push(format!("{name}: no leader known"));
            } else if !group.connected {
                why_not.push(format!(
                    "{name}: no quorum has confirmed a heartbeat of this node recently"
                ));
            } else if group.unreached {
                why_not.push(format!("{name}: the leader has not reached this node yet"));
            }
        }
        if facts.founding {
            why_not.push("no node has registered in the catalog yet".to_owned());
        }
        let missing = facts.groups_expected.saturating_sub(facts.groups.len());
        if missing > 0 {
            why_not.push(format!(
                "{missing} groups have not started on this node yet"
            ));
        }
        let opens_available = catalog.is_some_and(|catalog| catalog.applied > 0)
            && facts.groups.iter().skip(1).any(|group| group.connected);
        // A group that has a leader will catch up soon, so it is worth waiting for.
        let catches_up = |group: &GroupFacts| {
            group.leader.is_some() && (group.applied == 0 || group.unreached && group.connected)
        };
        let knows_enough = opens_available
            && !facts.groups.iter().any(catches_up)
            && facts.age >= GROUPS_TIMEOUT
            && catalog.is_some_and(|catalog| catalog.connected);
        let has_joined = why_not.is_empty() && catalog.is_some() || knows_enough;
        if has_joined && facts.listening {
            self.joined.store(true, Ordering::Relaxed);
        }
        if !facts.listening {
            why_not.push("the client ports are not open".to_owned());
        }
        if facts.draining {
            why_not.push("draining".to_owned());
        }
        why_not.extend(facts.stale.map(str::to_owned));
        if facts.is_expired {
            why_not.push("this node's certificate has expired".to_owned());
        }
        let takes_calls = !facts.draining && facts.stale.is_none() && !facts.is_expired;
        ReadyReport {
            ready: self.joined.load(Ordering::Relaxed) && facts.listening && takes_calls,
            opens_available: opens_available && takes_calls,
            why_not,
            drain: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(name: &str) -> GroupFacts {
        GroupFacts {
            name: name.to_owned(),
            leader: Some("a".to_owned()),
            connected: true,
            applied: 3,
            ..Default::default()
        }
    }

    fn healthy() -> Facts {
        Facts {
            listening: true,
            age: Duration::ZERO,
            draining: false,
            founding: false,
            stale: None,
            is_expired: false,
            groups: vec![group("catalog"), group("us-east"), group("us-west")],
            groups_expected: 3,
        }
    }

    /// Proves O-TLS-1b.
    #[test]
    fn o_liv_1_ready_once_listening_and_connected_to_every_group() {
        let readiness = Readiness::default();
        for (break_it, text) in [
            (
                (|facts| facts.groups[0].applied = 0) as fn(&mut Facts),
                "catalog: no log entry applied",
            ),
            (|facts| facts.founding = true, "no node has registered"),
            (|facts| facts.groups[0].leader = None, "catalog: no leader"),
            (
                |facts| facts.groups[2].connected = false,
                "us-west: no quorum",
            ),
            (
                |facts| facts.groups.truncate(2),
                "1 groups have not started",
            ),
            (|facts| facts.listening = false, "client ports"),
            (|facts| facts.is_expired = true, "certificate has expired"),
        ] {
            let mut facts = healthy();
            break_it(&mut facts);
            let verdict = readiness.evaluate(&facts);
            assert!(!verdict.ready);
            assert!(verdict.why_not.join(" ").contains(text), "{verdict:?}");
        }
        let verdict = readiness.evaluate(&healthy());
        assert!(verdict.ready && verdict.opens_available && verdict.why_not.is_empty());
    }

    #[test]
    fn o_liv_1_lost_region_delays_readiness_only_temporarily() {
        let readiness = Readiness::default();
        let mut facts = healthy();
        facts.groups[2].connected = false;
        assert!(!readiness.evaluate(&facts).ready);
        facts.age = GROUPS_TIMEOUT;
        let verdict = readiness.evaluate(&facts);
        assert!(verdict.ready && verdict.why_not.len() == 1, "{verdict:?}");
        facts.groups[2].applied = 0;
        assert!(
            !Readiness::default().evaluate(&facts).ready,
            "it catches up"
        );
        facts.groups[2].leader = None;
        assert!(Readiness::default().evaluate(&facts).ready);
        facts.groups[0].connected = false;
        assert!(!Readiness::default().evaluate(&facts).ready);
    }

    #[test]
    fn o_liv_1_loss_of_quorum_takes_opens_away_but_not_readiness() {
        let readiness = Readiness::default();
        readiness.evaluate(&healthy());
        let mut facts = healthy();
        for group in &mut facts.groups {
            group.connected = false;
            group.leader = None;
        }
        let verdict = readiness.evaluate(&facts);
        assert!(verdict.ready);
        assert!(!verdict.opens_available);
        assert_eq!(verdict.why_not.len(), 3);
        facts.draining = true;
        assert!(!readiness.evaluate(&facts).ready);
    }
}
