//! Versions without sessions: [`calls`] serves them to the nodes that [`callers`] knows, and [`credits`] decides how many calls
//! each node may begin.

pub(crate) mod callers;
pub(crate) mod calls;
pub(crate) mod credits;
