//! Polls the worker's `GET /v1/models`, if its version has `--models`, so that the list can be reported to the nodes (K-MOD-1).
//!
//! A server whose streams that request would end is not polled. Its list is read again if a node requests that, once it is idle.

use super::model_reads::TUNNEL_DELAY_MAX;
use super::{host, http};
use crate::control::status::WorkerStatus;
use crate::incarnation::WorkerIncarnation;
use ::http::StatusCode;
use pontoon_net::{clock, known_servers, tasks};
use pontoon_proto::connect::printable;
use pontoon_proto::{MODEL_LIST_BYTES_MAX, MODELS_MAX};
use serde_json::Value;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::{sleep, timeout};

pub(crate) const PATH: &str = "/v1/models";

/// The pause between the end of one poll and the start of the next.
const PAUSE: Duration = Duration::from_secs(5);

/// The initial pause between polls while the worker has returned no list yet.
const FIRST_PAUSE: Duration = Duration::from_millis(500);

const TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a response, which may have whitespace and other fields than `data`.
const BODY_MAX: usize = 4 * MODEL_LIST_BYTES_MAX;

/// Fields that are no reason to report a list: llama-server and vLLM put the current time or a new id into them.
const VOLATILE: [&str; 2] = ["created", "permission"];

/// The interval at which a requested read checks whether the worker is idle.
const IDLE_CHECK: Duration = Duration::from_millis(200);

/// The time after which uvicorn has closed an idle connection, with a margin.
const KEEP_ALIVE: Duration = Duration::from_secs(6);

/// Starts the checks that depend on the worker's version, once. It waits briefly until the host of the first call is known.
pub(crate) async fn start(
    incarnation: &Arc<WorkerIncarnation>,
    lists_models: bool,
    is_openai: bool,
) {
    if !lists_models {
        set_tried(incarnation);
    }
    if incarnation.lists_models.set(lists_models).is_err() {
        return;
    }
    let kind = tasks::Kind::Worker;
    let shared = Arc::clone(incarnation);
    if lists_models {
        // The server is still unknown, and calls may be waiting for it.
        let first_read = incarnation.model_reads.begin();
        tasks::spawn(kind, "sidecar-models", run(shared, first_read));
        let _or_later = timeout(host::WELCOME_DELAY_MAX, host::detect(incarnation, PATH)).await;
    } else {
        tasks::spawn(kind, "sidecar-host", host::warn(shared));
        if is_openai {
            let identify = identify(Arc::clone(incarnation), incarnation.model_reads.begin());
            tasks::spawn(kind, "sidecar-models", identify);
        }
    }
}

/// Lets the worker get calls (K-MOD-3).
fn set_tried(incarnation: &WorkerIncarnation) {
    incarnation
        .status
        .send_if_modified(|status| !std::mem::replace(&mut status.has_tried_models, true));
}

/// Reads the list once, only to recognize a server that needs one slot.
async fn identify(incarnation: Arc<WorkerIncarnation>, _read: Option<OwnedRwLockWriteGuard<()>>) {
    let entries = clock::within(TUNNEL_DELAY_MAX, fetch(&incarnation)).await;
    let mut entries = entries.and_then(Result::ok).into_iter().flatten();
    if entries.any(|entry| known_servers::list_interrupts(&entry.to_string())) {
        limit_to_one_slot(&incarnation);
        // The limit reaches the nodes with a list. They ignore the list itself on a version without `--models`.
        incarnation
            .status
            .send_modify(|status| status.models = Some(Arc::default()));
    }
}

/// Runs until the worker is dead. After a failed poll the last list stays in use.
async fn run(incarnation: Arc<WorkerIncarnation>, read: Option<OwnedRwLockWriteGuard<()>>) {
    incarnation
        .ended
        .run_until_cancelled(poll(&incarnation, read))
        .await;
}

async fn poll(incarnation: &WorkerIncarnation, mut read: Option<OwnedRwLockWriteGuard<()>>) {
    let mut interrupts = false;
    let mut last = None;
    let mut has_warned = false;
    let mut was_loading = false;
    let mut pause = FIRST_PAUSE;
    loop {
        let fetched = {
            let mut fetched = pin!(async {
                host::detect(incarnation, PATH).await;
                fetch(incarnation).await
            });
            // A slow list must not delay every tunnel.
            let early = clock::within(TUNNEL_DELAY_MAX, &mut fetched).await;
            match early {
                Some(fetched) => fetched,
                None => {
                    read = None;
                    fetched.await
                }
            }
        };
        let is_loading = matches!(fetched, Err(ListError::Loading))
            && !incarnation.status.borrow().has_tried_models;
        match fetched {
            Ok(entries) => {
                let texts: Arc<[String]> = entries.iter().map(Value::to_string).collect();
                interrupts = texts
                    .iter()
                    .any(|text| known_servers::list_interrupts(text));
                if interrupts {
                    limit_to_one_slot(incarnation);
                }
                let entries = comparable(entries);
                if last.as_ref() != Some(&entries) {
                    tracing::info!(count = texts.len(), "the worker has listed its models");
                    incarnation
                        .status
                        .send_modify(|status| status.models = Some(texts));
                }
                last = Some(entries);
                has_warned = false;
                pause = PAUSE;
            }
            Err(_) if is_loading => {
                if !std::mem::replace(&mut was_loading, true) {
                    tracing::info!(
                        "GET /v1/models returns 503: the worker gets no calls until its server has loaded"
                    );
                }
                pause = FIRST_PAUSE;
            }
            Err(cause) if !has_warned && incarnation.status.borrow().serving => {
                has_warned = true;
                tracing::warn!(
                    cause = printable(&cause.to_string()),
                    "GET /v1/models failed: the last list stays in use, and without one the worker counts as having every model that its version allows"
                );
            }
            Err(_) => {}
        }
        if !is_loading {
            set_tried(incarnation);
        }
        drop(read.take());
        sleep(pause).await;
        pause = PAUSE.min(pause * 2);
        if interrupts {
            incarnation.model_reads.requested.notified().await;
            idle(incarnation).await;
            read = incarnation.model_reads.begin();
        }
    }
}

