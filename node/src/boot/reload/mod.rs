//! Replaces a node's process without ending its streams. `docs/internals/reload.md` has the design.
//!
//! In the old process, [`request`] handles the command, and has [`launch`] start a successor. [`mod@release`] gives up the node, and
//! [`retirement`] hands it over and serves the remaining connections. [`predecessor`] is the successor's end of that. The first process stays as
//! the [`parent`].

mod launch;
pub(super) mod parent;
mod predecessor;
pub(super) mod records;
mod release;
mod request;
mod retirement;

pub(super) use predecessor::{Inheritance, Predecessor};
pub(super) use release::release;
pub(super) use request::serve;
pub use retirement::Retiring;

use super::binary::Binary;
use super::options::Options;
use parent::ParentLink;
use pontoon_proto::reload as pb;

/// The facts about a process that its successor needs.
pub(super) struct Lineage {
    pub(super) options: Options,
    /// The settings with which it has started.
    pub(super) settings: pb::Settings,
    pub(super) binary: Binary,
    pub(super) parent: ParentLink,
}

/// The number of this build's release. Consecutive releases have consecutive numbers.
fn release_number() -> u32 {
    const {
        assert!(
            matches!(env!("CARGO_PKG_VERSION_MAJOR").as_bytes(), b"0"),
            "continue the numbers of the releases before 1.0"
        )
    };
    env!("CARGO_PKG_VERSION_MINOR").parse().unwrap_or_default()
}

/// Whether the processes of two releases understand each other.
fn are_consecutive(one: u32, other: u32) -> bool {
    one.abs_diff(other) <= 1
}
