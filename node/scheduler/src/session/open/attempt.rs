//! Makes one attempt to open a session in one region: claims its name, proposes the open, and carries out the step that [`plan`]
//! chooses for the reply.

use super::claims::NameGrant;
use super::guard::OpenGuard;
use super::local_queues::Claim;
use super::placement::Placement;
use super::plan::{self, RetryReason, Step};
use super::queue::Dequeued;
use super::{Attempt, Found, Open, Sessions, options};
use crate::admission::CallRequest;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{GroupId, NodeBoot, RegionId, VersionId};
use pontoon_raft::catalog::command::Version;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{self, Binding, Command, OpenOptions, RankedOpen};
use pontoon_raft::directory::saves::Serial;
use pontoon_raft::machine::{Clock, Machine as _};
use pontoon_tunnel::Target;
use std::ops::ControlFlow;
use std::time::Duration;

impl Sessions {
    /// `claim` is the open's turn in this node's queue, which lasts until the directory has replied.
    pub(super) async fn attempt(
        &self,
        open: &mut Open<'_>,
        placement: Placement,
        claim: Option<Claim>,
    ) -> Result<Attempt, Fault> {
        // The dial's own check is not enough: an open may take an idle link, or preempt a session first.
        if !pontoon_net::descriptors::admit_session(1) {
            return Err(Fault::RateExceeded);
        }
        let grant = open.name.take();
        let GroupId::Region(region) = placement.group.id() else {
            return Err(Fault::Internal);
        };
        let version = placement.version.id;
        let health = || self.port().health.version(version);
        // A concurrent open may have taken the trial.
        let trial = placement
            .trial
            .filter(|worker| health().choose(&None, *worker, clock::now()));
        let mut guard = OpenGuard::new(self, open.request, (region, &placement.group), version);
        let catalog = self.0.cluster.catalog().state();
        let mut options = options::of(open.request, region, version, &catalog);
        drop(catalog);
        let envelope_key = options.envelope_key;
        // A tombstone that revokes the claim is written later than this, so it outlasts every copy of the open (H-12).
        let asked = placement.group.state().clock();
        let mut serial = placement
            .version
            .saved
            .then(|| Serial::Next(self.lowest_serial()));
        if let Some(grant) = &grant
            && !guard
                .claim(open.request, grant, &mut options, &mut serial)
                .await?
        {
            return Ok(guard.abandon(RetryReason::NoSlot));
        }
        let call = open.speculative.take_if(|_| !placement.wait);
        if let Some(call) = call.filter(|call| !call.is_closed()) {
            guard.speculate(call, open.request.kind, envelope_key).await;
        }

        let at = self.0.cluster.at();
        let ranked = RankedOpen {
            open: guard.record(open, &placement.version, placement.wait, (at, asked)),
            options: OpenOptions {
                avoid: placement.avoid,
                user: Some(command::User {
                    owner: open.request.owner,
                    limit: self.user_limit_in(open.request, version, region),
                }),
                ..options
            },
            ranking: placement.ranking,
            trial,
            keeps_named: placement.keeps_named,
            serial,
            max_age_ms: placement.version.max_age_ms,
            opened_unix: clock::unix_seconds(),
        };
        let command = ranked.into_command(self.0.cluster.catalog().state().has_whole_records());
        let command = match &grant {
            Some(grant) => grant.releasing(command),
            None => command,
        };
        let binding = match guard.bind(open, command, claim).await? {
            ControlFlow::Continue(binding) => binding,
            ControlFlow::Break(attempt) => return Ok(attempt),
        };
        if !self.may_live(open.request, region, version) {
            // The policy changed while the open was in flight.
            return guard.cancel(open.request, RetryReason::NoSlot).await;
        }
        let target = Target {
            id: guard.id,
            region,
            generation: placement.group.generation(),
            binding,
        };
        guard.shared = open.request.shared.is_some();
        guard.connect(open.request, target, at, envelope_key).await
    }

