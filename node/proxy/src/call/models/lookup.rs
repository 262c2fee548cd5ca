//! Asks workers with a `GET` that takes no slot: which of them have a stored object (C-OBJ-2), and which models they list now
//! (C-MOD-6, C-MOD-7).

use super::cache::Holder;
use crate::call::Call;
use crate::call::acquire::request;
use crate::call::authenticate::Identity;
use crate::call::exchange::pending_response;
use crate::call::rewrite::identity_headers::IdentityValues;
use crate::call::rewrite::request_head::{self, CallInfo};
use crate::call::rewrite::worker_host::WorkerHost;
use crate::call::select::admit::CallSettings;
use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::header::{ACCEPT, HeaderName, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use pontoon_net::{clock, known_servers, random};
use pontoon_proto::MODEL_LIST_BYTES_MAX;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RequestId, VersionId, WorkerId};
use pontoon_scheduler::{CallRequest, Eligible, SessionService, score};
use pontoon_tunnel::{CallKind, WorkerStream};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout_at;

/// The maximum number of workers that are asked. They are the nearest of each version.
const WORKERS_MAX: usize = 64;

/// The number of workers that are asked concurrently.
const FAN_OUT: usize = 8;

/// The timeout of the request to one worker.
const TIMEOUT: Duration = Duration::from_secs(5);

/// After the first claim of an object, other workers get as long again for theirs, but at least this long.
const CLAIM_WINDOW_MIN: Duration = Duration::from_millis(20);

/// The timeout for all workers together. A hung worker delays each response to an unknown model by this much.
const LISTS_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum size of a merged list.
const MERGED_MAX: usize = 4 << 20;

/// A worker that takes calls.
#[derive(Clone)]
pub(in crate::call) struct Candidate {
    /// The call's terms, for only the worker's version.
    pub(super) terms: Arc<CallSettings>,
    pub(super) worker: WorkerId,
}

impl Candidate {
    pub(super) fn version(&self) -> VersionId {
        self.terms.versions[0].id
    }
}

/// The workers of the versions with `--api openai` in these terms; only the chosen one, if the call has one.
pub(super) fn candidates<J: SessionService>(
    call: &Call<'_, J>,
    terms: &CallSettings,
    chosen: Option<WorkerId>,
) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    for version in terms
        .versions
        .iter()
        .filter(|one| terms.interfaces.is_openai(one.id))
    {
        let terms = Arc::new(CallSettings {
            versions: Arc::new([version.clone()]),
            ..terms.clone()
        });
        let workers = call.cx.balancer.workers(version.id).into_iter();
        let workers = workers.filter(|id| chosen.is_none_or(|chosen| chosen == *id));
        candidates.extend(workers.map(|worker| Candidate {
            terms: terms.clone(),
            worker,
        }));
    }
    candidates
}

