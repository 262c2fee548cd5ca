//! Decides when an HTTP/2 client gets a PING, and when it has missed one (C-LSN-4b). It reads no clock; [`super::h2`] drives it.

use crate::call::Limits;
use std::time::Duration;
use tokio::time::Instant;

/// The slowest read rate that is tolerated, in bytes per second. Data queued before a PING extends its timeout accordingly.
const SLOWEST_READER: u64 = 8 << 10;

/// The limit of that extension for a client with a session. Without one, TCP's timeout of 2 minutes is the limit.
const READ_TIME_MAX: Duration = Duration::from_secs(95);

/// The PINGs of one connection.
pub(super) struct Pings {
    /// When [`Self::check`] is next due.
    pub(super) due: Instant,
    pending: Option<Pending>,
    /// Number of bytes that the client has certainly read, because it acknowledged a PING sent after them.
    read: u64,
}

/// An unacknowledged PING.
#[derive(Clone, Copy)]
struct Pending {
    at: Instant,
    /// Number of bytes written before it.
    behind: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    Send,
    /// The acknowledgement is overdue, but the client is sending, or may still be reading.
    Late,
    Missed,
}

impl Pings {
    pub(super) fn new(now: Instant, limits: &Limits) -> Self {
        Self {
            due: now + limits.ping_every,
            pending: None,
            read: 0,
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Records a PING that follows `written` bytes.
    pub(super) fn sent(&mut self, now: Instant, written: u64, limits: &Limits) {
        self.pending = Some(Pending {
            at: now,
            behind: written,
        });
        self.due = now + limits.ping_timeout;
    }

    pub(super) fn acknowledged(&mut self, now: Instant, limits: &Limits) {
        if let Some(pending) = self.pending.take() {
            self.read = pending.behind;
        }
        self.due = now + limits.ping_every;
    }

    /// `last_read` is when the client last sent anything.
    pub(super) fn check(
        &mut self,
        now: Instant,
        last_read: Instant,
        has_session: bool,
        limits: &Limits,
    ) -> Check {
        let Some(pending) = self.pending else {
            return Check::Send;
        };
        let mut read_time = Duration::from_secs((pending.behind - self.read) / SLOWEST_READER);
        if has_session {
            read_time = read_time.min(READ_TIME_MAX);
        }
        let deadline = last_read.max(pending.at + read_time) + limits.ping_timeout;
        self.due = now + limits.ping_timeout;
        if now >= deadline {
            return Check::Missed;
        }
        self.due = self.due.min(deadline);
        Check::Late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves C-LSN-4b.
    #[test]
    fn c_lsn_4_ping_is_missed_after_its_timeout_and_the_time_to_read() {
        let limits = Limits::default();
        let start = pontoon_net::clock::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (unread, last_read, has_session, missed) in [
            (0, 0, false, 25),
            (0, 0, true, 25),
            (0, 22, true, 32),
            (80 << 10, 0, true, 35),
            (8 << 20, 0, true, 120),
            (8 << 20, 0, false, 1049),
        ] {
            let mut pings = Pings::new(start, &limits);
            let missed_at = loop {
                let now = pings.due;
                match pings.check(now, at(last_read), has_session, &limits) {
                    Check::Send => pings.sent(now, unread, &limits),
                    Check::Late => {}
                    Check::Missed => break now,
                }
            };
            assert_eq!(missed_at, at(missed), "{unread} {last_read} {has_session}");
        }
    }
}
