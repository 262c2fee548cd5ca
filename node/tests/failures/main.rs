//! Nodes, regions and links that fail, and clusters that change under load.
//!
//! Each test has a cluster of its own and the machine to itself ([`support::turn`]). [`losses`] are of single processes,
//! [`survival`] is about pauses and whole regions, [`outage`] about a directory without its quorum, [`recovery`] about a
//! catalog that lost most of its voters, [`relays`] about nodes that a sidecar can't reach, [`routes`] about the way
//! that it chooses, [`dns`] about who finds a region, [`membership`] and [`drain`] about nodes that come and go, [`leaks`] about
//! what is left.

#![allow(dead_code, reason = "each binary uses its own part of the tools")]
#![allow(unreachable_pub, reason = "a module tree inside a test binary")]

#[path = "../support/mod.rs"]
mod support;

mod dns;
mod drain;
mod leaks;
mod losses;
mod membership;
mod outage;
mod recorder;
mod recovery;
mod relays;
mod routes;
mod survival;
