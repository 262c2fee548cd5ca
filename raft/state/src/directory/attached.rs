//! Adds to a copy of a directory what one node knows first-hand: the stateless workers that are attached to it (C-ANY-13).
//!
//! The node's own control streams decide whether a worker is attached there, and whether its sidecar drains. The replica decides
//! everything else: operators' drains, lost workers, later sidecars, and attachments at other nodes.

use super::Directory;
use super::command::{DrainReason, SidecarHost};
use super::worker::{Attachment, Worker};
use pontoon_proto::id::{FunctionId, KeyId, NodeId, RegionId, VersionId, WorkerId};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A stateless worker, as its control stream at this node describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedWorker {
    /// Its home region.
    pub region: RegionId,
    /// For display.
    pub name: Arc<str>,
    /// Its function.
    pub function: FunctionId,
    /// Its version.
    pub version: VersionId,
    /// The number of its slots.
    pub slots: u32,
    /// The control stream.
    pub stream: Attachment,
    /// The stream's key.
    pub key: KeyId,
    /// False if that key is revoked or expired.
    pub key_valid: bool,
    /// See [`super::contact::Contact::instance`].
    pub instance: u64,
    /// The version's grace period, in milliseconds.
    pub grace_ms: u64,
    /// The sidecar's machine.
    pub host: SidecarHost,
    /// The address of its server there.
    pub server: Option<String>,
    /// The delay of a spare worker, in milliseconds.
    pub spare_after_ms: Option<u64>,
    /// The drain reasons that the sidecar has reported, each with whether it applies.
    pub drains: BTreeMap<DrainReason, bool>,
}

impl Directory {
    /// This directory with the stateless workers of `node` as they are, committed or not. It is borrowed if they are the same.
    /// The result is only for reading.
    pub fn with_attached(
        &self,
        node: NodeId,
        attached: &BTreeMap<WorkerId, AttachedWorker>,
        is_stateless: impl Fn(VersionId) -> bool,
    ) -> Cow<'_, Directory> {
        let mut view = Cow::Borrowed(self);
        for worker in self.workers() {
            let is_here = |one: &Attachment| one.open && one.at.node == node;
            if worker.attachments.iter().any(is_here)
                && !attached.contains_key(&worker.id)
                && is_stateless(worker.version)
            {
                let mut worker = worker.clone();
                worker.attachments.retain(|one| one.at.node != node);
                view.to_mut().put_worker(worker);
            }
        }
        for (&id, local) in attached {
            let Some(mut worker) = self.merged(id, local) else {
                continue;
            };
            worker.key = local
                .key_valid
                .then_some(local.key)
                .or(worker.key)
                .or(Some(local.key));
            if self.worker(id) == Some(&worker) {
                continue;
            }
            worker.host = Some(local.host.clone().into());
            worker.server = local.server.as_deref().map(Arc::from).or(worker.server);
            worker.spare_after_ms = local.spare_after_ms.or(worker.spare_after_ms);
            let contact = worker.contact.get_or_insert_default();
            contact.instance = local.instance;
            contact.grace_ms = local.grace_ms;
            view.to_mut().put_worker(worker);
        }
        view
    }

    /// The record of an attached worker; `None` if this directory would reject its sidecar.
    fn merged(&self, id: WorkerId, local: &AttachedWorker) -> Option<Worker> {
        let recorded_instance = self.contact(id).map(|contact| contact.instance);
        if local.region != self.region
            || self.worker_lost(id)
            || recorded_instance > Some(local.instance)
        {
            return None;
        }
        let mut worker = self.worker_or_dormant(id).cloned().unwrap_or_else(|| {
            Worker::new(id, &local.name, local.function, local.version, local.slots)
        });
        let node = local.stream.at.node;
        worker.attachments.retain(|one| one.at.node != node);
        let place = worker.attachments.partition_point(|one| one.at.node < node);
        worker.attachments.insert(place, local.stream);
        if !local.stream.open {
            return Some(worker);
        }
        worker.lost_at = None;
        worker.draining.remove(&DrainReason::Dormant);
        worker.slots = local.slots;

        let mut set = |reason, on| {
            if on {
                worker.draining.insert(reason)
            } else {
                worker.draining.remove(&reason)
            }
        };
        // These were the predecessor's, whose takeover the replica has missed.
        if recorded_instance < Some(local.instance) {
            set(DrainReason::Sidecar, false);
            set(DrainReason::Restart, false);
        }
        for (&reason, &on) in &local.drains {
            set(reason, on);
        }
        // Another stream of the sidecar may have a newer key than this one.
        let has_other_key = self.worker_key(id).is_some_and(|key| key != local.key);
        if has_other_key == local.key_valid {
            set(DrainReason::Key, !local.key_valid);
        }
        Some(worker)
    }
}
