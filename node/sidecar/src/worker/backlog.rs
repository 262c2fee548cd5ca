//! Keeps a burst of tunnels from overflowing the worker's listen backlog, which holds five connections in Python's `http.server`.
//!
//! The kernel drops the SYN of a connection that doesn't fit, and the next one follows only after a second. So a connection that is
//! late is cancelled, and retried one at a time. Only the handshake holds the lock, so a long poll blocks nothing.

use parking_lot::Mutex;
use pontoon_net::clock;
use std::io;
use std::time::Duration;
use tokio::time::{sleep_until, timeout_at};

/// The time after which a connection is late, in addition to four times the usual duration.
const LATE_AFTER: Duration = Duration::from_millis(10);

/// The connections to one port.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The smoothed duration of a handshake.
    usual: Mutex<Option<Duration>>,
    /// Held while a connection is retried.
    turn: tokio::sync::Mutex<()>,
}

impl Backlog {
    /// Connects, and retries for as long as the backlog is full. The caller applies the timeout.
    pub(super) async fn connect<T, F>(&self, connect: impl Fn() -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut within = LATE_AFTER + 4 * self.usual.lock().unwrap_or(LATE_AFTER);
        let is_full = self.turn.try_lock().is_err();
        if !is_full && let Some(result) = self.attempt(connect(), within).await {
            return result;
        }
        let _turn = self.turn.lock().await;
        loop {
            if let Some(result) = self.attempt(connect(), within).await {
                return result;
            }
            within *= 2;
        }
    }

    /// `None` after `within` if the backlog seems to be full.
    async fn attempt<T>(
        &self,
        connect: impl Future<Output = io::Result<T>>,
        within: Duration,
    ) -> Option<io::Result<T>> {
        let began = clock::now();
        match timeout_at(began + within, connect).await.ok()? {
            // A Unix socket reports a full backlog.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                sleep_until(began + within).await;
                None
            }
            result => {
                let took = began.elapsed().min(within);
                let mut usual = self.usual.lock();
                *usual = Some(usual.map_or(took, |usual| (usual * 7 + took) / 8));
                Some(result)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::{join_all, pending};
    use std::cell::Cell;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn k_con_11_burst_of_150_connections_passes_a_backlog_of_five_without_syn_timeouts() {
        let backlog = Backlog::default();
        let queued = Cell::new(0_u32);
        let began = clock::now();
        let connect = || async {
            if queued.get() == 5 {
                pending::<()>().await;
            }
            queued.set(queued.get() + 1);
            Ok(())
        };
        let accept = async {
            loop {
                sleep(Duration::from_millis(1)).await;
                queued.set(queued.get().saturating_sub(1));
            }
        };
        tokio::select! {
            results = join_all((0..150).map(|_| backlog.connect(connect))) => assert!(results.iter().all(Result::is_ok)),
            () = accept => {}
        }
        assert!(
            began.elapsed() < Duration::from_millis(500),
            "{:?}",
            began.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn connections_to_a_distant_worker_are_concurrent_after_the_first() {
        let backlog = Backlog::default();
        let round_trip = Duration::from_millis(150);
        let connect = || async {
            sleep(round_trip).await;
            Ok(())
        };
        backlog.connect(connect).await.unwrap();
        let began = clock::now();
        join_all((0..20).map(|_| backlog.connect(connect))).await;
        assert_eq!(began.elapsed(), round_trip);
    }
}
