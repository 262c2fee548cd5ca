//! Admin commands, cluster membership, and the ops and client listeners, on simulated time.
//!
//! * Membership: [`bootstrap`], [`admission`], [`data_directory`], [`membership`], [`join_token`].
//! * The catalog: [`catalog`], [`settings`], [`limits`], [`backup`], [`acme`].
//! * Observability: [`lists`], [`health`], [`explain`], [`console`], [`metrics`], [`webhook`].
//! * Listeners: [`listener`], [`sidecar_errors`].
//!
//! `node/tests/operations` has the tests that need real processes, TLS or third-party programs.

mod acme;
mod addresses;
mod admission;
mod backup;
mod bootstrap;
mod catalog;
mod console;
mod data_directory;
mod events;
mod explain;
mod health;
mod join_token;
mod limits;
mod listener;
mod lists;
mod membership;
mod metrics;
mod settings;
mod sidecar_errors;
mod support;
mod upgrade;
mod webhook;
