//! Pulls, deletes, creates, copies or unloads a model on every ready worker that lists it (C-MOD-9).
//!
//! The call is forwarded to one of them as usual. The node sends the same request to the others, and the exchange ends the client's
//! response once they are done.

use super::EligibleWorkers;
use super::lookup::{Candidate, ModelSearch, WorkerLookup, holder_of};
use super::plan::Change;
use crate::call::exchange::joined::Failure;
use crate::call::exchange::pending_response;
use crate::call::local;
use crate::call::stop::Stop;
use bytes::Bytes;
use futures::future::join_all;
use http::StatusCode;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH};
use pontoon_llm::ModelChange;
use pontoon_proto::fault::Fault;
use pontoon_scheduler::{CallRequest, Eligible, SessionService};
use pontoon_tunnel::timeouts;

use std::future::poll_fn;

/// The size of the end of a response in which its result is expected.
const END_MAX: usize = 8 << 10;

/// The workers of stateless versions that list a model. A single worker is assumed to list it. Leaves only such versions in the pool.
pub(super) async fn listing<J: SessionService>(
    pool: &mut WorkerLookup<'_, J>,
    model: &str,
) -> Result<Vec<Candidate>, Fault> {
    let catalog = pool.call.cx.catalog.state();
    pool.candidates
        .retain(|one| catalog.stateless(one.version()));
    if pool.candidates.len() < 2 {
        return Ok(pool.candidates.clone());
    }
    let name = pontoon_llm::canonical_model(model);
    // A success must not leave out a worker that is only slow.
    let may_list = |one: &&Candidate| {
        let list = catalog
            .models(one.version())
            .and_then(|models| models.list(one.worker)?.as_deref());
        list.is_none_or(|list| {
            list.iter()
                .any(|listed| pontoon_llm::canonical_model(&listed.id) == name)
        })
    };
    let ModelSearch { found, unknown } = pool.search_model(model).await?;
    Ok(found
        .into_iter()
        .chain(unknown.into_iter().filter(may_list))
        .cloned()
        .collect())
}

/// Chooses the call's own worker among the `targets`, and the others.
pub(super) async fn narrow<J: SessionService>(
    mut pool: WorkerLookup<'_, J>,
    narrowed: EligibleWorkers,
    mut targets: Vec<Candidate>,
    change: &Change<'_>,
) -> Result<EligibleWorkers, Stop> {
    // All calls take their first slot at the same worker, so that no two wait for each other.
    targets.sort_unstable_by_key(|one| one.worker);
    if targets.is_empty() {
        // Concurrent pulls of a new model meet at one worker.
        let name = pontoon_llm::canonical_model(change.model);
        targets.extend(pool.choose_by_hash(name.as_bytes()).await?.cloned());
    } else if pool.candidates.len() > 1 {
        require_inputs(&mut pool, &targets, change).await?;
    }
    let Some((own, others)) = targets.split_first() else {
        return Ok(narrowed);
    };
    let mut narrowed = narrowed.held_by(holder_of(&[own]));
    if !others.is_empty() {
        narrowed.eligible = Eligible::Exactly(own.worker);
    }
    if change.kind == ModelChange::Pull {
        narrowed.pull = pool.call.cx.lookup_cache.begin_pull(own.worker);
    }
    narrowed.others = others.to_vec();
    Ok(narrowed)
}

