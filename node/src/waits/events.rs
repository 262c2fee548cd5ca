//! Delivers the events of sessions to the webhook, on a best-effort basis (O-WHY-3).
//!
//! The node that publishes an event sends it. Each session's events stay in one lane, so they arrive in order.

use super::deliveries::{Deliveries, Stream};
use super::message::Message;
use super::webhook::Webhook;
use futures::future::join_all;
use pontoon_proto::peer::SessionEvent;
use pontoon_proto::peer::session_event::Kind;
use pontoon_tunnel::WorkerPort;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// The number of concurrent requests. A receiver that takes 100 ms gets 150 events a second.
const LANES: usize = 16;

/// The number of events that wait in each lane, about 10 MB in all. Further ones are dropped.
const QUEUED_MAX: usize = 1_000;

/// The delays before an event's further attempts.
const RETRIES: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(20),
];

impl Webhook {
    /// Subscribes to this node's events. The returned future sends them, and never ends.
    pub fn send_events(
        &self,
        port: &WorkerPort,
        deliveries: Deliveries,
    ) -> impl Future<Output = ()> + use<> {
        let (lanes, queues): (Vec<_>, Vec<_>) = (0..LANES)
            .map(|_| mpsc::channel::<SessionEvent>(QUEUED_MAX))
            .unzip();
        let kinds = self.events.clone();
        let overflows = deliveries.clone();
        port.history.subscribe(move |event| {
            // Clients can cause many failed opens, which must not displace the other events.
            let last = event
                .request_id
                .last()
                .filter(|_| event.kind() != Kind::Failed);
            let lane = &lanes[last.map_or(0, |last| 1 + usize::from(*last) % (LANES - 1))];
            if kinds.contains(&event.kind()) && lane.try_send(event.clone()).is_err() {
                overflows.record(
                    Stream::Overflow,
                    &Err("the receiver is too slow, so events are dropped".to_owned()),
                );
            }
        });
        let webhook = self.clone();
        async move {
            let send = async |mut queue: mpsc::Receiver<SessionEvent>| {
                while let Some(event) = queue.recv().await {
                    webhook
                        .deliver(&Message::of_session(&event), &deliveries)
                        .await;
                }
            };
            join_all(queues.into_iter().map(send)).await;
            std::future::pending().await
        }
    }

    async fn deliver(&self, message: &Message, deliveries: &Deliveries) {
        let mut delays = RETRIES.into_iter();
        loop {
            let result = self.send(message).await;
            if deliveries.record(Stream::Events, &result) {
                tracing::warn!(
                    why = result.as_ref().err(),
                    "cannot notify the webhook of the events of sessions"
                );
            }
            match delays.next().filter(|_| result.is_err()) {
                Some(delay) => sleep(delay).await,
                None => return,
            }
        }
    }
}
