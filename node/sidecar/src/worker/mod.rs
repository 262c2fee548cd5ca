//! The worker beside this sidecar.
//!
//! [`target`] connects to it, and [`protocol`] detects whether it supports HTTP/2. [`health`], [`listener`], [`processes`] and
//! [`remote`] detect that it has died or restarted. [`child`] runs it below a [`supervisor`] if the sidecar is given its command.
//! [`drain_hook`] notifies it of drains.

pub(crate) mod child;
pub(crate) mod drain_hook;
pub mod health;
pub(crate) mod http;
pub(crate) mod listener;
pub(crate) mod processes;
pub(crate) mod protocol;
pub(crate) mod remote;
pub(crate) mod supervisor;
pub mod target;
