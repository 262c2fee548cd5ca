//! Lets a named session open in any region, by a claim in the directory that holds its function's names (C-NAM-3, H-43).
//!
//! That directory serializes racing opens. An open in its own region needs no claim, because the directory checks the name itself. A
//! claim is released only once its session can neither open nor serve a call.

use super::Sessions;
use crate::admission::CallRequest;
use futures::future::try_join_all;
use pontoon_net::{clock, tasks};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RegionId, RequestId};
use pontoon_raft::catalog::{Catalog, NameRegion};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{
    Binding, Claim, Command, EndReason, Name, NameClaim, Reply,
};
use pontoon_raft::directory::saves::{Phase, Serial};
use pontoon_raft::group::Group;
use pontoon_raft::wakes;
use pontoon_tunnel::timeouts;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long an open waits for the session of another's claim to appear. Then it revokes that claim.
const OPENS_WITHIN: Duration = Duration::from_secs(2);

/// How often it checks for that session.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often an open that waits for a save extends its deadline.
const SAVE_CHECK: Duration = Duration::from_millis(500);

/// The time after which a reachable sidecar knows of the end of a session. By then, a partitioned one counts as unreachable.
const NOTICED_WITHIN: Duration = Duration::from_secs(15);

/// The timeout of one request to a sidecar to confirm an end.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a directory's leader releases obsolete claims. That is well within the life of a tombstone.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of claims in one entry. The sweep also yields after that many.
const BATCH_MAX: usize = 256;

/// The permission for one attempt of a named open.
pub(super) struct NameGrant {
    /// The directory that holds the function's names.
    pub(super) home: Group<Directory>,
    pub(super) epoch: u64,
    /// The name's claims, all of which may be released.
    obsolete: Vec<Claim>,
}

impl NameGrant {
    /// Precedes a command with the release of the obsolete claims.
    pub(super) fn releasing(&self, command: Command) -> Command {
        if self.obsolete.is_empty() {
            return command;
        }
        Command::All(vec![Command::ReleaseClaims(self.obsolete.clone()), command])
    }
}

/// The state of a claim's session, by the local replica.
enum Claimed {
    Live,
    /// It has ended, and its state is not saved yet.
    Saving(Group<Directory>),
    /// Its name no longer waits for its save. The claim shows a returning sidecar that no open has happened since.
    Overdue(Group<Directory>),
    /// It has ended, but a partitioned node may still serve it.
    Ending(Group<Directory>, Binding, EndReason),
    Obsolete,
    /// Its open may be in flight.
    Unknown(RegionId),
}

