//! Detects elections during a run, by the terms in the nodes' metrics.

use crate::history::{Election, Recorder};
use crate::net;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Interval at which the metrics are polled.
const EVERY: Duration = Duration::from_secs(1);

/// The prefix of the metric lines with terms.
const SERIES: &str = "pontoon_group_term{group=\"";

/// Watches until it is stopped or dropped.
#[derive(Debug)]
pub struct ElectionWatch {
    seen: Arc<Mutex<Vec<Election>>>,
    _task: JoinSet<()>,
}

impl ElectionWatch {
    /// Starts to watch the nodes with these ops addresses.
    pub fn start(nodes: Vec<SocketAddr>, record: &Recorder) -> Self {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let found = Arc::clone(&seen);
        let record = record.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut terms: BTreeMap<String, u64> = BTreeMap::new();
            loop {
                for node in &nodes {
                    let page = net::get(*node, "/metrics").await.unwrap_or_default();
                    for (group, term) in page.lines().filter_map(term) {
                        // Terms from before the first poll are not counted.
                        let known = terms.entry(group.clone()).or_insert(term);
                        if term > *known {
                            *known = term;
                            let at = record.now();
                            let mut found = found.lock();
                            found.push(Election { at, group, term });
                        }
                    }
                }
                tokio::time::sleep(EVERY).await;
            }
        });
        Self { seen, _task: task }
    }

    /// Stops, and returns the elections.
    pub fn stop(self) -> Vec<Election> {
        std::mem::take(&mut self.seen.lock())
    }
}

/// Parses a line with the term of a group.
fn term(line: &str) -> Option<(String, u64)> {
    let (group, value) = line.strip_prefix(SERIES)?.split_once("\"} ")?;
    Some((group.to_owned(), value.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_read_from_a_page_of_metrics() {
        let line = "pontoon_group_term{group=\"us-east\"} 12";
        assert_eq!(term(line), Some(("us-east".to_owned(), 12)));
        assert_eq!(term("# HELP pontoon_group_term Raft's term."), None);
    }
}
