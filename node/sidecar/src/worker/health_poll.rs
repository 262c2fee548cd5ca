//! Polls `GET /health` of a worker with the default health check, to notice an engine that fails behind a live server (K-HLT-3).
//!
//! The poll may be expensive: SGLang generates a token for it, and returns 503 only after 20 s. So it runs apart from the liveness
//! check, with a long timeout and a pause after each.

use super::detected::Detected;
use super::http::{self, HealthPath};
use crate::incarnation::WorkerIncarnation;
use ::http::StatusCode;
use pontoon_net::clock;
use pontoon_net::known_servers::LIVELINESS;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The pause between the end of one poll and the start of the next.
const PAUSE: Duration = Duration::from_secs(10);

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs until the worker is dead.
pub(crate) async fn run(incarnation: Arc<WorkerIncarnation>) {
    incarnation
        .ended
        .run_until_cancelled(poll(&incarnation))
        .await;
}

async fn poll(incarnation: &WorkerIncarnation) {
    let worker = &incarnation.worker;
    let mut is_first = true;
    loop {
        sleep(PAUSE).await;
        let path = match worker.health_path() {
            // The worker is still loading, has another health check, or lacks the path.
            None | Some(HealthPath::Absent) => continue,
            // The first request had the short timeout of the liveness check.
            Some(HealthPath::Unknown) => {
                let found = find_path(worker, std::mem::take(&mut is_first)).await;
                // A detection may have begun again meanwhile.
                if let Some(path @ HealthPath::Unknown) = &mut *worker.health_path.lock() {
                    *path = found;
                }
                continue;
            }
            Some(HealthPath::Present(path)) => path,
        };
        worker.silence.on_request(clock::now());
        let status = http::get_any(&worker.target, worker.plain_protocol(), path, TIMEOUT).await;
        if status.is_err() && !http::has_timed_out(&status) {
            worker.doubt();
        }
        worker
            .silence
            .on_result(http::has_timed_out(&status), clock::now());
        // A long prefill can block the request on a healthy server, so a timeout changes nothing.
        let is_failing = match status {
            Ok(StatusCode::OK) => false,
            Ok(StatusCode::SERVICE_UNAVAILABLE) => true,
            _ => continue,
        };
        incarnation
            .doubts()
            .on_health_check(is_failing, incarnation.age());
        let changed = incarnation.status.send_if_modified(|status| {
            std::mem::replace(&mut status.is_failing, is_failing) != is_failing
        });
        if changed && is_failing {
            tracing::warn!(
                "GET {path} returned 503: nodes eject the worker until it passes, and its sessions continue"
            );
        } else if changed {
            tracing::info!("GET {path} passes again");
        }
    }
}

/// Repeats the first request with the long timeout. LiteLLM may exceed even that, so after the first timeout it is asked by name.
async fn find_path(worker: &Detected, is_first: bool) -> HealthPath {
    let target = &worker.target;
    let get = |path| {
        http::fetch_health(
            target,
            worker.plain_protocol(),
            path,
            http::HEALTH_START,
            TIMEOUT,
        )
    };
    let response = get(http::HEALTH_PATH).await;
    let found = HealthPath::of(&response);
    let (path, text) = LIVELINESS;
    if is_first
        && found == HealthPath::Unknown
        && response.is_err()
        && let Ok(response) = get(path).await
        && String::from_utf8_lossy(response.body()).contains(text)
    {
        return HealthPath::Present(path);
    }
    found
}