/// The first of these workers, and the others of its version.
pub(super) fn holder_of(candidates: &[&Candidate]) -> Option<Holder> {
    let first = candidates.first()?;
    let same = candidates
        .iter()
        .filter(|one| one.version() == first.version());
    let mut workers = Vec::from_iter(same.map(|one| one.worker));
    workers.sort_unstable();
    Some(Holder {
        function: first.terms.function.id,
        version: first.version(),
        workers: workers.into(),
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Collect {
    /// The statuses, until shortly after the first success.
    FirstSuccess,
    /// The statuses of all workers that respond in time.
    Statuses,
    /// The same with their bodies.
    Bodies,
    /// The statuses of `HEAD` requests.
    Heads,
}

pub(super) struct ModelSearch<'a> {
    /// The workers that list a model now.
    pub(super) found: Vec<&'a Candidate>,
    /// Those whose list could not be read in time.
    pub(super) unknown: Vec<&'a Candidate>,
}

/// The workers that one call may ask.
pub(super) struct WorkerLookup<'a, J: SessionService> {
    pub(super) call: &'a Call<'a, J>,
    pub(super) identity: &'a Identity,
    pub(super) candidates: Vec<Candidate>,
}

impl<J: SessionService> WorkerLookup<'_, J> {
    /// The workers that claim a path. If none does, the only one that has not responded may have it.
    pub(super) async fn find_object_holder(&self, path: &str) -> Result<Option<Holder>, Fault> {
        let memory = &self.call.cx.lookup_cache;
        let caller = &self.identity.caller;
        let is_candidate = |holder: &Holder| {
            self.candidates
                .iter()
                .any(|one| holder.workers.contains(&one.worker))
        };
        if let Some(holder) = memory.holder(caller, path).filter(is_candidate) {
            return Ok(Some(holder));
        }
        let mut claimed = Vec::new();
        let mut unresponsive = Vec::new();
        let read = |one, response: Option<(StatusCode, Vec<u8>)>| match response {
            Some((status, _)) => claimed.extend(status.is_success().then_some(one)),
            None => unresponsive.push(one),
        };
        self.get_from_each(path, Collect::FirstSuccess, read)
            .await?;
        let Some(holder) = holder_of(&claimed) else {
            return Ok(holder_of(&unresponsive).filter(|_| unresponsive.len() == 1));
        };
        memory.set_holder(caller, path, holder.clone());
        Ok(Some(holder))
    }

    /// Removes the workers that lack a route, unless all do. Returns whether it has removed any.
    pub(super) async fn retain_with_route(&mut self, path: &str) -> Result<bool, Fault> {
        let memory = &self.call.cx.lookup_cache;
        let mut unknown = self.candidates.clone();
        unknown.retain(|one| memory.has_route(one.worker, path).is_none());

        let mut responded = BTreeMap::new();
        let read = |one: &Candidate, response: Option<(StatusCode, Vec<u8>)>| {
            responded.extend(
                response
                    .map(|(status, _)| (one.worker, !matches!(status.as_u16(), 404 | 405 | 501))),
            );
        };
        let unknown = WorkerLookup {
            candidates: unknown,
            ..*self
        };
        unknown.get_from_each(path, Collect::Statuses, read).await?;
        for one in &unknown.candidates {
            memory.set_route(one.worker, path, responded.get(&one.worker).copied());
        }
        let may_have = |one: &Candidate| memory.has_route(one.worker, path) != Some(false);
        let before = self.candidates.len();
        if self.candidates.iter().any(may_have) {
            self.candidates.retain(may_have);
        }
        Ok(self.candidates.len() < before)
    }

    /// The workers with `--models auto` that list a model now.
    pub(super) async fn find_model_holder(mut self, model: &str) -> Result<Option<Holder>, Fault> {
        let catalog = self.call.cx.catalog.state();
        self.candidates.retain(|one| {
            catalog
                .models(one.version())
                .is_some_and(|models| models.only().is_empty())
        });
        Ok(holder_of(&self.search_model(model).await?.found))
    }

    /// A worker whose streams the request would end is not asked, and its last list applies (K-OWN-1b).
    pub(super) async fn search_model(&self, model: &str) -> Result<ModelSearch<'_>, Fault> {
        let mut search = ModelSearch {
            found: Vec::new(),
            unknown: Vec::new(),
        };
        let model = pontoon_llm::canonical_model(model);
        let is_meant = |name: String| pontoon_llm::canonical_model(&name) == model;
        let catalog = self.call.cx.catalog.state();
        for one in &self.candidates {
            let models = catalog.models(one.version());
            match models.and_then(|models| models.list(one.worker)?.as_deref()) {
                Some(list @ [first, ..]) if known_servers::list_interrupts(&first.entry) => {
                    let has = list.iter().any(|listed| is_meant(listed.id.clone()));
                    search.found.extend(has.then_some(one));
                    self.call.cx.balancer.refresh_models(one.worker);
                }
                _ => search.unknown.push(one),
            }
        }
        let asked = search.unknown.clone();
        let read = |one, response: Option<(StatusCode, Vec<u8>)>| {
            match response {
                Some((StatusCode::OK, body)) if pontoon_llm::listed_names(&body).any(is_meant) => {
                    search.found.push(one)
                }
                Some((StatusCode::OK | StatusCode::NOT_FOUND, _)) => {}
                _ => return,
            }
            search.unknown.retain(|other| !std::ptr::eq(*other, one));
        };
        self.get_from(asked, pontoon_llm::MODELS, Collect::Bodies, read)
            .await?;
        Ok(search)
    }

    /// The workers that have one of Ollama's uploads.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` unless all respond.
    pub(super) async fn with_upload(&self, digest: &str) -> Result<Vec<Candidate>, Fault> {
        let mut found = Vec::new();
        let mut responses = 0;
        let read = |one: &Candidate, response: Option<(StatusCode, Vec<u8>)>| {
            if let Some((status, _)) = response {
                responses += 1;
                found.extend(status.is_success().then(|| one.clone()));
            }
        };
        self.get_from_each(&pontoon_llm::upload_path(digest), Collect::Heads, read)
            .await?;
        if responses < self.candidates.len() {
            return Err(Fault::NoWorkerInTime);
        }
        Ok(found)
    }

    /// Removes the workers of versions with a weight of 0, unless the call names its version.
    pub(super) fn drop_unweighted(&mut self) {
        let catalog = self.call.cx.catalog.state();
        let is_named = matches!(self.call.version(&self.identity.caller), Ok(Some(_)));
        self.candidates.retain(|one| {
            is_named || catalog.weight(one.terms.function.id, one.version()) != Some(0)
        });
    }

    /// The worker that all nodes choose for a key, among those that have the call's route.
    pub(super) async fn choose_by_hash(&mut self, key: &[u8]) -> Result<Option<&Candidate>, Fault> {
        self.drop_unweighted();
        if let Some(path) = self.call.route.server_test()
            && self.candidates.len() > 1
        {
            self.retain_with_route(path).await?;
        }
        Ok(self
            .candidates
            .iter()
            .max_by_key(|one| score(crc32c::crc32c(key).into(), one.worker)))
    }

    /// Ollama's list at the call's path, for all workers; `None` if none has it. It may have an entry for each worker's copy.
    pub(super) async fn merged_list(&self, has_copies: bool) -> Result<Option<String>, Fault> {
        let catalog = self.call.cx.catalog.state();
        let mut merged: Option<BTreeMap<_, String>> = None;
        let mut bytes_left = MERGED_MAX;
        let read = |one: &Candidate, response: Option<(StatusCode, Vec<u8>)>| {
            let Some((StatusCode::OK, body)) = response else {
                return;
            };
            let Some(entries) = pontoon_llm::ollama_entries(&body) else {
                return;
            };
            let merged = merged.get_or_insert_default();
            for (name, entry) in entries {
                let is_allowed = catalog
                    .models(one.version())
                    .is_none_or(|models| models.allows(&name));
                let key = (name, has_copies.then_some(one.worker));
                if is_allowed && entry.len() <= bytes_left && !merged.contains_key(&key) {
                    bytes_left -= entry.len();
                    merged.insert(key, entry.to_owned());
                }
            }
        };
        self.get_from_each(self.call.parts.uri.path(), Collect::Bodies, read)
            .await?;
        Ok(merged.map(|entries| pontoon_llm::ollama_list(entries.into_values())))
    }

    /// [`Self::get_from`] for all candidates.
    async fn get_from_each<'s>(
        &'s self,
        path: &str,
        collect: Collect,
        read: impl FnMut(&'s Candidate, Option<(StatusCode, Vec<u8>)>),
    ) -> Result<(), Fault> {
        let all = self.candidates.iter().collect();
        self.get_from(all, path, collect, read).await
    }

    /// Calls `read` with each worker's response, or with `None` if its request has failed.
    ///
    /// # Errors
    ///
    /// `RateExceeded` if the user's other lookups take longer than the call may wait.
    async fn get_from<'s>(
        &'s self,
        workers: Vec<&'s Candidate>,
        path: &str,
        collect: Collect,
        mut read: impl FnMut(&'s Candidate, Option<(StatusCode, Vec<u8>)>),
    ) -> Result<(), Fault> {
        let Some(wait) = workers.iter().map(|one| one.terms.wait).max() else {
            return Ok(());
        };
        let caller = &self.identity.caller;
        let limit = self
            .call
            .cx
            .lookup_cache
            .limit_of((caller.tenant, caller.owner));
        let _permit = clock::within(wait.max(TIMEOUT), limit.acquire())
            .await
            .ok_or(Fault::RateExceeded)?;
        let began = clock::now();
        let mut until = (collect != Collect::FirstSuccess).then(|| began + LISTS_TIMEOUT);
        let mut waiting = workers.into_iter().take(WORKERS_MAX);
        let mut in_flight = FuturesUnordered::new();
        loop {
            for one in waiting.by_ref().take(FAN_OUT - in_flight.len()) {
                in_flight.push(
                    self.get(one, path, collect)
                        .map(move |response| (one, response)),
                );
            }
            let next = match until {
                Some(until) => timeout_at(until, in_flight.next()).await.ok().flatten(),
                None => in_flight.next().await,
            };
            let Some((one, response)) = next else {
                return Ok(());
            };
            if response
                .as_ref()
                .is_some_and(|(status, _)| status.is_success())
            {
                until.get_or_insert_with(|| clock::now() + began.elapsed().max(CLAIM_WINDOW_MIN));
            }
            read(one, response);
        }
    }

    async fn get(
        &self,
        candidate: &Candidate,
        path: &str,
        collect: Collect,
    ) -> Option<(StatusCode, Vec<u8>)> {
        let request = CallRequest {
            deadline: clock::now() + TIMEOUT,
            unslotted: true,
            ..self.request_for(candidate)
        };
        let mut assignment = self.call.cx.balancer.admit(&request).ok()?;
        let stream = assignment.stream(&request).await.ok()?;
        let mut lookup = as_lookup(self.worker_request(candidate, &stream)?, path)?;
        if collect == Collect::Heads {
            *lookup.method_mut() = Method::HEAD;
        }
        let body_max = if collect == Collect::Bodies {
            MODEL_LIST_BYTES_MAX
        } else {
            0
        };
        timeout_at(
            request.deadline,
            pending_response::fetch(lookup, stream, body_max),
        )
        .await
        .ok()?
    }

    /// The call's request for a slot at one worker.
    pub(super) fn request_for(&self, candidate: &Candidate) -> CallRequest {
        CallRequest {
            named: true,
            eligible: Eligible::Exactly(candidate.worker),
            ..request::for_slot(
                self.call,
                &self.identity.caller,
                &candidate.terms,
                CallKind::Plain,
                clock::now(),
            )
        }
    }

    /// The call's headers for a worker. A lookup has them too, because a worker may show an object only to its creator.
    pub(super) fn worker_request(
        &self,
        candidate: &Candidate,
        stream: &WorkerStream,
    ) -> Option<Request<()>> {
        let Call {
            cx, parts, origin, ..
        } = *self.call;
        let caller = &self.identity.caller;
        let version = candidate.version();
        let introduced = IdentityValues::of(caller, &candidate.terms, version, &cx.region);
        let info = CallInfo {
            session: RequestId::from_random(random::bytes()),
            identity_headers: self.call.connection.identity_headers(&introduced),
            forward_credentials: candidate.terms.forwards_credentials(caller.tenant, version),
            limits_routes: candidate.terms.limits_routes(caller, version),
            client: cx.forwards_address.then_some(origin),
            tls: origin.tls,
            waited: Duration::ZERO,
            credential: self.identity.source,
            secret: self.call.secret(self.identity.source),
        };
        let mut request = request_head::for_worker(parts, &info).ok()?;
        let replaces =
            || candidate.terms.prefers_server_key(version) && !self.call.route.is_management();
        request_head::add_server_key(&mut request, stream.overrides(), replaces);
        let host = stream.overrides().host.as_ref();
        if let Some(host) = host.and_then(|host| WorkerHost::new(parts, origin.tls, host)) {
            host.rewrite_request(&mut request);
        }
        Some(request)
    }
}

/// Turns a call's request into a `GET` of a path.
fn as_lookup(request: Request<()>, path: &str) -> Option<Request<()>> {
    let (mut parts, ()) = request.into_parts();
    let mut uri = parts.uri.into_parts();
    uri.path_and_query = Some(path.parse().ok()?);
    parts.method = Method::GET;
    parts.uri = Uri::from_parts(uri).ok()?;
    let is_of_call = |name: &&HeaderName| {
        let prefixes = ["content-", "if-", "sec-websocket-", "x-http-method"];
        prefixes
            .iter()
            .any(|prefix| name.as_str().starts_with(prefix))
            || matches!(
                name.as_str(),
                "accept-encoding" | "expect" | "range" | "trailer" | "idempotency-key"
            )
    };
    let removed: Vec<HeaderName> = parts.headers.keys().filter(is_of_call).cloned().collect();
    for name in removed {
        parts.headers.remove(name);
    }
    let json = HeaderValue::from_static("application/json");
    parts.headers.insert(ACCEPT, json);
    Some(Request::from_parts(parts, ()))
}
