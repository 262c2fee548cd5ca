//! Holds a group's current replica, and retries proposals and reads on the next one if the replica is restarted.
//!
//! Nothing here is generic, and the calls are boxed, so that they are compiled once, in this package.

use super::core::Core;
use super::error::{ProposeError, Unavailable};
use super::propose::Outcome;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use pontoon_host::clock::{self, Instant};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// A group's current replica.
pub(super) struct Current {
    core: watch::Sender<Arc<Core>>,
    stopped: AtomicBool,
}

impl Current {
    pub(super) fn new(core: Arc<Core>) -> Self {
        Self {
            core: watch::channel(core).0,
            stopped: AtomicBool::new(false),
        }
    }

    pub(super) fn core(&self) -> Arc<Core> {
        self.core.borrow().clone()
    }

    /// Replaces a stopped replica with a new one.
    pub(super) fn exchange(&self, core: Arc<Core>) {
        self.core.send_replace(core);
    }

    /// Whether the group has stopped permanently.
    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Stops the group permanently.
    pub(super) fn stop(&self) -> BoxFuture<'_, ()> {
        async {
            self.stopped.store(true, Ordering::Release);
            self.core().stop().await;
        }
        .boxed()
    }

    /// Proposes an encoded command; returns the encoded reply and the index of the entry.
    pub(super) fn propose(
        &self,
        command: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(Vec<u8>, u64), ProposeError>> {
        async move {
            let mut unknown = false;
            loop {
                let core = self.core();
                let rest = deadline.saturating_duration_since(clock::now());
                let outcome = tokio::select! {
                    outcome = core.propose(command.clone(), rest) => outcome,
                    () = core.ended() => {
                        // The command may have been in flight. Commands are idempotent, so retry it.
                        unknown = true;
                        if self.exchanged(&core, deadline).await {
                            continue;
                        }
                        Outcome::Unknown
                    }
                };
                return match outcome {
                    Outcome::Done { reply, index } => Ok((reply, index)),
                    Outcome::NotLeader(_) | Outcome::Unavailable if !unknown => {
                        Err(ProposeError::Unavailable)
                    }
                    _ => Err(ProposeError::Unknown),
                };
            }
        }
        .boxed()
    }

    /// The index that a replica must have applied to serve a read that starts now.
    pub(super) fn read_index(&self, deadline: Instant) -> BoxFuture<'_, Result<u64, Unavailable>> {
        async move {
            loop {
                let core = self.core();
                let rest = deadline.saturating_duration_since(clock::now());
                tokio::select! {
                    index = core.read_index(rest) => return index.ok_or(Unavailable),
                    () = core.ended() => {
                        if !self.exchanged(&core, deadline).await {
                            return Err(Unavailable);
                        }
                    }
                }
            }
        }
        .boxed()
    }

    /// Waits until `old` is replaced. Returns false on timeout, or if the group has stopped.
    async fn exchanged(&self, old: &Arc<Core>, deadline: Instant) -> bool {
        if self.is_stopped() {
            return false;
        }
        let mut cores = self.core.subscribe();
        let other = cores.wait_for(|core| !Arc::ptr_eq(core, old));
        matches!(tokio::time::timeout_at(deadline, other).await, Ok(Ok(_)))
    }
}
