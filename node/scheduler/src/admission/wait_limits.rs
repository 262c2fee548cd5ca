//! Decides how long a call waits for a slot: the version's `queue` while its workers are busy, and otherwise its `wait` (C-SCH-5). It
//! reads no clock.

use pontoon_tunnel::timeouts;
use std::time::Duration;
use tokio::time::Instant;

/// The shortest interval at which a waiting call checks its workers.
const INTERVAL_MIN: Duration = Duration::from_millis(250);

/// The limits on a call's wait.
#[derive(Clone, Copy, Debug)]
pub struct WaitLimits {
    /// The longest wait without a working worker.
    pub wait: Duration,
    /// The end of the wait for busy workers.
    pub queue_deadline: Instant,
}

impl WaitLimits {
    /// A call's `deadline`, after it has found a working worker at this time.
    pub fn extended(self, deadline: Instant, now: Instant) -> Instant {
        let renewed = now + self.wait.max(timeouts::FIRST_TUNNEL);
        deadline.max(renewed.min(self.queue_deadline))
    }

    /// The time of a waiting call's next check; `None` if it has timed out. While its workers are busy, this extends its `deadline`.
    pub(crate) fn next_check(
        self,
        deadline: &mut Instant,
        is_busy: impl FnOnce() -> bool,
        now: Instant,
    ) -> Option<Instant> {
        if self.queue_deadline == *deadline {
            return (now < *deadline).then_some(*deadline);
        }
        let mut end = *deadline;
        if is_busy() {
            *deadline = self.extended(*deadline, now);
            end = self.queue_deadline;
        }
        (now < end).then(|| end.min(now + (self.wait / 8).max(INTERVAL_MIN)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::clock;

    /// The seconds after which a call times out, if its workers are busy until then.
    fn times_out_after(wait: u64, queue: u64, busy_until: u64) -> u64 {
        let began = clock::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let patience = WaitLimits {
            wait: Duration::from_secs(wait),
            queue_deadline: at(queue),
        };
        let mut deadline = at(wait);
        let mut now = began;
        while let Some(next) = patience.next_check(&mut deadline, || now <= at(busy_until), now) {
            now = next;
        }
        (now - began).as_secs()
    }

    #[test]
    fn c_que_4_call_waits_for_queue_while_workers_are_busy_and_for_wait_without_them() {
        for (wait, queue, busy_until, expected) in [
            (32, 32, 999, 32),
            (32, 600, 999, 600),
            (32, 600, 0, 32),
            (32, 600, 100, 132),
            (32, 600, 590, 600),
            (32, 8, 999, 8),
            (32, 8, 0, 32),
        ] {
            assert_eq!(
                times_out_after(wait, queue, busy_until),
                expected,
                "{wait} {queue} {busy_until}"
            );
        }
    }
}
