//! A registry of the calls in flight at a node, so that an operator can find and end those of a key or user (O-END-1).
//! Calls whose access is withdrawn and those of a silent client are ended in the same way.

mod carried;

pub(crate) use carried::Phase;

use carried::Carried;
use parking_lot::Mutex;
use pontoon_auth::{Access, Caller};
use pontoon_health::{Finished, Outcome};
use pontoon_net::clock;
use pontoon_net::memory::{Account, Ledger};
use pontoon_proto::id::{FunctionId, KeyId, RequestId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer::{CallInFlight, EndCallsReply, EndCallsRequest};
use pontoon_proto::reload::id_bytes;
use pontoon_raft::catalog::Catalog;
use pontoon_tunnel::{Hold, TunnelState};
use slab::Slab;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use tokio::time::Instant;

/// The number of locks, so that cores rarely wait for each other.
const SHARDS: usize = 32;

/// The maximum number of calls in a reply: about 350 KB.
const LISTED_MAX: usize = 1_000;

/// The calls in flight at one node.
#[derive(Debug, Default)]
pub struct InFlight {
    shards: [Mutex<Slab<Entry>>; SHARDS],
    /// Incremented after calls were ended. A call locks its entry only if this has changed, rather than for each frame.
    epoch: AtomicU64,
    /// The [`Phase`] of a reload; 0 before one.
    phase: AtomicU8,
}

#[derive(Debug, Default)]
struct Entry {
    connection: u64,
    began: Option<Instant>,
    /// Set once the call is authenticated.
    caller: Option<Caller>,
    access: Access,
    /// Set once the call has a session or a worker.
    id: Option<RequestId>,
    /// The tunnel of its latest attempt.
    tunnel: Option<Arc<TunnelState>>,
    /// A placeholder has none.
    account: Option<Account>,
    /// A reload has passed it to this process while it waited.
    is_passed_on: bool,
    waker: Option<Waker>,
    ended_by: Option<EndedBy>,
    claim: Claim,
    /// Set if this process has retired during the call.
    carried: Option<Box<Carried>>,
}

/// The progress of a call, as far as a reload depends on it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Claim {
    /// It has no worker yet.
    #[default]
    None,
    /// It was sent speculatively, and its session is still opening.
    Opening,
    Worker {
        version: VersionId,
        has_session: bool,
        has_slot: bool,
    },
    /// The active process serves it, or only the rest of its response is left.
    Forwarded,
    /// It stands for the call of a retired process to this worker.
    Placeholder(Option<WorkerId>),
}

impl Entry {
    fn worker(&self) -> Option<WorkerId> {
        match self.claim {
            Claim::Placeholder(worker) => worker,
            _ => Some(self.tunnel.as_ref()?.destination().worker()),
        }
    }
}

/// The reason why a call was ended from outside.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EndedBy {
    Operator,
    /// Its client is silent, and it has no session, or that has ended since.
    Silence,
    /// The node's memory budget is exceeded.
    Memory,
}

/// A guard that removes a call's entry when it is dropped.
pub(crate) struct Registration<'a> {
    shard: &'a Mutex<Slab<Entry>>,
    all: &'a InFlight,
    key: usize,
}

impl InFlight {
    fn shard_of(&self, connection: u64) -> &Mutex<Slab<Entry>> {
        &self.shards[connection as usize % SHARDS]
    }

