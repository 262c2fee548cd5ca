//! Waits for the end of a session that this node has left, but in which a silent client still has streams.

use super::Sessions;
use super::watch::RECONCILE;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::RequestId;
use pontoon_tunnel::timeouts;
use std::collections::BTreeMap;
use tokio::sync::watch;
use tokio::time::timeout;

/// The sessions whose end is awaited. An end drops the sender.
#[derive(Default)]
pub(super) struct Endings(Mutex<BTreeMap<RequestId, watch::Sender<()>>>);

impl Endings {
    pub(super) fn announce(&self, id: RequestId) {
        self.0.lock().remove(&id);
    }

    pub(super) fn forget_unwatched(&self) {
        self.0.lock().retain(|_, sender| !sender.is_closed());
    }

    fn subscribe(&self, id: RequestId) -> watch::Receiver<()> {
        self.0.lock().entry(id).or_default().subscribe()
    }
}

impl Sessions {
    /// Returns once the session has certainly ended. Its effect may be missed, so the replica is also checked at intervals.
    pub(super) async fn await_end(&self, id: RequestId) {
        let mut announced = self.0.endings.subscribe(id);
        while !self.has_ended(id).await && timeout(RECONCILE, announced.changed()).await.is_err() {}
    }

    async fn has_ended(&self, id: RequestId) -> bool {
        let Some(group) = id.region().and_then(|region| self.0.cluster.region(region)) else {
            return true;
        };
        if group.state().session(id).is_some() {
            return false;
        }
        let latest = self.read_for(&group, id, clock::now() + timeouts::GROUP);
        latest.await.is_ok_and(|state| state.session(id).is_none())
    }
}
