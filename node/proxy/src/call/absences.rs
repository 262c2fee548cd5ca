//! The periods in which DNS may have sent another region's clients to this node (C-LSN-7).

use parking_lot::Mutex;
use pontoon_net::clock;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::Instant;

/// The number of periods that a node remembers. Each connection reads them within a minute.
const PERIODS_MAX: usize = 64;

/// Selects clients by their addresses.
type Clients = Box<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// The periods in which DNS may have sent another region's clients to this node.
#[derive(Default)]
pub struct Absences {
    periods: Mutex<Vec<(RangeInclusive<Instant>, Clients)>>,
    /// The number of periods that were ever added, so that a call takes no shared lock.
    count: AtomicUsize,
}

impl Absences {
    /// Makes the connections of these clients due that were accepted from that time until now.
    pub fn add(&self, from: Instant, clients: Clients) {
        let mut periods = self.periods.lock();
        if periods.len() == PERIODS_MAX {
            drop(periods.remove(0));
        }
        periods.push((from..=clock::now(), clients));
        self.count.fetch_add(1, Ordering::Release);
    }

    /// The number of periods that were ever added.
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// The end of the first period that applies to a connection.
    pub(super) fn end_of(&self, accepted: Instant, client: IpAddr) -> Option<Instant> {
        let periods = self.periods.lock();
        periods
            .iter()
            .find(|(period, clients)| period.contains(&accepted) && clients(client))
            .map(|(period, _)| *period.end())
    }
}
