//! Part of `bench calls`: measures a server's memory per client connection, before and after its first call, and evaluates the
//! goals for it.

use super::Options;
use super::load;
use super::systems::{Launcher, Route};
use crate::bench::report::Goal;
use crate::error::Error;
use serde::Serialize;
use std::time::Duration;

/// The name of the worker in the results, if clients connect directly to it.
const BARE: &str = "bare h2 server";

/// Memory per connection.
#[derive(Clone, Debug, Serialize)]
pub struct Memory {
    /// The name of the system that holds the connections.
    pub system: &'static str,
    /// Number of connections.
    pub connections: u32,
    /// KiB per connection before its first call.
    pub idle_kib: f64,
    /// KiB per connection after one call; with Pontoon, that includes a session and a tunnel.
    pub called_kib: f64,
}

/// Measures each system and connection count once, in new processes: reuse of freed memory would hide the growth.
pub(super) async fn measure(options: &Options, launcher: &Launcher) -> Result<Vec<Memory>, Error> {
    let routes = [
        Route::Direct,
        Route::Pontoon,
        Route::PontoonTls,
        Route::PontoonStateless,
    ]
    .into_iter();
    let all = routes.flat_map(|route| options.idle.iter().map(move |idle| (route, *idle)));
    let mut rows = Vec::new();
    for (route, connections) in all {
        eprintln!("memory: {}, {connections} connections", route.name());
        if launcher.has_room(route, connections) {
            rows.push(once(launcher, route, connections).await?);
        }
    }
    Ok(rows)
}

async fn once(launcher: &Launcher, route: Route, connections: u32) -> Result<Memory, Error> {
    let system = launcher.start(route).await?;
    let settled = async || {
        tokio::time::sleep(Duration::from_secs(2)).await;
        system.memory() as f64 / 1024.0 / f64::from(connections)
    };
    let before = settled().await;
    let mut callers = system.connect(connections as usize).await?;
    let idle_kib = settled().await - before;
    let message = load::message(16);
    for caller in &mut callers {
        caller.call(&message).await?;
    }
    Ok(Memory {
        system: match route {
            Route::Direct => BARE,
            route => route.name(),
        },
        connections,
        idle_kib,
        called_kib: settled().await - before,
    })
}

/// The goals, at the first number of connections.
pub(super) fn goals(rows: &[Memory]) -> Vec<Goal> {
    let find = |name: &str| rows.iter().find(|row| row.system == name);
    let (Some(ours), Some(tls), Some(bare)) = (find("pontoon"), find("pontoon, TLS"), find(BARE))
    else {
        return Vec::new();
    };
    let of_bare = |which: &str, kib: f64, most| {
        let what = format!("memory, {which} connection / idle connection of a bare server");
        Goal::at_most("memory", what, kib / bare.idle_kib, most)
    };
    vec![
        of_bare("idle", ours.idle_kib, 1.15),
        of_bare("session", ours.called_kib, 2.5),
        Goal::at_most("memory", "KiB, idle", ours.idle_kib, 8.0).aim(),
        Goal::at_most(
            "memory",
            "KiB, with session and tunnel",
            ours.called_kib,
            32.0,
        )
        .aim(),
        Goal::at_most(
            "memory",
            "KiB, with session and tunnel, TLS",
            tls.called_kib,
            80.0,
        )
        .aim(),
    ]
}
