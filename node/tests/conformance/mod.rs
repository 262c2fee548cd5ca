//! Conformance: the contract's client rows, as a client sees them, against real processes.
//!
//! [`table`] has the rows, a module per section has their checks, [`worker`] is what stands behind the
//! target, [`mutant`] breaks rows on purpose and [`mutants`] sees to it that the checks notice. `docs/internals/conformance.md`
//! says how to ask another address.

mod caller;
mod clients;
mod clients_h1;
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
