//! Stateless versions, which have no sessions. [`calls`] serves their calls, [`callers`] has the state of each calling
//! node, and [`credits`] decides how many calls each node may start.

pub(crate) mod callers;
pub(crate) mod calls;
pub(crate) mod credits;
