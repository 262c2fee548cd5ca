//! Timeouts and idle timers that tolerate a pause of this process, and the formatting and parsing of UTC dates (RFC 3339). The
//! time comes from [`pontoon_host::clock`].

pub use pontoon_host::clock::{Instant, now, unix_ms, unix_seconds};

use prost_types::Timestamp;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep_until, timeout};

/// How long an expired [`IdleTimer`] still waits for data that has arrived but was not read yet.
const FINAL_POLL: Duration = Duration::from_millis(200);

/// Runs a future with a timeout, and returns `None` if that expires. A pause of this process counts as at most a tenth
/// of the timeout, because the awaited event may have happened meanwhile.
pub async fn within<F: Future>(bound: Duration, work: F) -> Option<F::Output> {
    let mut work = pin!(work);
    for _ in 0..10 {
        if let Ok(done) = timeout(bound / 10, &mut work).await {
            return Some(done);
        }
    }
    None
}

/// A timer that expires when a peer has sent nothing for too long.
///
/// It expires 200 ms late: after a pause of this process, the peer's data may be in the socket, not read yet.
pub struct IdleTimer {
    most: Duration,
    until: Instant,
    last: bool,
}

impl IdleTimer {
    /// A timer that starts now and expires after `most`.
    pub fn new(most: Duration) -> Self {
        Self {
            most,
            until: now() + most,
            last: false,
        }
    }

    /// Starts again, because the peer has sent something.
    pub fn reset(&mut self) {
        *self = Self::new(self.most);
    }

    /// Waits until the timer expires. Cancel safe.
    pub async fn expired(&mut self) {
        sleep_until(self.until).await;
        if !self.last {
            self.last = true;
            self.until = now() + FINAL_POLL;
            sleep_until(self.until).await;
        }
    }
}

/// Today's date in UTC, as `2026-11-24`.
pub fn today() -> String {
    date(unix_seconds())
}

/// Formats seconds since 1970 as an RFC 3339 time in UTC, such as 2026-12-20T23:45:00Z.
pub fn utc(seconds: u64) -> String {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    Timestamp { seconds, nanos: 0 }.to_string()
}

/// The date of [`utc`], such as 2026-12-20.
pub fn date(seconds: u64) -> String {
    let mut time = utc(seconds);
    time.truncate(time.find('T').unwrap_or(time.len()));
    time
}

/// Reads an RFC 3339 date or time as seconds since 1970. Without an offset it is in UTC.
pub fn parse_utc(text: &str) -> Option<u64> {
    text.parse::<Timestamp>().ok()?.seconds.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;
    use tokio::task::yield_now;
    use tokio::time::{advance, sleep};

    const BOUND: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn within_cancels_work_at_the_timeout() {
        let began = now();
        assert_eq!(within(BOUND, std::future::pending::<()>()).await, None);
        assert!(began.elapsed() < BOUND + Duration::from_millis(100));
        assert_eq!(within(BOUND, sleep(BOUND * 3 / 4)).await, Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn within_tolerates_a_process_pause() {
        let (sender, mut steps) = mpsc::channel(2);
        let work = async {
            steps.recv().await;
            steps.recv().await
        };
        let pause = async {
            yield_now().await;
            advance(BOUND * 3).await;
            sleep(BOUND / 2).await;
            sender.send(()).await.unwrap();
            sender.send(()).await.unwrap();
        };
        let (done, ()) = tokio::join!(within(BOUND, work), pause);
        assert_eq!(done, Some(Some(())));
    }

    #[tokio::test(start_paused = true)]
    async fn idle_timer_waits_briefly_for_unread_data_after_a_pause() {
        let mut timer = IdleTimer::new(BOUND);
        advance(BOUND * 3).await;
        let woke = now();
        assert!(timeout(FINAL_POLL / 2, timer.expired()).await.is_err());
        timer.expired().await;
        assert!(woke.elapsed() >= FINAL_POLL && woke.elapsed() < 2 * FINAL_POLL);
        timer.reset();
        assert!(timeout(BOUND, timer.expired()).await.is_err());
    }
}
