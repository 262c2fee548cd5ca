//! `JoinedSession`, one client connection's handle on a session. It gives calls their streams to the worker, dials and redials
//! the tunnels for them, and leaves the session when it is dropped.

use super::Sessions;
use super::local::LocalSession;
use super::service::SessionHandle;
use crate::admission::CallRequest;
use pontoon_net::{clock, tasks};
use pontoon_proto::backoff::Backoff;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::EnvelopeKey;
use pontoon_raft::group::Group;
use pontoon_tunnel::{
    CallKind, ClientConnection, PastConnection, Purpose, ResumeChance, Scope, Target, Tunnel,
    TunnelError, TunnelRequest, TunnelSet, WorkerStream, timeouts,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// How often a call checks whether its unreachable worker has returned.
const UNREACHABLE_POLL: Duration = Duration::from_millis(100);

/// The delays between the failed dials of one call.
const REDIAL: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The step after a failed dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Redial {
    /// Dial again as soon as the worker is reachable.
    Immediately,
    /// Ask the directory whether the session has ended, and otherwise dial again after a delay.
    UnlessSessionEnded,
    Never(Fault),
}

/// Whether the sidecar must check that the worker has not seen an earlier attempt. An existing tunnel would bypass that.
fn needs_own_tunnel(purpose: Purpose) -> bool {
    matches!(
        purpose,
        Purpose::Retry {
            unless_delivered: Some(_)
        }
    )
}

fn decide(error: TunnelError, purpose: Purpose) -> Redial {
    match error {
        // The sidecar has waited for the restore, and waits again.
        TunnelError::Outage | TunnelError::Restoring => Redial::Immediately,
        TunnelError::RestoreFailed => Redial::Never(Fault::RestoreFailed),
        _ if needs_own_tunnel(purpose) => Redial::Never(Fault::WorkerLost),
        TunnelError::Full => Redial::Never(Fault::RateExceeded),
        TunnelError::Http1Only => Redial::Never(Fault::WorkerSpeaksHttp1),
        TunnelError::Closed
        | TunnelError::NotAttached
        | TunnelError::NoDial
        | TunnelError::Releasing
        | TunnelError::Busy => Redial::UnlessSessionEnded,
    }
}

/// One client connection's membership in a session. Dropping it leaves the session.
pub struct JoinedSession {
    sessions: Sessions,
    pub(super) local: Arc<LocalSession>,
    envelope_key: Option<EnvelopeKey>,
    /// The directory of a named session.
    named_in: Option<Group<Directory>>,
    client: ClientConnection,
    tunnels: TunnelSet,
    had_tunnel: AtomicBool,
    clean: AtomicBool,
    is_aborted: AtomicBool,
    /// It has left the session, and only keeps the tunnels of its calls.
    has_left: AtomicBool,
}

impl JoinedSession {
    /// Counts a connection into a session. For the first one at this node, also returns the sequence number of its `Enter`.
    pub(super) fn new(
        sessions: &Sessions,
        target: Target,
        version: VersionId,
        envelope_key: Option<EnvelopeKey>,
        request: &CallRequest,
    ) -> (Self, Option<u64>) {
        let client = ClientConnection {
            client: request.client,
            tenant: request.tenant,
            joined_at: clock::now(),
        };
        let (local, first) = sessions.0.locals.join(target, version, client);
        let group = sessions.0.cluster.region(target.region);
        let named_in = group
            .filter(|group| request.name.is_some() || group.state().name_of(target.id).is_some());
        let joined = Self {
            named_in,
            sessions: sessions.clone(),
            local,
            envelope_key,
            client,
            tunnels: TunnelSet::new(Scope::Connection),
            had_tunnel: AtomicBool::new(false),
            clean: AtomicBool::new(false),
            is_aborted: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
        };
        (joined, first)
    }

    pub(super) fn with_tunnel(self, tunnel: Tunnel) -> Self {
        self.had_tunnel.store(true, Ordering::Relaxed);
        self.tunnels.insert(tunnel);
        self
    }

    /// Whether the directory has this node in the session.
    pub(super) fn is_entered(&self) -> bool {
        self.local.is_entered(self.sessions.0.cluster.at())
    }

    /// Rejects a new call if the other side of a partition may have given the session's name to a new one (C-NAM-3).
    fn check_name(&self) -> Result<(), Fault> {
        let grace = || {
            self.sessions
                .0
                .cluster
                .catalog()
                .state()
                .grace(self.local.version)
        };
        match &self.named_in {
            Some(group) if group.outdated_for() >= grace() => Err(Fault::DirectoryUnavailable),
            _ => Ok(()),
        }
    }

    /// A request for a tunnel that may take until `deadline`, if the round trip to the worker justifies that.
    pub(super) fn request(&self, kind: CallKind, deadline: Instant) -> TunnelRequest {
        let port = self.sessions.port();
        let worker = self.local.target.worker();
        let left = deadline.saturating_duration_since(clock::now());
        TunnelRequest::new(kind, left.min(port.dial_timeout(worker, timeouts::TUNNEL)))
    }

    /// Dials the session's worker once. While the worker is unreachable, this waits for it until `deadline` (K-ATT-6).
    pub(super) async fn tunnel(
        &self,
        request: TunnelRequest,
        deadline: Instant,
    ) -> Result<Tunnel, TunnelError> {
        let target = &self.local.target;
        let last_outage = || self.replica()?.contact(target.binding.worker)?.last_outage;
        while self.is_unreachable() {
            self.sessions.0.outages.note(target.id);
            if clock::now() >= deadline {
                return Err(TunnelError::NotAttached);
            }
            sleep_until(deadline.min(clock::now() + UNREACHABLE_POLL)).await;
        }
        if self
            .replica()
            .is_some_and(|replica| replica.is_dormant(target.binding.worker))
        {
            return Err(TunnelError::NotAttached);
        }
        let before = last_outage();
        let timeout = self.request(request.kind, deadline).timeout;
        let request = TunnelRequest { timeout, ..request };
        match self.sessions.0.upstream.tunnel(target, request).await {
            Err(TunnelError::NotAttached | TunnelError::NoDial)
                if clock::now() < deadline
                    && (self.is_unreachable() || last_outage() != before) =>
            {
                Err(TunnelError::Outage)
            }
            result => result,
        }
    }

    fn replica(&self) -> Option<Arc<Directory>> {
        Some(
            self.sessions
                .0
                .cluster
                .region(self.local.target.region)?
                .state(),
        )
    }

    /// Whether the local replica shows the worker as unreachable. A control stream at this node is more recent.
    fn is_unreachable(&self) -> bool {
        let worker = self.local.target.binding.worker;
        self.replica()
            .is_some_and(|replica| replica.is_unreachable(worker))
            && !self.sessions.port().sidecars.is_attached(worker)
    }

    async fn new_tunnel(
        &self,
        kind: CallKind,
        purpose: Purpose,
        deadline: Instant,
    ) -> Result<Tunnel, TunnelError> {
        let request = TunnelRequest {
            purpose,
            returning: !self.is_entered(),
            ..self.request(kind, deadline)
        };
        let tunnel = self.tunnel(request, deadline).await?;
        self.had_tunnel.store(true, Ordering::Relaxed);
        Ok(tunnel)
    }

    /// Gets a stream from an existing tunnel, or else from one dial.
    async fn try_stream(
        &self,
        kind: CallKind,
        purpose: Purpose,
        deadline: Instant,
    ) -> Result<WorkerStream, TunnelError> {
        let dial = || self.new_tunnel(kind, purpose, deadline);
        let found = if needs_own_tunnel(purpose) {
            // Boxed, because most calls don't need its memory.
            Box::pin(async { self.tunnels.add(kind, dial().await?).await }).await
        } else {
            self.tunnels.stream(kind, dial).await
        };
        found.map(|(_, stream)| stream)
    }

    /// Takes the connection out of the session, unless that has been done.
    fn leave(&self, broken: bool) {
        if self.has_left.swap(true, Ordering::Relaxed) {
            return;
        }
        let inner = &self.sessions.0;
        let local = &self.local;
        if self.had_tunnel.load(Ordering::Relaxed) {
            inner.upstream.port.history.visit(PastConnection {
                target: local.target,
                version: local.version,
                client: self.client,
                broken,
            });
        }
        if let Some((seq, departure)) = inner.locals.leave(local, self.client, broken)
            && !local.is_ended()
        {
            self.sessions.leave(local, seq, departure);
        }
    }

    /// Fails if the session's home group knows that it has ended, or that its worker is dormant.
    async fn check_session(&self, deadline: Instant) -> Result<(), Fault> {
        let target = &self.local.target;
        let group = self.sessions.0.cluster.region(target.region);
        let group = group.ok_or(Fault::DirectoryUnavailable)?;
        let state = self.sessions.read_for(&group, target.id, deadline).await?;
        if state.dormant_worker_of(target.id).is_some() {
            return Err(Fault::NoWorkerInTime);
        }
        state
            .session(target.id)
            .map(drop)
            .ok_or(Fault::SessionNotFound)
    }

    /// Retries after a failed dial, until the deadline (C-ERR-7).
    pub(super) async fn redial(
        &self,
        mut error: TunnelError,
        kind: CallKind,
        purpose: Purpose,
        deadline: Instant,
    ) -> Result<WorkerStream, Fault> {
        let target = &self.local.target;
        let mut backoff = REDIAL;
        loop {
            tracing::info!(session = %target.id, worker = %target.binding.worker, %error, "no tunnel to the session's worker");
            match decide(error, purpose) {
                Redial::Immediately => {}
                Redial::UnlessSessionEnded => {
                    self.check_session(deadline).await?;
                    let retry_at = clock::now() + backoff.next_delay();
                    sleep_until(retry_at.min(deadline)).await;
                    if retry_at >= deadline {
                        return Err(Fault::NoWorkerInTime);
                    }
                }
                Redial::Never(fault) => return Err(fault),
            }
            match self.try_stream(kind, purpose, deadline).await {
                Ok(stream) => return Ok(stream),
                Err(next) => error = next,
            }
        }
    }
}

impl SessionHandle for JoinedSession {
    fn id(&self) -> RequestId {
        self.local.target.id
    }

    fn version(&self) -> VersionId {
        self.local.version
    }

    fn protect(&self) -> Duration {
        let catalog = self.sessions.0.cluster.catalog();
        catalog.state().protect(self.local.version)
    }

    fn envelope_key(&self) -> Option<EnvelopeKey> {
        self.envelope_key
    }

    async fn stream(
        &self,
        kind: CallKind,
        purpose: Purpose,
        deadline: Instant,
    ) -> Result<WorkerStream, Fault> {
        if self.ended() {
            return Err(Fault::SessionNotFound);
        }
        self.check_name()?;
        let error = match self.try_stream(kind, purpose, deadline).await {
            // A dial may have taken long.
            Ok(stream) => return self.check_name().map(|()| stream),
            Err(error) => error,
        };
        let stream = Box::pin(self.redial(error, kind, purpose, deadline)).await?;
        self.check_name().map(|()| stream)
    }

    fn request_window(&self, window: Duration) {
        if !self.local.extend_window(Some(window)) {
            return;
        }
        let sessions = self.sessions.clone();
        let local = Arc::clone(&self.local);
        tasks::spawn(tasks::Kind::Worker, "session window", async move {
            if !sessions.enter_once(&local).await {
                // The next call that requests the window proposes it again.
                local.clear_window();
            }
        });
    }

    fn mark_identified(&self) {
        // A named session is preempted last anyway.
        if self.named_in.is_none() {
            self.sessions.identify(&self.local);
        }
    }

    fn mark_clean(&self) {
        self.clean.store(true, Ordering::Relaxed);
    }

    fn mark_cut(&self) {
        self.is_aborted.store(true, Ordering::Relaxed);
    }

    fn mark_drained(&self) {
        self.mark_cut();
        self.local.mark_interrupted();
    }

    fn suspend(&self) {
        self.leave(true);
    }

    fn ended(&self) -> bool {
        self.local.is_ended()
    }
}

impl Drop for JoinedSession {
    fn drop(&mut self) {
        let broken = *self.is_aborted.get_mut() || !*self.clean.get_mut();
        let chance = if broken || self.local.was_resumed() {
            ResumeChance::Likely
        } else {
            ResumeChance::Unlikely
        };
        // A suspended handle doesn't know whether the session has ended.
        let is_live = !self.local.is_ended() && !*self.has_left.get_mut();
        for tunnel in self.tunnels.drain().filter(|_| is_live) {
            self.sessions.0.upstream.park(tunnel, chance);
        }
        self.leave(broken);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_peer::relay::AttemptId;

    #[test]
    fn c_err_7_dial_is_repeated_unless_it_cannot_succeed_or_the_call_may_have_run() {
        let checked = Purpose::Retry {
            unless_delivered: Some(AttemptId::MIN),
        };
        for (error, purpose, expected) in [
            (TunnelError::Outage, Purpose::Normal, Redial::Immediately),
            (TunnelError::Outage, checked, Redial::Immediately),
            (
                TunnelError::NoDial,
                Purpose::Normal,
                Redial::UnlessSessionEnded,
            ),
            (
                TunnelError::NoDial,
                checked,
                Redial::Never(Fault::WorkerLost),
            ),
            (
                TunnelError::Full,
                Purpose::Normal,
                Redial::Never(Fault::RateExceeded),
            ),
        ] {
            assert_eq!(decide(error, purpose), expected, "{purpose:?}");
        }
    }
}
