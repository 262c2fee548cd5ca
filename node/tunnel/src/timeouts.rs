//! Timeouts that depend on each other, with their relations checked at compile time.
//!
//! A timeout that nothing else depends on stays beside its use. The sidecar has a file of the same name.

use pontoon_peer::relay::RELAY_OPEN;
use pontoon_proto::connect::{GRACE_DEFAULT, ROUND_TRIP_MAX};
use pontoon_proto::ticket;
use pontoon_raft::directory::session::{ENTER_MARGIN, TOMBSTONE};
use pontoon_raft::group::Quorum;
use std::time::Duration;

const fn ms(duration: Duration) -> u128 {
    duration.as_millis()
}

// Sessions.

/// The timeout of a Raft proposal or read that has a fallback. A WAN election (1.6 s and two round trips) fits twice.
pub const GROUP: Duration = Duration::from_secs(4);

/// How long a cancel is retried: until the directory rejects a late copy of its `Open` by age (H-12).
pub const CANCEL: Duration = Duration::from_secs(60);

const _: () = assert!(ms(GROUP) < ms(Quorum::DOWN_AFTER));
const _: () = assert!(2 * ms(Quorum::FRESH_FOR) <= ms(ENTER_MARGIN));
const _: () = assert!(ms(CANCEL) >= ms(TOMBSTONE));

// Tunnels.

/// A tunnel for an existing session.
pub const TUNNEL: Duration = Duration::from_secs(10);

/// A tunnel for a call that can go to another worker: the first one of a new session, or one for a stateless call.
pub const FIRST_TUNNEL: Duration = Duration::from_secs(2);

/// How long a resume still waits for its dial after the directory has failed to respond. It covers one lost packet, and is
/// short because another region may be able to serve the client.
pub const OUTAGE_TUNNEL: Duration = Duration::from_secs(2);

/// How long an open on an idle link runs alone, beyond two round trips. A dead link must not cost much more than a dial.
pub(crate) const OPEN_HEAD_START: Duration = Duration::from_millis(400);

/// How long one node may take to pass a message to a sidecar before the next node is tried too: more than a round trip
/// around the world.
pub(crate) const PASS_STAGGER: Duration = Duration::from_millis(400);

/// When a request for a tunnel is resent through the same node, which may have lost the control stream unnoticed. The
/// request and the dial take three round trips: 0.6 s around the world. A duplicate is harmless: a ticket works once.
pub(crate) const PASS_RESEND: Duration = Duration::from_secs(1);

/// How long a node waits for the binding of a session for which a remote node has sent a speculative call.
pub(crate) const REMOTE_BINDING: Duration = Duration::from_secs(5);

/// How long it then waits for the turn of the dial. After that, the remote node requests a dial by itself.
pub(crate) const REMOTE_TURN: Duration = Duration::from_millis(200);

/// How long it then waits for the tunnel. The remote node must learn of a failure in time to try another worker.
pub(crate) const REMOTE_TUNNEL: Duration = Duration::from_millis(1200);

const _: () = assert!(ms(TUNNEL) < ms(ticket::LIFE));
const _: () = assert!(ms(OPEN_HEAD_START) + ms(PASS_RESEND) < ms(FIRST_TUNNEL));
const _: () = assert!(ms(PASS_STAGGER) < ms(PASS_RESEND));
const _: () = assert!(ms(RELAY_OPEN) < ms(FIRST_TUNNEL));
const _: () = assert!(ms(REMOTE_TURN) + ms(REMOTE_TUNNEL) < ms(FIRST_TUNNEL));
const _: () = assert!(ms(FIRST_TUNNEL) <= ms(GROUP) && ms(GROUP) < ms(REMOTE_BINDING));

// Control streams.

/// One proposal or read on behalf of a sidecar.
pub(crate) const SIDECAR_GROUP: Duration = Duration::from_secs(5);

/// The read that finds a stateless worker's predecessor, and the commit of its takeover. An election takes less.
pub(crate) const STATELESS_TAKEOVER: Duration = Duration::from_secs(3);

/// How long a sidecar may take to send its hello, and to release the sessions that the welcome names.
pub(crate) const HELLO: Duration = Duration::from_secs(10);

/// How long an HTTP/2 connection to the worker port may stay unauthenticated.
pub(crate) const AUTHENTICATE: Duration = Duration::from_secs(20);

/// The interval of pings on a control stream.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The time without a pong, in addition to a round trip, after which calls wait for the sidecar to confirm their tunnel. Until then
/// they can still go to another worker if its machine has died.
pub(crate) const PONG_LATE: Duration = Duration::from_millis(1500);

/// How long a ping may wait for its pong, in addition to four round trips.
pub const PING: Duration = Duration::from_secs(4);

/// A timeout for a tunnel on a path with this round trip. The request, TCP, TLS and the CONNECT take three round trips.
pub(crate) fn with_round_trips(timeout: Duration, round_trip: Duration) -> Duration {
    timeout + 4 * round_trip
}

// A hello needs up to two reads.
const _: () = assert!(ms(HELLO) + 2 * ms(SIDECAR_GROUP) <= ms(AUTHENTICATE));
const _: () = assert!(ms(TUNNEL) + 4 * ms(ROUND_TRIP_MAX) < ms(ticket::LIFE));
// A worker whose machine died is lost within 10 s (C-RSM-5), by default.
const _: () = assert!(ms(GRACE_DEFAULT) < 10_000);

// Credits.

/// How long a sidecar may take to open a credit stream. Each attempt renews the lease.
pub const CREDIT_STREAM: Duration = Duration::from_secs(5);

/// The interval of lease renewals.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// Without calls in flight, a lease is renewed only if it expires within this time. That skips every other renewal, unless the
/// last one is still unconfirmed.
pub const IDLE_RENEW_MARGIN: Duration = Duration::from_millis(3_500);

/// The silence after which a relaying node gets no new calls.
pub(crate) const RELAY_AVOIDED: Duration = Duration::from_secs(3);

#[cfg(test)]
mod sidecar {
    //! Relations to the sidecar, which only tests link.

    use super::*;
    use pontoon_sidecar::timeouts as sidecar;

    const _: () = assert!(ms(FIRST_TUNNEL) < ms(sidecar::CONNECT_RESPONSE));
    const _: () = assert!(ms(sidecar::HANDOVER) < ms(FIRST_TUNNEL));
    const _: () = assert!(3 * ms(SIDECAR_GROUP) < ms(sidecar::WELCOME));
    const _: () = assert!(ms(IDLE_RENEW_MARGIN) + ms(RENEW_INTERVAL) < ms(sidecar::LEASE));
    const _: () = assert!(ms(CREDIT_STREAM) < ms(sidecar::RECLAIM_AFTER));
    const _: () = assert!(ms(sidecar::LEASE) + ms(RENEW_INTERVAL) < ms(sidecar::RECLAIM_AFTER));
}