impl Sessions {
    /// Returns the permission for an attempt. Otherwise it takes one step towards that, and the caller starts over. `awaited` has the
    /// times at which this open first saw claims without a session.
    pub(super) async fn grant_name(
        &self,
        request: &CallRequest,
        name: &Arc<Name>,
        awaited: &mut BTreeMap<RequestId, Instant>,
    ) -> Result<Option<NameGrant>, Fault> {
        let cluster = &self.0.cluster;
        let catalog = cluster.catalog().state();
        let Some(lock) = catalog.name_region(request.function) else {
            return self.lock_names(request, None).await.map(|()| None);
        };
        let home = self.wait_for_group(lock.region, request.deadline).await?;
        if home.state().has_retired(request.function, lock.epoch) {
            // A cluster of format 8 may have stored an interrupted move of the names.
            return self
                .lock_names(request, Some(lock.epoch))
                .await
                .map(|()| None);
        }
        if catalog.may_have_lost_claims() {
            self.fence_names(request, &catalog, lock).await?;
        }
        if self.find_shared(request).is_some() {
            return Ok(None);
        }
        let claims = cluster.regions().into_iter();
        let obsolete = Vec::from_iter(
            claims.filter_map(|(_, group)| group.state().claim(name, request.owner)),
        );
        for claim in &obsolete {
            let id = claim.id;
            match self.claimed(claim) {
                Claimed::Obsolete => continue,
                Claimed::Overdue(group) => {
                    if group.id() != home.id() {
                        // If that fails, the name's later opens only wait for a save that they don't need.
                        let claims = vec![claim.clone()];
                        let release = async move {
                            propose_batches(&group, claims, Command::ReleaseClaims).await
                        };
                        tasks::spawn(tasks::Kind::Worker, "claim release", release);
                    }
                    continue;
                }
                Claimed::Ending(group, binding, reason) => {
                    let until = request.deadline.min(clock::now() + CONFIRM_TIMEOUT);
                    if self
                        .end_at_sidecar(&group, id, binding, reason, until)
                        .await
                    {
                        continue;
                    }
                }
                Claimed::Saving(group) => {
                    let mut applied = group.changed();
                    if group.state().is_saving(id) {
                        let _or_check_again =
                            clock::within(request.left().min(SAVE_CHECK), applied.changed()).await;
                    }
                }
                Claimed::Unknown(region)
                    if awaited.entry(id).or_insert_with(clock::now).elapsed() >= OPENS_WITHIN =>
                {
                    let group = self.wait_for_group(region, request.deadline).await?;
                    self.commit(&group, Command::CancelOpen { id }, request)
                        .await?;
                }
                Claimed::Live | Claimed::Unknown(_) => sleep(POLL_INTERVAL).await,
            }
            return Ok(None);
        }
        Ok(Some(NameGrant {
            home,
            epoch: lock.epoch,
            obsolete,
        }))
    }

    /// Makes all directories reject the opens of earlier epochs. A replica that shows this also has all their sessions, so those need
    /// no claims.
    async fn fence_names(
        &self,
        request: &CallRequest,
        catalog: &Catalog,
        lock: NameRegion,
    ) -> Result<(), Fault> {
        let function = request.function;
        let epoch = lock.epoch.saturating_sub(1);
        let fences = catalog.regions().map(|region| async move {
            let group = self.wait_for_group(region.number, request.deadline).await?;
            if !group.state().has_retired(function, epoch) {
                self.commit(&group, Command::FenceNames { function, epoch }, request)
                    .await?;
            }
            Ok(())
        });
        try_join_all(fences).await.map(drop)
    }

    /// Whether a request's name waits for the save of its previous session, by the local replicas (C-SAV-3).
    pub(in crate::session) fn name_awaits_save(&self, request: &CallRequest) -> bool {
        let Some(name) = &request.name else {
            return false;
        };
        self.0.cluster.regions().into_iter().any(|(_, group)| {
            let state = group.state();
            state
                .claim(name, request.owner)
                .is_some_and(|claim| state.is_saving(claim.id))
        })
    }

    /// The lowest serial for a new session (C-SAV-5). The time keeps serials ascending if directories have lost their state.
    pub(super) fn lowest_serial(&self) -> u64 {
        let known = self.0.cluster.regions().into_iter();
        known
            .map(|(_, group)| group.state().last_serial() + 1)
            .fold(clock::unix_ms(), u64::max)
    }

    /// Claims a name for a session in another region, and has its `serial` assigned. Returns false if another open has claimed it
    /// first.
    pub(super) async fn claim_name(
        &self,
        request: &CallRequest,
        grant: &NameGrant,
        claim: NameClaim,
        id: RequestId,
        serial: &mut Option<Serial>,
    ) -> Result<bool, Fault> {
        let home = &grant.home;
        let mut command = Command::ClaimName { claim, id };
        if let Some(Serial::Next(at_least)) = *serial {
            command = Command::All(vec![Command::AssignSerial { at_least }, command]);
        }
        let command = &grant.releasing(command);
        if let Some(serial) = serial {
            let reply = self.commit(home, command.clone(), request).await?;
            *serial = Serial::Assigned(home.state().last_serial());
            return Ok(reply == Reply::Done);
        }
        let propose = |within| async move {
            let proposed = home.propose(command.clone(), within).await.ok()?;
            if proposed.reply != Reply::Done {
                let _or_later = home.applied_at_least(proposed.index, within).await;
            }
            Some(proposed.reply == Reply::Done)
        };
        self.retry(home, request.deadline, propose).await
    }

