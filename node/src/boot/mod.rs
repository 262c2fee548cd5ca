//! Starts and stops a node. `command` loads the configuration by its `options`, and `node` is the sequence from there to the exit.
//!
//! `listeners` binds the ports before anything is opened, so that a wrong configuration damages nothing. `joining` gives a new
//! data directory its number, `wiring` connects the `parts`, `registration` maintains the catalog's record of this node, and
//! `addresses` finds initial members that have moved. `facts` is the data of the ops port. `drain` ends the node's work, for
//! one of the reasons in `exit` and `lost_disk`. `lost_sessions` recovers the directory of a cluster's only node, and [`recovery`]
//! is a command for a stopped node. `isolation` and `absences` decide when clients should use another region, and `freshness` and
//! `old_format` when this node must reject them. `upgrade` keeps a rollback possible.
//!
//! `reload` replaces the process with the installed `binary`. The new one serves the `retired` ones, and counts `stops` once.

mod absences;
mod addresses;
mod binary;
mod budgets;
mod client_probes;
mod clients;
mod command;
mod diagnosis;
mod dns;
mod drain;
mod error;
mod exit;
mod facts;
mod freshness;
mod gossip;
mod isolation;
mod joining;
mod key_uses;
mod listeners;
mod lost_disk;
mod lost_sessions;
mod memory;
mod node;
mod old_format;
mod options;
mod parts;
pub mod recovery;
mod registration;
mod reload;
mod removal;
mod replicas;
mod resources;
mod retired;
mod revocations;
mod stops;
mod upgrade;
mod warnings;
mod wiring;

pub use command::run;
pub use error::Error;
pub use node::{StartGroups, serve};
pub use options::Options;
pub use reload::Retiring;
pub use reload::parent::resume as run_parent;
