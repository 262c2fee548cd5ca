//! Narrows a call to the workers that have its model or object.

pub(crate) mod holder;
pub(crate) mod list;
pub(crate) mod narrow;
pub(crate) mod resolve;
pub(crate) mod survey;
