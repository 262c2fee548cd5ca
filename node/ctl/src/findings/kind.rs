//! The kinds of findings. Nodes send them as text, so that a command line also prints those of a newer node.

/// A node's disk has failed or hangs.
pub const STORAGE: &str = "storage";
/// A node is down, not ready, or reports another error.
pub const NODE: &str = "node";
/// A node can't reach another.
pub const LINK: &str = "link";
/// A group has no quorum or no leader.
pub const QUORUM: &str = "quorum";
/// A node can't reach the leader of a group that has a quorum.
pub const CUT_OFF: &str = "cut_off";
/// A worker is ejected, stalled or failing.
pub const WORKER: &str = "worker";
/// A function has callers, and no ready worker.
pub const NO_WORKER: &str = "no_worker";
/// A function's or a node's calls fail.
pub const FAILED_CALLS: &str = "failed_calls";
/// A node has rejected clients.
pub const CONNECTION_LIMIT: &str = "connection_limit";
/// Calls wait for a slot.
pub const WAITING_CALLS: &str = "waiting_calls";
/// Calls have failed recently, and succeed again.
pub const EARLIER_FAILURES: &str = "earlier_failures";
/// A node's disk is almost full.
pub const DISK_SPACE: &str = "disk_space";
/// A node reaches another only through a third.
pub const DETOUR: &str = "detour";
/// A further failure, or the planned stop, would be an outage.
pub const TOLERANCE: &str = "tolerance";
/// A sidecar is attached to too few nodes.
pub const ATTACHMENT: &str = "attachment";
/// A certificate, token or key expires, or has not been renewed.
pub const EXPIRY: &str = "expiry";
/// A setting needs attention.
pub const SETTING: &str = "setting";

/// Causes before their symptoms.
const ORDER: [&str; 17] = [
    STORAGE,
    NODE,
    LINK,
    QUORUM,
    CUT_OFF,
    WORKER,
    NO_WORKER,
    FAILED_CALLS,
    CONNECTION_LIMIT,
    WAITING_CALLS,
    EARLIER_FAILURES,
    DISK_SPACE,
    DETOUR,
    TOLERANCE,
    ATTACHMENT,
    EXPIRY,
    SETTING,
];

pub(super) fn rank(kind: &str) -> usize {
    ORDER
        .iter()
        .position(|one| *one == kind)
        .unwrap_or(ORDER.len())
}

/// The kind and the subject of a warning from a node of 0.5.0 or older, which sends only its text.
pub(super) fn of_text(what: &str) -> (&'static str, String) {
    let words = Vec::from_iter(what.split(' '));
    let has_failures = !what.contains(" 0 failed in ");
    match words[..] {
        ["node", from, "reaches", to, "only", ..] => (DETOUR, format!("{from}/{to}")),
        ["function", name, "has", "no", "ready", ..] => (NO_WORKER, name.into()),
        ["function", name, ..] if has_failures => (FAILED_CALLS, name.into()),
        ["function", name, ..] => (WAITING_CALLS, name.into()),
        ["worker", name, ..] => (WORKER, name.into()),
        _ => (SETTING, String::new()),
    }
}
