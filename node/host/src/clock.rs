//! The monotonic clock and the wall clock, real or simulated. This is the only module that reads the time.

use crate::Host;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use tokio::time::Instant;

/// The monotonic clock; under a paused or simulated runtime it is the runtime's.
#[expect(clippy::disallowed_methods, reason = "this package is the seam")]
pub fn now() -> Instant {
    Instant::now()
}

/// The clock that stamps Raft log entries. In a simulated host it can jump ahead of the timers.
pub fn stamping() -> Instant {
    now() + Host::current().map_or(Duration::ZERO, |host| host.ahead())
}

/// The wall clock, as the time since 1970.
#[expect(clippy::disallowed_methods, reason = "this package is the seam")]
pub fn unix_time() -> Duration {
    match Host::current() {
        Some(host) => host.unix_time(),
        None => SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default(),
    }
}

/// The wall clock in seconds. Only displayed times and the expiry of keys and certificates need it.
pub fn unix_seconds() -> u64 {
    unix_time().as_secs()
}

/// The wall clock in milliseconds.
pub fn unix_ms() -> u64 {
    unix_time().as_millis() as u64
}
