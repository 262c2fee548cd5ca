//! Decides when a listener's new connections are served, and in which order, so that a burst doesn't feed itself (C-LSN-3d).
//!
//! A handshake costs far more than a message on an established connection. So connections are handed out in small batches, between
//! which the thread's other tasks run. Fresh ones come first. In the kernel's order, an overloaded node would only do handshakes
//! whose peers have already timed out and dialed again.

use crate::log::RepeatFilter;
use crate::socket::{TcpListener, TcpStream};
use crate::{clock, descriptors};
use futures::FutureExt as _;
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::coop;
use tokio::time::Instant;

/// The share of a task's cooperative budget of 128 that one connection uses, so a batch has 8.
const COST: usize = 16;

/// The wait after which newer connections overtake one: half of the shortest timeout of a sidecar's dial.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// The maximum number of waiting connections, each with a descriptor. More stay in the kernel's backlog.
const WAITING_MAX: usize = 4096;

/// The maximum number of connections that are accepted for each one that is served.
const ACCEPTS_MAX: usize = 64;

/// A listener, and the connections that it has accepted.
pub struct AcceptQueue {
    listener: TcpListener,
    waiting: Waiting<(TcpStream, SocketAddr)>,
}

impl AcceptQueue {
    /// A connection is closed after a wait of `wait_max`, or of a fifth of that if the queue is full.
    pub fn new(listener: TcpListener, wait_max: Duration) -> Self {
        Self {
            listener: listener.on_current_runtime(),
            waiting: Waiting::new(descriptors::waiting_max(WAITING_MAX), wait_max),
        }
    }

    /// The next connection to serve, and its peer's address. Cancel safe.
    pub async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        for _ in 0..COST {
            coop::consume_budget().await;
        }
        let now = clock::now();
        for _ in 0..ACCEPTS_MAX {
            let newest = self.waiting.items.back();
            let has_descriptors =
                newest.is_none_or(|(_, (stream, _))| descriptors::admit_client(stream));
            if !has_descriptors || !self.waiting.make_room(now) {
                break;
            }
            // A lasting error is returned once the queue is empty.
            let Some(Ok(accepted)) = coop::unconstrained(self.listener.accept()).now_or_never()
            else {
                break;
            };
            self.waiting.items.push_back((now, accepted));
        }
        match self.waiting.pop(now) {
            Some(accepted) => Ok(accepted),
            None => self.listener.accept().await,
        }
    }

    /// Closes the listener, and returns the connections that wait here or in the kernel.
    pub fn close(self) -> impl Iterator<Item = (TcpStream, SocketAddr)> {
        let backlog = self.listener.backlog();
        self.waiting
            .items
            .into_iter()
            .map(|(_, accepted)| accepted)
            .chain(backlog)
    }
}

struct Waiting<T> {
    /// With the times of their arrival, the oldest first.
    items: VecDeque<(Instant, T)>,
    capacity: usize,
    wait_max: Duration,
    log_filter: RepeatFilter<()>,
}

impl<T> Waiting<T> {
    fn new(capacity: usize, wait_max: Duration) -> Self {
        Self {
            items: VecDeque::new(),
            capacity,
            wait_max,
            log_filter: RepeatFilter::every(Duration::from_secs(60)),
        }
    }

    fn close_oldest(&mut self, count: usize) {
        self.items.drain(..count);
        if count > 0 && self.log_filter.is_due(&()) {
            tracing::warn!(
                "this node is overloaded: closing new connections that have waited too long"
            );
        }
    }

    fn count_older(&self, age: Duration, now: Instant) -> usize {
        self.items.partition_point(|(since, _)| *since + age <= now)
    }

    fn make_room(&mut self, now: Instant) -> bool {
        if self.items.len() == self.capacity && self.count_older(self.wait_max / 5, now) > 0 {
            self.close_oldest(1);
        }
        self.items.len() < self.capacity
    }

    /// The oldest fresh item, or else the newest.
    fn pop(&mut self, now: Instant) -> Option<T> {
        self.close_oldest(self.count_older(self.wait_max, now));
        let fresh = self.items.remove(self.count_older(FRESH_FOR, now));
        fresh
            .or_else(|| self.items.pop_back())
            .map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{socket, tasks};

    const WAIT_MAX: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn c_lsn_3d_other_tasks_run_while_a_burst_is_accepted() {
        let listener = socket::listen("a test", "127.0.0.1:0").await.unwrap();
        let mut clients = Vec::new();
        for _ in 0..50 {
            clients.push(
                TcpStream::connect(listener.local_addr().unwrap())
                    .await
                    .unwrap(),
            );
        }
        let mut queue = AcceptQueue::new(listener, 100 * WAIT_MAX);
        queue.accept().await.unwrap();
        let other = tasks::spawn(tasks::Kind::Worker, "a test", async {});
        for _ in 0..10 {
            queue.accept().await.unwrap();
        }
        assert!(other.is_finished());
    }

    #[test]
    fn c_lsn_3d_fresh_connections_are_served_in_order_and_before_stale_ones() {
        let now = clock::now() + WAIT_MAX;
        let items = [5_000, 3_000, 1_000, 900, 10].map(|ms| (now - Duration::from_millis(ms), ms));
        let mut waiting = Waiting {
            items: items.into(),
            ..Waiting::new(WAITING_MAX, WAIT_MAX)
        };
        let served = Vec::from_iter(std::iter::from_fn(|| waiting.pop(now)));
        assert_eq!(served, [900, 10, 1_000, 3_000]);
    }

    #[test]
    fn full_queue_closes_only_a_connection_that_has_waited() {
        let since = clock::now();
        let mut waiting = Waiting {
            items: vec![(since, ()); WAITING_MAX].into(),
            ..Waiting::new(WAITING_MAX, WAIT_MAX)
        };
        assert!(!waiting.make_room(since + WAIT_MAX / 6));
        assert!(waiting.make_room(since + WAIT_MAX / 5));
    }
}
