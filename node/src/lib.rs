//! One node of Pontoon, and everything that is started with the `pontoon` command.
//!
//! The way of a call is in the package `proxy`, the process beside a worker in `sidecar`, the operators' verbs in `ctl`;
//! all of them stand on `net`. Here they become a program: [`cli`] reads the command;
//! [`config`] is what a node is told, [`boot`] starts one. [`admin`] is what operators ask of it, [`ops`] what probes
//! do, [`dns`] what resolvers do. [`waits`] tells whoever starts workers that they are missing. [`dev`] runs a whole cluster on
//! one machine, with the function in [`demo`].

pub mod admin;
pub mod boot;
pub mod cli;
pub mod config;
pub mod demo;
pub mod dev;
pub mod dns;
pub mod ops;
mod spelling;
mod stdout;
mod version;
pub mod waits;
