//! Notifies the worker of a session's end (`--on-end`), and keeps new sessions waiting until that has freed their slots (K-END-1d).

use crate::incarnation::WorkerIncarnation;
use crate::timeouts;
use crate::worker::end_hook::post;
use pontoon_net::clock;
use pontoon_proto::id::RequestId;

impl WorkerIncarnation {
    /// Waits briefly until the worker has capacity for a session, and returns whether it has.
    pub(super) async fn await_capacity(&self, id: RequestId) -> bool {
        let wait = async {
            let mut saves = self.saves.table.subscribe();
            loop {
                let released = self.released.notified();
                let unsaved = saves.borrow_and_update().releasing();
                let has_started = {
                    let state = &mut *self.lock();
                    state.occupancy.try_start(id, state.slots.len(), unsaved)
                };
                if has_started {
                    return;
                }
                tokio::select! {
                    () = released => {}
                    _ = saves.changed() => {}
                }
            }
        };
        self.settings.on_end.is_none() && !self.saves.is_enabled()
            || Box::pin(clock::within(timeouts::HANDOVER, wait))
                .await
                .is_some()
    }

    /// Reports the end of a session that `Occupancy::releasing` counts, and then frees its slot.
    pub(crate) async fn release(&self, id: RequestId, reason: &str) {
        post(&self.settings, id, reason, || {
            self.status.borrow().dead.is_some()
        })
        .await;
        self.lock().occupancy.releasing -= 1;
        self.released.notify_waiters();
    }
}
