//! Keeps the sessions of a silent client, for example because it computes or sleeps (C-LSN-4b, C-LSN-4d).
//!
//! The connection leaves each session as if it had broken, so the slot can be taken after the window. But its streams stay open, and
//! the directory knows nothing of them. A task per session then waits for one of two events:
//!
//! ```text
//! the client sends a byte   an ordinary resume; after it, the session's gate opens
//! the session ends          its calls end
//! ```

use super::{Connection, Membership};
use crate::call::context::Context;
use crate::call::gates::ClosedGate;
use pontoon_net::clock;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_proto::reload::Presence;
use pontoon_scheduler::{CallRequest, SessionHandle, SessionService};
use pontoon_tunnel::{Hold, Purpose};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout_at;

/// The timeout of one resume, and the delay after it has failed. It is retried for as long as the session lives.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const RESUME_DELAY: Duration = Duration::from_secs(1);

/// The state of a membership whose handle has left its session. Dropping it opens the gate, and ends the task.
pub(super) struct Suspension {
    is_silent: watch::Sender<bool>,
    has_ended: bool,
    _gate: ClosedGate,
}

impl<M: SessionHandle> Membership<M> {
    pub(super) fn has_ended(&self) -> bool {
        let suspension = self.suspension.as_ref();
        self.joined.ended() || suspension.is_some_and(|suspension| suspension.has_ended)
    }
}

impl<M: SessionHandle> Connection<M> {
    /// Whether the connection has a live session, or a pin that it stays open for.
    pub(crate) fn has_session<J: SessionService>(&self, cx: &Context<J>) -> bool {
        let state = self.state();
        if let Some(retired) = &state.retired {
            return retired.status.has_session;
        }
        state.memberships.values().any(|one| !one.has_ended())
            || cx.limits.keeps_pinned && clock::now() < state.kept_until(cx.has_spare_connections())
    }

    /// Suspends the connection's sessions, and ends all calls outside them. A repeat catches a session that has opened meanwhile.
    pub(crate) fn suspend<J: SessionService<Handle = M>>(self: &Arc<Self>, cx: &Arc<Context<J>>) {
        if self.report_presence(|presence| presence.max(Presence::Silent)) {
            return;
        }
        let mut kept = Vec::new();
        let mut leaving = Vec::new();
        let was_silent;
        {
            let state = &mut *self.state();
            was_silent = state.calls.silent.is_some();
            let count = |_| cx.counters.silent_calls.enter();
            state.calls.silent = Some((0..state.calls.count).map(count).collect());
            for (&id, membership) in &mut state.memberships {
                if membership.has_ended() {
                    continue;
                }
                kept.push(id);
                if let Some(suspension) = &membership.suspension {
                    suspension.is_silent.send_replace(true);
                    continue;
                }
                let (sender, is_silent) = watch::channel(true);
                membership.suspension = Some(Suspension {
                    is_silent: sender,
                    has_ended: false,
                    _gate: self.gate(id).close(),
                });
                let request = membership.request.clone();
                leaving.push((Arc::clone(&membership.joined), request, is_silent));
            }
        }
        let is_outside = |id: Option<RequestId>| id.is_none_or(|id| !kept.contains(&id));
        if !was_silent {
            cx.in_flight.interrupt(self.number, is_outside);
        }
        for (joined, request, is_silent) in leaving {
            let id = joined.id();
            tracing::info!(connection = self.number, session = %id, "a client is unresponsive; its reconnect window starts, and its streams stay open");
            joined.suspend();
            let task = Arc::clone(self).await_client(Arc::clone(cx), id, request, is_silent);
            tasks::spawn(Kind::Worker, "suspended session", task);
        }
    }

    /// Keeps `holds` filled with the tunnels of the connection's sessions for as long as the client's machine is gone.
    pub(crate) fn hold_tunnels<J: SessionService<Handle = M>>(
        &self,
        cx: &Context<J>,
        is_gone: bool,
        holds: &mut Vec<Hold>,
    ) {
        self.report_presence(|presence| {
            if is_gone {
                Presence::Gone
            } else {
                presence.min(Presence::Silent)
            }
        });
        if !is_gone {
            holds.clear();
        } else if holds.is_empty() {
            *holds = cx.in_flight.hold(self.number);
        }
    }

