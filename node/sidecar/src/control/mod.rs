//! The control streams to nodes.
//!
//! [`attach`] keeps them open to the nodes that [`selector`] chooses, and [`stream`] runs one of them, on which it reports the
//! worker's [`status`]. [`contact`] has their shared state, and [`outage`] logs the loss of all of them. [`quorum`] decides when
//! this sidecar confirms sessions itself, and [`survey`] asks other regions for theirs. [`known_nodes`] remembers the nodes across restarts.

pub(crate) mod attach;
pub(crate) mod contact;
pub(crate) mod doubts;
pub(crate) mod fresh_starts;
pub(crate) mod known_nodes;
pub(crate) mod outage;
pub(crate) mod quorum;
pub(crate) mod selector;
pub(crate) mod status;
pub(crate) mod stream;
mod survey;
pub(crate) mod trial_hello;
