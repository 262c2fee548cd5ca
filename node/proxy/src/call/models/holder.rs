//! Finds the worker that has a stored object of OpenAI's API, such as a response or a file. It queries the workers with a
//! `GET` that takes no slot (C-OBJ).
//!
//! Nothing is replicated. Each node caches its results, and verifies that a cached worker still takes calls.

use crate::admission::{CallRequest, Eligible};
use crate::auth::identity::Caller;
use crate::auth::recent::{Hash, Recent};
use crate::call::Call;
use crate::call::body::buffer_budget::User;
use crate::call::exchange::pending_response;
use crate::call::rewrite::introduction::IdentityValues;
use crate::call::rewrite::request_head;
use crate::call::rewrite::request_head::CallInfo;
use crate::call::rewrite::worker_host::WorkerHost;
use crate::call::select::admit::Terms;
use crate::llm::route::Object;
use crate::session::SessionService;
use crate::tunnel::CallKind;
use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::header::{ACCEPT, HeaderName, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use parking_lot::Mutex;
use pontoon_net::{clock, random};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, RequestId, VersionId, WorkerId};
use pontoon_raft::catalog::command::Version;
use ring::digest::{Context, SHA256};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{timeout, timeout_at};

/// The maximum number of workers that are queried for one object. They are the nearest of each version.
pub(crate) const ASKED_MAX: usize = 64;

/// The number of workers that are queried concurrently.
pub(crate) const FAN_OUT: usize = 8;

/// The maximum number of concurrent lookups of one user at a node, so that invented ids don't delay other users.
const PER_USER: usize = 4;

/// The timeout of the request to one worker.
const TIMEOUT: Duration = Duration::from_secs(5);

/// After the first claim, other workers get as long again for theirs, but at least this long.
const CLAIM_WINDOW_MIN: Duration = Duration::from_millis(20);

const CACHED_MAX: usize = 20_000;

/// The lookups of a node, and their results.
pub struct Objects {
    found: Mutex<Recent<Holder>>,
    /// The function that has served a tenant's model, although its list is unknown (C-MOD-5).
    pub(crate) answered: Mutex<Recent<FunctionId>>,
    /// The users with a lookup in flight, and possibly earlier ones.
    users: Mutex<BTreeMap<User, Weak<Semaphore>>>,
}

impl Default for Objects {
    fn default() -> Self {
        Self {
            found: Mutex::new(Recent::new(CACHED_MAX)),
            answered: Mutex::new(Recent::new(CACHED_MAX)),
            users: Mutex::default(),
        }
    }
}

impl Objects {
    /// Waits until the caller may begin another lookup.
    pub(crate) async fn permit(
        &self,
        caller: &Caller,
        candidates: &[Candidate<'_>],
    ) -> Result<OwnedSemaphorePermit, Fault> {
        let wait = candidates
            .iter()
            .map(|one| one.terms.wait)
            .fold(TIMEOUT, Duration::max);
        let permit = timeout(
            wait,
            self.limit_of((caller.tenant, caller.owner)).acquire_owned(),
        )
        .await;
        permit.ok().and_then(Result::ok).ok_or(Fault::RateExceeded)
    }

    fn limit_of(&self, user: User) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        users.get(&user).and_then(Weak::upgrade).unwrap_or_else(|| {
            users.retain(|_, limit| limit.strong_count() > 0);
            let limit = Arc::new(Semaphore::new(PER_USER));
            users.insert(user, Arc::downgrade(&limit));
            limit
        })
    }
}

/// The workers that have an object: several if they share their storage.
#[derive(Clone, Debug)]
pub(crate) struct Holder {
    pub(crate) function: FunctionId,
    pub(crate) version: VersionId,
    /// Sorted.
    pub(crate) workers: Arc<[WorkerId]>,
}

/// A worker that may have an object.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    terms: &'a Terms,
    pub(crate) version: &'a Arc<Version>,
    pub(crate) worker: WorkerId,
}

