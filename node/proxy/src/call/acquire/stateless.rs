//! Routes stateless calls. Their workers keep nothing between calls, so the balancer may pick any worker with a free slot.
//! The balancer gets hashes of the call's affinity header, conversation and model, by which it prefers a worker.
//!
//! Such a call has a request id like any other, in the worker's request, the response and the log. The id identifies no
//! session.

use super::locate::{Backend, Located, Lookup};
use crate::call::Call;
use crate::call::body::Body;
use crate::call::connection::Pinned;
use crate::call::select::chosen;
use aws_lc_rs::digest::{SHA256, digest};
use http::header::{HeaderMap, HeaderValue};
use pontoon_net::random;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{SESSION_OPTIONAL, Wanted};
use pontoon_proto::id::{RequestId, VersionId, WorkerId};
use pontoon_scheduler::{CallRequest, Conversation, Preference, PromptKind, SessionService};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

impl<J: SessionService> Lookup<'_, J> {
    /// Decides whether the call is stateless, and narrows its versions to that kind. If a function has both kinds, a call that
    /// belongs to a session stays with it. The others are divided by weight, and without weights they are stateless.
    pub(crate) fn choose_stateless(&mut self, headers: &HeaderMap) -> bool {
        let wants_session = self.head.absorb || self.request.name.is_some();
        let catalog = self.cx.catalog.state();
        let versions = &mut self.request.versions;
        let count = versions
            .iter()
            .filter(|one| catalog.stateless(one.id))
            .count();
        if count == 0 || count == versions.len() {
            return count > 0;
        }
        let has_session = wants_session && !headers.contains_key(SESSION_OPTIONAL)
            || self.head.session != Wanted::Any
            || self.caller.granted_session().is_some()
            || !matches!(self.connection.pinned(&self.key, self.is_check), Pinned::No);
        let random = u64::from_le_bytes(random::bytes());
        let drawn = pontoon_scheduler::draw(&catalog, self.key.function, versions, random);
        let is_stateless =
            !has_session && drawn.as_ref().is_none_or(|one| catalog.stateless(one.id));
        *versions = match drawn.filter(|_| is_stateless) {
            Some(drawn) => Arc::new([drawn]),
            // An open draws among the versions with sessions, because one may be full.
            None => versions
                .iter()
                .filter(|one| catalog.stateless(one.id) == is_stateless)
                .cloned()
                .collect(),
        };
        is_stateless
    }
}

/// How often a waiting call checks whether it must be routed again.
const REROUTE_INTERVAL: Duration = Duration::from_millis(500);

/// Admits a stateless call, and waits for a stream to a worker.
pub(super) async fn assign<J: SessionService>(
    call: &Call<'_, J>,
    request: &CallRequest,
    body: &Body,
) -> Result<Located<J::Handle>, Fault> {
    let mut assignment = Box::new(call.cx.balancer.admit(request)?);
    assignment.preference = preference(call, request, body, assignment.version());
    let stream = Some(assignment.stream(request).await?);
    Ok(Located {
        id: RequestId::from_random(random::bytes()),
        version: assignment.version(),
        envelope_key: None,
        backend: Backend::Stateless(assignment),
        stream,
    })
}

/// As [`assign`] for a call without a slot. Streams may hold all tunnels for those indefinitely, so it then takes a slot.
pub(super) async fn assign_or_queue<J: SessionService>(
    call: &Call<'_, J>,
    request: &mut CallRequest,
    body: &Body,
) -> Result<Located<J::Handle>, Fault> {
    let brief = CallRequest {
        deadline: request.began + pontoon_tunnel::timeouts::FIRST_TUNNEL,
        ..request.clone()
    };
    match assign(call, &brief, body).await {
        Err(Fault::NoWorkerInTime | Fault::RateExceeded) => request.unslotted = false,
        result => return result,
    }
    assign(call, request, body).await
}

