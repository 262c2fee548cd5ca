//! Limits the dials of all sidecars to what this node's CPU can complete in time (K-CON-11b). `upstream::dials` has the limit of
//! each sidecar.
//!
//! A dial's timeout starts with its turn, so overload makes calls wait instead of repeating their dials. The limit grows while
//! dials are fast, and shrinks while they are slow.

use super::WorkerPort;
use crate::timeouts;
use crate::tunnel::{TunnelError, WorkerRef};
use parking_lot::Mutex;
use pontoon_net::{clock, descriptors};
use pontoon_proto::id::{RegionId, VersionId};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// The limit at the start of a burst. That many handshakes take a quarter of a core about half a second.
const INITIAL: usize = 128;

/// The lowest limit. Even if all its dials hang, the queue advances by this many in [`SLOW`].
const LIMIT_MIN: usize = 64;

/// The highest limit: a quarter of the listener's backlog.
const LIMIT_MAX: usize = 1024;

/// The number of dials of each other lane behind which a dial may have to wait.
const LANE_SHARE: usize = 16;

/// The number of further permits for dials that are alone in their lanes. So dead sidecars do not delay the calls to others.
const RESERVE: usize = 32;

/// A dial raises the limit if it takes less than this, in addition to its round trips.
const FAST: Duration = Duration::from_millis(150);

/// It lowers the limit after this long.
const SLOW: Duration = Duration::from_secs(1);

/// The longest round trip that extends those times. Overload also inflates its measurement.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(200);

/// The reason for a dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DialFor {
    /// The first tunnel of a new session.
    NewSession,
    /// A stateless call, or one in an existing session.
    Call,
    /// The credit stream of a stateless worker.
    CreditStream,
    /// A credit stream whose last dial has failed.
    CreditRetry,
    /// A link that is kept ready.
    IdleLink,
}

/// Lanes take turns, so a burst of new sessions hardly delays existing sessions or other versions.
type Lane = (DialFor, RegionId, Option<VersionId>);

/// The dials that wait or are in flight. Each belongs to a call or a worker, which limits their number.
pub(crate) struct DialQueue {
    permits: Semaphore,
    reserve: Semaphore,
    limit: Mutex<usize>,
    lacks_descriptors: AtomicBool,
    lanes: Mutex<BTreeMap<Lane, Arc<Semaphore>>>,
}

/// The permission for one dial.
pub struct DialPermit<'a> {
    queue: &'a DialQueue,
    permit: SemaphorePermit<'a>,
    reason: DialFor,
    is_reserve: bool,
    /// Counts the dial in its lane.
    _lane: Arc<Semaphore>,
    round_trip: Duration,
}

impl WorkerPort {
    /// Waits for the turn of a dial. The caller applies its deadline.
    pub async fn dial_permit(&self, to: WorkerRef, reason: DialFor) -> DialPermit<'_> {
        let version = self
            .directory_of(to)
            .and_then(|home| Some(home.worker(to.worker)?.version));
        let round_trip = self.round_trip(to).min(ROUND_TRIP_MAX);
        self.dial_queue
            .permit((reason, to.region, version), round_trip)
            .await
    }
}

impl DialQueue {
    pub(super) fn new() -> Self {
        Self {
            permits: Semaphore::new(INITIAL),
            reserve: Semaphore::new(RESERVE),
            limit: Mutex::new(INITIAL),
            lacks_descriptors: AtomicBool::new(false),
            lanes: Mutex::default(),
        }
    }

    async fn permit(&self, lane: Lane, round_trip: Duration) -> DialPermit<'_> {
        let (reason, ..) = lane;
        let new = || Arc::new(Semaphore::new(LANE_SHARE));
        let lane = Arc::clone(self.lanes.lock().entry(lane).or_insert_with(new));
        // The map has the other reference.
        let is_alone = Arc::strong_count(&lane) == 2;
        let reserved = is_alone.then(|| self.reserve.try_acquire().ok()).flatten();
        let is_reserve = reserved.is_some();
        let permit = match reserved {
            Some(permit) => permit,
            None => {
                let _at_front = lane.acquire().await;
                self.permits
                    .acquire()
                    .await
                    .expect("the semaphore is never closed")
            }
        };
        DialPermit {
            queue: self,
            permit,
            reason,
            is_reserve,
            _lane: lane,
            round_trip,
        }
    }

    /// Whether too few file descriptors were left for new sessions at the last sweep (C-LSN-3e).
    pub(crate) fn lacks_descriptors(&self) -> bool {
        self.lacks_descriptors.load(Ordering::Relaxed)
    }

    fn has_descriptor_for(&self, reason: DialFor) -> bool {
        let free = self.permits.available_permits() + self.reserve.available_permits();
        let in_flight = (*self.limit.lock() + RESERVE).saturating_sub(free);
        match reason {
            DialFor::NewSession | DialFor::IdleLink => descriptors::admit_session(in_flight),
            DialFor::Call => descriptors::admit_call(in_flight),
            DialFor::CreditStream | DialFor::CreditRetry => true,
        }
    }

    /// Checks the file descriptors, forgets empty lanes, and restores the initial limit after a burst.
    pub(crate) fn sweep(&self) {
        let lacks = !descriptors::admit_session(1);
        if !self.lacks_descriptors.swap(lacks, Ordering::Relaxed) && lacks {
            tracing::warn!(
                "rejecting new sessions for lack of file descriptors: raise the limit on open files"
            );
        }
        self.lanes
            .lock()
            .retain(|_, lane| Arc::strong_count(lane) > 1);
        if self.permits.available_permits() > 0 {
            let mut limit = self.limit.lock();
            *limit -= self.permits.forget_permits(limit.saturating_sub(INITIAL));
            self.permits.add_permits(INITIAL.saturating_sub(*limit));
            *limit = INITIAL.max(*limit);
        }
    }
}

