//! The sidecar's timeouts that depend on each other, with their relations checked at compile time.
//!
//! A timeout that nothing else depends on stays beside its use. The proxy's file of the same name checks the relations to nodes.

use std::time::Duration;

const fn ms(duration: Duration) -> u128 {
    duration.as_millis()
}

// Tunnels.

/// A whole dial: the worker, the node and the CONNECT.
pub const DIAL: Duration = Duration::from_secs(5);

/// The connection to one address of a node, TLS included.
pub const CONNECT: Duration = Duration::from_secs(2);

/// The longest head start of an address, and that of an unmeasured one: more than the TCP and TLS handshakes within a continent.
pub const HEAD_START: Duration = Duration::from_millis(400);

/// The additional head start for TLS once an address has accepted the connection. A busy node is slow at the handshake, and a
/// firewall that filters by server name never completes it.
pub const HANDSHAKE: Duration = Duration::from_secs(1);

/// The response to a CONNECT. Longer than a node waits for a first tunnel, so that one that it accepts at the last moment is not
/// cancelled here.
pub const CONNECT_RESPONSE: Duration = Duration::from_secs(3);

/// How long a slot's next session waits until the previous one's tunnels are closed and the worker is notified.
pub const HANDOVER: Duration = Duration::from_secs(1);

// The next address is tried before the first one has timed out.
const _: () = assert!(ms(HEAD_START) + ms(HANDSHAKE) < ms(CONNECT));
const _: () = assert!(ms(CONNECT) + ms(CONNECT_RESPONSE) <= ms(DIAL));

/// The number of connections to a shared port after which a dial stops trying to reach its session's process.
pub const PROCESS_ATTEMPTS: u32 = 256;

/// After attempt `n` has reached another process, the next one waits `n` times this long.
pub const PROCESS_DELAY_STEP: Duration = Duration::from_micros(100);

// A busy process has over 3 s to accept one of the attempts, and the last one precedes the dial's timeout.
const _: () = {
    let steps = PROCESS_ATTEMPTS * (PROCESS_ATTEMPTS + 1) / 2;
    let total = ms(PROCESS_DELAY_STEP.saturating_mul(steps));
    assert!(3_000 < total && total < ms(DIAL));
};

// Links.

/// The longest time between two rounds of dials for a suspended tunnel.
pub const REDIAL: Duration = Duration::from_secs(1);

/// The longest gap between messages of nodes that is not an outage. Each attached node pings every second.
pub const CONTACT_GAP: Duration = Duration::from_secs(3);

/// How long other nodes must send messages while one is silent before its tunnels are reset.
pub const NODE_LOST: Duration = Duration::from_secs(6);

/// How long a node that accepts connections without responding keeps its tunnels.
pub const NODE_PAUSED: Duration = Duration::from_secs(300);

/// How long a tunnel may be resumed repeatedly without passing data.
pub const STALLED: Duration = Duration::from_secs(20);

// A paused node is recognized before it counts as lost: a link is suspect 1.5 s after its ping.
const _: () = assert!(1_500 + ms(CONNECT_RESPONSE) + ms(REDIAL) < ms(NODE_LOST));
// The worker sees the close within 10 s after the entry node's death. The first ping takes 1 s, and so may the last contact.
const _: () = assert!(1_000 + ms(NODE_LOST) + 1_000 + ms(REDIAL) <= 10_000);

// Control streams.

/// The connection of a control stream, and again the response to its request, each in addition to five round trips. A dial that
/// hangs does not delay the next one, so this can be long enough for an unmeasured round trip of more than 1 s.
pub const CONTROL_DIAL: Duration = Duration::from_secs(5);

/// How late a ping may be, in addition to four round trips, before its control stream is suspect. Nodes ping every second.
pub const PING_LATE: Duration = Duration::from_millis(1_500);

/// A node's welcome. The node queries up to three groups first.
pub const WELCOME: Duration = Duration::from_secs(16);

/// How long the tunnels of a worker that has exited may still deliver its last bytes.
pub const FLUSH: Duration = Duration::from_secs(1);

/// How long the sidecar waits until the nodes know of the worker's death. It reports the death after the flush.
pub const REPORT_DEATH: Duration = Duration::from_secs(2);

const _: () = assert!(ms(FLUSH) < ms(REPORT_DEATH));

// Credits.

/// How long after it sent a renewal a node may begin calls.
pub const LEASE: Duration = Duration::from_secs(5);

/// How long after the last renewal arrived a node's tunnels are reset and its credits return.
pub const RECLAIM_AFTER: Duration = Duration::from_secs(8);

// A node notices the end of its lease within 1 s, and then has 2 s to request another credit stream before its calls are aborted.
const _: () = assert!(ms(LEASE) + 1_000 + 2_000 <= ms(RECLAIM_AFTER));
