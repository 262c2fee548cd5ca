//! A node's memory of what workers have responded, and its limit on each user's lookups. Nothing of it is replicated.

use crate::call::body::buffer_budget::User;
use aws_lc_rs::digest::{Context, SHA256};
use parking_lot::Mutex;
use pontoon_auth::Caller;
use pontoon_auth::{Hash, Recent};
use pontoon_net::clock;
use pontoon_proto::id::{FunctionId, VersionId, WorkerId};
use pontoon_raft::catalog::base_name;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The maximum number of concurrent lookups of one user at a node, so that invented ids don't delay other users.
const PER_USER: usize = 4;

const CACHED_MAX: usize = 20_000;

/// The time for which a worker's response about a route is used. Another server may take over its port.
const ROUTE_LIFETIME: Duration = Duration::from_secs(60);

/// The same for a worker that has not responded, so that it does not delay every read.
const SILENCE_LIFETIME: Duration = Duration::from_secs(10);

/// The lookups of a node, and their results.
pub struct LookupCache {
    found: Mutex<Recent<Holder>>,
    /// Whether a worker may have a route, and the expiry of that fact.
    routes: Mutex<Recent<(bool, Instant)>>,
    /// The function that has served a tenant's model, although its list is unknown (C-MOD-5).
    served_by: Mutex<Recent<FunctionId>>,
    /// The users with a lookup in flight, and possibly earlier ones.
    users: Mutex<BTreeMap<User, Weak<Semaphore>>>,
    /// The workers with a pull that takes no slot, and possibly earlier ones.
    pulls: Mutex<BTreeMap<WorkerId, Weak<()>>>,
}

/// The permit for a worker's one pull without a slot.
pub(crate) type Pull = Arc<()>;

impl Default for LookupCache {
    fn default() -> Self {
        Self {
            found: Mutex::new(Recent::new(CACHED_MAX)),
            routes: Mutex::new(Recent::new(CACHED_MAX)),
            served_by: Mutex::new(Recent::new(CACHED_MAX)),
            users: Mutex::default(),
            pulls: Mutex::default(),
        }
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

impl LookupCache {
    /// The workers at which this user's `GET` of a path has succeeded.
    pub(super) fn holder(&self, caller: &Caller, path: &str) -> Option<Holder> {
        self.found.lock().get(&path_key(caller, path)).cloned()
    }

    pub(super) fn set_holder(&self, caller: &Caller, path: &str, holder: Holder) {
        self.found.lock().put(path_key(caller, path), holder);
    }

    /// Whether a worker may have a route; `None` if it must be asked.
    pub(super) fn has_route(&self, worker: WorkerId, path: &str) -> Option<bool> {
        let (has, expiry) = *self.routes.lock().get(&route_key(worker, path))?;
        (clock::now() < expiry).then_some(has)
    }

    /// `has` is `None` if the worker has not responded.
    pub(super) fn set_route(&self, worker: WorkerId, path: &str, has: Option<bool>) {
        let lifetime = has.map_or(SILENCE_LIFETIME, |_| ROUTE_LIFETIME);
        self.routes.lock().put(
            route_key(worker, path),
            (has != Some(false), clock::now() + lifetime),
        );
    }

    pub(super) fn function_of(&self, caller: &Caller, model: &str) -> Option<FunctionId> {
        self.served_by
            .lock()
            .get(&model_key(caller, model))
            .copied()
    }

    pub(super) fn set_function_of(&self, caller: &Caller, model: &str, function: FunctionId) {
        self.served_by
            .lock()
            .put(model_key(caller, model), function);
    }

    /// `None` if the worker has such a pull already.
    pub(super) fn begin_pull(&self, worker: WorkerId) -> Option<Pull> {
        let mut pulls = self.pulls.lock();
        pulls.retain(|_, pull| pull.strong_count() > 0);
        let pull = (!pulls.contains_key(&worker)).then(Pull::default)?;
        pulls.insert(worker, Arc::downgrade(&pull));
        Some(pull)
    }

    pub(super) fn limit_of(&self, user: User) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        users.get(&user).and_then(Weak::upgrade).unwrap_or_else(|| {
            users.retain(|_, limit| limit.strong_count() > 0);
            let limit = Arc::new(Semaphore::new(PER_USER));
            users.insert(user, Arc::downgrade(&limit));
            limit
        })
    }
}

fn path_key(caller: &Caller, path: &str) -> Hash {
    hash(&[caller.tenant.0.as_bytes(), &caller.owner.0, path.as_bytes()])
}

fn route_key(worker: WorkerId, path: &str) -> Hash {
    hash(&[worker.0.as_bytes(), path.as_bytes()])
}

fn model_key(caller: &Caller, model: &str) -> Hash {
    hash(&[caller.tenant.0.as_bytes(), base_name(model).as_bytes()])
}

fn hash(parts: &[&[u8]]) -> Hash {
    let mut hash = Context::new(&SHA256);
    parts.iter().for_each(|part| hash.update(part));
    hash.finish().as_ref().try_into().unwrap_or_default()
}
