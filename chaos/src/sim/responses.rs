//! The checks that a simulated client makes of a single response: echoes are intact and complete, a linearizable read is not
//! stale, and a used ticket is rejected.

use super::consensus::GroupKey;
use super::world::World;

/// Checks that an echo equals its message.
pub(super) fn check_echo(world: &World, call: u64, message: &str, echo: &str) {
    if echo != message {
        let name = message.split(' ').next().unwrap_or_default();
        let reason = format!("message {name} of call {call} has a different echo");
        world.fail("stream-bytes", reason);
    }
}

/// Checks that a stream has no `additional` echoes, and has not ended cleanly before its last one.
pub(super) fn check_stream_end(world: &World, call: u64, additional: usize, is_truncated: bool) {
    if additional > 0 || is_truncated {
        let reason = format!("call {call} has an additional or a missing echo");
        world.fail("stream-bytes", reason);
    }
}

/// Checks that a linearizable read at `index` includes the entry that a replica had `applied` before.
pub(super) fn check_read(world: &World, node: &str, group: GroupKey, index: u64, applied: u64) {
    if index < applied {
        let reason = format!("{node} has read {group:?} at {index} after {applied} was applied");
        world.fail("stale-negative", reason);
    }
}

/// Checks the start of the status line in response to a used ticket.
pub(super) fn check_replay(world: &World, node: &str, status: &[u8; 12]) {
    if status.ends_with(b"200") {
        world.fail("ticket-once", format!("{node} has accepted a used ticket"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world::failed_check;

    #[test]
    fn each_check_rejects_only_its_wrong_response() {
        type Observe = fn(&World);
        let table: [(Observe, _); 9] = [
            (|world| check_echo(world, 1, "1.1 ab", "1.1 ab"), None),
            (
                |world| check_echo(world, 1, "1.1 ab", "1.1 ba"),
                Some("stream-bytes"),
            ),
            (|world| check_stream_end(world, 1, 0, false), None),
            (
                |world| check_stream_end(world, 1, 1, false),
                Some("stream-bytes"),
            ),
            (
                |world| check_stream_end(world, 1, 0, true),
                Some("stream-bytes"),
            ),
            (|world| check_read(world, "n1", (0, 1), 5, 5), None),
            (
                |world| check_read(world, "n1", (0, 1), 4, 5),
                Some("stale-negative"),
            ),
            (|world| check_replay(world, "n1", b"HTTP/1.1 403"), None),
            (
                |world| check_replay(world, "n1", b"HTTP/1.1 200"),
                Some("ticket-once"),
            ),
        ];
        for (observe, check) in table {
            assert_eq!(failed_check(async |world| observe(world)).as_deref(), check);
        }
    }
}