    /// Counts and logs a call that waits for a slot.
    fn report_wait(
        &self,
        request: &CallRequest,
        region: RegionId,
        version: VersionId,
        state: &Directory,
    ) {
        let function = request.function;
        let tenant = request.tenant;
        let metrics = &self.port().metrics;
        metrics.session_waits(function, version, tenant, clock::now());
        if !self.0.wait_log.is_due(&(region, version)) {
            return;
        }
        let workers = state.workers().filter(|worker| worker.version == version);
        let (workers, slots) = workers.fold((0, 0), |(workers, slots), worker| {
            (workers + 1, slots + worker.slots)
        });
        let waiting = state.queued(version);
        tracing::info!(%function, %version, home = region.0, workers, slots, waiting, "calls are waiting for a free slot: all are in use. If these workers keep no state between calls, create their version with --stateless: then idle callers need no slot");
    }
}

impl OpenGuard<'_> {
    /// Claims the session's name, if another directory holds the names. Returns false if that has rejected the claim.
    async fn claim(
        &mut self,
        request: &CallRequest,
        grant: &NameGrant,
        options: &mut OpenOptions,
        serial: &mut Option<Serial>,
    ) -> Result<bool, Fault> {
        let Some(claim) = &mut options.name else {
            return Ok(true);
        };
        claim.epoch = grant.epoch;
        if grant.home.id() == self.group.id() {
            return Ok(true);
        }
        let claimed = self
            .sessions
            .claim_name(request, grant, claim.clone(), self.id, serial);
        self.has_claim = Box::pin(claimed).await?;
        Ok(self.has_claim)
    }

    /// The open as its directory records it. `asked` is the directory's clock when the attempt began.
    fn record(
        &self,
        open: &Open<'_>,
        version: &Version,
        may_queue: bool,
        (at, asked): (NodeBoot, Clock),
    ) -> command::Open {
        let request = &*open.request;
        let window = request
            .window
            .unwrap_or(Duration::from_millis(version.window_ms));
        let left = request.latest_deadline() - clock::now();
        command::Open {
            id: self.id,
            tenant: request.tenant,
            function: request.function,
            version: version.id,
            at,
            seq: self.sessions.0.locals.next_sequence(),
            asked,
            wait_ms: plan::wait_ms(may_queue, left),
            window_ms: window.as_millis() as u64,
            absorbed: open.absorbed,
            window_asked: request.window.is_some(),
        }
    }

    /// Proposes the open, and continues once it has a slot.
    async fn bind(
        &mut self,
        open: &mut Open<'_>,
        command: Command,
        claim: Option<Claim>,
    ) -> Result<ControlFlow<Attempt, Binding>, Fault> {
        let sessions = self.sessions;
        let request = &mut *open.request;
        let timeout = plan::timeout(self.is_speculative(), request.left());
        let mut leave_batch = sessions.leave_batch(self.region, &self.group);
        let proposed = self.group.propose(leave_batch.with(command), timeout).await;
        if proposed.is_ok() {
            leave_batch.told();
        }
        let step = plan::after_reply(proposed);
        let is_accepted = matches!(step, Step::Connect(_) | Step::Wait);
        if is_accepted {
            claim.iter().for_each(Claim::accept);
        }
        drop((leave_batch, claim));
        if is_accepted {
            open.admission.replicated();
        }
        let attempt = match step {
            Step::Connect(binding) => return Ok(ControlFlow::Continue(binding)),
            Step::Wait => {
                sessions.report_wait(request, self.region, self.version, &self.group.state());
                match self.wait_in_queue(request).await? {
                    Dequeued::Bound(binding) => return Ok(ControlFlow::Continue(binding)),
                    Dequeued::Retry => Attempt::Elsewhere(RetryReason::NoSlot),
                    Dequeued::Move(site) => Attempt::Move(site),
                }
            }
            Step::Join { id, index } => {
                self.abandon(RetryReason::NoSlot);
                // A replica that lags would find nothing to share.
                let _or_later = self.group.applied_at_least(index, timeout).await;
                Attempt::Found(Found::Shared(id))
            }
            Step::Abandon(reason) => self.abandon(reason),
            Step::Cancel => self.cancel(request, RetryReason::Unavailable).await?,
            Step::Fail(other) => {
                tracing::error!("unexpected response from the directory to a new session");
                tracing::debug!(?other, "the directory's unexpected response");
                return Err(Fault::Internal);
            }
        };
        Ok(ControlFlow::Break(attempt))
    }
}
