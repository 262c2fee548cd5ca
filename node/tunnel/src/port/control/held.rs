//! Compares the sessions that a sidecar holds with its directory.

use super::{Control, is_bound};
use crate::port::sidecars::{end_session, try_send};
use crate::timeouts;
use pontoon_net::tasks;
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::HeldSession;
use std::sync::Arc;

impl Control<'_> {
    /// Ends those of the sidecar's sessions that the home group no longer binds to it. The replica may confirm a binding; only a
    /// linearizable read may deny one.
    pub(super) fn verify(&mut self, held: Vec<HeldSession>) {
        let worker = self.hello.worker;
        let region = self.hello.region;
        let replica = self.replica();
        // This generation knows nothing of a later one's bindings (H-23).
        let generation = self.port.directories.generation(region);
        let suspects: Vec<(RequestId, u64)> = held
            .iter()
            .filter(|held| held.generation <= generation)
            .filter_map(|held| Some((RequestId::from_slice(&held.request_id)?, held.binding_index)))
            .filter(|(id, index)| {
                !replica
                    .as_ref()
                    .is_some_and(|r| is_bound(r, *id, worker, *index))
            })
            .collect();
        let is_busy = self
            .verifying
            .as_ref()
            .is_some_and(|task| !task.is_finished());
        // The sidecar repeats its list soon.
        if suspects.is_empty() || is_busy {
            return;
        }
        let directories = Arc::clone(&self.port.directories);
        let sender = self.sender.clone();
        let verify = async move {
            let Ok(directory) = directories.read(region, timeouts::SIDECAR_GROUP).await else {
                return;
            };
            for (id, index) in suspects {
                if !is_bound(&directory, id, worker, index) {
                    try_send(
                        &sender,
                        end_session(id, index, directory.ended(id), generation),
                    );
                }
            }
        };
        self.verifying = Some(tasks::spawn(
            tasks::Kind::Worker,
            "sidecar-reconcile",
            verify,
        ));
    }
}
