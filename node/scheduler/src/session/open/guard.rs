//! The state of one attempt to open a session, from its id to its first tunnel. An attempt that ends in any other way is cancelled
//! in its directory, so that it keeps no slot.

use super::plan::RetryReason;
use super::{Attempt, Found, Opened, Sessions};
use crate::admission::CallRequest;
use crate::session::local::LeaveDetails;
use crate::session::service::SpeculativeStream;
use crate::session::watch::Waiter;
use pontoon_net::clock;
use pontoon_net::tasks::{self, Kind};
use pontoon_peer::relay::DeliveryState;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{NodeBoot, RegionId, RequestId, VersionId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Command, EndReason, EnvelopeKey};
use pontoon_raft::group::Group;
use pontoon_tunnel::{
    CallKind, SpeculativeTunnel, Target, Tunnel, TunnelError, TunnelRequest, timeouts,
};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Cancels an unfinished open when it is dropped: at the call's deadline, or if the call or its connection ends.
pub(super) struct OpenGuard<'a> {
    pub(super) sessions: &'a Sessions,
    pub(super) group: Group<Directory>,
    pub(super) region: RegionId,
    pub(super) id: RequestId,
    pub(super) version: VersionId,
    /// Others may be in the session by now.
    pub(super) shared: bool,
    /// The session has a name. The directory cancels such an open only until it is bound.
    named: bool,
    /// Another directory has a claim for that name, which only a tombstone revokes.
    pub(super) has_claim: bool,
    /// `None` once nothing is left to cancel.
    pub(super) waiter: Option<Waiter>,
    /// The tunnel on which the call was already sent.
    speculative: Option<SpeculativeTunnel>,
    /// The state of that tunnel. Once it is confirmed, a response may have told the client the id.
    delivery: Option<Arc<DeliveryState>>,
}

impl Drop for OpenGuard<'_> {
    fn drop(&mut self) {
        if self.waiter.take().is_some() {
            let cancel = self.cancel_command();
            self.sessions
                .cancel_in_background(self.group.clone(), self.id, cancel);
        }
    }
}

impl<'a> OpenGuard<'a> {
    /// Mints the id of an open of `version` in this group's `region`.
    pub(super) fn new(
        sessions: &'a Sessions,
        request: &CallRequest,
        (region, group): (RegionId, &Group<Directory>),
        version: VersionId,
    ) -> Self {
        let random = pontoon_net::random::bytes();
        let id = match request.shared {
            None => RequestId::mint(region, random),
            Some(prefix) => RequestId::mint_alike(region, prefix, random),
        };
        Self {
            sessions,
            group: group.clone(),
            region,
            id,
            version,
            shared: false,
            named: request.name.is_some(),
            waiter: Some(sessions.0.waiters.expect(id)),
            speculative: None,
            delivery: None,
            has_claim: false,
        }
    }

    /// Gives `call` a stream on which it is sent before the session exists, if the worker will be remote.
    pub(super) async fn speculate(
        &mut self,
        call: oneshot::Sender<SpeculativeStream>,
        kind: CallKind,
        envelope_key: Option<EnvelopeKey>,
    ) {
        let Self {
            id,
            region,
            version,
            ..
        } = *self;
        let upstream = &self.sessions.0.upstream;
        let Some((tunnel, stream)) = upstream.speculate(id, region, version, kind).await else {
            return;
        };
        let sent = call.send(SpeculativeStream {
            id,
            version,
            envelope_key,
            stream,
        });
        self.speculative = sent.is_ok().then_some(tunnel);
        self.delivery = self.speculative.as_ref().map(SpeculativeTunnel::delivery);
    }

    /// Whether the call was sent speculatively.
    pub(super) fn is_speculative(&self) -> bool {
        self.speculative.is_some()
    }

    /// Ends an attempt that has certainly bound nothing.
    pub(super) fn abandon(&mut self, why: RetryReason) -> Attempt {
        if let Some(tunnel) = self.speculative.take() {
            tunnel.reject();
        }
        self.waiter = None;
        let id = self.id;
        if std::mem::take(&mut self.has_claim) {
            self.sessions
                .cancel_in_background(self.group.clone(), id, Command::CancelOpen { id });
        }
        self.sessions.0.waiters.forget(id);
        Attempt::Elsewhere(why)
    }

    /// Cancels the open, after which another attempt is safe. Without a confirmation it fails with `DirectoryUnavailable`, and
    /// the drop continues in the background.
    pub(super) async fn cancel(
        &mut self,
        request: &CallRequest,
        why: RetryReason,
    ) -> Result<Attempt, Fault> {
        // Dropped, not rejected: the worker may have begun the call.
        self.speculative = None;
        self.end(request, self.cancel_command(), why).await
    }

    /// The command that cancels the open. A session that a client may know is only left.
    fn cancel_command(&self) -> Command {
        let id = self.id;
        let sessions = &self.sessions.0;
        if !self.shared && !self.named && !self.delivery.as_ref().is_some_and(|one| one.is_open()) {
            return Command::CancelOpen { id };
        }
        // A connection that joins later gets a higher number.
        let seq = sessions.locals.next_sequence();
        let leave = match sessions.locals.get(id) {
            Some(_) => Command::Tick,
            None => self
                .sessions
                .leave_command(id, self.version, seq, LeaveDetails::default()),
        };
        if self.named {
            Command::All(vec![Command::CancelOpen { id }, leave])
        } else {
            leave
        }
    }

