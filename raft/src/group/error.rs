//! The errors of a group.

use crate::store::StoreError;
use pontoon_proto::id::GroupId;
use std::io;

/// Nothing was read: no leader, no quorum, or a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the group is unavailable")]
pub struct Unavailable;

/// Why a proposal has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Surely nothing was proposed.
    #[error("the group is unavailable")]
    Unavailable,
    /// It may have been applied, or may yet be.
    #[error("the outcome of the proposal is unknown")]
    Unknown,
}

/// Why a group did not start.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// Its log.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Its files.
    #[error("{group} can't start: {source}")]
    Files {
        /// Which group.
        group: GroupId,
        /// What went wrong.
        source: io::Error,
    },
    /// The catalog speaks of an incarnation before the one that this folder has.
    #[error(
        "{group} is waiting for the catalog to catch up: this data directory has a newer generation of the group"
    )]
    Superseded {
        /// Which group.
        group: GroupId,
    },
    /// Its log was damaged too often.
    #[error(
        "the log of {group} was damaged 255 times on this disk: replace the disk, and start this node with an empty \
         data directory"
    )]
    WornOut {
        /// Which group.
        group: GroupId,
    },
    /// Consensus.
    #[error("{group} can't start: {why}")]
    Consensus {
        /// Which group.
        group: GroupId,
        /// What the library said.
        why: String,
    },
}
