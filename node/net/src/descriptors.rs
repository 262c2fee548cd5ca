//! Raises the limit on file descriptors, and computes the shares that connections may use.

use crate::platform;
use crate::socket::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};

/// The percentage of descriptors in use from which new sessions are rejected.
const FOR_SESSIONS: u64 = 85;

/// The same for new client connections, and for calls that need a dial.
const FOR_CALLS: u64 = 90;

/// The same for any connection of a sidecar. The rest is reserved for Raft's files and peers, and for operators.
const FOR_SIDECARS: u64 = 95;

/// The limit that [`raise`] has set. Simulated hosts have none.
static LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);

/// Raises the soft limit as far as the platform allows, and returns it; `None` for no limit.
///
/// The soft limit is 1,024 on many machines for the sake of programs that use select(2); we don't.
pub fn raise() -> Option<u64> {
    let raised = platform::raise_open_files_limit();
    let limit = platform::open_files_limit();
    if let Err(error) = raised {
        tracing::warn!(%error, current = limit, "cannot raise the open file limit");
    }
    if !pontoon_host::is_simulated() {
        LIMIT.store(limit.unwrap_or(u64::MAX), Ordering::Relaxed);
    }
    limit
}

/// Maximum number of client connections: as configured, but at most 80 % of the descriptors. Each connection
/// takes one, and the log, peers, sidecars and tunnels need some, too.
pub fn connections_max(configured: usize, descriptors: Option<u64>) -> usize {
    let share = descriptors.map_or(u64::MAX, |all| all / 5 * 4);
    configured.min(usize::try_from(share).unwrap_or(usize::MAX))
}

/// Maximum number of idle links: as wanted, but at most a quarter of the descriptors.
pub fn idle_links_max(wanted: usize) -> usize {
    (LIMIT.load(Ordering::Relaxed) / 4).min(wanted as u64) as usize
}

/// Maximum number of accepted connections that wait at one listener: as wanted, but at most a sixteenth of the descriptors.
pub fn waiting_max(wanted: usize) -> usize {
    (LIMIT.load(Ordering::Relaxed) / 16).min(wanted as u64) as usize
}

/// Whether there are enough descriptors to keep a client's new connection.
pub fn admit_client(stream: &TcpStream) -> bool {
    !matches!(stream, TcpStream::Os(socket) if exceeds(platform::descriptor_number(socket), FOR_CALLS))
}

/// Whether there are enough descriptors to keep a sidecar's new connection.
pub fn admit_sidecar(stream: &TcpStream) -> bool {
    !matches!(stream, TcpStream::Os(socket) if exceeds(platform::descriptor_number(socket), FOR_SIDECARS))
}

/// Whether there are enough descriptors for the dial of a new session, if `dials` are in flight.
pub fn admit_session(dials: usize) -> bool {
    has_room(dials, FOR_SESSIONS)
}

/// The same for any other call.
pub fn admit_call(dials: usize) -> bool {
    has_room(dials, FOR_CALLS)
}

fn has_room(more: usize, percent: u64) -> bool {
    pontoon_host::is_simulated()
        || platform::next_descriptor_number()
            .is_ok_and(|next| !exceeds(next + more as u64, percent))
}

/// A new descriptor has the lowest free number, so at least that many are in use.
fn exceeds(number: u64, percent: u64) -> bool {
    number * 100 / percent >= LIMIT.load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_lsn_3_connections_take_at_most_80_percent_of_the_descriptors() {
        assert_eq!(connections_max(20_000, Some(1_000_000)), 20_000);
        assert_eq!(connections_max(20_000, Some(1_000)), 800);
        assert_eq!(connections_max(20_000, None), 20_000);
        assert_eq!(connections_max(1, Some(u64::MAX)), 1);
    }

    #[test]
    #[cfg(unix)]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn c_lsn_3_the_soft_limit_is_raised_to_the_hard_one() {
        let raised = raise();
        let now = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        assert_eq!((now.current, now.maximum), (raised, raised));
    }
}
