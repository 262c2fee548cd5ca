//! Stateless calls: each goes to a worker with a free slot, in any region.
//!
//! A worker's sidecar counts the calls of all nodes, and grants each node credits, the right to one call each
//! ([`credit_stream`]). [`pool`] chooses among the [`workers`] for which this node has credits, and [`queue`] holds the calls that
//! wait. A call's [`Assignment`] takes it through these steps. Nothing of a call is replicated or outlives it.

mod assignment;
mod credit_stream;
pub mod pool;
mod queue;
mod unslotted;
mod workers;

pub use assignment::{Assignment, Balance};

use crate::admission::Limiter;
use crate::tunnel::{CallKind, Tunnel, TunnelError, WorkerRef, WorkerStream};
use crate::upstream::{StatelessWorker, Upstream};
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::host::Local;
use pontoon_net::log::RepeatFilter;
use pontoon_net::{clock, random, tasks};
use pontoon_proto::fault::{Fault, retry_after};
use pontoon_proto::id::{TenantId, VersionId, WorkerId};
use pontoon_raft::catalog::command as catalog;
use pontoon_raft::wakes;
use pool::{Counts, Credit, Pool};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// How often the workers of a version in use are read from the directories.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// How long after its last call a version's workers are forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);

/// How long a worker gets no call after no tunnel to it came up.
const UNREACHED_FOR: Duration = Duration::from_secs(2);

/// How long it gets none after a tunnel broke under a call: when a process dies, its connections close one by one.
const BROKEN_FOR: Duration = Duration::from_millis(50);

/// How often the log reports that calls of a version wait.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The stateless calls of this node.
#[derive(Clone)]
pub struct Balancer(Arc<Inner>);

struct Inner {
    upstream: Arc<Upstream>,
    limiter: Arc<Limiter>,
    /// This node's region, by name.
    region: String,
    /// Limits the lines about waiting calls.
    wait_log: RepeatFilter<VersionId>,
    versions: Mutex<BTreeMap<VersionId, Arc<Version>>>,
}

/// The calls of one version.
struct Version {
    id: VersionId,
    pool: Mutex<Pool<oneshot::Sender<Slot>>>,
    links: Mutex<BTreeMap<WorkerId, Linked>>,
    used: Mutex<Instant>,
    unslotted_waiting: tokio::sync::Semaphore,
}

/// A link, and the task that keeps it.
struct Linked {
    link: Arc<StatelessWorker>,
    task: JoinHandle<()>,
}

impl Drop for Linked {
    fn drop(&mut self) {
        self.task.abort();
        self.link.close();
    }
}

/// A worker's slot, for one call. Dropped, it is free for the next one.
struct Slot {
    version: Arc<Version>,
    link: Arc<StatelessWorker>,
    credit: Credit,
    /// The call's tunnel and kind, and the bytes sent on the tunnel before the call.
    tunnel: Option<(Tunnel, CallKind, u64)>,
}

impl Balancer {
    /// The balancer of a node in the region named `region`.
    pub fn new(upstream: Arc<Upstream>, limiter: Arc<Limiter>, region: &str) -> Self {
        Self(Arc::new(Inner {
            upstream,
            limiter,
            region: region.to_owned(),
            wait_log: RepeatFilter::every(WAIT_LOG_INTERVAL),
            versions: Mutex::default(),
        }))
    }

    /// The least busy of these versions.
    fn least_busy(&self, among: &[Arc<catalog::Version>]) -> Option<VersionId> {
        if let [only] = among {
            return Some(only.id);
        }
        let busy = |version: &&Arc<catalog::Version>| {
            let counts = self.counts(version.id);
            let load = u64::from(counts.active) * 1_000 / u64::from(counts.slots.max(1));
            (counts.slots == 0, counts.waiting, load)
        };
        among.iter().min_by_key(busy).map(|version| version.id)
    }

    /// A slot for a new call, if it need not wait.
    fn take(&self, version: VersionId, kind: CallKind, affinity: Option<u64>) -> Option<Slot> {
        let version = self.version(version);
        let now = clock::now();
        *version.used.lock() = now;
        let credit = version.lock().take(kind, affinity, number(), now);
        version.slot(credit?)
    }

    /// A slot for a call once it is the call's turn.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` at the deadline, `TooManyWait` if that is sure to come first, and `RateExceeded` if the queue is full.
    async fn wait(
        &self,
        version: VersionId,
        tenant: TenantId,
        kind: CallKind,
        deadline: Instant,
    ) -> Result<Slot, Fault> {
        let version = self.version(version);
        let left = deadline.saturating_duration_since(clock::now());
        let (sender, slot) = oneshot::channel();
        let number = {
            let mut pool = version.lock();
            if pool.is_full(tenant) {
                return Err(Fault::RateExceeded);
            }
            if let Some(late) = pool.too_late(tenant, left) {
                return Err(Fault::TooManyWait {
                    retry_after: retry_after(late),
                    waiting: pool.counts().waiting as u32,
                });
            }
            pool.wait(tenant, kind, clock::now(), sender)
        };
        let _until_served = Waiting {
            number,
            version: &version,
        };
        version.notify_all();
        let slot = timeout_at(deadline, slot).await.ok().and_then(Result::ok);
        slot.ok_or(Fault::NoWorkerInTime)
    }

    /// How many calls of a version there are, as far as is known here.
    fn counts(&self, version: VersionId) -> Counts {
        self.version(version).lock().counts()
    }

    fn version(&self, id: VersionId) -> Arc<Version> {
        let mut versions = self.lock();
        let version = versions.entry(id).or_insert_with(|| {
            let version = Arc::new(Version {
                id,
                pool: Mutex::default(),
                links: Mutex::default(),
                used: Mutex::new(clock::now()),
                unslotted_waiting: tokio::sync::Semaphore::new(unslotted::WAITING_MAX),
            });
            self.refresh(&version);
            let watch = self.clone().watch(Arc::clone(&version));
            tasks::spawn(tasks::Kind::Worker, "workers-watch", watch);
            version
        });
        Arc::clone(version)
    }

