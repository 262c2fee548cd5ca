//! The operators' command line: `pontoon <noun> <verb>`, a client of the admin API.
//!
//! `nouns`, `catalog` and `args` have the arguments of all commands, and `values` reads them. [`verbs`] runs them, with
//! [`members`] for nodes, regions and the cluster, `limits` for limits, `routes` for weights, regions and sharing, `entities`
//! for other names and deletion, `trust` for who speaks for tenants, `export` and `import` for files of the catalog, `context`
//! for the names of clusters, `workers` for workers, `links` for links, and `debug` for reports of problems. `format` keeps restrictions from
//! nodes that would ignore them, and `unchanged` reports withdrawals that change nothing. `target` says which cluster is meant, `client` connects and
//! explains errors, `watch` repeats lists, `explain` tells what became of a session, [`findings`] judges what is wrong with a
//! cluster, also for the nodes' console, `table` formats records, `aside` writes files, and [`exit`] has the exit codes.
//! [`cert`] is `pontoon cert`, which needs no cluster. [`init`] sets up a cluster and backs it up, `publish` a function, and `ensure` creates
//! what does not exist yet. `policy` has the settings of a version, [`apply`] handles catalog files, and `pages` reads long lists.

pub mod apply;
mod args;
pub mod aside;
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
pub mod findings;
mod format;
mod health;
mod import;
pub mod init;
mod limits;
mod links;
pub mod members;
mod names;
mod nouns;
mod pages;
mod policy;
mod publish;
mod reply;
mod routes;
mod sessions;
mod table;
mod target;
mod trust;
mod unchanged;
mod values;
pub mod verbs;
mod version_flags;
mod watch;
mod workers;

pub use ensure::derived_id;
pub use import::EXPORT_MAX;
pub use nouns::{NodeVerb, Noun};
pub use publish::GRACE as PUBLISHED_GRACE;
pub use values::duration;
