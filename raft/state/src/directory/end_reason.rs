//! The reasons why a session ends, and their spellings.

use serde::{Deserialize, Serialize};

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EndReason {
    /// A client or operator released it.
    Released,
    /// Its reconnect window passed.
    Expired,
    /// Its worker died or was lost.
    WorkerLost,
    /// Its open was cancelled.
    Cancelled,
    /// No tunnel came up for its open.
    NoLink,
    /// A waiting open needed its slot.
    Preempted,
    /// It waited for a slot until its deadline.
    TimedOut,
    /// The entry node of its queued open was lost.
    NodeLost,
    /// An operator ended it.
    Operator,
    /// It waited in a full queue, and its user had the most opens there. From format 8 on.
    QueueFull,
    /// It has reached its version's `--max-age`. This and the following reasons need format 14.
    MaxAge,
    /// Its sidecar's `--restore` has failed.
    RestoreFailed,
    /// An operator ended it, and its state is not saved.
    Discarded,
}

/// The texts of an [`EndReason`]. Programs read the first two, so they can't change.
#[derive(Clone, Copy, Debug)]
pub struct EndTexts {
    /// For logs, sidecars, other nodes and `session explain`.
    pub label: &'static str,
    /// For the state of an ended session in the admin API.
    pub state: &'static str,
    /// A clause for people.
    pub description: &'static str,
}

impl EndReason {
    const ALL: [Self; 13] = [
        Self::Released,
        Self::Expired,
        Self::WorkerLost,
        Self::Cancelled,
        Self::NoLink,
        Self::Preempted,
        Self::TimedOut,
        Self::NodeLost,
        Self::Operator,
        Self::QueueFull,
        Self::MaxAge,
        Self::RestoreFailed,
        Self::Discarded,
    ];

    /// Its spellings.
    pub fn texts(self) -> EndTexts {
        let (label, state, description) = match self {
            Self::Released => ("released", "released", "its client closed it"),
            Self::Expired => (
                "expired",
                "expired",
                "its client disconnected, and did not resume it within the reconnect window, or before its worker drained",
            ),
            Self::WorkerLost => (
                "worker_lost",
                "worker lost",
                "its worker was lost: it died, or its sidecar could no longer reach any node",
            ),
            Self::Cancelled => (
                "cancelled",
                "cancelled",
                "its client cancelled the call before the session was open",
            ),
            Self::NoLink => (
                "no_link",
                "no link",
                "no tunnel to its worker could be opened",
            ),
            Self::Preempted => (
                "preempted",
                "preempted",
                "its client had disconnected or its node was partitioned, and another call needed its slot",
            ),
            Self::TimedOut => (
                "timed_out",
                "timed out",
                "it timed out waiting for a free slot",
            ),
            Self::NodeLost => (
                "node_lost",
                "node lost",
                "the node at which it waited for a slot was lost",
            ),
            Self::MaxAge => (
                "max_age",
                "max age",
                "it reached the maximum age of its version (--max-age)",
            ),
            Self::RestoreFailed => (
                "restore_failed",
                "restore failed",
                "its sidecar's --restore failed",
            ),
            Self::Discarded => (
                "discarded",
                "discarded",
                "an operator ended it, and discarded its state",
            ),
            Self::Operator => ("operator", "operator", "an operator ended it"),
            Self::QueueFull => (
                "queue_full",
                "queue_full",
                "the queue was full, and its user had the most waiting calls in it",
            ),
        };
        EndTexts {
            label,
            state,
            description,
        }
    }

    /// Its label.
    pub fn label(self) -> &'static str {
        self.texts().label
    }

    /// The reason with this label. `None` for that of a newer build.
    pub fn from_label(label: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.label() == label)
    }
}

/// The cause behind the end of a session. It is only reported, and not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndCause {
    /// Its sidecar has reported the death of the worker.
    WorkerDied,
    /// Its sidecar was asked to stop.
    SidecarStopped,
    /// Another sidecar has reported it, because its own has crashed.
    SidecarCrashed,
    /// Its worker's grace period has expired.
    Unreachable,
    /// An operator has evicted its worker.
    Evicted,
    /// An operator has drained its worker.
    Drained,
}

impl EndCause {
    /// All causes.
    pub const ALL: [Self; 6] = [
        Self::WorkerDied,
        Self::SidecarStopped,
        Self::SidecarCrashed,
        Self::Unreachable,
        Self::Evicted,
        Self::Drained,
    ];

    /// Its label, and a description that replaces that of the reason.
    pub fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::WorkerDied => ("worker_died", "its worker died, or was restarted"),
            Self::SidecarStopped => (
                "sidecar_stopped",
                "its sidecar was stopped, as for an upgrade or a shutdown",
            ),
            Self::SidecarCrashed => (
                "sidecar_crashed",
                "its sidecar crashed, or its machine restarted",
            ),
            Self::Unreachable => (
                "unreachable",
                "its sidecar was unreachable for longer than --grace",
            ),
            Self::Evicted => ("evicted", "an operator evicted its worker"),
            Self::Drained => (
                "drained",
                "an operator drained its worker while it had no client",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_is_found_by_its_label() {
        crate::golden::assert_variant_order(&EndReason::ALL);
        for reason in EndReason::ALL {
            assert_eq!(EndReason::from_label(reason.label()), Some(reason));
        }
    }
}
