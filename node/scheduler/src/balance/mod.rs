//! Balances stateless calls: each goes to a worker with a free slot, in any region.
//!
//! A worker's sidecar counts the calls of all nodes, and grants each node credits, each of which permits one call
//! ([`credit_stream`]). A [`version`] has a [`pool`] of the [`workers`] that the directories list. Its [`choice`] picks the best
//! by [`rank`] for which this node has a credit, and its [`queue`] holds the waiting calls, each with its [`reach`]. A call's [`Assignment`] takes it through
//! these steps. No state of a call is replicated, and only the worker of its [`conversations`] outlives it. After a reload, the calls of the old process are [`carried`].

mod assignment;
mod carried;
mod choice;
mod conversations;
mod credit_stream;
mod explain;
mod fair_cache;
mod pool;
pub(crate) mod queue;
pub(crate) mod rank;
mod reach;
mod shares;
mod unslotted;
mod version;
mod worker;
mod workers;

pub use assignment::{Assignment, Balance};
pub use carried::CarriedSlot;
pub use choice::Preference;
pub use conversations::{Conversation, PromptKind};

use crate::admission::Limiter;
use parking_lot::Mutex;
use pontoon_health::{Counted, CountedCall};
use pontoon_net::cores::HomeRuntime;
use pontoon_net::log::RepeatFilter;
use pontoon_net::random;
use pontoon_net::{clock, tasks};
use pontoon_peer::Peers;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_proto::peer::RecallRequest;
use pontoon_raft::wakes;
use pontoon_tunnel::{StatelessWorker, Upstream, WorkerRef};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;
use version::{Linked, Version};
use worker::LeaseId;
use workers::Sources;

/// How often a version in use checks the directories for changes.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// How often the workers of an idle version are read.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum time between two passes for newly attached workers. A whole fleet attaches after a restart, and each pass reads all
/// its workers.
const ATTACH_PAUSE: Duration = Duration::from_millis(50);

/// How long after its last call a version is idle.
const IDLE_AFTER: Duration = Duration::from_secs(300);

/// How often the log reports that calls of a version wait.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The load balancer for this node's stateless calls.
#[derive(Clone)]
pub struct Balancer(Arc<Inner>);

struct Inner {
    upstream: Arc<Upstream>,
    limiter: Arc<Limiter>,
    peers: Peers,
    runtime: HomeRuntime,
    /// This node's region, by name.
    region: String,
    /// Rate-limits the log lines about waiting calls.
    wait_log: RepeatFilter<VersionId>,
    /// Keeps requests for a worker's models from filling its control stream's queue.
    model_refreshes: RepeatFilter<WorkerId>,
    /// The versions that are in use, or have a worker that is attached here.
    versions: Mutex<BTreeMap<VersionId, Arc<Version>>>,
    /// The leases of an earlier process, until their workers are linked.
    inherited_leases: Mutex<BTreeMap<WorkerId, LeaseId>>,
    is_inheriting: AtomicBool,
}

impl Balancer {
    /// Starts the balancer of a node in the region named `region`.
    pub fn start(
        upstream: Arc<Upstream>,
        limiter: Arc<Limiter>,
        peers: Peers,
        region: &str,
    ) -> Self {
        let balancer = Self(Arc::new(Inner {
            upstream,
            limiter,
            peers,
            runtime: HomeRuntime::default(),
            region: region.to_owned(),
            wait_log: RepeatFilter::every(WAIT_LOG_INTERVAL),
            model_refreshes: RepeatFilter::every(Duration::from_secs(1)),
            versions: Mutex::default(),
            inherited_leases: Mutex::default(),
            is_inheriting: AtomicBool::new(false),
        }));
        tasks::spawn(
            tasks::Kind::Critical,
            "stateless-attached",
            balancer.clone().link_attached(),
        );
        balancer
    }

    /// Returns idle credits to a sidecar, for calls that wait at another node.
    pub fn recall(&self, request: &RecallRequest) {
        let version = VersionId::from_slice(&request.version).and_then(|id| self.find(id));
        let Some((version, id)) = version.zip(WorkerId::from_slice(&request.worker)) else {
            return;
        };
        let links = version.links();
        if let Some((linked, worker)) = links.get(&id).zip(version.lock().worker(id)) {
            worker.return_idle(request.credits);
            linked.link.notify(true);
        }
    }

    fn find(&self, id: VersionId) -> Option<Arc<Version>> {
        self.0.versions.lock().get(&id).cloned()
    }

    /// The state of a version for a call. It is in use from now on.
    fn use_version(&self, id: VersionId) -> Arc<Version> {
        self.update(id, |version| {
            version.used.lock().replace(clock::now()).is_none()
        })
    }

    /// Links each worker as soon as it attaches, so that its first call needs no dial.
    async fn link_attached(self) {
        let sidecars = &self.0.upstream.port.sidecars;
        loop {
            for (version, workers) in sidecars.stateless() {
                self.update(version, |version| {
                    let mut attached = version.attached.lock();
                    let before = attached.len();
                    attached.extend(workers);
                    attached.len() > before
                });
            }
            sleep(ATTACH_PAUSE).await;
            sidecars.stateless_attached.notified().await;
        }
    }

