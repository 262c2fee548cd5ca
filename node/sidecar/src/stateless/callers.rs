//! The sidecar's table of the nodes that send it stateless calls: their credits (permits for one call each), the leases on
//! these, and the grant message that waits to be sent to each node.

use super::credits::Credits;
use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::worker::{Grant, OpenTunnel};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The stateless calls of one worker incarnation.
pub(crate) struct Callers {
    state: Mutex<State>,
    /// The tunnels of all nodes.
    pub(crate) tunnels: TaskTracker,
    /// Limits the tunnels for calls without a credit.
    pub(crate) unslotted: tokio::sync::Semaphore,
}

impl Default for Callers {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            tunnels: TaskTracker::new(),
            unslotted: tokio::sync::Semaphore::new(pontoon_proto::UNSLOTTED_MAX),
        }
    }
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) credits: Credits,
    /// The pending grant of each node.
    outboxes: BTreeMap<u64, Outbox>,
    /// The leases, by id.
    pub(crate) leases: BTreeMap<u64, Lease>,
    /// The last number that was assigned to a node.
    last: u64,
}

/// The handle of the task that serves a lease.
pub(crate) struct Lease {
    /// The latest request for a stream.
    pub(crate) request: watch::Sender<OpenTunnel>,
    pub(crate) tunnels: TaskTracker,
    /// Resets its tunnels.
    pub(crate) reset: CancellationToken,
}

/// The next message for a node.
#[derive(Default)]
struct Outbox {
    /// Sending keeps the fields that describe the current state, and clears the others.
    grant: Grant,
    filled: Arc<Notify>,
}

impl State {
    /// Allocates a number for a node that requests credits.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Registers a node's new credit stream. Returns the signal that a message is pending for it.
    pub(crate) fn join(&mut self, node: u64, slots: u32) -> Arc<Notify> {
        self.credits.join(node, slots);
        let filled = Arc::<Notify>::default();
        let outbox = Outbox {
            grant: Grant::default(),
            filled: Arc::clone(&filled),
        };
        self.outboxes.insert(node, outbox);
        filled
    }

    /// Records the end of a node's credit stream: nothing more is queued for it.
    pub(crate) fn disconnect(&mut self, node: u64) {
        self.outboxes.remove(&node);
    }

    /// Grants the free credits, and queues the resulting messages.
    pub(crate) fn settle(&mut self, now: Duration) {
        for (node, grant) in self.credits.settle(now) {
            self.tell(node, |told| {
                told.credits += grant.credits;
                told.wanted = grant.wanted;
                told.active_elsewhere = grant.active_elsewhere;
                told.model = grant.model.or(told.model);
                told.idle_at = grant.idle_at;
            });
        }
    }

    /// Updates a node's pending grant, and wakes its stream.
    pub(crate) fn tell(&mut self, node: u64, what: impl FnOnce(&mut Grant)) {
        if let Some(outbox) = self.outboxes.get_mut(&node) {
            what(&mut outbox.grant);
            outbox.filled.notify_one();
        }
    }

    /// Takes a node's pending grant for sending.
    pub(crate) fn take(&mut self, node: u64) -> Option<Grant> {
        let outbox = self.outboxes.get_mut(&node)?;
        let left = Grant {
            wanted: outbox.grant.wanted,
            active_elsewhere: outbox.grant.active_elsewhere,
            idle_at: outbox.grant.idle_at,
            valid_until_ms: outbox.grant.valid_until_ms,
            ..Grant::default()
        };
        Some(std::mem::replace(&mut outbox.grant, left))
    }
}

impl Callers {
    /// The number of granted credits, which limits the calls in flight.
    pub(crate) fn granted(&self) -> usize {
        self.lock().credits.granted() as usize
    }

    /// Returns when the last tunnel has closed.
    pub(crate) async fn closed(&self) {
        self.tunnels.close();
        self.tunnels.wait().await;
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