/// Responds with 409 if a target lacks the source or an upload, because only the others would then get the change.
async fn require_inputs<J: SessionService>(
    pool: &mut WorkerLookup<'_, J>,
    targets: &[Candidate],
    change: &Change<'_>,
) -> Result<(), Stop> {
    let balancer = &pool.call.cx.balancer;
    let require = |having: &[Candidate], what: &str| {
        let lacks = |target: &&Candidate| having.iter().all(|one| one.worker != target.worker);
        let Some(target) = targets.iter().find(lacks) else {
            return Ok(());
        };
        let model = change.model;
        let worker = balancer.describe_worker(target.worker);
        Err(conflict(&format!(
            "worker {worker} has {model}, but lacks {what}. To put the new {model} on one worker, first remove the old one \
             from all with `ollama rm {model}`"
        )))
    };
    if let Some(source) = change.source {
        let having = listing(pool, source).await?;
        match (having.is_empty(), change.kind) {
            // The servers themselves report that it doesn't exist.
            (true, ModelChange::Copy) => {}
            (true, _) => {
                return Err(conflict(&format!(
                    "no worker has the source {source}: check its name, or pull it first"
                )));
            }
            (false, _) => require(&having, &format!("its source {source}"))?,
        }
    }
    pool.candidates = targets.to_vec();
    for digest in change.uploads {
        require(&pool.with_upload(digest).await?, "the uploaded files")?;
    }
    Ok(())
}

fn conflict(reason: &str) -> Stop {
    let line = pontoon_llm::error_line(&format!("nothing was changed: {reason}"));
    Stop::Respond(Box::new(local::with_body(
        StatusCode::CONFLICT,
        "application/json",
        line.into(),
    )))
}

/// Sends the call's request to all workers of the pool, and returns the first failure once each is done.
pub(super) async fn change<J: SessionService>(
    pool: &WorkerLookup<'_, J>,
    change: ModelChange,
    body: Bytes,
) -> Result<(), Failure> {
    let each = pool.candidates.iter().map(async |one| {
        change_one(pool, one, change, body.clone())
            .await
            .map_err(|(status, error)| {
                // Guests may unload, and must not learn the workers' names.
                let message = match change {
                    ModelChange::Unload => format!("another worker: {error}"),
                    _ => format!(
                        "worker {}: {error}",
                        pool.call.cx.balancer.describe_worker(one.worker)
                    ),
                };
                Failure { status, message }
            })
    });
    join_all(each).await.into_iter().collect()
}

async fn change_one<J: SessionService>(
    pool: &WorkerLookup<'_, J>,
    one: &Candidate,
    change: ModelChange,
    body: Bytes,
) -> Result<(), (StatusCode, String)> {
    let failed = |fault: Fault| {
        let row = fault.row();
        (
            StatusCode::from_u16(row.http_status).unwrap_or(StatusCode::BAD_GATEWAY),
            row.text.to_owned(),
        )
    };
    let cx = pool.call.cx;
    let pull = (change == ModelChange::Pull)
        .then(|| cx.lookup_cache.begin_pull(one.worker))
        .flatten();
    let request = pool.request_for(one);
    let request = CallRequest {
        // The call's own slot may be the only one that its user is allowed.
        unslotted: pull.is_some()
            || !matches!(change, ModelChange::Pull | ModelChange::Create)
            || cx.catalog.state().per_user(one.version()).is_some(),
        deadline: request.deadline.max(request.began + timeouts::FIRST_TUNNEL),
        ..request
    };
    let mut assignment = cx.balancer.admit(&request).map_err(failed)?;
    let stream = assignment.stream(&request).await.map_err(failed)?;
    let mut request = pool
        .worker_request(one, &stream)
        .ok_or_else(|| failed(Fault::Internal))?;
    request.headers_mut().remove(ACCEPT_ENCODING);
    request
        .headers_mut()
        .insert(CONTENT_LENGTH, body.len().into());
    let lost = || failed(Fault::WorkerLost);
    let (response, _permit) = pending_response::send(request, body, stream)
        .await
        .ok_or_else(lost)?;
    let (head, mut source) = response.into_parts();
    let mut end = Vec::new();
    while let Some(data) = poll_fn(|cx| source.poll_data(cx)).await {
        let data = data.map_err(|_| lost())?;
        source.release(data.len());
        end.extend_from_slice(&data);
        end.drain(..end.len().saturating_sub(END_MAX));
    }
    match pontoon_llm::final_error(&end) {
        None if head.status.is_success() => Ok(()),
        Some(error) if head.status.is_success() => Err((StatusCode::BAD_GATEWAY, error)),
        error => Err((
            head.status,
            error.unwrap_or_else(|| format!("status {}", head.status)),
        )),
    }
}
