//! Notifies the worker of a session's end (`--on-end`), and keeps new sessions waiting until that has freed their slots (K-END-1d).

use crate::incarnation::WorkerIncarnation;
use crate::timeouts;
use crate::worker::http;
use pontoon_net::{clock, random};
use pontoon_proto::backoff::Backoff;
use pontoon_proto::id::RequestId;
use std::time::Duration;

/// The timeout of one POST, and the number of attempts.
const TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS: u32 = 3;

impl WorkerIncarnation {
    /// Waits briefly until the worker has capacity for a session, and returns whether it has.
    pub(super) async fn await_capacity(&self, id: RequestId) -> bool {
        let wait = async {
            loop {
                let released = self.released.notified();
                let has_started = {
                    let state = &mut *self.lock();
                    state.occupancy.try_start(id, state.slots.len())
                };
                if has_started {
                    return;
                }
                released.await;
            }
        };
        self.settings.on_end.is_none()
            || Box::pin(clock::within(timeouts::HANDOVER, wait))
                .await
                .is_some()
    }

    /// Reports the end of a session that `Occupancy::releasing` counts, and then frees its slot.
    pub(crate) async fn release(&self, id: RequestId, reason: &str) {
        self.post_end(id, reason).await;
        self.lock().occupancy.releasing -= 1;
        self.released.notify_waiters();
    }

    async fn post_end(&self, id: RequestId, reason: &str) {
        let Some(url) = &self.settings.on_end else {
            return;
        };
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
        for attempt in 1..=ATTEMPTS {
            if attempt > 1 {
                tokio::time::sleep(backoff.next_delay().mul_f64(1.0 + random::fraction())).await;
            }
            if self.status.borrow().dead.is_some() {
                return;
            }
            let json = serde_json::json!({ "request_id": id.to_string(), "reason": reason });
            let cause =
                match http::send_json(::http::Method::POST, url, json.to_string(), TIMEOUT).await {
                    Ok(status) if status.is_success() => return,
                    Ok(status) => format!("status {status}"),
                    Err(error) => error.to_string(),
                };
            tracing::warn!(session = %id, cause, attempt, "the POST to --on-end failed");
        }
    }
}
