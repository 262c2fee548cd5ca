//! Finds the destination of a call.
//!
//! [`function`] selects the function by a header, the [`host`] or the [`model`] in a [`buffer`]ed body, and [`admit`] its versions.
//! For OpenAI's API, the request's [`content`] [`narrow`]s them to the workers that have [`listed`] its model, or to the [`holder`]
//! of its stored object, and its [`prompt`] identifies its conversation. A [`survey`] asks the workers for their current lists.
//! [`wanted`] decides which session is meant, and [`locate`] finds or opens it, unless the call is [`stateless`].
//! A [`keepalive`] keeps it for a client that makes no calls.

pub(super) mod admit;
pub(super) mod allow;
pub(super) mod browser;
pub(super) mod buffer;
pub(super) mod buffer_budget;
mod chosen;
pub(super) mod content;
pub(super) mod function;
pub(super) mod function_name;
pub(super) mod holder;
pub(super) mod host;
mod inactive;
pub(super) mod interface;
pub(super) mod keepalive;
pub(super) mod listed;
pub(super) mod locate;
pub(super) mod management;
pub(super) mod model;
pub(super) mod multipart;
pub(super) mod named;
pub(super) mod narrow;
pub(super) mod openai_path;
mod prompt;
pub(super) mod stateless;
mod survey;
pub(super) mod wanted;
