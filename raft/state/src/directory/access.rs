//! Access control in a directory: the owners and credentials of sessions, and the keys of workers.

use super::command::{
    Account, Credential, DrainReason, Effect, EnvelopeKey, Owner, Reply, SidecarHost,
};
use super::session::Session;
use super::{Directory, Step};
use pontoon_proto::id::{KeyId, RequestId, WorkerId};
use std::time::Duration;

impl Directory {
    /// Whether a session has an owner.
    pub fn is_private(&self, id: RequestId) -> bool {
        self.sessions
            .get(&id)
            .is_some_and(|session| session.owner.is_some())
    }

    /// Whether a session is not private, or belongs to this caller.
    pub fn is_open_to(&self, id: RequestId, caller: Owner) -> bool {
        let owner = self.sessions.get(&id).and_then(|session| session.owner);
        owner.is_none_or(|owner| owner == caller)
    }

    /// Whether a session token of this subject has opened a session.
    pub fn is_opened_by(&self, id: RequestId, subject: Owner) -> bool {
        self.sessions
            .get(&id)
            .is_some_and(|session| session.opened_by.as_deref() == Some(&subject))
    }

    /// The credential that has opened a session; `None` if that was before format 7.
    pub fn credential(&self, id: RequestId) -> Option<&Credential> {
        self.sessions.get(&id)?.credential.as_ref()
    }

    /// The caller to which a session's usage belongs.
    pub fn account(&self, session: &Session) -> Option<Account> {
        Some(Account {
            tenant: session.tenant,
            function: session.function,
            version: session.version,
            credential: session.credential.clone()?,
        })
    }

    /// The key that signs the application's ids of a session, if it has one.
    pub fn envelope_key(&self, id: RequestId) -> Option<EnvelopeKey> {
        self.sessions.get(&id)?.envelope_key.as_deref().copied()
    }

    /// A worker's key; `None` if it attached before the format had keys, and no node has recorded it yet.
    pub fn worker_key(&self, id: WorkerId) -> Option<KeyId> {
        self.workers.get(&id)?.key
    }

    /// The keys of all workers, including dormant ones.
    pub fn worker_keys(&self) -> impl Iterator<Item = (WorkerId, KeyId)> {
        self.workers
            .values()
            .filter_map(|worker| Some((worker.id, worker.key?)))
    }

    /// The machine of a worker's sidecar; `None` if it attached before format 8, and no node has recorded it yet.
    pub fn sidecar_host(&self, id: WorkerId) -> Option<&SidecarHost> {
        self.workers.get(&id)?.host.as_deref()
    }

    /// For a spare worker, how long a stateless call waits for others first.
    pub fn spare_after(&self, id: WorkerId) -> Option<Duration> {
        self.workers
            .get(self.indexes.spares.get(&id)?)?
            .spare_after_ms
            .map(Duration::from_millis)
    }

    /// Whether a sidecar may attach this worker with a key that is no longer valid.
    pub fn may_reattach(&self, id: WorkerId, key: KeyId) -> bool {
        self.worker(id)
            .is_some_and(|worker| worker.key.is_none_or(|known| known == key))
    }
}

impl Step<'_> {
    pub(super) fn set_server(&mut self, id: WorkerId, address: String) -> Reply {
        if self.state.worker(id).is_none() {
            return Reply::Stale;
        }
        self.state
            .edit_worker(id, |worker| worker.server = Some(address.into()));
        Reply::Done
    }

    pub(super) fn set_worker_key(&mut self, id: WorkerId, key: KeyId, valid: bool) -> Reply {
        if self.state.worker(id).is_none() {
            return Reply::NotFound;
        }
        if !valid && !self.state.may_reattach(id, key) {
            return Reply::Done;
        }
        self.state.edit_worker(id, |worker| worker.key = Some(key));
        self.drain(id, DrainReason::Key, !valid)
    }

    pub(super) fn evict(&mut self, worker: WorkerId) -> Reply {
        self.effects.push(Effect::WorkerEvicted { worker });
        self.with_loss(super::command::EndCause::Evicted, |step| step.dead(worker))
    }
}
