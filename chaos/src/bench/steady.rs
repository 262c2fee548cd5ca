//! Counts the Raft leader changes of a benchmark cluster while no fault is injected. There should be none, idle or under load.

use super::load::{self, Client, Writer};
use crate::cluster::NODES;
use crate::cluster::directory::Version;
use crate::cluster::pontoon::Pontoon;
use crate::error::Error;
use pontoon_net::clock;
use serde::Serialize;
use std::time::Duration;

/// The leader changes in a span of time.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Changes {
    /// Length of the span.
    pub minutes: u64,
    /// Number of clients that opened and ended sessions meanwhile.
    pub clients: usize,
    /// Number of sessions that they opened and ended.
    pub writes: usize,
    /// Number of new terms of the directory and the catalog.
    pub changes: u64,
}

/// Counts leader changes during `span`. Each session is ended immediately, so that the directory stays small.
pub(super) async fn count_changes(
    cluster: &mut Pontoon,
    version: Version,
    span: Duration,
    clients: usize,
) -> Result<Changes, Error> {
    let before = cluster.wait_until_healthy().await?;
    let mut writers = Vec::new();
    for number in 0..clients {
        let mut nodes = Vec::new();
        for node in 0..NODES {
            nodes.push(Writer::Pontoon(cluster.directory(node).await?, version));
        }
        writers.push(Client::new(nodes, number).ending_sessions());
    }
    let from = clock::now();
    let (_, seen) = load::closed_loop(writers, from, from + span).await?;
    tokio::time::sleep_until(from + span).await;
    if let Some(error) = &seen.error {
        eprintln!("{} writes failed: {error}", seen.errors);
    }
    let after = cluster.wait_until_healthy().await?;
    let terms = |one: u64, next: u64| next.saturating_sub(one);
    Ok(Changes {
        minutes: span.as_secs() / 60,
        clients,
        writes: seen.latencies_us.len(),
        changes: terms(before.term, after.term) + terms(before.catalog_term, after.catalog_term),
    })
}
