//! The result of a catalog command.

use pontoon_proto::id::{KeyId, NodeId, RegionId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command was applied, or there was nothing to change.
    Done,
    /// The id, name or hash is in use by another record, which the message names.
    Conflict(String),
    /// A referenced record does not exist. The message names it.
    NotFound(String),
    /// A value is out of range. The message names it and the valid range.
    Invalid(String),
    /// `PutNode` had an older boot epoch, data epoch or data directory than the stored record.
    Stale,
    /// The node was admitted.
    Admitted {
        /// Its number.
        node: NodeId,
        /// Its data epoch.
        data_epoch: u32,
    },
    /// The command is not allowed in the current state. The message has the reason and the remedy.
    Refused(String),
    /// `PutNode` names a node that was removed. The message has the remedy.
    Removed(String),
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Done => f.write_str("done"),
            Reply::Stale => f.write_str("the catalog has a newer record of this node"),
            Reply::Admitted { node, .. } => write!(f, "admitted as node {node}"),
            Reply::Conflict(text)
            | Reply::NotFound(text)
            | Reply::Invalid(text)
            | Reply::Refused(text)
            | Reply::Removed(text) => f.write_str(text),
        }
    }
}

/// A hint that something changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A region was created, and its voters should start its directory.
    RegionAdded(RegionId),
    /// A node was added, or its record changed.
    NodeChanged(NodeId),
    /// A key was revoked.
    KeyRevoked(KeyId),
    /// A region's setting or generation changed.
    RegionChanged(RegionId),
}