    /// Ends all calls of a silent client.
    pub(crate) fn interrupt<J: SessionService<Handle = M>>(&self, cx: &Context<J>) {
        cx.in_flight.interrupt(self.number, |_| true);
    }

    /// Starts the resumes of the suspended sessions, because the client is back.
    pub(crate) fn wake(&self) {
        self.report_presence(|_| Presence::Present);
        self.state().calls.silent = None;
        // A session that has been idle for long enough needs no resume.
        let now = clock::now();
        self.sweep(now, now);
        let state = self.state();
        let memberships = state.memberships.values();
        for suspension in memberships.filter_map(|one| one.suspension.as_ref()) {
            suspension.is_silent.send_replace(false);
        }
    }

    /// Resumes a suspended session once the client is back, or ends its calls once it has ended.
    async fn await_client<J: SessionService<Handle = M>>(
        self: Arc<Self>,
        cx: Arc<Context<J>>,
        id: RequestId,
        request: CallRequest,
        mut is_silent: watch::Receiver<bool>,
    ) {
        let mut suspension = is_silent.clone();
        let has_ended = tokio::select! {
            biased;
            // The connection has closed, or the session was idle.
            () = async { while suspension.changed().await.is_ok() {} } => false,
            () = cx.sessions.ended(id) => true,
            resumed = self.resume(&cx.sessions, id, request, &mut is_silent) => resumed.is_err(),
        };
        if !has_ended {
            return;
        }
        cx.in_flight.interrupt(self.number, |of| of == Some(id));
        let mut state = self.state();
        let membership = state.memberships.get_mut(&id);
        if let Some(suspension) = membership.and_then(|one| one.suspension.as_mut()) {
            suspension.has_ended = true;
        }
        self.sweep_soon.notify_one();
    }

    /// Fails only if the session has ended.
    async fn resume<J: SessionService<Handle = M>>(
        &self,
        sessions: &J,
        id: RequestId,
        mut request: CallRequest,
        is_silent: &mut watch::Receiver<bool>,
    ) -> Result<(), Fault> {
        let mut last_fault = None;
        while is_silent.wait_for(|is_silent| !is_silent).await.is_ok() {
            request.began = clock::now();
            request.deadline = request.began + RESUME_TIMEOUT;
            let resumed = timeout_at(request.deadline, confirmed_resume(sessions, id, &request));
            match resumed.await.unwrap_or(Err(Fault::NoWorkerInTime)) {
                Ok(joined) if self.replace_suspended(&joined) => break,
                Err(fault @ Fault::SessionNotFound) => return Err(fault),
                Err(fault) if last_fault.replace(fault) != Some(fault) => {
                    tracing::warn!(connection = self.number, session = %id, fault = fault.row().label, "a client is back, but its session can't be resumed yet, so its streams wait; retrying");
                }
                Ok(_) | Err(_) => {}
            }
            tokio::time::sleep(RESUME_DELAY).await;
        }
        Ok(())
    }

    /// Gives a suspended membership its new handle. Returns false if the client is silent again.
    fn replace_suspended(&self, joined: &Arc<M>) -> bool {
        let mut state = self.state();
        if state.calls.silent.is_some() {
            return false;
        }
        let membership = state.memberships.get_mut(&joined.id());
        let replaced = membership.map(|one| {
            one.suspension = None;
            std::mem::replace(&mut one.joined, Arc::clone(joined))
        });
        drop(state);
        if replaced.is_none() {
            joined.mark_clean();
        }
        true
    }
}

/// A resume may return a speculative tunnel, which its sidecar has yet to confirm. The waiting data would bypass that check, because
/// it uses an older tunnel.
async fn confirmed_resume<J: SessionService>(
    sessions: &J,
    id: RequestId,
    request: &CallRequest,
) -> Result<Arc<J::Handle>, Fault> {
    let joined = Arc::new(sessions.resume(id, request).await?);
    let stream = joined
        .stream(request.kind, Purpose::Normal, request.deadline)
        .await?;
    let settled = stream.state().delivery.settled().await;
    settled.map(|()| joined).map_err(|_| Fault::WorkerLost)
}