    /// Registers a call of the connection with this number.
    pub(crate) fn register(&self, connection: u64, account: Option<&Account>) -> Registration<'_> {
        let shard = self.shard_of(connection);
        let key = shard.lock().insert(Entry {
            connection,
            began: Some(clock::now()),
            account: account.cloned(),
            ..Entry::default()
        });
        Registration {
            shard,
            all: self,
            key,
        }
    }

    /// Lists the calls that a request selects, and ends them unless it is a dry run.
    pub fn end(&self, request: &EndCallsRequest) -> EndCallsReply {
        let id = RequestId::from_slice(&request.request_id);
        let key = KeyId::from_slice(&request.key);
        let tenant = TenantId::from_slice(&request.tenant);
        let worker = WorkerId::from_slice(&request.worker);
        let is_selected = |entry: &Entry, caller: &Caller| match (id, key) {
            _ if worker.is_some() => entry.worker() == worker,
            (Some(_), _) => entry.id == id,
            (None, Some(_)) => caller.billed_key() == key,
            (None, None) => Some(caller.tenant) == tenant && caller.subject() == request.subject,
        };
        let mut reply = EndCallsReply::default();
        let mut wakers = Vec::new();
        for shard in &self.shards {
            for (_, entry) in shard.lock().iter_mut() {
                let Some(caller) = entry
                    .caller
                    .as_ref()
                    .filter(|caller| is_selected(entry, caller))
                else {
                    continue;
                };
                reply.count += 1;
                if reply.calls.len() < LISTED_MAX {
                    reply.calls.push(describe(entry, caller));
                }
                if !request.dry_run {
                    entry.ended_by = Some(EndedBy::Operator);
                    wakers.extend(entry.waker.take());
                }
            }
        }
        self.epoch.fetch_add(1, Ordering::Release);
        wakers.into_iter().for_each(Waker::wake);
        reply
    }

    /// Ends the calls whose access the catalog has withdrawn (C-KEY-10), and returns their number. Unless the replica `has_caught_up`,
    /// it may be older than that of a retired process, whose calls then stay.
    pub fn end_withdrawn(&self, catalog: impl Fn() -> Arc<Catalog>, has_caught_up: bool) -> usize {
        let mut count = 0;
        let mut wakers = Vec::new();
        for shard in &self.shards {
            let mut shard = shard.lock();
            // Read under the lock, so that it is no older than the catalog that has admitted any of these calls.
            let catalog = catalog();
            for (_, entry) in shard.iter_mut() {
                if entry.ended_by.is_none()
                    && (has_caught_up || !matches!(entry.claim, Claim::Placeholder(_)))
                    && entry
                        .caller
                        .as_ref()
                        .is_some_and(|caller| caller.has_lost(entry.access, &catalog))
                {
                    count += 1;
                    entry.ended_by = Some(EndedBy::Operator);
                    wakers.extend(entry.waker.take());
                }
            }
        }
        if count > 0 {
            self.epoch.fetch_add(1, Ordering::Release);
        }
        wakers.into_iter().for_each(Waker::wake);
        count
    }

    /// Ends the calls that the ledger chooses. If there are any, returns the caller of the first, as far as that is known.
    pub(super) fn evict(&self, ledger: &Ledger) -> Option<Option<Caller>> {
        let mut calls = Vec::new();
        let mut ending = Vec::new();
        for shard in &self.shards {
            for (key, entry) in shard.lock().iter() {
                // A reload aborts no call. The old process has had as much memory for those that wait.
                let is_spared = entry.is_passed_on && matches!(entry.claim, Claim::None);
                match (&entry.account, entry.ended_by.is_some() || is_spared) {
                    (None, _) => {}
                    (Some(account), false) => {
                        calls.push((account.usage(), (shard, key, account.clone())))
                    }
                    (Some(account), true) => ending.push(account.usage()),
                }
            }
        }
        let mut first = None;
        let mut wakers = Vec::new();
        for (shard, key, account) in ledger.choose_aborts(calls, &ending) {
            // Another call may have its key by now.
            if let Some(entry) = shard
                .lock()
                .get_mut(key)
                .filter(|entry| entry.account.as_ref() == Some(&account))
            {
                entry.ended_by.get_or_insert(EndedBy::Memory);
                wakers.extend(entry.waker.take());
                first.get_or_insert_with(|| entry.caller.clone());
            }
        }
        self.epoch.fetch_add(1, Ordering::Release);
        wakers.into_iter().for_each(Waker::wake);
        first
    }

    /// The calls that have been in flight for at least a second, as far as they are known by now (O-CAL-1).
    pub fn open_calls(&self) -> Vec<Finished> {
        let describe = |entry: &Entry| {
            let caller = entry.caller.as_ref()?;
            let duration = Some(entry.began?.elapsed()).filter(|age| age.as_secs() > 0)?;
            Some(Finished {
                id: entry.id,
                session: entry.id,
                tenant: Some(caller.tenant),
                user_name: caller.user(),
                asked_function: entry.access.function,
                worker: entry.worker(),
                reason: if entry.worker().is_some() {
                    "in flight"
                } else {
                    "waiting for a worker"
                }
                .into(),
                duration,
                ..Finished::new(Outcome::Succeeded)
            })
        };
        let mut calls = Vec::new();
        for shard in &self.shards {
            calls.extend(shard.lock().iter().filter_map(|(_, entry)| describe(entry)));
        }
        calls
    }

    /// The users who have calls in flight, as far as a drain reports them.
    pub fn users(&self) -> Vec<String> {
        self.of_connections(|_| true).1
    }

    /// The number of calls on the selected connections, and their [`Self::users`].
    pub(crate) fn of_connections(&self, is_selected: impl Fn(u64) -> bool) -> (u64, Vec<String>) {
        let mut calls = 0;
        let mut users = BTreeSet::new();
        for shard in &self.shards {
            for (_, entry) in shard
                .lock()
                .iter()
                .filter(|(_, entry)| is_selected(entry.connection))
            {
                calls += 1;
                users.extend(entry.caller.as_ref().map(Caller::user));
            }
        }
        (
            calls,
            users
                .into_iter()
                .take(pontoon_net::drain::USERS_MAX)
                .collect(),
        )
    }

    /// Ends the calls of a silent client's connection whose request ids are selected.
    pub(super) fn interrupt(
        &self,
        connection: u64,
        is_selected: impl Fn(Option<RequestId>) -> bool,
    ) {
        let mut wakers = Vec::new();
        for (_, entry) in self.shard_of(connection).lock().iter_mut() {
            if entry.connection == connection && is_selected(entry.id) {
                entry.ended_by.get_or_insert(EndedBy::Silence);
                wakers.extend(entry.waker.take());
            }
        }
        self.epoch.fetch_add(1, Ordering::Release);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Holds the tunnels of a connection's sessions, unless they are held already.
    pub(super) fn hold(&self, connection: u64) -> Vec<Hold> {
        let shard = self.shard_of(connection).lock();
        let own = shard
            .iter()
            .filter(|(_, entry)| entry.connection == connection);
        own.filter_map(|(_, entry)| entry.tunnel.as_ref()?.hold())
            .collect()
    }
}