impl Holder {
    /// The first of these workers, and the others of its version.
    pub(crate) fn of(candidates: &[Candidate<'_>]) -> Option<Self> {
        let first = candidates.first()?;
        let same = candidates
            .iter()
            .filter(|one| one.version.id == first.version.id);
        let mut workers: Vec<WorkerId> = same.map(|one| one.worker).collect();
        workers.sort_unstable();
        Some(Self {
            function: first.terms.function.id,
            version: first.version.id,
            workers: workers.into(),
        })
    }
}

impl<J: SessionService> Call<'_, J> {
    /// The workers of the versions with `--api openai` in these terms; only the chosen one, if the call has one.
    pub(crate) fn candidates<'t>(&self, all: &'t [Terms]) -> Vec<Candidate<'t>> {
        let mut candidates = Vec::new();
        for terms in all {
            let versions = terms.versions.iter();
            for version in versions.filter(|one| terms.interfaces.is_openai(one.id)) {
                let workers = self.cx.balancer.workers(version.id).into_iter();
                let workers =
                    workers.filter(|id| self.chosen.as_deref().is_none_or(|chosen| chosen == id));
                candidates.extend(workers.map(|worker| Candidate {
                    terms,
                    version,
                    worker,
                }));
            }
        }
        candidates
    }

    /// Those of these workers that claim an object. If none does, the only one that has not responded may have it.
    ///
    /// # Errors
    ///
    /// `RateExceeded` if the user's other lookups take longer than the call may wait.
    pub(crate) async fn find_holder(
        &self,
        caller: &Caller,
        object: Object<'_>,
        candidates: &[Candidate<'_>],
    ) -> Result<Option<Holder>, Fault> {
        let objects = &self.cx.objects;
        let path = object.path();
        let key = cache_key(caller, &path);
        let cached = || {
            let holder = objects.found.lock().get(&key)?.clone();
            let is_open = |one: &Candidate<'_>| holder.workers.contains(&one.worker);
            candidates.iter().any(is_open).then_some(holder)
        };
        if let Some(holder) = cached() {
            return Ok(Some(holder));
        }
        let _permit = objects.permit(caller, candidates).await?;
        let mut waiting = candidates.iter().take(ASKED_MAX);
        let mut asked = FuturesUnordered::new();
        let began = clock::now();
        let mut until = None;
        let mut claimed = Vec::new();
        let mut silent = Vec::new();
        loop {
            for &candidate in waiting.by_ref().take(FAN_OUT - asked.len()) {
                asked.push(self.ask(caller, candidate, &path, 0).map(move |response| {
                    (candidate, response.map(|(status, _)| status.is_success()))
                }));
            }
            let next = match until {
                Some(until) => timeout_at(until, asked.next()).await.ok().flatten(),
                None => asked.next().await,
            };
            match next {
                Some((candidate, Some(true))) => {
                    claimed.push(candidate);
                    until.get_or_insert_with(|| {
                        clock::now() + began.elapsed().max(CLAIM_WINDOW_MIN)
                    });
                }
                Some((candidate, None)) => silent.push(candidate),
                Some((_, Some(false))) => {}
                None => break,
            }
        }
        let Some(holder) = Holder::of(&claimed) else {
            return Ok(Holder::of(&silent).filter(|_| silent.len() == 1));
        };
        objects.found.lock().put(key, holder.clone());
        Ok(Some(holder))
    }

    /// A worker's response to a `GET`, with its body if `body_max` is not 0. Any successful status claims an object.
    pub(crate) async fn ask(
        &self,
        caller: &Caller,
        candidate: Candidate<'_>,
        path: &str,
        body_max: usize,
    ) -> Option<(StatusCode, Vec<u8>)> {
        let Candidate { terms, version, .. } = candidate;
        let began = clock::now();
        let request = CallRequest {
            versions: Arc::new([Arc::clone(version)]),
            named: true,
            deadline: began + TIMEOUT,
            unslotted: true,
            eligible: Eligible::Exactly(candidate.worker),
            ..self.plain_request(caller, terms, CallKind::Plain, began)
        };
        let mut assignment = self.cx.balancer.admit(&request).ok()?;
        let stream = assignment.stream(&request).await.ok()?;
        let mut lookup = self.lookup_request(caller, candidate, path)?;
        request_head::add_server_key(&mut lookup, stream.overrides());
        let host = stream.overrides().host.as_ref();
        if let Some(host) = host.and_then(|host| WorkerHost::new(self.parts, self.origin.tls, host))
        {
            host.rewrite_request(&mut lookup);
        }
        timeout_at(
            request.deadline,
            pending_response::fetch(lookup, stream, body_max),
        )
        .await
        .ok()?
    }

    /// Builds the lookup's request. It has the call's headers, because a worker may show an object only to its creator.
    fn lookup_request(
        &self,
        caller: &Caller,
        Candidate { terms, version, .. }: Candidate<'_>,
        path: &str,
    ) -> Option<Request<()>> {
        let introduced = IdentityValues::of(caller, terms, version.id, &self.cx.region);
        let info = CallInfo {
            session: RequestId::from_random(random::bytes()),
            introduction: self.connection.introduce(&introduced),
            forward_credentials: terms.forwards_credentials(caller.tenant, version.id),
            client: self.cx.forwards_address.then_some(self.origin),
            tls: self.origin.tls,
            waited: Duration::ZERO,
            credential: self.credential,
        };
        let (mut parts, ()) = request_head::for_worker(self.parts, &info)
            .ok()?
            .into_parts();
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
}

fn cache_key(caller: &Caller, path: &str) -> Hash {
    let mut hash = Context::new(&SHA256);
    hash.update(caller.tenant.0.as_bytes());
    hash.update(&caller.owner.0);
    hash.update(path.as_bytes());
    hash.finish().as_ref().try_into().unwrap_or_default()
}
