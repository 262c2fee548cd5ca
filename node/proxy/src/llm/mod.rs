//! Everything that the proxy knows about the APIs of LLM servers. Pure, and independent of the proxy's other modules.
//!
//! The [`table`] has a row for each endpoint. A [`route`] is the row of one request, and [`management`] recognizes the owner's routes
//! in any spelling. [`fields`] reads a request's model, its stored [`object`] and its [`prompt`]. [`lists`], [`progress`],
//! [`events`] and [`tokens`] read responses.

pub(crate) mod changes;
pub(crate) mod events;
pub(crate) mod fields;
pub(crate) mod lists;
mod management;
mod multipart;
mod nesting;
pub(crate) mod object;
pub(crate) mod prefix;
pub(crate) mod progress;
mod prompt;
pub(crate) mod route;
pub(crate) mod table;
pub(crate) mod tokens;