/// A server whose streams end for a request for its list ends them for another call too (K-SLOT-1c).
fn limit_to_one_slot(incarnation: &WorkerIncarnation) {
    let limit = |status: &mut WorkerStatus| !std::mem::replace(&mut status.has_one_slot, true);
    if incarnation.settings.slots == 0 && incarnation.status.send_if_modified(limit) {
        incarnation.callers.lock().credits.limit_to_one();
        tracing::info!(
            "offering one slot, because llama-cpp-python ends a stream when another call arrives; --slots overrides that"
        );
    }
}

/// Returns when no call is in flight. A call can start on an open tunnel before its node reports it, so this prefers to wait
/// until the server has closed those.
async fn idle(incarnation: &WorkerIncarnation) {
    let mut busy_at = clock::now();
    loop {
        let callers = &incarnation.callers;
        if incarnation.has_session_tunnels() || callers.lock().credits.active() > 0 {
            busy_at = clock::now();
        } else if callers.tunnels.is_empty() || busy_at.elapsed() >= KEEP_ALIVE {
            return;
        }
        sleep(IDLE_CHECK).await;
    }
}

/// A list without its volatile fields and its order: Ollama lists models of the same age in a random order.
fn comparable(mut entries: Vec<Value>) -> Vec<Value> {
    for entry in entries.iter_mut().filter_map(Value::as_object_mut) {
        entry.retain(|name, _| !VOLATILE.contains(&name.as_str()));
    }
    entries.sort_by_cached_key(Value::to_string);
    entries
}

/// The reason why a worker has returned no list.
#[derive(Debug, thiserror::Error)]
enum ListError {
    #[error("status 503")]
    Loading,
    #[error("{0}")]
    Failed(String),
}

async fn fetch(incarnation: &WorkerIncarnation) -> Result<Vec<Value>, ListError> {
    let worker = &incarnation.worker;
    let read = http::Read::Body(BODY_MAX);
    let host = incarnation.host().unwrap_or(worker.target.host());
    let response = http::fetch(
        &worker.target,
        worker.plain_protocol(),
        host,
        PATH,
        read,
        TIMEOUT,
    )
    .await;
    let response = response.map_err(|error| ListError::Failed(error.to_string()))?;
    let entries = match response.status() {
        StatusCode::OK => entries(response.body()),
        StatusCode::SERVICE_UNAVAILABLE => return Err(ListError::Loading),
        StatusCode::UNAUTHORIZED => {
            Err("status 401: give the server's key with --server-key-file".to_owned())
        }
        status => Err(format!("status {status}")),
    };
    entries.map_err(ListError::Failed)
}

fn entries(body: &[u8]) -> Result<Vec<Value>, String> {
    let list: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let entries = match list.get("data") {
        Some(Value::Array(entries)) => entries.clone(),
        // Ollama without models.
        Some(Value::Null) => Vec::new(),
        _ => return Err("the response has no array `data`".to_owned()),
    };
    let size: usize = entries.iter().map(|entry| entry.to_string().len()).sum();
    if entries.len() > MODELS_MAX || size > MODEL_LIST_BYTES_MAX {
        return Err(format!(
            "the list exceeds {MODELS_MAX} models or {MODEL_LIST_BYTES_MAX} bytes"
        ));
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k_mod_1_order_and_volatile_fields_are_no_change() {
        let list = |data: &str| comparable(serde_json::from_str(data).unwrap());
        let first = list(r#"[{"id":"a","created":1},{"id":"b"}]"#);
        assert_eq!(first, list(r#"[{"id":"b"},{"id":"a","created":2}]"#));
        assert_ne!(first, list(r#"[{"id":"a"},{"id":"b","aliases":["c"]}]"#));
    }

    #[test]
    fn k_mod_1_list_needs_data_within_the_limits() {
        let count = |body: &str| entries(body.as_bytes()).ok().map(|all| all.len());
        assert_eq!(count(r#"{"data":[{"id":"a"},{"id":"b"}]}"#), Some(2));
        assert_eq!(count(r#"{"object":"list","data":null}"#), Some(0));
        let many = format!(r#"{{"data":[{}1]}}"#, "1,".repeat(MODELS_MAX));
        let large = format!(r#"{{"data":["{}"]}}"#, "a".repeat(MODEL_LIST_BYTES_MAX));
        for body in ["", "<html>", "{}", "[]", r#"{"data":1}"#, &many, &large] {
            assert_eq!(count(body), None, "{body:.20}");
        }
    }
}
