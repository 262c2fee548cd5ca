//! The conformance suite: checks real processes against the client requirements ("rows") of `docs/reference/contract.md`
//! and of the pages that `docs/internals/rules.md` lists.
//!
//! [`table`] lists the rows, and each section's module has their checks. [`worker`] is the echo worker behind the target.
//! [`mutant`] violates rows on purpose, and [`mutants`] verifies that the checks detect that. `docs/internals/conformance.md`
//! explains how to test another deployment.

mod caller;
mod clients;
mod clients_h1;
mod connect;
mod contract;
mod memory;
mod mutant;
mod mutants;
mod program;
mod table;
mod target;
mod wire;
mod worker;

mod answers;
mod cors;
mod faults;
mod floods;
mod forwarding;
mod health;
mod http1;
mod ids;
mod keys;
mod listener;
mod pressure;
mod sessions;
mod websocket;
