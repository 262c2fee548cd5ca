//! Opens a session for a call, or joins the existing one if the call names or shares it. A session may also start held, without a call.
//!
//! If the function has weights, an open orders the versions at random by them, and takes the first that has a free slot.
//! It prefers a region in which the local replica shows a free slot, and that region's Raft group confirms the slot. Otherwise it waits in
//! one region's [`queue`], and moves if a slot becomes free elsewhere, or for its [`turns`].
//! Its [`placement`] may make it wait in this node's [`local_queues`] first.
//! It tries a second region only after the first has rejected it or confirmed its cancel (H-13), or one call could get two workers.
//! It is complete once its first tunnel is up; until then a client learns its id only from the response to a speculative call.
//!
//! The decisions are pure: [`plan`] chooses the command and the step after its reply, and [`waiting`] whether a queued open stays.
//! [`attempt`] and [`queue`] carry them out, and the [`guard`] cancels what is left unfinished.

mod attempt;
mod changes;
mod claims;
mod guard;
mod http1;
mod local_queues;
mod names;
mod options;
mod placement;
mod plan;
mod queue;
mod turns;
mod waiting;

pub(super) use http1::Http1Workers;
pub(super) use local_queues::LocalQueues;
pub(super) use turns::Turnover;

use super::SessionService as _;
use super::Sessions;
use super::joined::JoinedSession;
use super::retry::RETRY_PAUSE;
use super::service::SpeculativeStream;
use crate::admission::route::{self, Candidate};
use crate::admission::{self, Admission, CallRequest};
use claims::NameGrant;
use local_queues::Turn;
use placement::SiteId;
use plan::RetryReason;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{NodeBoot, RegionId, RequestId, VersionId};
use pontoon_raft::catalog::command::VersionState;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::EnvelopeKey;
use pontoon_raft::group::Group;
use pontoon_tunnel::{ResumeChance, Target, Tunnel};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;

/// How often a call polls a shared session that is still queued.
const SHARED_PAUSE: Duration = Duration::from_millis(20);

/// A new session whose first tunnel is up.
struct Opened {
    target: Target,
    /// The boot epoch under which the directory has this node in the session.
    at: NodeBoot,
    version: VersionId,
    envelope_key: Option<EnvelopeKey>,
    tunnel: Tunnel,
}

/// The state of one open across its attempts.
struct Open<'a> {
    /// A wait for busy workers extends its deadline.
    request: &'a mut CallRequest,
    admission: Admission,
    /// The session starts held.
    absorbed: bool,
    /// Receives a stream for the call before the session is open. Only the first attempt that won't queue may use it.
    speculative: Option<oneshot::Sender<SpeculativeStream>>,
    /// For the next attempt of a named open.
    name: Option<NameGrant>,
}

/// The result of an open.
enum Found {
    New(Opened),
    /// Another call has opened the session that this one shares.
    Shared(RequestId),
}

/// The result of an attempt in one region.
enum Attempt {
    Found(Found),
    /// Nothing is bound or queued there, so another region or worker may be tried.
    Elsewhere(RetryReason),
    /// The open has left its queue for that of another site.
    Move(SiteId),
}

impl Sessions {
    pub(super) async fn open_joined(
        &self,
        request: &CallRequest,
        speculative: oneshot::Sender<SpeculativeStream>,
    ) -> Result<JoinedSession, Fault> {
        let mut speculative = (!request.is_shared()).then_some(speculative);
        let request = &mut request.clone();
        let opened = loop {
            let id = match self
                .open_session(request, false, speculative.take())
                .await?
            {
                Found::New(opened) => break opened,
                Found::Shared(id) => id,
            };
            match Box::pin(self.resume(id, request)).await {
                // The next attempt revives its worker, or ends it.
                Err(Fault::NoWorkerInTime) if !request.left().is_zero() && self.is_dormant(id) => {
                    sleep(SHARED_PAUSE).await
                }
                // The call waits as for a busy worker.
                Err(Fault::NoWorkerInTime)
                    if self.is_restoring(id) && clock::now() < request.latest_deadline() =>
                {
                    request.deadline = request.latest_deadline();
                    sleep(SHARED_PAUSE).await
                }
                // It has ended meanwhile.
                Err(Fault::SessionNotFound)
                    if !request.left().is_zero() && !self.relation(id, request).is_denied() =>
                {
                    sleep(SHARED_PAUSE).await
                }
                joined => return joined,
            }
        };
        let (joined, _entered_by_the_open) = JoinedSession::new(
            self,
            opened.target,
            opened.version,
            opened.envelope_key,
            request,
        );
        joined.local.mark_entered(opened.at);
        joined.local.extend_window(request.window);
        self.0.waiters.forget(opened.target.id);
        Ok(joined.with_tunnel(opened.tunnel))
    }

