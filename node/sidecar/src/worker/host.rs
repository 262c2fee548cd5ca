//! Detects a worker that rejects a public `Host` header and accepts `localhost`, as Ollama and Jupyter do on loopback
//! (K-MOD-2). Then applies `--host localhost` if its version has `--models`, and otherwise logs a warning.

use super::detected::Detected;
use super::http::{self, HealthPath};
use crate::incarnation::{LOCALHOST, WorkerIncarnation};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// A placeholder for the public host name that clients call. RFC 2606 reserves it.
const PUBLIC: &str = "pontoon.example.com";

pub(crate) const PROBLEM: &str =
    "the worker rejects requests with a public Host header, and accepts localhost";

pub(crate) const ADVICE: &str = "add `--host localhost`, unless the worker allows your endpoint's name or its version has --models";

const MISSING_PATH: &str = "/pontoon-host-check";

/// The timeout of each request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long the first welcome waits for [`detect`]. It is below the nodes' ping timeout.
pub(crate) const WELCOME_DELAY_MAX: Duration = Duration::from_secs(2);

/// Whether the worker rejects `path` for a public host only.
async fn needs_localhost(worker: &Detected, path: &str) -> io::Result<bool> {
    let rejects = async |host| {
        let read = http::Read::Headers;
        let response = http::fetch(
            &worker.target,
            worker.plain_protocol(),
            host,
            path,
            read,
            TIMEOUT,
        );
        match response.await?.status().as_u16() {
            // The worker is still loading.
            500.. => Err(io::Error::other("server error")),
            status => Ok(matches!(status, 400 | 403 | 421)),
        }
    };
    Ok(rejects(PUBLIC).await? && !rejects(LOCALHOST).await?)
}

/// Decides [`WorkerIncarnation::host`] for a version with `--models`, unless that is done. After an error the next call tries again.
pub(crate) async fn detect(incarnation: &WorkerIncarnation, path: &str) {
    if incarnation.settings.host.is_some() {
        return;
    }
    let detect = async || {
        let is_needed = needs_localhost(&incarnation.worker, path).await?;
        if is_needed {
            tracing::info!("{PROBLEM}: applying --host localhost");
        }
        io::Result::Ok(is_needed)
    };
    let _or_later = incarnation.needs_localhost.get_or_try_init(detect).await;
}

/// The path with which a worker without a list of models is tested.
fn health_path(worker: &Detected) -> &'static str {
    match worker.health_path() {
        Some(HealthPath::Present(path)) => path,
        _ => http::HEALTH_PATH,
    }
}

/// The test of `--check`. It also requests a path that doesn't exist, because MLflow exempts its health path.
pub(crate) async fn check(worker: &Detected) -> bool {
    for path in [health_path(worker), MISSING_PATH] {
        if let Ok(true) = needs_localhost(worker, path).await {
            return true;
        }
    }
    false
}

/// Logs the problem for other versions. Only workers that have responded to the default health check's request are tested.
pub(crate) async fn warn(incarnation: Arc<WorkerIncarnation>) {
    if incarnation.settings.host.is_none()
        && incarnation
            .worker
            .health_path()
            .is_some_and(|path| path != HealthPath::Unknown)
        && let Ok(true) =
            needs_localhost(&incarnation.worker, health_path(&incarnation.worker)).await
    {
        tracing::warn!("{PROBLEM}: {ADVICE}");
    }
}
