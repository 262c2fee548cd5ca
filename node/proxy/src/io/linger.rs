//! Closing in stages (RFC 9112 9.6): what lies unread when a socket is closed turns the close into a reset, which can
//! overtake our last answer. So we say that we are done, and take what the other side still sends for a while.

use pontoon_net::clock;
use pontoon_net::host::Local;
use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// How long, and how much, a client whose connection we end may still send.
const LINGER: Duration = Duration::from_secs(1);
const LINGER_MAX: usize = 1 << 20;

/// How much of it is taken however many connections end: what their kernels had sent before they could know.
const LINGER_FREE: usize = 64 << 10;

/// How much more of it is taken in a second, in KiB, from all connections of this process together: a flood costs
/// what it is given, and a client that ends with thousands of others hears a reset at worst.
const LINGER_RATE: u64 = 16 << 10;

static LINGERED: Local<Rate> = Local::new(|| Rate(AtomicU64::new(0)));

/// Whether this many more bytes may be thrown away, where so many were already.
pub(crate) fn takes(taken: usize, more: usize) -> bool {
    taken < LINGER_FREE || LINGERED.with(|rate| rate.takes(clock::unix_seconds(), more))
}

/// The last second in which anything was taken, and below it how much, in KiB.
struct Rate(AtomicU64);

impl Rate {
    /// Whether this many more bytes may be taken in this second.
    fn takes(&self, now: u64, bytes: usize) -> bool {
        let taken = self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |taken| {
                let (second, kib) = (taken >> 32, taken & u64::from(u32::MAX));
                let kib = if second == now { kib } else { 0 };
                (kib < LINGER_RATE).then_some((now << 32) | (kib + bytes as u64 / 1024))
            });
        taken.is_ok()
    }
}

/// The end of a connection, seen from our side.
#[derive(Default)]
pub(crate) enum Linger {
    /// We may still write.
    #[default]
    NotYet,
    /// We said our last word; the rest of the other side's is thrown away.
    Until(Pin<Box<Sleep>>, usize),
}

impl Linger {
    /// Closes a stream in stages.
    pub(crate) fn poll_shutdown(
        &mut self,
        io: &mut (impl AsyncRead + AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if matches!(self, Linger::NotYet) {
            ready!(Pin::new(&mut *io).poll_shutdown(cx))?;
            *self = Linger::Until(Box::pin(tokio::time::sleep(LINGER)), 0);
        }
        let Linger::Until(over, taken) = self else {
            return Poll::Ready(Ok(()));
        };
        if over.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        let mut scratch = [0; 16 << 10];
        while *taken < LINGER_MAX && takes(*taken, scratch.len()) {
            let mut nowhere = ReadBuf::new(&mut scratch);
            match ready!(Pin::new(&mut *io).poll_read(cx, &mut nowhere)) {
                Ok(()) if !nowhere.filled().is_empty() => *taken += nowhere.filled().len(),
                _ => return Poll::Ready(Ok(())),
            }
        }
        // Who can send no more has time to read.
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_lsn_3_what_connections_send_beyond_their_end_is_bounded_for_all_together() {
        let rate = Rate(AtomicU64::new(0));
        let now = clock::unix_seconds();
        for second in [now, now + 1] {
            let takes = (0..10_000).take_while(|_| rate.takes(second, 64 << 10));
            assert_eq!(takes.count(), 256);
        }
    }
}