    /// Proposes a command that ends the open, until the group responds.
    async fn end(
        &mut self,
        request: &CallRequest,
        command: Command,
        why: RetryReason,
    ) -> Result<Attempt, Fault> {
        let group = &self.group;
        let command = &command;
        let propose = |within| async move { group.propose(command.clone(), within).await.ok() };
        self.sessions
            .retry(group, request.deadline, propose)
            .await?;
        self.has_claim = false;
        Ok(self.abandon(why))
    }

    /// Brings up the first tunnel, or ends the session if that fails.
    pub(super) async fn connect(
        &mut self,
        request: &mut CallRequest,
        target: Target,
        at: NodeBoot,
        envelope_key: Option<EnvelopeKey>,
    ) -> Result<Attempt, Fault> {
        let version = self.version;
        let fault = match self.first_tunnel(request, &target).await {
            Ok(tunnel) => {
                self.waiter = None;
                tunnel.state.health.mark_new_session();
                self.clear_failed_links(&target);
                return Ok(Attempt::Found(Found::New(Opened {
                    target,
                    at,
                    version,
                    envelope_key,
                    tunnel,
                })));
            }
            Err(error)
                if error == TunnelError::RestoreFailed
                    || self.group.state().ended(target.id) == Some(EndReason::RestoreFailed) =>
            {
                // The next call must not find this session.
                let end = Command::End {
                    id: target.id,
                    reason: EndReason::RestoreFailed,
                };
                let _or_by_the_sidecar = self.sessions.commit(&self.group, end, request).await;
                Fault::RestoreFailed
            }
            Err(TunnelError::Full) => Fault::RateExceeded,
            Err(TunnelError::Http1Only) => {
                self.sessions
                    .0
                    .http1_workers
                    .insert(version, target.binding.worker);
                if self.sessions.has_http2_worker(request) {
                    return self.cancel(request, RetryReason::NoSlot).await;
                }
                Fault::WorkerSpeaksHttp1
            }
            Err(TunnelError::Busy | TunnelError::Releasing | TunnelError::Restoring) => {
                return self.cancel(request, RetryReason::NoSlot).await;
            }
            // The caller's deadline came before the worker's, so the worker is not to blame.
            Err(_) if request.left().is_zero() => Fault::NoWorkerInTime,
            Err(error) => {
                tracing::info!(session = %target.id, worker = %target.binding.worker, %error, "no tunnel for a new session; trying another worker");
                let id = target.id;
                let reason = EndReason::NoLink;
                return self
                    .end(request, Command::End { id, reason }, RetryReason::NoLink)
                    .await;
            }
        };
        let _or_in_background = self.cancel(request, RetryReason::NoSlot).await;
        Err(fault)
    }

    /// Dials the first tunnel. While the worker is releasing an earlier session or restoring this one, the open keeps its slot, so that it preempts no
    /// other, unless another worker has an unused one.
    async fn first_tunnel(
        &mut self,
        request: &mut CallRequest,
        target: &Target,
    ) -> Result<Tunnel, TunnelError> {
        let sessions = self.sessions;
        let worker = target.binding.worker;
        loop {
            let timeout = sessions
                .port()
                .dial_timeout(target.worker(), timeouts::FIRST_TUNNEL);
            let first = TunnelRequest::new(request.kind, timeout.min(request.left()));
            let dialed = sessions
                .0
                .upstream
                .first_tunnel(target, first, self.speculative.take())
                .await;
            if !matches!(dialed, Err(TunnelError::Releasing | TunnelError::Restoring)) {
                return dialed;
            }
            request.deadline = request.wait_limits.extended(request.deadline, clock::now());
            if matches!(dialed, Err(TunnelError::Releasing)) && !request.releasing.contains(&worker)
            {
                request.releasing.push(worker);
            }
            if request.left().is_zero()
                || !request.is_shared() && sessions.has_unused_slot_elsewhere(request)
            {
                return dialed;
            }
        }
    }

    /// Resets a worker's count of failed tunnels after a success. Three consecutive failures would exclude the worker.
    fn clear_failed_links(&self, target: &Target) {
        let worker = target.binding.worker;
        let failed = self
            .group
            .state()
            .worker(worker)
            .is_some_and(|worker| worker.failed_links > 0);
        if failed {
            let group = self.group.clone();
            tasks::spawn(Kind::Worker, "link up", async move {
                let link_up = Command::LinkUp { worker };
                if let Err(error) = group.propose(link_up, timeouts::GROUP).await {
                    tracing::debug!(%worker, %error, "a successful tunnel to a worker was not recorded; the next one will be");
                }
            });
        }
    }
}

impl Sessions {
    /// Cancels an open in the background, for as long as a late copy of it could be applied.
    fn cancel_in_background(&self, group: Group<Directory>, id: RequestId, cancel: Command) {
        self.0.waiters.forget(id);
        let counted = self.0.cancels.token();
        tasks::spawn(Kind::Worker, "open cancel", async move {
            let _counted = counted;
            if let Err(error) = group.propose(cancel, timeouts::CANCEL).await {
                tracing::warn!(session = %id, %error, "cancelling the open of a session was not confirmed; the group rejects late copies of the open by their age");
            }
        });
    }
}
