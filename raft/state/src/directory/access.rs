//! Access control in a directory: records the owners and credentials of sessions and the keys of workers, and admits or evicts
//! workers.
//!
//! These are kept beside the records of sessions and workers, whose stored form is fixed.

use super::recycle::Restarts;

use super::claims::Claims;
use super::command::{
    Account, AttachRefusal, Command, Credential, DrainReason, Effect, EnvelopeKey, Owner, Reply,
    SidecarHost, SidecarInfo, Terms,
};
use super::contact::Contact;
use super::names::Names;
use super::ranking::Rankings;
use super::session::Session;
use super::users::Users;
use super::worker::{Attaching, Worker};
use super::{Directory, Step};
use crate::machine::{Clock, SLOTS_MAX};
use imbl::OrdMap;
use pontoon_proto::id::{KeyId, RequestId, WorkerId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The part of a directory that was added in format 7.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Access {
    /// Only sessions of private versions have one.
    #[serde(with = "super::records")]
    pub(super) owners: OrdMap<RequestId, Owner>,
    /// The last valid key of each worker.
    #[serde(with = "super::records")]
    pub(super) keys: OrdMap<WorkerId, KeyId>,
    /// The contact with each worker's sidecar; see [`super::contact`].
    #[serde(with = "super::records")]
    pub(super) contacts: OrdMap<WorkerId, Contact>,
    /// Only sessions that a session token has opened have one.
    #[serde(with = "super::records")]
    pub(super) subjects: OrdMap<RequestId, Owner>,
    pub(super) names: Names,
    /// The credential that has opened each session.
    #[serde(with = "super::records")]
    pub(super) credentials: OrdMap<RequestId, Credential>,
    /// Only private sessions with a session header have one. Added in format 8, so [`super::image`] writes them last.
    #[serde(skip)]
    pub(super) envelope_keys: OrdMap<RequestId, EnvelopeKey>,
    /// Added in format 8.
    #[serde(skip)]
    pub(super) users: Users,
    /// The machine of each worker's sidecar, also from format 8 on.
    #[serde(skip)]
    pub(super) hosts: OrdMap<WorkerId, SidecarHost>,
    /// From format 9 on, in a section of the image.
    #[serde(skip)]
    pub(super) rankings: Rankings,
    /// Also from format 9 on, in a section.
    #[serde(skip)]
    pub(super) claims: Claims,
    /// The delay of each spare worker in milliseconds, in a third section.
    #[serde(skip)]
    pub(super) spares: OrdMap<WorkerId, u64>,
    /// From format 10 on, in a section, like all later parts.
    #[serde(skip)]
    pub(super) terms: OrdMap<WorkerId, Terms>,
    /// The time until which a session under a per-user limit does not yield to its user's other clients.
    #[serde(skip)]
    pub(super) awaited: OrdMap<RequestId, Clock>,
    #[serde(skip)]
    pub(super) restarts: Restarts,
    /// The address of each worker's server.
    #[serde(skip)]
    pub(super) servers: OrdMap<WorkerId, String>,
}

impl Directory {
    /// Whether a session has an owner.
    pub fn is_private(&self, id: RequestId) -> bool {
        self.access.owners.contains_key(&id)
    }

    /// Whether a session is not private, or belongs to this caller.
    pub fn is_open_to(&self, id: RequestId, caller: Owner) -> bool {
        self.access
            .owners
            .get(&id)
            .is_none_or(|owner| *owner == caller)
    }

    /// Whether a session token of this subject has opened a session.
    pub fn is_opened_by(&self, id: RequestId, subject: Owner) -> bool {
        self.access.subjects.get(&id) == Some(&subject)
    }

    /// The credential that has opened a session; `None` if that was before format 7.
    pub fn credential(&self, id: RequestId) -> Option<&Credential> {
        self.access.credentials.get(&id)
    }

    /// The caller to which a session's usage belongs.
    pub fn account(&self, session: &Session) -> Option<Account> {
        Some(Account {
            tenant: session.tenant,
            function: session.function,
            version: session.version,
            credential: self.credential(session.id)?.clone(),
        })
    }

    /// The key that signs the application's ids of a session, if it has one.
    pub fn envelope_key(&self, id: RequestId) -> Option<EnvelopeKey> {
        self.access.envelope_keys.get(&id).copied()
    }

    /// A worker's key; `None` if it attached before the format had keys, and no node has recorded it yet.
    pub fn worker_key(&self, id: WorkerId) -> Option<KeyId> {
        self.access.keys.get(&id).copied()
    }

    /// The keys of all workers, including dormant ones.
    pub fn worker_keys(&self) -> impl Iterator<Item = (WorkerId, KeyId)> {
        self.access.keys.iter().map(|(worker, key)| (*worker, *key))
    }

    /// The machine of a worker's sidecar; `None` if it attached before format 8, and no node has recorded it yet.
    pub fn sidecar_host(&self, id: WorkerId) -> Option<&SidecarHost> {
        self.access.hosts.get(&id)
    }

    /// The address of a worker's server on its machine, if its sidecar has reported it.
    pub fn server(&self, id: WorkerId) -> Option<&str> {
        self.access.servers.get(&id).map(String::as_str)
    }

    /// For a spare worker, how long a stateless call waits for others first.
    pub fn spare_after(&self, id: WorkerId) -> Option<Duration> {
        self.access
            .spares
            .get(&id)
            .copied()
            .map(Duration::from_millis)
    }

    /// Whether a sidecar may attach this worker with a key that is no longer valid.
    pub fn may_reattach(&self, id: WorkerId, key: KeyId) -> bool {
        self.worker(id).is_some() && self.worker_key(id).is_none_or(|known| known == key)
    }
}

impl Step<'_> {
    /// Attaches a worker with its key, its health and its sidecar.
    pub(super) fn admit(
        &mut self,
        mut attaching: Attaching,
        (key, key_valid): (KeyId, bool),
        serving: bool,
        sidecar: SidecarInfo,
    ) -> Reply {
        let id = attaching.worker;
        if !key_valid && !self.state.may_reattach(id, key) {
            return Reply::AttachRefused(AttachRefusal::Key);
        }
        let arrival = match self.state.arrival(id, &sidecar) {
            Ok(arrival) => arrival,
            Err(refusal) => return Reply::AttachRefused(refusal),
        };
        let slots = attaching.slots;
        if let Some(known) = self
            .state
            .worker_or_dormant(id)
            .filter(|_| (1..=SLOTS_MAX).contains(&slots))
        {
            // The version's slots may have changed.
            attaching.slots = known.slots;
        }
        let reply = self.attach(attaching, |worker: &mut Worker| {
            worker.slots = slots;
            arrival.prepare(worker);
            if key_valid {
                worker.draining.remove(&DrainReason::Key)
            } else {
                worker.draining.insert(DrainReason::Key)
            };
            // Only the sidecar's later reports end this drain: a hello of 0.2.0 always counts as serving.
            if !serving {
                worker.draining.insert(DrainReason::Health);
            }
        });
        if reply == Reply::Attached {
            self.state.access.keys.insert(id, key);
            self.record_arrival(id, arrival, &sidecar);
        }
        reply
    }

    pub(super) fn set_server(&mut self, id: WorkerId, address: String) -> Reply {
        if self.state.worker(id).is_none() {
            return Reply::Stale;
        }
        self.state.access.servers.insert(id, address);
        Reply::Done
    }

    pub(super) fn admit_from(
        &mut self,
        admit: Command,
        host: SidecarHost,
        exclusive: bool,
        spare_after_ms: Option<u64>,
    ) -> Reply {
        let Command::Admit {
            attach, sidecar, ..
        } = &admit
        else {
            return Reply::Stale;
        };
        let Command::AttachWorker {
            worker,
            ref name,
            version,
            ..
        } = **attach
        else {
            return Reply::Stale;
        };
        let process = sidecar
            .process
            .filter(|_| exclusive && self.state.worker(worker).is_none());
        if process.is_some_and(|process| self.state.twin(process, version, name).is_some()) {
            return Reply::AttachRefused(AttachRefusal::Twin);
        }
        let reply = self.run(admit);
        if reply == Reply::Attached {
            self.state.access.hosts.insert(worker, host);
            match spare_after_ms {
                Some(after_ms) => self.state.access.spares.insert(worker, after_ms),
                None => self.state.access.spares.remove(&worker),
            };
        }
        reply
    }

    pub(super) fn set_worker_key(&mut self, id: WorkerId, key: KeyId, valid: bool) -> Reply {
        if self.state.worker(id).is_none() {
            return Reply::NotFound;
        }
        if !valid && !self.state.may_reattach(id, key) {
            return Reply::Done;
        }
        self.state.access.keys.insert(id, key);
        self.drain(id, DrainReason::Key, !valid)
    }

    pub(super) fn evict(&mut self, worker: WorkerId) -> Reply {
        self.effects.push(Effect::WorkerEvicted { worker });
        self.dead(worker)
    }
}
