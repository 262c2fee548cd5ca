//! Pontoon's replicated state machines and their record format. Nothing here does I/O; `pontoon-raft` stores and replicates them.
//!
//! [`machine`] is the state machine trait, [`directory`] and [`catalog`] are its two implementations, and [`maps`] their
//! collections. [`placement`] selects voters, and [`tolerance`] predicts the failures that they tolerate. [`member`] has the Raft
//! member ids, [`record`] the optional fields of records, [`codec`] the record format, and `format` the first stored format of each feature.
//!
//! The maps make this code slow to optimize, so as a separate package it can stay unoptimized in debug builds.

pub mod catalog;
pub mod codec;
pub mod directory;
mod format;
#[cfg(test)]
mod golden;
pub mod machine;
pub mod maps;
pub mod member;
pub mod placement;
pub mod record;
pub mod tolerance;
