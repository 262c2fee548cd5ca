//! Posts the end of a session to `--on-end` (K-END-1).

use super::http;
use crate::options::Settings;
use pontoon_net::random;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::id::RequestId;
use std::time::Duration;

/// The timeout of one POST, and the number of attempts.
const TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS: u32 = 3;

/// Notifies the worker of a session's end, unless it `is_dead`.
pub(crate) async fn post(
    settings: &Settings,
    id: RequestId,
    reason: &str,
    is_dead: impl Fn() -> bool,
) {
    let Some(url) = &settings.on_end else {
        return;
    };
    let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
    for attempt in 1..=ATTEMPTS {
        if attempt > 1 {
            tokio::time::sleep(backoff.next_delay().mul_f64(1.0 + random::fraction())).await;
        }
        if is_dead() {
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
