//! Graceful shutdown: its stages, and the channel that announces them to all parts of a process.
//!
//! ```text
//! Serving ──SIGTERM, or an operator──▶ Leaving ──noticed──▶ Draining ──calls done, or grace over──▶ Stopped
//!    ▲ └────────────────second SIGTERM────┼────────────────────┼─────────────────────────────────▲ │
//!    └─────────────an operator────────────┴────────────────────┴────────────────────────────────────┘
//! ```

use crate::on_wake::OnWake;
use pontoon_proto::peer::NodeState;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The number of users that a drain reports.
pub const USERS_MAX: usize = 20;

/// A stage of shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Normal operation.
    Serving,
    /// Not ready, but new clients are still served, because load balancers keep sending them until they notice.
    Leaving,
    /// Not ready, no new clients, GOAWAY on every connection; calls finish.
    Draining,
    /// All remaining connections are closed.
    Stopped,
}

/// Announces the stage of shutdown to all parts of a process.
#[derive(Debug)]
pub struct Drain(watch::Sender<Stage>);

/// Receives the stages that a [`Drain`] announces.
#[derive(Clone, Debug)]
pub struct Draining(watch::Receiver<Stage>);

impl Default for Drain {
    fn default() -> Self {
        Drain(watch::Sender::new(Stage::Serving))
    }
}

impl Drain {
    /// A receiver for one part of the process.
    pub fn listener(&self) -> Draining {
        Draining(self.0.subscribe())
    }

    /// Returns to [`Stage::Serving`]. Connections that got a GOAWAY still close; new ones are served.
    pub fn resume(&self) {
        self.0.send_replace(Stage::Serving);
    }

    /// The current stage.
    pub fn stage(&self) -> Stage {
        *self.0.borrow()
    }

    /// Enters a later stage; an earlier one is ignored. Only [`Drain::resume`] goes back.
    pub fn enter(&self, stage: Stage) {
        self.0.send_if_modified(|now| {
            let later = stage > *now;
            if later {
                *now = stage;
            }
            later
        });
    }
}

impl Draining {
    /// The current stage.
    pub fn stage(&self) -> Stage {
        *self.0.borrow()
    }

    /// Waits for this stage or a later one. Also returns when the [`Drain`] was dropped.
    pub async fn reached(&mut self, stage: Stage) {
        let _or_gone = self.0.wait_for(|now| *now >= stage).await;
    }

    /// As [`Self::reached`], for a hot task that polls the same future for a long time.
    pub fn at(&self, stage: Stage) -> OnWake<dyn Future<Output = ()> + Send> {
        let mut draining = self.clone();
        OnWake::boxed(Box::pin(async move { draining.reached(stage).await }))
    }

    /// Waits for the next change of the stage. Never returns once the [`Drain`] was dropped.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits until the process serves again; false when the [`Drain`] was dropped.
    pub async fn resumed(&mut self) -> bool {
        self.0.wait_for(|now| *now == Stage::Serving).await.is_ok()
    }
}

/// Functions with which the peer and admin APIs read a node's state and drain it.
#[derive(Clone)]
pub struct DrainControl {
    /// Reads the node's state.
    pub state: Arc<dyn Fn() -> NodeState + Send + Sync>,
    /// Drains the node within this time, or makes it serve again (`None`); the error says why it can't.
    pub drain: Arc<dyn Fn(Option<Duration>) -> Result<(), String> + Send + Sync>,
}

impl fmt::Debug for DrainControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DrainControl").finish_non_exhaustive()
    }
}

impl Default for DrainControl {
    /// The control of a node that is still starting: it rejects drain requests.
    fn default() -> Self {
        DrainControl {
            state: Arc::new(NodeState::default),
            drain: Arc::new(|_| Err("this node is still starting: retry later".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn earlier_stage_is_ignored() {
        let drain = Drain::default();
        let mut part = drain.listener();
        drain.enter(Stage::Stopped);
        drain.enter(Stage::Draining);
        part.reached(Stage::Draining).await;
        assert_eq!(part.stage(), Stage::Stopped);
    }

    #[tokio::test]
    async fn a_process_that_serves_again_can_drain_again() {
        let drain = Drain::default();
        let mut part = drain.listener();
        drain.enter(Stage::Stopped);
        drain.resume();
        assert!(part.resumed().await);
        drain.enter(Stage::Draining);
        part.reached(Stage::Draining).await;
        assert_eq!(part.stage(), Stage::Draining);
        drop(drain);
        assert!(!part.resumed().await);
    }
}
