//! Holds the opens that no directory's queue can: their user is at the per-user limit, or only workers that they can't use have free
//! slots.
//!
//! Each version has a [`Queue`], as for stateless calls. While that is not empty, a task serves it after each of its [`changes`].
//! It also reports which users wait for their limit, so that the nodes take turns ([`pontoon_health::slots_ceded`]).

use super::Sessions;
use super::changes;
use super::placement::{Claimed, Placement, Site};
use crate::admission::CallRequest;
use crate::balance::queue::{Place, Queue, User, decrement};
use futures::future::select_all;
use parking_lot::Mutex;
use pontoon_health::{Counted, user_key};
use pontoon_net::clock;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::VersionId;
use pontoon_tunnel::CallKind;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};

/// The shortest time between two passes over a queue, because a directory may change thousands of times a second.
const PAUSE: Duration = Duration::from_millis(10);

/// The lines of each version that has waiting opens or claims.
#[derive(Default)]
pub(in crate::session) struct LocalQueues(Mutex<BTreeMap<VersionId, Waiting>>);

#[derive(Default)]
struct Waiting {
    queue: Queue<(CallRequest, TurnSender)>,
    /// The number of each user's [`Claim`]s.
    claims: BTreeMap<User, usize>,
    /// When a directory last accepted an open of each user that waits.
    accepted: BTreeMap<User, Instant>,
    /// The [`user_key`] of each wait that is reported to the other nodes.
    reported: BTreeSet<[u8; 16]>,
    /// Wakes the version's task if an open has arrived or left, or a claim has ended.
    changed: watch::Sender<()>,
}

impl LocalQueues {
    pub(in crate::session) fn wake_all(&self) {
        self.0
            .lock()
            .values()
            .for_each(|waiting| waiting.changed.send_replace(()));
    }
}

impl Waiting {
    fn is_empty(&self) -> bool {
        self.queue.len() == 0 && self.claims.is_empty() && self.reported.is_empty()
    }
}

type TurnSender = oneshot::Sender<Result<Turn, Fault>>;

/// The end of an open's wait at this node.
pub(super) enum Turn {
    /// The claim must be kept until the directory has replied.
    Attempt(Placement, Option<Claim>),
    /// Another call has opened the session that it shares.
    Shared,
}

/// Counts an open that has had its turn, and that the replicas don't show yet.
pub(super) struct Claim(Sessions, VersionId, User);

impl Claim {
    /// Records that the directory has accepted the open. An open that loses to another node's has not had its user's turn.
    pub(super) fn accept(&self) {
        if let Some(waiting) = self.0.0.local_queues.0.lock().get_mut(&self.1) {
            waiting.accepted.insert(self.2, clock::now());
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(waiting) = self.0.0.local_queues.0.lock().get_mut(&self.1) {
            decrement(&mut waiting.claims, self.2);
            waiting.changed.send_replace(());
        }
    }
}

/// Removes an open from its queue when it is dropped.
struct InQueue<'a>(&'a LocalQueues, VersionId, Place);

impl Drop for InQueue<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.0.0.lock().get_mut(&self.1) {
            waiting.queue.remove(self.2);
            waiting.changed.send_replace(());
        }
    }
}

impl Sessions {
    /// Waits until an open may make its next attempt. That may extend its `deadline`.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` at the deadline, `RateExceeded` if too many wait, and those of [`Self::place`].
    pub(super) async fn await_turn(
        &self,
        request: &CallRequest,
        deadline: &mut Instant,
    ) -> Result<Turn, Fault> {
        let version = request.versions.first().ok_or(Fault::FunctionNotFound)?.id;
        let has_lines = self.0.local_queues.0.lock().contains_key(&version);
        if !has_lines && let Some(placement) = self.place(request, Claimed::default())? {
            return Ok(Turn::Attempt(placement, None));
        }
        let (sender, mut turn) = oneshot::channel();
        let _in_queue = self.enqueue(version, request, sender)?;
        self.serve_lines(version);
        // More workers would not help an open that waits for its user's limit.
        let is_limited = self.is_at_user_limit(request, &self.sites(request), 0);
        let _counted = self.0.limiter.usage.count([
            (!is_limited).then_some(Counted::Waiting(version)),
            None,
            None,
        ]);
        loop {
            let check =
                request
                    .wait_limits
                    .next_check(deadline, || self.is_busy(request), clock::now());
            match timeout_at(check.unwrap_or_else(clock::now), &mut turn).await {
                Ok(Ok(turn)) => return turn,
                Ok(Err(_displaced)) => return Err(self.0.limiter.reject_full_queue()),
                Err(_elapsed) => check.ok_or(Fault::NoWorkerInTime)?,
            };
        }
    }

    fn is_at_user_limit(&self, request: &CallRequest, sites: &[Site], claimed: usize) -> bool {
        !sites.is_empty()
            && !sites
                .iter()
                .any(|site| self.is_within_user_limit(request, site, claimed))
    }

    /// Whether replicas without a quorum fill a user's limit. Their sessions may have ended, but this node would not learn of it, so
    /// it could not use a slot that others cede.
    fn is_limit_stale(&self, version: VersionId, (tenant, owner): User) -> bool {
        let cluster = &self.0.cluster;
        let regions = cluster.regions();
        let stale = regions.iter().filter(|(_, group)| !group.connected());
        let held = stale.map(|(_, group)| {
            group
                .state()
                .slots_of_user(version, tenant, owner, |_| true)
        });
        let limit = cluster.catalog().state().per_user(version);
        limit.is_some_and(|limit| held.sum::<u32>() >= limit)
    }

