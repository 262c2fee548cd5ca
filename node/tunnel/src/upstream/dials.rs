//! Limits each sidecar's concurrent dials to what its bandwidth and CPU can complete in time (K-CON-11).
//!
//! Without a limit, the dials of a burst share the bandwidth, all time out, and all are retried. The limit grows while dials
//! are fast, and is halved if one times out although others succeed.

use crate::tunnel::TunnelError;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::WorkerId;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The limit at the start of a burst. That many handshakes take half a second at 2 Mbit/s.
const INITIAL: usize = 64;

const LEAST: usize = 4;

/// How often a dial that has waited for its timeout checks whether those before it have failed.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The dials in flight, by worker.
#[derive(Default)]
pub(super) struct Dials(Mutex<BTreeMap<WorkerId, Weak<Window>>>);

struct Window {
    permits: Semaphore,
    state: Mutex<State>,
}

struct State {
    limit: usize,
    /// The number of permits in use beyond a limit that was lowered.
    excess: usize,
    succeeded: Option<Instant>,
    halved: Option<Instant>,
    /// The last dial that ended has failed at the sidecar. Without that, the dials that have a turn may just be waiting for this node.
    has_failed: bool,
}

impl State {
    /// The time until which the last successful dial shows that the sidecar is slow rather than dead; `None` once that has
    /// passed. All dials that began at the highest limit may time out, and only the next ones can succeed.
    fn alive_until(&self, timeout: Duration) -> Option<Instant> {
        Some(self.succeeded? + 2 * timeout).filter(|until| clock::now() < *until)
    }
}

/// The permission for one dial.
pub(super) struct Turn {
    window: Arc<Window>,
    timeout: Duration,
}

impl Dials {
    /// Waits for the turn of a dial with this timeout. Fails after that time if the dials of this sidecar fail.
    pub(super) async fn turn(
        &self,
        worker: WorkerId,
        timeout: Duration,
    ) -> Result<Turn, TunnelError> {
        let window = self.window(worker);
        {
            let mut permit = pin!(window.permits.acquire());
            let mut deadline = clock::now() + timeout;
            loop {
                if let Ok(permit) = timeout_at(deadline, &mut permit).await {
                    permit.map_err(|_| TunnelError::NoDial)?.forget();
                    break;
                }
                let state = window.state.lock();
                let undecided = (!state.has_failed).then(|| clock::now() + RECHECK_INTERVAL);
                deadline = state
                    .alive_until(timeout)
                    .or(undecided)
                    .ok_or(TunnelError::NoDial)?;
            }
        }
        Ok(Turn { window, timeout })
    }

    fn window(&self, worker: WorkerId) -> Arc<Window> {
        let mut windows = self.0.lock();
        let entry = windows.entry(worker).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let window = Arc::new(Window {
                permits: Semaphore::new(INITIAL),
                state: Mutex::new(State {
                    limit: INITIAL,
                    excess: 0,
                    succeeded: None,
                    halved: None,
                    has_failed: false,
                }),
            });
            *entry = Arc::downgrade(&window);
            window
        })
    }

    /// Forgets the workers without dials.
    pub(super) fn sweep(&self) {
        self.0.lock().retain(|_, window| window.strong_count() > 0);
    }
}

impl Turn {
    /// Runs the dial, and adjusts the limit to its result. A timeout among successes becomes `Busy`, for which the worker is not avoided.
    pub(super) async fn run<T>(
        self,
        dial: impl Future<Output = Result<T, TunnelError>>,
    ) -> Result<T, TunnelError> {
        let began = clock::now();
        let result = dial.await;
        let now = clock::now();
        let mut state = self.window.state.lock();
        state.has_failed = matches!(result, Err(TunnelError::NoDial | TunnelError::NotAttached));
        let is_slow = now >= began + self.timeout / 4;
        match result {
            Ok(_) => {
                state.succeeded = Some(now);
                if !is_slow && self.window.permits.available_permits() == 0 {
                    state.limit += 1;
                    self.window.permits.add_permits(1);
                }
            }
            Err(TunnelError::NoDial) if is_slow && state.alive_until(self.timeout).is_some() => {
                // The dials that began together time out together.
                if state.halved < Some(began) {
                    let lowered = (state.limit / 2).max(LEAST);
                    let surplus = state.limit - lowered;
                    state.excess += surplus - self.window.permits.forget_permits(surplus);
                    state.limit = lowered;
                    state.halved = Some(now);
                }
                return Err(TunnelError::Busy);
            }
            Err(_) => {}
        }
        result
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.window.state.lock();
        match state.excess.checked_sub(1) {
            Some(excess) => state.excess = excess,
            None => self.window.permits.add_permits(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::cell::Cell;
    use tokio::time::sleep;

    const TIMEOUT: Duration = Duration::from_secs(2);

    /// The number of dials that 900 calls need, and of the calls that fail, if a dial takes `each` for each one in flight.
    async fn burst(each: Duration) -> (u32, usize) {
        let dials = Dials::default();
        let in_flight = Cell::new(0);
        let count = Cell::new(0);
        let call = async || loop {
            let turn = dials.turn(WorkerId::from_random([1; 16]), TIMEOUT).await?;
            count.set(count.get() + 1);
            in_flight.set(in_flight.get() + 1);
            let took = Duration::from_millis(300).saturating_add(each * in_flight.get());
            let dial = async {
                sleep(took.min(TIMEOUT)).await;
                in_flight.set(in_flight.get() - 1);
                (took < TIMEOUT).then_some(()).ok_or(TunnelError::NoDial)
            };
            match turn.run(dial).await {
                Err(TunnelError::Busy) => {}
                result => return result,
            }
        };
        let results = join_all((0..900).map(|_| call())).await;
        (
            count.get(),
            results.iter().filter(|result| result.is_err()).count(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn k_con_11_burst_takes_about_one_dial_for_each_call_on_any_line() {
        for micros in [0, 1_000, 10_000, 40_000] {
            let (dials, failed) = burst(Duration::from_micros(micros)).await;
            assert!(
                dials <= 990 && failed == 0,
                "{micros}: {dials} dials, {failed} failed"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn k_con_11b_sidecar_is_not_blamed_while_its_dials_wait_for_the_node() {
        let dials = Dials::default();
        let call = async |_| {
            let turn = dials.turn(WorkerId::from_random([1; 16]), TIMEOUT).await?;
            sleep(5 * TIMEOUT).await;
            turn.run(async { Ok(()) }).await
        };
        let results = join_all((0..4 * INITIAL).map(call)).await;
        assert!(results.iter().all(Result::is_ok));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_behind_the_dials_of_a_dead_sidecar_fail_with_them() {
        let began = clock::now();
        assert_eq!(burst(TIMEOUT).await.1, 900);
        assert!(began.elapsed() <= 2 * TIMEOUT);
    }
}
