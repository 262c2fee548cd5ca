//! The kinds of findings. Nodes send them as text, so that a command line also prints those of a newer node.

use serde::{Serialize, Serializer};

/// The kind of a finding. Causes are ordered before their symptoms.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A node's disk has failed or hangs.
    Storage,
    /// A node is down, not ready, or reports another error.
    Node,
    /// A node can't reach another.
    Link,
    /// A group has no quorum or no leader.
    Quorum,
    /// A node can't reach the leader of a group that has a quorum.
    CutOff,
    /// Machines have left without a drain.
    LostMachines,
    /// A worker is ejected, stalled or failing.
    Worker,
    /// A function has callers, and no ready worker.
    NoWorker,
    /// A function's or a node's calls fail.
    FailedCalls,
    /// All workers of a function or a model are slow or hung.
    Hung,
    /// A node has rejected clients.
    ConnectionLimit,
    /// A node has rejected or aborted calls for their memory.
    MemoryLimit,
    /// Calls wait for a slot.
    WaitingCalls,
    /// Some calls fail, but too few for the function to be failing.
    SomeFailures,
    /// Calls have failed recently, and succeed again.
    EarlierFailures,
    /// A model is offered, and has neither a worker nor callers.
    UnservedModel,
    /// A node's disk is almost full.
    DiskSpace,
    /// A node reaches another only through a third.
    Detour,
    /// Two voters are too far apart to form a quorum.
    Distance,
    /// A node's DNS server is unreachable.
    NameServer,
    /// A further failure, or the planned stop, would be an outage.
    Tolerance,
    /// A sidecar is attached to too few nodes.
    Attachment,
    /// A certificate, token or key expires, or has not been renewed.
    Expiry,
    /// A setting needs attention.
    Setting,
    /// A kind that only a newer node knows.
    Other(String),
}

/// The names in messages, JSON and metrics.
static NAMES: [(Kind, &str); 24] = [
    (Kind::Storage, "storage"),
    (Kind::Node, "node"),
    (Kind::Link, "link"),
    (Kind::Quorum, "quorum"),
    (Kind::CutOff, "cut_off"),
    (Kind::LostMachines, "lost_machines"),
    (Kind::Worker, "worker"),
    (Kind::NoWorker, "no_worker"),
    (Kind::FailedCalls, "failed_calls"),
    (Kind::Hung, "hung"),
    (Kind::ConnectionLimit, "connection_limit"),
    (Kind::MemoryLimit, "memory_limit"),
    (Kind::WaitingCalls, "waiting_calls"),
    (Kind::SomeFailures, "some_failures"),
    (Kind::EarlierFailures, "earlier_failures"),
    (Kind::UnservedModel, "unserved_model"),
    (Kind::DiskSpace, "disk_space"),
    (Kind::Detour, "detour"),
    (Kind::Distance, "distance"),
    (Kind::NameServer, "name_server"),
    (Kind::Tolerance, "tolerance"),
    (Kind::Attachment, "attachment"),
    (Kind::Expiry, "expiry"),
    (Kind::Setting, "setting"),
];

impl Kind {
    /// All kinds that this build knows.
    pub fn all() -> impl Iterator<Item = Self> {
        NAMES.iter().map(|(kind, _)| kind.clone())
    }

    /// The kind with this name.
    pub fn named(name: &str) -> Self {
        let known = NAMES.iter().find(|(_, known)| *known == name);
        known.map_or_else(|| Self::Other(name.to_owned()), |(kind, _)| kind.clone())
    }

    /// Its name in messages, JSON and metrics.
    pub fn name(&self) -> &str {
        if let Self::Other(name) = self {
            return name;
        }
        let known = NAMES.iter().find(|(kind, _)| kind == self);
        known.map_or("", |(_, name)| name)
    }
}

impl From<Kind> for String {
    fn from(kind: Kind) -> Self {
        kind.name().to_owned()
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