    /// Follows the directories for as long as the version is called.
    async fn watch(self, version: Arc<Version>) {
        let mut ticks = wakes::ticks(REFRESH_INTERVAL);
        loop {
            ticks.tick().await;
            self.refresh(&version);
            version.serve();
            let used = *version.used.lock();
            let is_idle = {
                let pool = version.lock();
                !pool.has_waiting() && !pool.has_local_calls()
            };
            if used.elapsed() >= FORGOTTEN_AFTER && is_idle {
                self.lock().remove(&version.id);
                version.links().clear();
                return;
            }
        }
    }

    /// Applies the current list of workers, and links the new ones.
    fn refresh(&self, version: &Arc<Version>) {
        let Inner {
            upstream,
            limiter,
            region,
            ..
        } = &*self.0;
        let known = workers::list(&limiter.cluster, &*upstream.port.nodes, region, version.id);
        version.lock().list(&known);
        version.lock().packs = limiter.cluster.catalog().state().packs(version.id);
        let mut links = version.links();
        links.retain(|id, _| version.lock().has(*id));
        for (&worker, one) in known.iter().filter(|(_, known)| known.open) {
            links.entry(worker).or_insert_with(|| {
                let region = one.region;
                let link = Arc::new(StatelessWorker::new(
                    Arc::clone(upstream),
                    WorkerRef { worker, region },
                ));
                let (kept, version) = (Arc::clone(&link), Arc::clone(version));
                let task = tasks::spawn(tasks::Kind::Worker, "worker-link", async move {
                    credit_stream::run(&kept, &version).await;
                });
                Linked { link, task }
            });
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<VersionId, Arc<Version>>> {
        self.0.versions.lock()
    }
}

impl Version {
    fn lock(&self) -> MutexGuard<'_, Pool<oneshot::Sender<Slot>>> {
        self.pool.lock()
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<WorkerId, Linked>> {
        self.links.lock()
    }

    /// The slot for which there is this credit.
    fn slot(self: &Arc<Self>, credit: Credit) -> Option<Slot> {
        let link = self.links().get(&credit.worker())?.link.clone();
        // The sidecar reports its load to other nodes.
        link.notify(false);
        Some(Slot {
            version: Arc::clone(self),
            link,
            credit,
            tunnel: None,
        })
    }

    /// Gives free slots to those that wait.
    fn serve(self: &Arc<Self>) {
        while self.lock().has_waiting() {
            let served = self.lock().serve(number(), clock::now());
            let Some((call, credit)) = served else { return };
            if let Some(slot) = self.slot(credit) {
                // Dropped where the call has just left, and then free again.
                let _or_gone = call.send(slot);
            }
        }
    }

    fn notify_all(&self) {
        for linked in self.links().values() {
            linked.link.notify(true);
        }
    }
}

/// A call that waits; dropped, it leaves the queue.
struct Waiting<'a> {
    version: &'a Version,
    number: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.version.lock().leave(self.number);
    }
}

impl Slot {
    fn worker(&self) -> WorkerId {
        self.credit.worker()
    }

    /// A stream to the worker. Fails if no tunnel came up, or the credit's lease has ended meanwhile.
    async fn stream(&mut self, kind: CallKind) -> Result<WorkerStream, TunnelError> {
        let (tunnel, stream) = self.link.stream(kind).await.inspect_err(|error| {
            use TunnelError::{Closed, NoDial, NotAttached};
            // The other errors are caused by the call or by this node.
            if matches!(error, NoDial | NotAttached | Closed) {
                self.version
                    .lock()
                    .shun(self.credit, clock::now() + UNREACHED_FOR);
            }
        })?;
        // The sidecar may have granted this credit again, and the tunnel may belong to a later lease.
        let (credit, now) = (self.credit, clock::now());
        if !credit.is_unexpired(self.link.credit_stream(), now)
            && !self.version.lock().is_valid(credit, now)
        {
            return Err(TunnelError::NoDial);
        }
        let sent = tunnel.state.sent();
        self.tunnel = Some((tunnel, kind, sent));
        Ok(stream)
    }

    /// Whether the worker has certainly seen nothing of the call, after its tunnel broke.
    async fn is_undelivered(&self) -> bool {
        let Some((tunnel, _, before)) = &self.tunnel else {
            return true;
        };
        let delivered = self.link.delivered(tunnel).await;
        let is_undelivered = delivered.is_some_and(|delivered| delivered <= *before);
        // A worker that has read the request may have closed the connection because of it.
        if is_undelivered {
            let until = clock::now() + BROKEN_FOR;
            self.version.lock().shun(self.credit, until);
        }
        is_undelivered
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut pool = self.version.lock();
        // A sidecar of 0.2.0 frees the credits of an earlier stream only when all its tunnels have closed.
        if let Some((tunnel, kind, _)) = self.tunnel.take_if(|_| pool.is_current(self.credit)) {
            self.link.release(kind, tunnel);
        }
        let (is_wanted, has_waiting) = (pool.give_back(self.credit), pool.has_waiting());
        drop(pool);
        self.link.notify(is_wanted);
        if has_waiting {
            self.version.serve();
        }
    }
}

/// A number for a choice between workers. Nobody gains by guessing it, so it asks the operating system once.
fn number() -> u64 {
    static LAST: Local<AtomicU64> =
        Local::new(|| AtomicU64::new(u64::from_le_bytes(random::bytes())));
    pool::mix(LAST.with(|last| last.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)))
}
