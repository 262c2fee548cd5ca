//! The scripted tests of whole clusters in the deterministic simulation. They are one binary, because each binary links the
//! whole node.

#![allow(unreachable_pub, reason = "a module tree inside a test binary")]

mod admin;
mod calls;
mod failures;
mod lost_responses;
mod regressions;
mod replay;
mod slow_disk;
mod twin;
mod workers;
