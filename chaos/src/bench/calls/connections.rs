//! Part of `bench calls`: measures the rate and cost of short connections, and evaluates their goals. Each client connects,
//! makes one call and closes, in a loop.

use super::load::{self, Caller, Endpoint, WARM};
use super::systems::{Route, System};
use super::{Options, in_turns};
use crate::bench::numbers::median;
use crate::bench::report::Goal;
use crate::error::Error;
use futures::future::try_join_all;
use pontoon_net::clock;
use serde::Serialize;
use std::time::Duration;

/// Numbers of concurrent clients.
const AT_ONCE: [u32; 2] = [1, 8];

/// The results for calls that each use a new connection.
#[derive(Clone, Debug, Serialize)]
pub struct Connections {
    /// The name of the system between client and worker.
    pub system: &'static str,
    /// Number of clients.
    pub at_once: u32,
    /// Number of completed calls per second.
    pub per_second: f64,
    /// CPU time of all processes between client and worker, for each connection.
    pub cpu_us: f64,
    /// Number of entries in the directory's log for each connection.
    pub entries: f64,
}

/// Makes calls for a span, and returns their number.
async fn run(endpoint: &Endpoint, at_once: u32, span: Duration) -> Result<u32, Error> {
    let message = load::message(16);
    let until = clock::now() + span;
    let each = (0..at_once).map(|_| async {
        let mut calls = 0;
        while clock::now() < until {
            Caller::connect(endpoint).await?.call(&message).await?;
            calls += 1;
        }
        Ok::<u32, Error>(calls)
    });
    Ok(try_join_all(each).await?.into_iter().sum())
}

/// Measures the connection rate of each system, and the cost per connection.
pub(super) async fn measure(
    options: &Options,
    systems: &[System],
) -> Result<Vec<Connections>, Error> {
    let span = Duration::from_millis(options.span_ms);
    let compared = |system: &&System| {
        !matches!(
            system.route,
            Route::Chain | Route::Other(_) | Route::PontoonRelayed
        )
    };
    let systems: Vec<&System> = systems.iter().filter(compared).collect();
    eprintln!("connections");
    let mut rows = Vec::new();
    for at_once in AT_ONCE {
        let once = async |system: &System| {
            // A session's cost depends on the node's role, and a new cluster changes its leader within the first rounds.
            system.set_entry_role(options.call_leader).await?;
            run(&system.endpoint, at_once, WARM).await?;
            let entries = system.log_entries().await?;
            let before = system.cpu_us();
            let calls = f64::from(run(&system.endpoint, at_once, span).await?);
            let cpu_us = system.cpu_us() - before;
            let entries = (system.log_entries().await? - entries) as f64;
            Ok((calls, cpu_us / calls, entries / calls))
        };
        let seen = in_turns(options.rounds, &systems, once).await?;
        rows.extend(systems.iter().zip(seen).map(|(system, seen)| Connections {
            system: system.name,
            at_once,
            per_second: median(seen.iter().map(|one| one.0)) / span.as_secs_f64(),
            cpu_us: median(seen.iter().map(|one| one.1)),
            entries: median(seen.iter().map(|one| one.2)),
        }));
    }
    Ok(rows)
}

/// The goals for which both compared systems were measured.
pub(super) fn goals(rows: &[Connections]) -> Vec<Goal> {
    let mut goals = Vec::new();
    for direct in rows.iter().filter(|row| row.system == "direct") {
        let at_once = direct.at_once;
        let find = |system| {
            let mut rows = rows.iter();
            rows.find(|row| (row.system, row.at_once) == (system, at_once))
        };
        let rate = |row: &Connections, with, least| {
            let what = format!("connections/s {with} a session / direct, concurrency {at_once}");
            Goal::at_least(
                "connections",
                what,
                row.per_second / direct.per_second,
                least,
            )
        };
        if let Some(row) = find("pontoon") {
            goals.extend([rate(row, "with", 0.17), rate(row, "with", 0.3).aim()]);
            let what = format!("CPU ms of node and sidecar per session, concurrency {at_once}");
            goals.push(Goal::at_most("open", what, row.cpu_us / 1e3, 2.0));
            // The extra 0.1 allows for ticks, and for each `Leave` that no `Open` followed within 5 ms.
            let what = format!("log entries per session, concurrency {at_once}");
            goals.push(Goal::at_most("open", what, row.entries, 1.1));
        }
        goals.extend(find("pontoon, stateless").map(|row| rate(row, "without", 0.4)));
    }
    goals
}