/// As [`assign`] at a chosen worker. `None` if another one has its name by now, because a restarted worker has a new id.
pub(super) async fn assign_chosen<J: SessionService>(
    call: &Call<'_, J>,
    request: &CallRequest,
    body: &Body,
    worker: WorkerId,
) -> Option<Result<Located<J::Handle>, Fault>> {
    let is_replaced = || {
        let name = chosen::name(&call.parts.headers);
        let named = call.cx.balancer.workers_named(request.versions[0].id, name);
        matches!(named[..], [other] if other != worker)
    };
    assign_unless(call, request, body, is_replaced).await
}

/// As [`assign`] for a model that only an unknown or outstanding list may have. `None` once all lists are known, and lack it.
pub(super) async fn assign_unlisted<J: SessionService>(
    call: &Call<'_, J>,
    request: &CallRequest,
    body: &Body,
    model: &str,
) -> Option<Result<Located<J::Handle>, Fault>> {
    let is_ruled_out = || {
        let catalog = call.cx.catalog.state();
        request.versions.iter().all(|one| {
            catalog
                .models(one.id)
                .is_some_and(|models| models.claim(model).is_none())
                && !call.cx.balancer.awaits_models(one.id)
        })
    };
    assign_unless(call, request, body, is_ruled_out).await
}

async fn assign_unless<J: SessionService>(
    call: &Call<'_, J>,
    request: &CallRequest,
    body: &Body,
    is_outdated: impl Fn() -> bool,
) -> Option<Result<Located<J::Handle>, Fault>> {
    let outdated = async {
        loop {
            sleep(REROUTE_INTERVAL).await;
            if is_outdated() {
                break;
            }
        }
    };
    tokio::select! {
        biased;
        located = assign(call, request, body) => Some(located),
        () = outdated => None,
    }
}

fn preference<J: SessionService>(
    call: &Call<'_, J>,
    request: &CallRequest,
    body: &Body,
    version: VersionId,
) -> Preference {
    let model = request
        .model
        .as_ref()
        .or(body.model())
        .map(|name| crc32c::crc32c(name.as_bytes()));
    let prompt = body.fields().and_then(|fields| fields.prompt);
    let conversation = prompt.and_then(|prompt| {
        let hashes = [model.unwrap_or_default(), prompt.hash()?];
        let kind = if prompt.is_completion {
            // A short prompt takes little time to read, so it spreads like any other call.
            prompt.prefixes.longest_first().next()?;
            PromptKind::Completion
        } else if prompt.has_output {
            PromptKind::LaterTurn {
                bytes: prompt.bytes,
                has_cache_key: prompt.cache_key.is_some(),
            }
        } else {
            PromptKind::FirstTurn
        };
        Some(Conversation::new(
            (request.tenant, request.owner),
            hashes,
            kind,
            prompt.prefixes,
        ))
    });
    // Without `--models`, a name in a completion may be an adapter's, which is cheap to load. Ollama's route always names a model.
    let is_completion = prompt.is_some_and(|prompt| prompt.is_completion);
    let may_load = request.model.is_some() || !is_completion || call.route.change().is_some();
    Preference {
        affinity: affinity(call, version),
        conversation,
        model: model.filter(|_| may_load),
    }
}

/// A hash of the header by which a version groups calls. Nothing else of the header is kept.
fn affinity<J: SessionService>(call: &Call<'_, J>, version: VersionId) -> Option<u64> {
    let catalog = call.cx.catalog.state();
    let name = catalog.version(version)?.affinity.as_deref()?;
    // Clients may split a cookie into several headers.
    let values = call.parts.headers.get_all(name);
    let value: Vec<u8> = values
        .iter()
        .flat_map(HeaderValue::as_bytes)
        .copied()
        .collect();
    if value.is_empty() {
        return None;
    }
    let hash = digest(&SHA256, &value);
    Some(u64::from_be_bytes(*hash.as_ref().first_chunk()?))
}
