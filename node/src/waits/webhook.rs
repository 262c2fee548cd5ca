//! Sends the webhook's messages, and those about waiting calls as they become due.

use super::deliveries::{Deliveries, Stream};
use super::message::{Message, Secrets};
use super::plan::Plan;
use crate::ops::overview::VersionFacts;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pontoon_net::clock;
use pontoon_net::external::ExternalServer;
use pontoon_proto::peer::session_event::Kind;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::wakes;
use std::path::PathBuf;
use std::time::Duration;

/// How often the queues are checked, and so the minimum interval between messages for one version.
const EVERY: Duration = Duration::from_secs(1);

/// The timeout of a webhook request. A slow receiver gets fewer messages.
const WITHIN: Duration = Duration::from_secs(10);

/// Maximum number of messages in flight. Further versions wait for the next check.
const SENT_AT_ONCE: usize = 32;

/// The webhook's settings.
#[derive(Clone, Debug)]
pub struct Webhook {
    /// The URL. The placeholders `{function_id}` and `{function_version_id}` are replaced for each message.
    pub url: String,
    /// The file with the signing secrets.
    pub secret_file: PathBuf,
    /// Whether the URL may use plaintext beyond loopback.
    pub clear_text: bool,
    /// The events of sessions that it gets.
    pub events: Vec<Kind>,
}

impl Webhook {
    /// The URL for this version's messages.
    ///
    /// # Errors
    /// If the URL is invalid or not allowed.
    pub fn receiver(&self, function: &str, version: &str) -> Result<ExternalServer, String> {
        let url = self.url.replace("{function_id}", function);
        let url = url.replace("{function_version_id}", version);
        ExternalServer::parse(&url, self.clear_text)
    }

    /// Sends messages as they become due. Never returns.
    pub async fn run(
        self,
        cluster: Cluster,
        versions: impl Fn() -> Vec<VersionFacts>,
        deliveries: Deliveries,
    ) {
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
                    deliveries.record(Stream::Waits, &outcome);
                    plan.sent(version, outcome.is_ok(), clock::now());
                }
                _ = looks.tick() => {
                    if !cluster.catalog().leads() {
                        plan = Plan::default();
                        continue;
                    }
                    let room = SENT_AT_ONCE - sent.len().min(SENT_AT_ONCE);
                    for facts in plan.due(&versions(), clock::now(), room) {
                        let webhook = &self;
                        sent.push(async move { (facts.version, webhook.send(&Message::waiting(&facts)).await) });
                    }
                }
            }
        }
    }

    pub(super) async fn send(&self, message: &Message) -> Result<(), String> {
        let secrets = Secrets::read(&self.secret_file)?;
        let receiver = self.receiver(&message.function, &message.version)?;
        let (headers, body) = message.signed(&secrets);
        receiver.post(&headers, body, WITHIN).await
    }
}
