//! The tunnels between nodes and the worker.
//!
//! [`orders`] handles a node's request for one. [`dial`] opens it over one of the [`routes`], and resumes it if its
//! link fails. [`links`] has the state of all links, and [`idle`] serves those without a tunnel. [`readiness`] detects
//! that dials no longer work.
//!
//! [`slots`] limits a slot to one session, [`handover`] makes the next one wait, and [`attempts`] and [`pipelined`]
//! decide which calls may be retried.

pub(crate) mod attempts;
pub(crate) mod dial;
pub(crate) mod handover;
pub(crate) mod idle;
pub(crate) mod in_use;
pub(crate) mod links;
pub(crate) mod occupancy;
pub(crate) mod on_end;
pub(crate) mod orders;
pub(crate) mod pipelined;
pub(crate) mod readiness;
mod restore;
pub(crate) mod routes;
pub(crate) mod slots;