    /// Applies a change to a version, which is created if necessary. `change` returns whether it needs other links now.
    fn update(&self, id: VersionId, change: impl FnOnce(&Version) -> bool) -> Arc<Version> {
        let mut versions = self.0.versions.lock();
        let version = versions.entry(id).or_insert_with(|| {
            let version = Arc::new(Version::new(
                id,
                self.0.limiter.usage.clone(),
                self.0.upstream.port.health.version(id),
            ));
            let _there = self.0.runtime.enter();
            tasks::spawn(
                tasks::Kind::Worker,
                "workers-watch",
                self.clone().watch(Arc::clone(&version)),
            );
            version
        });
        if change(version) {
            self.refresh(version);
            version.woken.notify_one();
        }
        Arc::clone(version)
    }

    /// Follows the directories for as long as a version is in use, or has an attached worker.
    async fn watch(self, version: Arc<Version>) {
        let mut fast = wakes::ticks(REFRESH_INTERVAL);
        let mut slow = wakes::ticks(IDLE_REFRESH_INTERVAL);
        let mut is_settled = false;
        let mut waiting = Vec::new();
        let mut listed: Option<Sources> = None;
        loop {
            tokio::select! {
                biased;
                _ = fast.tick(), if !is_settled => {}
                _ = slow.tick(), if is_settled => {}
                () = version.woken.notified() => {}
            }
            let sources = Sources::of(&self.0.limiter.cluster);
            if !listed
                .as_ref()
                .is_some_and(|listed| listed.are_current(&sources))
            {
                listed = Some(sources);
                self.refresh(&version);
                let sidecars = &self.0.upstream.port.sidecars;
                version
                    .attached
                    .lock()
                    .retain(|worker| sidecars.is_attached(*worker));
            }
            version.refresh_shares();
            version.serve(true);
            count_limited(&version, &mut waiting);
            let mut versions = self.0.versions.lock();
            let has_calls = {
                let pool = version.lock();
                pool.has_waiting() || pool.has_local_calls()
            };
            let is_idle = {
                let mut used = version.used.lock();
                used.take_if(|used| used.elapsed() >= IDLE_AFTER && !has_calls);
                used.is_none()
            };
            let attached = version.attached.lock();
            if is_idle && attached.is_empty() {
                versions.remove(&version.id);
                return version.links().clear();
            }
            is_settled = is_idle
                && attached
                    .iter()
                    .all(|worker| version.links().contains_key(worker));
        }
    }

    /// Applies the current settings and workers of a version, and links the workers that it needs.
    fn refresh(&self, version: &Arc<Version>) {
        let Inner {
            upstream,
            limiter,
            peers,
            region,
            ..
        } = &*self.0;
        let known = workers::list(&limiter.cluster, &upstream.port, region, version.id);
        let catalog = limiter.cluster.local_catalog();
        let record = catalog.version(version.id);
        version
            .retries
            .store(record.is_some_and(|one| one.retries), Ordering::Relaxed);
        let only = version
            .used
            .lock()
            .is_none()
            .then(|| version.attached.lock().clone());
        let is_needed = |id: &WorkerId| only.as_ref().is_none_or(|only| only.contains(id));
        let mut links = version.links();
        if upstream.port.is_retired() || self.0.is_inheriting.load(Ordering::SeqCst) {
            return;
        }
        let mut pool = version.lock();
        pool.list(&known);
        pool.is_only_node = catalog.nodes().nth(1).is_none();
        pool.packs = record.is_some_and(|one| one.packs);
        pool.shares.limit = catalog.per_user(version.id);
        pool.set_models(catalog.models(version.id).cloned());
        pool.ejects = catalog.ejects(version.id);
        links.retain(|id, _| match pool.worker(*id) {
            Some(worker) if !is_needed(id) => {
                worker.next_stream();
                false
            }
            worker => worker.is_some(),
        });
        for (&worker, known) in known.iter().filter(|(id, _)| is_needed(id)) {
            // The calls of a retired process need their lease, even if the worker drains.
            if !known.open && !pool.worker(worker).is_some_and(|one| one.has_local_calls()) {
                continue;
            }
            links.entry(worker).or_insert_with(|| {
                pool.worker(worker)
                    .into_iter()
                    .for_each(|worker| worker.linked = Some(clock::now()));
                let to = WorkerRef {
                    worker,
                    region: known.region,
                };
                let link = Arc::new(StatelessWorker::new(Arc::clone(upstream), to));
                let lease = self
                    .0
                    .inherited_leases
                    .lock()
                    .remove(&worker)
                    .unwrap_or_else(|| LeaseId {
                        id: u64::from_le_bytes(random::bytes()),
                        epoch: clock::now(),
                    });
                let stream = credit_stream::run(
                    Arc::clone(&link),
                    Arc::clone(version),
                    peers.clone(),
                    lease,
                );
                let _there = self.0.runtime.enter();
                Linked {
                    link,
                    lease,
                    task: tasks::spawn(tasks::Kind::Worker, "worker-link", stream),
                }
            });
        }
    }
}

/// Counts the waiting calls of a version with a per-user limit, except those that more workers would not help. The calls of other
/// versions count themselves.
fn count_limited(version: &Version, counted: &mut Vec<CountedCall>) {
    let pool = version.lock();
    let waiting = pool.shares.limit.map_or(0, |_| pool.waiting_for_slots());
    counted.resize_with(waiting, || {
        version
            .usage
            .count([Some(Counted::Waiting(version.id)), None, None])
    });
}