    fn claimed(&self, &Claim { id, end, .. }: &Claim) -> Claimed {
        let Some(region) = id.region() else {
            return Claimed::Obsolete;
        };
        let Some(group) = self.0.cluster.region(region) else {
            let is_removed = self
                .0
                .cluster
                .catalog()
                .state()
                .region(region)
                .is_some_and(|region| region.is_removed);
            return if is_removed {
                Claimed::Obsolete
            } else {
                Claimed::Unknown(region)
            };
        };
        let state = group.state();
        if state.session(id).is_some() {
            return Claimed::Live;
        }
        if state.is_saving(id) {
            return Claimed::Saving(group);
        }
        match state.save(id).map(|save| save.phase) {
            Some(Phase::Overdue) => return Claimed::Overdue(group),
            Some(_) => return Claimed::Obsolete,
            None => {}
        }
        let Some((binding, reason)) = end else {
            // If its end may be unnoticed, its own directory has another claim for that.
            return state
                .ended(id)
                .map_or(Claimed::Unknown(region), |_| Claimed::Obsolete);
        };
        let is_recent = state
            .recent_end(id)
            .is_some_and(|end| end.age < NOTICED_WITHIN);
        let is_lost = state.worker(binding.worker).is_none();
        if !is_lost && (is_recent || state.is_unreachable(binding.worker)) {
            Claimed::Ending(group, binding, reason)
        } else {
            Claimed::Obsolete
        }
    }

    /// Releases the obsolete claims of the directories that this node leads.
    pub(in crate::session) async fn sweep_claims(self) {
        let mut ticks = wakes::ticks(SWEEP_INTERVAL);
        let mut unknown = BTreeSet::new();
        loop {
            ticks.tick().await;
            let unknown_before = std::mem::take(&mut unknown);
            for (_, home) in self.0.cluster.regions() {
                if home.leads() {
                    unknown.extend(self.sweep_directory(&home, &unknown_before).await);
                }
            }
        }
    }

    /// Returns the claims whose sessions are unknown. Those that also were in the last sweep are revoked, and the next one releases
    /// them.
    async fn sweep_directory(
        &self,
        home: &Group<Directory>,
        unknown_before: &BTreeSet<RequestId>,
    ) -> Vec<RequestId> {
        let state = home.state();
        let mut obsolete = Vec::new();
        let mut unknown = Vec::new();
        let mut cancels: BTreeMap<RegionId, Vec<Command>> = BTreeMap::new();
        for (number, claim) in state.claims().enumerate() {
            let id = claim.id;
            match self.claimed(&claim) {
                Claimed::Obsolete => obsolete.push(claim),
                Claimed::Unknown(region) if unknown_before.contains(&id) => cancels
                    .entry(region)
                    .or_default()
                    .push(Command::CancelOpen { id }),
                Claimed::Unknown(_) => unknown.push(id),
                Claimed::Live | Claimed::Saving(_) | Claimed::Overdue(_) | Claimed::Ending(..) => {}
            }
            if number % BATCH_MAX == BATCH_MAX - 1 {
                tokio::task::yield_now().await;
            }
        }
        drop(state);
        propose_batches(home, obsolete, Command::ReleaseClaims).await;
        for (region, cancels) in cancels {
            if let Some(group) = self.0.cluster.region(region) {
                propose_batches(&group, cancels, Command::All).await;
            }
        }
        unknown
    }
}

/// Stops at the first failure, because a later sweep repeats the work.
async fn propose_batches<T: Clone>(
    group: &Group<Directory>,
    items: Vec<T>,
    command: fn(Vec<T>) -> Command,
) {
    for batch in items.chunks(BATCH_MAX) {
        if group
            .propose(command(batch.to_vec()), timeouts::GROUP)
            .await
            .is_err()
        {
            return;
        }
    }
}