    /// Opens a session that starts held: its tunnel is parked, and a later call enters it (C-ABS-1).
    pub(super) async fn open_held(&self, request: &CallRequest) -> Result<RequestId, Fault> {
        let opened = match self.open_session(&mut request.clone(), true, None).await? {
            Found::New(opened) => opened,
            Found::Shared(id) => return Ok(id),
        };
        self.0.upstream.park(opened.tunnel, ResumeChance::Likely);
        self.0.waiters.forget(opened.target.id);
        Ok(opened.target.id)
    }

    /// Finds or opens a session. A shared one whose worker stays dormant is ended and replaced.
    async fn open_session(
        &self,
        request: &mut CallRequest,
        absorbed: bool,
        mut speculative: Option<oneshot::Sender<SpeculativeStream>>,
    ) -> Result<Found, Fault> {
        loop {
            let found = self
                .find_or_open(request, absorbed, speculative.take())
                .await
                .inspect_err(|fault| self.record_failure(request, *fault))?;
            let Found::Shared(id) = found else {
                return Ok(found);
            };
            match Box::pin(self.require(id, request)).await {
                Err(Fault::SessionNotFound) => {}
                required => return required.map(|()| found),
            }
        }
    }

    async fn find_or_open(
        &self,
        request: &mut CallRequest,
        absorbed: bool,
        speculative: Option<oneshot::Sender<SpeculativeStream>>,
    ) -> Result<Found, Fault> {
        // Weights don't apply to an existing session.
        if let Some((id, true)) = self.find_shared(request) {
            return Ok(Found::Shared(id));
        }
        if request.name.is_none()
            && request
                .versions
                .iter()
                .any(|one| one.saved && one.state == VersionState::Active)
        {
            return Err(Fault::NoSessionName);
        }
        let mut why = RetryReason::NoSlot;
        let mut awaited_claims = BTreeMap::new();
        let mut next_queue = None;
        let admission = self.0.limiter.admission(request);
        let catalog = || self.0.cluster.catalog().state();
        if request.is_weighted(&catalog()) {
            let random = || u64::from_le_bytes(pontoon_net::random::bytes());
            request.versions =
                route::draw_order(&catalog(), request.function, &request.versions, random);
        }
        // A function without any weight fails immediately.
        request.with_weight(&catalog())?;
        let mut open = Open {
            request,
            admission,
            absorbed,
            speculative,
            name: None,
        };
        while !open.request.left().is_zero() {
            let request = &*open.request;
            match self.find_shared(request) {
                None => {}
                Some((id, true)) => return Ok(Found::Shared(id)),
                // The shared session is queued for a slot, so this call waits too.
                Some((_, false)) => {
                    let mut deadline = request.deadline;
                    request
                        .wait_limits
                        .next_check(&mut deadline, || self.is_busy(request), clock::now())
                        .ok_or(Fault::NoWorkerInTime)?;
                    open.request.deadline = deadline;
                    tokio::time::sleep(SHARED_PAUSE).await;
                    continue;
                }
            }
            if let Some(name) = &request.name {
                open.name = Box::pin(self.grant_name(request, name, &mut awaited_claims)).await?;
                if open.name.is_none() {
                    if self.name_awaits_save(request) {
                        if clock::now() >= request.wait_limits.queue_deadline {
                            return Err(Fault::NoWorkerInTime);
                        }
                        open.request.deadline =
                            request.wait_limits.extended(request.deadline, clock::now());
                    }
                    continue;
                }
            }
            let weighted = request.with_weight(&catalog())?;
            let allowed = open.admission.allowed(&weighted)?;
            let mut deadline = request.deadline;
            let mut turn = self.await_turn(&allowed, &mut deadline).await;
            if let (Some(site), Ok(Turn::Attempt(placement, _))) = (next_queue.take(), &mut turn)
                && placement.wait
                && let Some(there) = self.place_in_queue(&allowed, site)
            {
                *placement = there;
            }
            drop(allowed);
            drop(weighted);
            open.request.deadline = deadline;
            let (placement, claim) = match turn {
                Ok(Turn::Attempt(placement, claim)) => (placement, claim),
                Ok(Turn::Shared) => continue,
                // All groups are between leaders, or this node was paused for a moment.
                Err(Fault::DirectoryUnavailable) if self.may_recover(open.request) => {
                    why = RetryReason::Unavailable;
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
                Err(fault) => return Err(fault),
            };
            if !open.admission.charge(placement.version.id) {
                continue;
            }
            let attempt = self.attempt(&mut open, placement, claim).await?;
            let request = &mut *open.request;
            match attempt {
                Attempt::Found(found) => {
                    if let Found::New(Opened { version, .. }) = found {
                        let function = request.function;
                        let tenant = request.tenant;
                        let now = clock::now();
                        let metrics = &self.port().metrics;
                        metrics.session_opened(function, version, tenant, now, now - request.began);
                    }
                    return Ok(found);
                }
                Attempt::Move(site) => next_queue = Some(site),
                Attempt::Elsewhere(RetryReason::QueueFull) => {
                    return Err(self.0.limiter.reject_full_queue());
                }
                Attempt::Elsewhere(reason) => {
                    why = reason;
                    sleep(reason.pause().min(request.left())).await;
                }
            }
        }
        Err(why.fault())
    }

    /// The live session that this request shares, as far as the local replica knows, and whether it has its worker.
    pub(super) fn find_shared(&self, request: &CallRequest) -> Option<(RequestId, bool)> {
        if !request.is_shared() {
            return None;
        }
        let versions: Vec<VersionId> = request.versions.iter().map(|one| one.id).collect();
        let found = self
            .0
            .cluster
            .regions()
            .into_iter()
            .filter_map(|(region, group)| {
                let state = group.state();
                let session = match &request.name {
                    Some(name) => state.named(name, request.owner)?,
                    None => {
                        // An unused id with the shared prefix.
                        let id = RequestId::mint_alike(region, request.shared?, [0; 16]);
                        state.alike(id, request.tenant, request.function, &versions)?
                    }
                };
                // A replica without a quorum may show a session that has ended.
                let order = (!state.is_private(session.id), !group.connected());
                Some((order, (session.id, session.binding().is_some())))
            });
        found.min().map(|(_, session)| session)
    }

    /// The regions and versions in which this open may be tried, best first.
    fn candidates(&self, request: &CallRequest) -> Vec<(Candidate, Group<Directory>)> {
        let cluster = &self.0.cluster;
        let catalog = cluster.catalog().state();
        // The weights may have changed during the wait.
        let Ok(weighted) = request.with_weight(&catalog) else {
            return Vec::new();
        };
        admission::candidates(cluster, &self.0.region, &weighted.versions)
    }

    /// Whether a version may run in a region, according to the local catalog replica.
    fn may_live(&self, request: &CallRequest, region: RegionId, version: VersionId) -> bool {
        let candidates = self.candidates(request);
        let mut candidates = candidates.iter().map(|(candidate, _)| candidate);
        candidates.any(|candidate| candidate.region == region && candidate.version.id == version)
    }
}