impl DialPermit<'_> {
    /// Runs a dial, and adjusts the limit to its duration. A slow one continues without the permit, because its sidecar may be dead.
    /// Fails with `Full` if file descriptors are scarce.
    pub async fn run<T>(
        self,
        dial: impl Future<Output = Result<T, TunnelError>>,
    ) -> Result<T, TunnelError> {
        let queue = self.queue;
        if !queue.has_descriptor_for(self.reason) {
            return Err(TunnelError::Full);
        }
        let began = clock::now();
        let mut dial = pin!(dial);
        let Ok(result) =
            timeout(timeouts::with_round_trips(SLOW, self.round_trip), &mut dial).await
        else {
            self.lower_limit();
            return dial.await;
        };
        let is_fast =
            result.is_ok() && began.elapsed() < timeouts::with_round_trips(FAST, self.round_trip);
        let mut limit = queue.limit.lock();
        if is_fast && *limit < LIMIT_MAX && queue.permits.available_permits() == 0 {
            *limit += 1;
            queue.permits.add_permits(1);
        }
        result
    }

    fn lower_limit(self) {
        let mut limit = self.queue.limit.lock();
        if *limit > LIMIT_MIN && !self.is_reserve {
            *limit -= 1;
            self.permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::TryFutureExt as _;
    use futures::future::join_all;
    use std::cell::Cell;
    use tokio::time::{sleep, sleep_until};

    const TIMEOUT: Duration = timeouts::FIRST_TUNNEL;

    /// The number of 5,000 dials that time out, if each takes `distance` and then `cpu` of the only core.
    async fn burst(queue: &DialQueue, distance: Duration, cpu: Duration) -> usize {
        let round_trip = (distance / 3).min(ROUND_TRIP_MAX);
        let busy_until = Cell::new(clock::now());
        let handshake = async || {
            sleep(distance).await;
            busy_until.set(busy_until.get().max(clock::now()) + cpu);
            sleep_until(busy_until.get()).await;
        };
        let dial = async |_| {
            let permit = queue
                .permit((DialFor::NewSession, RegionId(1), None), round_trip)
                .await;
            permit
                .run(timeout(TIMEOUT, handshake()).map_err(|_| TunnelError::NoDial))
                .await
        };
        let results = tokio::task::coop::unconstrained(join_all((0..5_000).map(dial))).await;
        results.iter().filter(|result| result.is_err()).count()
    }

    #[tokio::test(start_paused = true)]
    async fn k_con_11b_burst_keeps_a_core_of_any_speed_busy_without_a_timeout() {
        let queue = DialQueue::new();
        for (distance_ms, cpu_us) in [(0, 300), (0, 10_000), (240, 300), (240, 3_000), (0, 1_000)] {
            let began = clock::now();
            let cpu = Duration::from_micros(cpu_us);
            assert_eq!(
                burst(&queue, Duration::from_millis(distance_ms), cpu).await,
                0,
                "{cpu:?}"
            );
            assert!(began.elapsed() < 5_000 * cpu + TIMEOUT, "{cpu:?}");
            queue.sweep();
            assert_eq!(queue.permits.available_permits(), INITIAL);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn k_con_11b_dial_does_not_wait_for_the_burst_or_the_dead_sidecars_of_another_lane() {
        for (distance, wait_max) in [(Duration::ZERO, TIMEOUT / 20), (2 * TIMEOUT, TIMEOUT)] {
            let queue = DialQueue::new();
            let other = async {
                sleep(Duration::from_millis(3_100)).await;
                let permit = queue.permit((DialFor::Call, RegionId(1), None), Duration::ZERO);
                let _first = timeout(Duration::ZERO, permit).await.unwrap();
                let permit = queue.permit((DialFor::Call, RegionId(1), None), Duration::ZERO);
                assert!(timeout(wait_max, permit).await.is_ok(), "{distance:?}");
            };
            tokio::join!(burst(&queue, distance, Duration::from_millis(3)), other);
        }
    }
}
