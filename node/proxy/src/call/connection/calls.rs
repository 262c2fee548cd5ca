//! Counts a connection's open calls, and reports when it is idle.

use super::Connection;
use pontoon_net::clock;
use pontoon_net::metrics::GaugeGuard;
use pontoon_scheduler::SessionHandle;
use std::sync::Arc;
use tokio::time::Instant;

/// The open calls of one connection.
pub(super) struct OpenCalls {
    /// Set until the first call begins, but no longer than until that time.
    pub(super) new: Option<(GaugeGuard, Instant)>,
    pub(super) count: usize,
    /// Set while the client is silent, with a guard for each open call.
    pub(super) silent: Option<Vec<GaugeGuard>>,
    /// The time at which the connection last became idle.
    pub(super) idle_since: Instant,
    /// Incremented by [`Connection::age_calls`].
    generation: u32,
    /// The open calls of earlier generations.
    old: usize,
}

impl OpenCalls {
    pub(super) fn new(counted: GaugeGuard, new_until: Instant, now: Instant) -> Self {
        Self {
            new: Some((counted, new_until)),
            count: 0,
            silent: None,
            idle_since: now,
            generation: 0,
            old: 0,
        }
    }

    /// Removes a call, and returns whether it was the last one.
    fn remove(&mut self, generation: u32) -> bool {
        self.count -= 1;
        if generation != self.generation {
            self.old -= 1;
        }
        if let Some(silent) = &mut self.silent {
            silent.pop();
        }
        if self.count == 0 {
            self.idle_since = clock::now();
        }
        self.count == 0
    }
}

/// A guard for an open call. The connection is not idle while one exists.
pub(crate) struct OpenCall<M: SessionHandle> {
    connection: Arc<Connection<M>>,
    /// See [`Connection::age_calls`].
    generation: u32,
}

impl<M: SessionHandle> Connection<M> {
    /// Counts a call as open until the result is dropped.
    pub(crate) fn begin_call(self: &Arc<Self>) -> OpenCall<M> {
        let calls = &mut self.state().calls;
        calls.count += 1;
        if calls.new.take().is_some() {
            self.changed.notify_waiters();
        }
        OpenCall {
            connection: self.clone(),
            generation: calls.generation,
        }
    }

    /// The number of open calls, and the time at which the connection last became idle.
    pub(crate) fn idle(&self) -> (usize, Instant) {
        let calls = &self.state().calls;
        (calls.count, calls.idle_since)
    }

    /// Returns whether all calls that were open at the previous invocation have ended.
    pub(crate) fn age_calls(&self) -> bool {
        let calls = &mut self.state().calls;
        calls.generation = calls.generation.wrapping_add(1);
        std::mem::replace(&mut calls.old, calls.count) == 0
    }

    /// Returns when no call is open.
    pub(crate) async fn wait_idle(&self) {
        self.wait_until(|calls| calls.count == 0).await;
    }

    /// Returns once a call has begun, or the connection is too old to wait for one.
    pub(crate) async fn wait_for_first_call(&self) {
        self.wait_until(|calls| calls.new.is_none()).await;
    }

    async fn wait_until(&self, is_done: fn(&OpenCalls) -> bool) {
        loop {
            let changed = self.changed.notified();
            if is_done(&self.state().calls) {
                return;
            }
            changed.await;
        }
    }

    /// The number of recently abandoned calls, minus the completed ones.
    pub(crate) fn given_up(&self) -> u32 {
        self.state().abandoned.count()
    }
}

impl<M: SessionHandle> OpenCall<M> {
    /// Ends the call. Wakes the connection's task if its client has abandoned more than `resets_max` calls.
    pub(crate) fn end(self, is_abandoned: bool, resets_max: u32) {
        let now = clock::now();
        let abandoned = &mut self.connection.state().abandoned;
        abandoned.record(is_abandoned, now);
        if is_abandoned && abandoned.count() > resets_max {
            self.connection.sweep_soon.notify_one();
        }
    }
}

impl<M: SessionHandle> Drop for OpenCall<M> {
    fn drop(&mut self) {
        let mut state = self.connection.state();
        if !state.calls.remove(self.generation) {
            return;
        }
        if state.rebalancing.awaits_idle(state.calls.idle_since) {
            self.connection.sweep_soon.notify_one();
        }
        drop(state);
        self.connection.changed.notify_waiters();
    }
}
