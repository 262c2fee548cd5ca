//! The queue of proposals that a follower forwards to its leader, and the semaphore that limits the messages in flight to that
//! leader. `forward` sends them.

use super::propose::{Proposal, QUEUE};
use parking_lot::Mutex;
use pontoon_proto::id::NodeId;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};

/// The maximum number of messages in flight to one node. With one, the leader would be idle during a round trip; with many, a
/// burst of commands would not be batched.
const PIPELINE: usize = 4;

/// A command and its destination.
pub(super) type Addressed = (NodeId, Proposal);

/// The queue of commands, and the permits for messages.
#[derive(Debug)]
pub(crate) struct Forwards {
    pub(super) queue: mpsc::Sender<Addressed>,
    lane: Mutex<Lane>,
}

/// The permits for the latest destination. Each leader gets new ones, so an unresponsive node does not block its successor.
#[derive(Debug)]
struct Lane {
    to: NodeId,
    permits: Arc<Semaphore>,
}

impl Forwards {
    /// The handle, and the queue for `forward::run`.
    pub(crate) fn new() -> (Self, mpsc::Receiver<Addressed>) {
        let (queue, waiting) = mpsc::channel(QUEUE);
        let lane = Mutex::new(Lane {
            to: NodeId(0),
            permits: Arc::new(Semaphore::new(0)),
        });
        (Self { queue, lane }, waiting)
    }

    pub(super) fn permits(&self, to: NodeId) -> Arc<Semaphore> {
        let mut lane = self.lane.lock();
        if lane.to != to {
            *lane = Lane {
                to,
                permits: Arc::new(Semaphore::new(PIPELINE)),
            };
        }
        lane.permits.clone()
    }
}
