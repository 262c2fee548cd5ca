//! Selects the function of a call.

pub(crate) mod admit;
pub(crate) mod allow;
pub(crate) mod browser;
pub(crate) mod chosen;
pub(crate) mod function;
pub(crate) mod function_name;
pub(crate) mod host;
pub(crate) mod interface;
