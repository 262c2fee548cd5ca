//! Counts the requests to stop a node. After a reload, one request may arrive twice: directly, and through the parent process.

use futures::future::OptionFuture;
use pontoon_net::shutdown::Signals;
use std::io;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signal as which the parent forwards SIGTERM and SIGINT.
pub(super) const FORWARDED: rustix::process::Signal = rustix::process::Signal::USR1;

pub(super) struct Stops {
    direct: Signals,
    forwarded: Option<Signal>,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Counts {
    direct: u32,
    forwarded: u32,
    /// A predecessor has received one.
    inherited: u32,
    handled: u32,
}

impl Counts {
    /// Takes a request that has not been handled yet.
    fn take(&mut self) -> bool {
        let is_due = self.handled < self.direct.max(self.forwarded).max(self.inherited);
        self.handled += u32::from(is_due);
        is_due
    }
}

impl Stops {
    /// Installs the handlers. From then on, these signals no longer end the process.
    pub(super) fn new(has_parent: bool) -> io::Result<Self> {
        Ok(Self {
            direct: Signals::new()?,
            forwarded: has_parent
                .then(|| signal(SignalKind::from_raw(FORWARDED.as_raw())))
                .transpose()?,
            counts: Counts::default(),
        })
    }

    /// Adds the request that a predecessor has received. It may be one that this process receives too.
    pub(super) fn inherit(&mut self) {
        self.counts.inherited = 1;
    }

    /// Waits for the next request. Cancel safe.
    pub(super) async fn next(&mut self) {
        while !self.counts.take() {
            tokio::select! {
                biased;
                () = self.direct.recv() => self.counts.direct += 1,
                Some(_) = OptionFuture::from(self.forwarded.as_mut().map(Signal::recv)) => self.counts.forwarded += 1,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_rld_6_a_stop_that_arrives_on_every_route_counts_once() {
        let mut counts = Counts {
            inherited: 1,
            ..Counts::default()
        };
        assert!(counts.take());
        counts.direct += 1;
        counts.forwarded += 1;
        assert!(!counts.take());
        counts.forwarded += 1;
        assert!(counts.take());
        counts.direct += 1;
        assert!(!counts.take());
    }
}
