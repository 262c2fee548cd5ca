//! The queue of commands to forward, and the limit of messages in flight to the leader. `forward` sends them.

use super::propose::{Proposal, QUEUE};
use parking_lot::Mutex;
use pontoon_proto::id::NodeId;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};

/// Messages on their way to one node. One would leave the leader idle during a round trip; many would
/// make messages of single commands out of a burst.
const PIPELINE: usize = 4;

/// A command and where it goes.
pub(super) type Addressed = (NodeId, Proposal);

/// What waits to be forwarded, and how many messages may leave.
#[derive(Debug)]
pub(crate) struct Forwards {
    pub(super) queue: mpsc::Sender<Addressed>,
    lane: Mutex<Lane>,
}

/// The way to the last node that was asked. Another one has another: messages to a node that does not
/// answer hold up none to its successor.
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
