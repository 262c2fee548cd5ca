//! The operators' command line: `pontoon <noun> <verb>`, a client of the admin API.
//!
//! Arguments: `nouns`, `catalog`, `args` and `version_flags` define them, and `values` parses their values.
//!
//! Commands: [`verbs`] dispatches them. [`members`] has those for nodes, regions and the cluster, `routes` those for weights,
//! regions and sharing, `entities` those that suspend, rename and delete, and `policy` those for a version's settings.
//! `apply` handles catalog files, [`init`] sets up and backs up a cluster, and [`cert`] issues certificates without a
//! cluster. The other command modules are named after their commands.
//!
//! Connections: `target` selects the cluster, `client` connects and explains errors, `pages` reads long lists, `names` resolves
//! names to ids, and `ensure` creates missing records.
//!
//! Output: `table` formats records, `watch` repeats lists, `file_io` reads and writes files, and [`exit`] has the exit codes.
//! `unchanged` warns if withdrawing access changed nothing.

#![cfg_attr(windows, allow(dead_code, reason = "`init` is left out"))]

mod apply;
mod args;
mod calls;
mod catalog;
pub mod cert;
mod client;
mod context;
mod debug;
mod ensure;
mod entities;
pub mod exit;
mod explain;
mod export;
mod file_io;
mod health;
mod import;
pub mod init;
mod limits;
mod links;
mod local;
pub mod members;
mod names;
mod nouns;
mod pages;
mod policy;
mod powershell;
mod public_routes;
mod publish;
#[cfg(unix)]
mod reload;
mod renew;
mod reply;
mod routes;
mod sessions;
mod status;
mod table;
mod target;
mod trust;
mod unchanged;
mod usage;
mod values;
pub mod verbs;
mod version_flags;
mod watch;
mod worker_token;
mod workers;

pub use nouns::{NodeVerb, Noun};
