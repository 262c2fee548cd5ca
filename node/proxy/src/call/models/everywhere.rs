//! Pulls or deletes a model on every connected worker that lists it (C-MOD-9).
//!
//! The call is forwarded to one of them as usual. The node sends the same request to the others, and the exchange ends the client's
//! response once they are done.

use super::Narrowed;
use super::ask::{Candidate, Listers, Pool, holder_of};
use crate::admission::{CallRequest, Eligible};
use crate::call::exchange::joined::Failure;
use crate::call::exchange::pending_response;
use crate::llm::progress;
use crate::llm::table::ModelChange;
use crate::session::SessionService;
use crate::timeouts;
use bytes::Bytes;
use futures::future::join_all;
use http::StatusCode;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH};
use pontoon_proto::fault::Fault;
use pontoon_raft::catalog::base_name;
use std::future::poll_fn;

/// The size of the end of a response in which its result is expected.
const END_MAX: usize = 8 << 10;

/// Chooses the call's own worker, and the others.
pub(super) async fn narrow<J: SessionService>(
    mut pool: Pool<'_, J>,
    narrowed: Narrowed,
    model: &str,
    change: ModelChange,
) -> Result<Narrowed, Fault> {
    let cx = pool.call.cx;
    let catalog = cx.catalog.state();
    pool.candidates
        .retain(|one| catalog.stateless(one.version()));
    let mut all = pool.candidates.clone();
    if all.len() > 1 {
        let Listers { found, unknown } = pool.listers(model).await?;
        // A success must not leave out a worker that was only slow.
        let may_list = |one: &&Candidate| {
            catalog
                .models(one.version())
                .is_none_or(|models| models.worker_has(one.worker, model) != Some(false))
        };
        all = found
            .into_iter()
            .chain(unknown.into_iter().filter(may_list))
            .cloned()
            .collect();
    }
    if all.is_empty() {
        // Concurrent pulls of a new model meet at one worker.
        all.extend(pool.fixed(base_name(model).as_bytes()).await?.cloned());
    }
    let Some((own, others)) = all.split_first() else {
        return Ok(narrowed);
    };
    let mut narrowed = narrowed.held_by(holder_of(&[own]));
    if !others.is_empty() {
        narrowed.eligible = Eligible::Exactly(own.worker);
    }
    if change == ModelChange::Pull {
        narrowed.pull = cx.objects.begin_pull(own.worker);
    }
    narrowed.others = others.to_vec();
    Ok(narrowed)
}

/// Sends the call's request to all workers of the pool, and returns the first failure once each is done.
pub(super) async fn change<J: SessionService>(
    pool: &Pool<'_, J>,
    change: ModelChange,
    body: Bytes,
) -> Result<(), Failure> {
    let each = pool.candidates.iter().map(async |one| {
        change_one(pool, one, change, body.clone())
            .await
            .map_err(|(status, error)| {
                let worker = pool.call.cx.balancer.describe_worker(one.worker);
                Failure {
                    status,
                    message: format!("worker {worker}: {error}"),
                }
            })
    });
    join_all(each).await.into_iter().collect()
}

async fn change_one<J: SessionService>(
    pool: &Pool<'_, J>,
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
        .then(|| cx.objects.begin_pull(one.worker))
        .flatten();
    let request = pool.request_for(one);
    let request = CallRequest {
        unslotted: pull.is_some(),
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
    match progress::final_error(&end) {
        None if head.status.is_success() => Ok(()),
        Some(error) if head.status.is_success() => Err((StatusCode::BAD_GATEWAY, error)),
        error => Err((
            head.status,
            error.unwrap_or_else(|| format!("status {}", head.status)),
        )),
    }
}
