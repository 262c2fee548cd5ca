//! Tracks the outcome of a tunnel on which calls are sent before the sidecar has confirmed it: open, rejected or lost. After a
//! rejection the worker has seen nothing, so the calls can be retried.

use std::num::NonZeroU64;
use std::sync::Arc;
use tokio::sync::watch;

/// Identifies the bytes sent on a speculative tunnel. The sidecar can tell by it whether the worker has seen any (H-37).
pub type AttemptId = NonZeroU64;

/// The reason why a tunnel was not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The worker's sidecar could not dial.
    Unreachable,
    /// Another tunnel may succeed.
    Retry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Pending,
    Open,
    /// The worker has seen nothing.
    Rejected(Rejection),
    /// The outcome is unknown.
    Lost,
}

/// Whether a tunnel reaches its worker. The first outcome is final. The default is that of a confirmed tunnel.
#[derive(Debug)]
pub struct DeliveryState {
    stage: watch::Sender<Stage>,
    /// Set if calls are sent before the confirmation.
    pub attempt: Option<AttemptId>,
}

impl Default for DeliveryState {
    fn default() -> Self {
        Self {
            stage: watch::Sender::new(Stage::Open),
            attempt: None,
        }
    }
}

impl DeliveryState {
    /// The state of a speculative attempt whose delivery is not confirmed yet.
    pub fn pending(attempt: Option<AttemptId>) -> Arc<Self> {
        Arc::new(Self {
            stage: watch::Sender::new(Stage::Pending),
            attempt,
        })
    }

    /// Whether the worker has certainly seen nothing.
    pub fn is_rejected(&self) -> bool {
        matches!(*self.stage.borrow(), Stage::Rejected(_))
    }

    /// Whether the sidecar has rejected the tunnel, as it does if it can't connect to its worker.
    pub fn is_unreachable(&self) -> bool {
        *self.stage.borrow() == Stage::Rejected(Rejection::Unreachable)
    }

    /// Whether the tunnel was confirmed.
    pub fn is_open(&self) -> bool {
        *self.stage.borrow() == Stage::Open
    }

    /// Waits for the outcome.
    pub async fn settled(&self) -> Result<(), Rejection> {
        let mut stage = self.stage.subscribe();
        let settled = stage.wait_for(|stage| *stage != Stage::Pending);
        match settled.await.map(|stage| *stage) {
            Ok(Stage::Open) => Ok(()),
            Ok(Stage::Rejected(rejection)) => Err(rejection),
            Ok(Stage::Pending | Stage::Lost) | Err(_) => Err(Rejection::Retry),
        }
    }

    /// The tunnel is confirmed.
    pub fn open(&self) {
        self.settle(Stage::Open);
    }

    /// The tunnel broke before its confirmation.
    pub fn lose(&self) {
        self.settle(Stage::Lost);
    }

    /// Nothing has reached the worker, and nothing will.
    pub fn reject(&self, rejection: Rejection) {
        self.settle(Stage::Rejected(rejection));
    }

    fn settle(&self, outcome: Stage) {
        self.stage.send_if_modified(|stage| {
            let is_first = *stage == Stage::Pending;
            if is_first {
                *stage = outcome;
            }
            is_first
        });
    }
}
