//! Hands the credit leases and the slots in use from one process of a node to the next (`docs/internals/reload.md`).

use super::Balancer;
use super::version::Version;
use super::worker::{LeaseId, Worker};
use crate::admission::Admission;
use pontoon_health::{Counted, CountedCall, user_key};
use pontoon_net::clock;
use pontoon_proto::id::{TenantId, VersionId, WorkerId};
use pontoon_proto::reload::{self as pb, id_bytes};
use pontoon_raft::directory::command::Owner;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The slot of a call that a retired process carries. Dropping it frees the slot.
pub struct CarriedSlot {
    version: Arc<Version>,
    worker: WorkerId,
    user: (TenantId, Owner),
    _admission: Admission,
    _counted: [CountedCall; 2],
}

impl Balancer {
    /// Closes the credit streams and the idle tunnels of a process whose worker port is retired, and returns its leases.
    pub fn retire(&self) -> Vec<pb::Lease> {
        let versions = self.0.versions.lock();
        let mut leases = BTreeMap::new();
        for version in versions.values() {
            let mut links = version.links();
            for (worker, linked) in std::mem::take(&mut *links) {
                version.lock().worker(worker).map(Worker::next_stream);
                leases.insert(worker, linked.lease);
            }
        }
        leases.append(&mut self.0.inherited_leases.lock());
        let describe = |(worker, lease): (WorkerId, LeaseId)| pb::Lease {
            worker: id_bytes(worker.to_bytes()),
            id: lease.id,
            clock_ms: lease.clock(clock::now()),
        };
        leases.into_iter().map(describe).collect()
    }

    /// Continues the leases of a snapshot that was taken at `taken_at`. Call it before any sidecar can attach.
    /// No worker is linked until [`Self::finish_inheriting`], because a credit stream reports its carried calls only once.
    pub fn inherit(&self, leases: &[pb::Lease], taken_at: Instant) {
        let leases = leases.iter().filter_map(|lease| {
            let epoch = taken_at.checked_sub(Duration::from_millis(lease.clock_ms))?;
            Some((
                WorkerId::from_slice(&lease.worker)?,
                LeaseId {
                    id: lease.id,
                    epoch,
                },
            ))
        });
        self.0.inherited_leases.lock().extend(leases);
        self.0.is_inheriting.store(true, Ordering::SeqCst);
    }

    /// Links the workers, once all calls are carried.
    pub fn finish_inheriting(&self) {
        self.0.is_inheriting.store(false, Ordering::SeqCst);
        self.0
            .versions
            .lock()
            .values()
            .for_each(|version| self.refresh(version));
    }

    /// Counts a retired process's call against its worker's slots and its limits, whether or not they have room.
    pub fn carry(
        &self,
        version: VersionId,
        worker: WorkerId,
        user: (TenantId, Owner),
    ) -> CarriedSlot {
        let limiter = &self.0.limiter;
        let counted = [
            [
                Counted::Tenant(user.0),
                Counted::Version(version),
                Counted::Worker(worker),
            ]
            .map(Some),
            [Some(Counted::User(user_key(version, user))), None, None],
        ];
        let admission = limiter.carry(user.0, version);
        let version = self.use_version(version);
        version.lock().carry(worker, user);
        CarriedSlot {
            version,
            worker,
            user,
            _admission: admission,
            _counted: counted.map(|by| limiter.usage.count(by)),
        }
    }
}

impl Drop for CarriedSlot {
    fn drop(&mut self) {
        self.version.lock().release_carried(self.worker, self.user);
        self.version.serve(false);
        if let Some(linked) = self.version.links().get(&self.worker) {
            linked.link.notify(true);
        }
    }
}
