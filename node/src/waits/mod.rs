//! Who waits for a free slot. `/metrics` shows it, and a webhook tells it to whoever starts workers.
//!
//! The webhook's messages come from the node that leads the catalog, so there is one sender. [`plan`] says when a message is
//! due, [`message`] what it says.

mod message;
mod plan;

pub use message::Secrets;

use crate::ops::overview::VersionFacts;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use message::Message;
use parking_lot::Mutex;
use plan::Plan;
use pontoon_net::clock;
use pontoon_net::outside::Outside;
use pontoon_proto::id::VersionId;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::wakes;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the queues are looked at. No version has more messages than that.
const EVERY: Duration = Duration::from_secs(1);

/// How long a receiver may take. A slow one gets fewer messages.
const WITHIN: Duration = Duration::from_secs(10);

/// Maximum number of messages under way. The versions beyond wait for the next look.
const SENT_AT_ONCE: usize = 32;

/// Since when somebody waits for a version without a break, as far as this node has looked.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Mutex<BTreeMap<VersionId, Instant>>>);

impl Waits {
    /// Notes who waits now, and writes into each version's facts for how long somebody has.
    pub fn note(&self, versions: &mut [VersionFacts]) {
        let now = clock::now();
        let mut known = self.0.lock();
        let waiting = versions.iter_mut().filter(|version| version.waiting > 0);
        let waiting = waiting.map(|version| {
            let since = known.get(&version.version).copied().unwrap_or(now);
            version.waited = now.saturating_duration_since(since);
            (version.version, since)
        });
        let waiting = waiting.collect();
        *known = waiting;
    }
}

/// Where the messages go.
#[derive(Clone, Debug)]
pub struct Webhook {
    /// The URL. `{function_id}` and `{function_version_id}` in it stand for those of the message.
    pub url: String,
    /// The file with the secrets that sign them.
    pub secret_file: PathBuf,
    /// Whether the URL may be in clear text beyond loopback.
    pub clear_text: bool,
}

impl Webhook {
    /// Where the messages of this version go.
    ///
    /// # Errors
    ///
    /// When the URL can't be used.
    pub fn receiver(&self, function: &str, version: &str) -> Result<Outside, String> {
        let url = self.url.replace("{function_id}", function);
        let url = url.replace("{function_version_id}", version);
        Outside::parse(&url, self.clear_text)
    }

    /// Sends what is due, for as long as the process lives.
    pub async fn run(self, cluster: Cluster, versions: impl Fn() -> Vec<VersionFacts>) {
        let mut plan = Plan::default();
        let mut sent = FuturesUnordered::new();
        let mut looks = wakes::ticks(EVERY);
        loop {
            tokio::select! {
                Some((version, outcome)) = sent.next() => {
                    let outcome: Result<(), String> = outcome;
                    if let Err(why) = &outcome && plan.is_first_failure(version) {
                        tracing::warn!(%version, why, "cannot notify the webhook of calls waiting for this version; retrying");
                    }
                    plan.sent(version, outcome.is_ok(), clock::now());
                }
                _ = looks.tick() => {
                    if !cluster.catalog().leads() {
                        plan = Plan::default();
                        continue;
                    }
                    let room = SENT_AT_ONCE - sent.len().min(SENT_AT_ONCE);
                    for facts in plan.due(&versions(), clock::now(), room) {
                        sent.push(self.send(facts));
                    }
                }
            }
        }
    }

    async fn send(&self, facts: VersionFacts) -> (VersionId, Result<(), String>) {
        let sending = async {
            let secrets = Secrets::read(&self.secret_file)?;
            let message = Message::new(&facts, clock::unix_seconds());
            let (function, version) = (facts.function.to_string(), facts.version.to_string());
            let receiver = self.receiver(&function, &version)?;
            let (headers, body) = message.signed(&secrets);
            receiver.post(&headers, body, WITHIN).await
        };
        (facts.version, sending.await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::FunctionId;

    #[tokio::test(start_paused = true)]
    async fn a_wait_lasts_for_as_long_as_somebody_waits() {
        let waits = Waits::default();
        let look = |waiting| {
            let mut versions = [VersionFacts {
                function: FunctionId::from_random([1; 16]),
                version: VersionId::from_random([2; 16]),
                waiting,
                waited: Duration::ZERO,
                slots_free: 0,
            }];
            waits.note(&mut versions);
            versions[0].waited
        };
        assert_eq!(look(3), Duration::ZERO);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(look(1), Duration::from_secs(5));
        assert_eq!(look(0), Duration::ZERO);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(look(1), Duration::ZERO);
    }
}