    /// Reports since when users have waited for their limit. One that waits for a worker has no use for another node's slot.
    fn report_waits(&self, waiting: &mut Waiting) {
        let Waiting {
            queue,
            claims,
            accepted,
            reported,
            changed,
        } = waiting;
        let mut waits = BTreeMap::new();
        for (user, line, _) in queue.in_turn() {
            let requests = line.values().map(|call| &call.item.0);
            let Some(oldest) = requests.min_by_key(|request| request.began) else {
                continue;
            };
            let sites = self.served_sites(oldest);
            let claimed = claims.get(&user).copied().unwrap_or(0);
            if self.is_at_user_limit(oldest, &sites, claimed) {
                let since = accepted
                    .get(&user)
                    .map_or(oldest.began, |at| oldest.began.max(*at));
                let versions = sites.iter().map(|site| site.version.id);
                let current = versions.filter(|version| !self.is_limit_stale(*version, user));
                waits.extend(current.map(|version| (user_key(version, user), since)));
            }
        }
        // A reported wait may cede fewer slots to other nodes.
        if waits.keys().any(|key| !reported.contains(key)) {
            changed.send_replace(());
        }
        reported.extend(waits.keys());
        reported.retain(|key| {
            self.0.limiter.usage.set_wait(*key, waits.get(key).copied());
            waits.contains_key(key)
        });
        accepted.retain(|user, _| queue.len_of(*user) > 0 || claims.contains_key(user));
    }

    fn enqueue(
        &self,
        version: VersionId,
        request: &CallRequest,
        turn: TurnSender,
    ) -> Result<InQueue<'_>, Fault> {
        let mut local_queues = self.0.local_queues.0.lock();
        let waiting = local_queues.entry(version).or_insert_with(|| {
            tasks::spawn(
                Kind::Worker,
                "waiting opens",
                self.clone().serve_while_waiting(version),
            );
            Waiting::default()
        });
        let user = (request.tenant, request.owner);
        if !waiting.queue.make_room(user, 0) {
            return Err(self.0.limiter.reject_full_queue());
        }
        // gRPC calls compete for other workers.
        let set = u64::from(request.kind == CallKind::Grpc);
        let place = waiting
            .queue
            .push(set, user, clock::now(), (request.clone(), turn));
        waiting.changed.send_replace(());
        Ok(InQueue(&self.0.local_queues, version, place))
    }

    async fn serve_while_waiting(self, version: VersionId) {
        loop {
            let (of_lines, versions) = {
                let local_queues = self.0.local_queues.0.lock();
                let Some(waiting) = local_queues.get(&version) else {
                    return;
                };
                let firsts = waiting
                    .queue
                    .in_turn()
                    .filter_map(|(_, line, _)| line.values().next());
                let versions =
                    firsts.flat_map(|call| call.item.0.versions.iter().map(|one| one.id));
                (
                    changes::next(waiting.changed.subscribe()),
                    BTreeSet::from_iter(versions),
                )
            };
            let of_peers = changes::next(self.0.limiter.usage.waits_reported());
            let changed = select_all([of_lines, of_peers, self.next_change(versions.into_iter())]);
            self.serve_lines(version);
            {
                let mut local_queues = self.0.local_queues.0.lock();
                let Some(waiting) = local_queues.get_mut(&version) else {
                    return;
                };
                self.report_waits(waiting);
                if waiting.is_empty() {
                    local_queues.remove(&version);
                    return;
                }
            }
            changed.await;
            sleep(PAUSE).await;
        }
    }

    /// Gives their turns to the opens that can proceed.
    fn serve_lines(&self, version: VersionId) {
        // A turn without a receiver drops its claim, which takes the lock.
        while let Some((sender, turn)) = self.next_turn(version) {
            let _or_gone = sender.send(turn);
        }
    }

    fn next_turn(&self, version: VersionId) -> Option<(TurnSender, Result<Turn, Fault>)> {
        let mut local_queues = self.0.local_queues.0.lock();
        let Waiting { queue, claims, .. } = local_queues.get_mut(&version)?;
        let by_all = claims.values().sum();
        let (place, placement) = queue.in_turn().find_map(|(user, line, _)| {
            let mut shared = line.values().filter(|call| call.item.0.is_shared());
            if let Some(call) = shared.find(|call| self.find_shared(&call.item.0).is_some()) {
                return Some((call.place, Ok(None)));
            }
            let first = line.values().next()?;
            let by_user = claims.get(&user).copied().unwrap_or(0);
            let placement = self
                .place(&first.item.0, Claimed { by_all, by_user })
                .transpose()?;
            Some((first.place, placement.map(Some)))
        })?;
        let (_, sender) = queue.serve(place, clock::now())?;
        let turn = placement.map(|placement| {
            placement.map_or(Turn::Shared, |placement| {
                *claims.entry(place.user).or_default() += 1;
                Turn::Attempt(placement, Some(Claim(self.clone(), version, place.user)))
            })
        });
        Some((sender, turn))
    }
}
