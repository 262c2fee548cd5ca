//! The errors of the Raft log store. Their messages include the remedy.

use crate::codec::{Corrupt, VERSION};
use pontoon_proto::id::GroupId;
use std::io;

/// The reason why a log can't be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The engine failed.
    #[error("the log engine failed: {0}")]
    Engine(#[source] io::Error),
    /// The log has lost durable data, or has a corrupt record. This replica must not vote.
    #[error(
        "the log of {group} is damaged at index {index}: {why}; this replica does not vote until it \
         has been wiped and has joined again as a new member"
    )]
    Damaged {
        /// The log's group.
        group: GroupId,
        /// The index of the damage.
        index: u64,
        /// A description of the damage.
        why: String,
    },
    /// The records are intact, but in a newer format. Nothing was changed, and nothing may be wiped.
    #[error(
        "{what} was written by a newer build (record format {version}, this build knows \
         {VERSION}): start that build or a newer one; nothing was changed"
    )]
    Future {
        /// The log or file.
        what: String,
        /// Its format.
        version: u8,
    },
    /// One of the store's files was not written by this program.
    #[error(
        "{path} was not written by this program: move it elsewhere, or give this node another data directory; nothing \
         was changed"
    )]
    Foreign {
        /// The file.
        path: String,
    },
    /// The storage thread has stopped.
    #[error("the storage thread has stopped")]
    Stopped,
}

impl StoreError {
    /// The error for an invalid record at an index.
    pub(super) fn of_record(group: GroupId, index: u64, what: &str, why: Corrupt) -> StoreError {
        match why {
            Corrupt::Version(version) if version > VERSION => StoreError::Future {
                what: format!("{what} of the log of {group}"),
                version,
            },
            why => StoreError::Damaged {
                group,
                index,
                why: format!("{what} is invalid: {why}"),
            },
        }
    }

    /// Classifies an engine's error from reading a log.
    pub(super) fn of_engine(group: GroupId, index: u64, error: io::Error) -> StoreError {
        if is_damage(&error) {
            StoreError::Damaged {
                group,
                index,
                why: format!("the log engine can't read it: {error}"),
            }
        } else {
            StoreError::Engine(error)
        }
    }
}

/// Whether an engine's error means that the stored data is damaged.
pub(super) fn is_damage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
    )
}