fn describe(entry: &Entry, caller: &Caller) -> CallInFlight {
    CallInFlight {
        request_id: id_bytes(entry.id.map(RequestId::to_bytes)),
        tenant: id_bytes(Some(caller.tenant.to_bytes())),
        function: id_bytes(entry.access.function.map(FunctionId::to_bytes)),
        subject: caller.subject().to_owned(),
        key: id_bytes(caller.billed_key().map(KeyId::to_bytes)),
    }
}

impl Registration<'_> {
    /// Records the caller, and its function if that is known.
    pub(crate) fn set_caller(&self, caller: &Caller, function: Option<FunctionId>) {
        let entry = &mut self.shard.lock()[self.key];
        entry.caller = Some(caller.clone());
        entry.access = Access {
            function,
            needs_manage: false,
        };
    }

    /// Records that only `--manage` allows the call's route.
    pub(crate) fn set_needs_manage(&self) {
        self.shard.lock()[self.key].access.needs_manage = true;
    }

    /// Records that the call began this long ago, in an earlier process.
    pub(crate) fn set_age(&self, age: std::time::Duration) {
        self.shard.lock()[self.key].began = clock::now().checked_sub(age);
    }

    pub(super) fn set_passed_on(&self) {
        self.shard.lock()[self.key].is_passed_on = true;
    }

    pub(crate) fn set_id(&self, id: RequestId) {
        self.shard.lock()[self.key].id = Some(id);
    }

    pub(crate) fn set_claim(&self, claim: Claim) {
        self.shard.lock()[self.key].claim = claim;
    }

    pub(super) fn set_attempt(
        &self,
        id: RequestId,
        claim: Claim,
        tunnel: Option<&Arc<TunnelState>>,
    ) {
        let entry = &mut self.shard.lock()[self.key];
        entry.claim = claim;
        entry.id = Some(id);
        entry.tunnel = tunnel.cloned();
    }

    /// Runs a call, or fails once it has been ended. The end is checked first, so that a waiting call does not take
    /// the slot of another one that was ended with it.
    pub(crate) fn unless_ended<F: Future>(
        &self,
        mut call: Pin<&mut F>,
    ) -> impl Future<Output = Result<F::Output, EndedBy>> {
        // The epoch of the last check, and the address of the waker that the entry keeps alive.
        let mut checked = (u64::MAX, 0);
        poll_fn(move |cx| {
            let now = (
                self.all.epoch.load(Ordering::Acquire),
                cx.waker().data().addr(),
            );
            if std::mem::replace(&mut checked, now) != now {
                let entry = &mut self.shard.lock()[self.key];
                if let Some(cause) = entry.ended_by {
                    return Poll::Ready(Err(cause));
                }
                entry.waker = Some(cx.waker().clone());
            }
            call.as_mut().poll(cx).map(Ok)
        })
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.shard.lock().remove(self.key);
    }
}
