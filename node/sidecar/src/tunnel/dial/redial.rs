//! Dials a replacement link for a resumable tunnel, with retries, and decides when to stop and abort the tunnel.
//!
//! The secret of a tunnel works any number of times, so addresses are tried concurrently, and the first link wins.

use super::{Status, TunnelRequest, connect, reach};
use crate::incarnation::WorkerIncarnation;
use crate::timeouts;
use crate::tunnel::links::NodeLink;
use crate::tunnel::routes::{Replaced, Route};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_net::clock;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::link::RoundTrip;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The delay before a tunnel that was resumed through a relay tries the preferred address again.
const DETOUR_DELAY: Duration = Duration::from_secs(1);

/// The delay before the first round. It limits the rate of resumes if every new link is closed.
const FIRST_DELAY: Duration = Duration::from_millis(10);

/// The delay before the second round after a link was closed, even if the first has not failed yet.
const EARLY_REDIAL: Duration = Duration::from_millis(200);

/// The maximum number of rounds in flight for one tunnel. It is reached only while they wait for the limit on all dials.
const ROUNDS_MAX: usize = 6;

/// The reason for another link.
#[derive(Clone, Copy)]
pub(super) enum Reason {
    /// The link was closed or reset at this time.
    Closed(Instant),
    /// The link has been unresponsive since this time.
    Unresponsive(Instant),
    /// The node has asked for it.
    Requested,
    /// The last resume took a detour, probably because the uplink came back in the middle of a round.
    Detour,
}

/// The new link, and whether it is a detour; `None` if a link that still works could not be replaced. An error means that a
/// suspended tunnel can't be resumed any more.
pub(super) type Redialed = io::Result<Option<(NodeLink, bool)>>;

/// The dial of one link.
pub(super) struct Redial<'a> {
    pub(super) incarnation: &'a WorkerIncarnation,
    /// With the tunnel's secret as its ticket.
    pub(super) order: TunnelRequest,
    /// The address of the current link.
    pub(super) current: Arc<str>,
    /// Of the current link.
    pub(super) round_trip: RoundTrip,
    pub(super) reason: Reason,
}

/// The reasons why a round got no link.
#[derive(Clone, Copy, Default)]
struct FailedRound {
    /// The entry node no longer has the tunnel.
    is_unknown: bool,
    /// Its own address, which worked before, refuses connections.
    is_refused: bool,
    /// Its own address accepts connections, and does not respond.
    is_paused: bool,
    /// A relay can't reach it.
    is_unreachable: bool,
}

impl Redial<'_> {
    pub(super) async fn run(self) -> Redialed {
        let replaced = match self.reason {
            Reason::Unresponsive(_) | Reason::Requested => Replaced::Suspect(&self.current),
            Reason::Closed(_) => Replaced::Closed(&self.current),
            Reason::Detour => Replaced::Detour,
        };
        let routes = || {
            self.incarnation.routes().order_for_resume(
                self.incarnation.age(),
                &self.order.urls,
                replaced,
            )
        };
        match self.reason {
            Reason::Closed(since) | Reason::Unresponsive(since) => {
                self.until_unresumable(since, routes).await.map(Some)
            }
            Reason::Requested => Ok(self
                .round(routes())
                .await
                .ok()
                .map(|(link, _)| (link, false))),
            Reason::Detour => {
                sleep(DETOUR_DELAY).await;
                let mut preferred = routes();
                preferred.truncate(1);
                preferred.retain(|route| route.address != *self.current);
                Ok(self.round(preferred).await.ok())
            }
        }
    }

    /// Redials until the tunnel is resumed or lost. Starts a round at least once a second, so that a lost SYN does not
    /// delay the next.
    async fn until_unresumable(
        &self,
        since: Instant,
        routes: impl Fn() -> Vec<Route>,
    ) -> io::Result<(NodeLink, bool)> {
        let reset = |text| Err(io::Error::new(io::ErrorKind::ConnectionReset, text));
        let mut rounds = FuturesUnordered::new();
        let mut backoff = Backoff::new(Duration::from_millis(100), timeouts::REDIAL / 2);
        let mut next = clock::now() + FIRST_DELAY;
        let mut is_paused = false;
        loop {
            tokio::select! {
                biased;
                () = self.incarnation.ended.cancelled() => return reset("the worker is dead"),
                Some(round) = rounds.next() => match round {
                    Ok(dialed) => return Ok(dialed),
                    Err(FailedRound { is_unknown: true, .. }) => return reset("the entry node has closed the tunnel"),
                    Err(FailedRound { is_refused: true, is_unreachable: true, .. }) => return reset("the entry node is down"),
                    Err(failure) => {
                        is_paused = failure.is_paused && matches!(self.reason, Reason::Unresponsive(_));
                        next = next.min(clock::now() + backoff.next_delay());
                    }
                },
                () = sleep_until(next) => {
                    // A paused process continues with its streams (H-10).
                    let waits = is_paused && since.elapsed() < timeouts::NODE_PAUSED;
                    if !waits && self.incarnation.has_lost_node(since, 8 * self.round_trip.upper_estimate()) {
                        return Err(io::Error::new(io::ErrorKind::TimedOut, "the entry node is unreachable"));
                    }
                    if rounds.len() < ROUNDS_MAX { rounds.push(self.round(routes())); }
                    // A proxy that restarts is back soon, and its round may still wait for addresses that a firewall drops.
                    next = clock::now() + match self.reason {
                        Reason::Closed(_) => (2 * since.elapsed()).clamp(EARLY_REDIAL, timeouts::REDIAL),
                        _ => timeouts::REDIAL,
                    };
                }
            }
        }
    }

    /// Tries each route once: the next when the previous one has failed, or its head start is over.
    async fn round(&self, routes: Vec<Route>) -> Result<(NodeLink, bool), FailedRound> {
        let mut waiting = routes.iter().enumerate();
        let mut attempts = FuturesUnordered::new();
        let mut failure = FailedRound::default();
        loop {
            let next = waiting.next();
            if let Some((position, route)) = next {
                attempts.push(async move { (position, route, self.attempt(&route.address).await) });
            } else if attempts.is_empty() {
                return Err(failure);
            }
            // TCP, TLS and the CONNECT take three round trips.
            let head_start =
                next.map(|(_, route)| route.head_start.max(4 * self.round_trip.smoothed));
            let (position, route, result) = tokio::select! {
                biased;
                Some(finished) = attempts.next() => finished,
                () = sleep(head_start.unwrap_or_default()), if head_start.is_some() => continue,
            };
            let is_own = self.order.urls.first() == Some(&route.address);
            match result {
                Ok(link) => return Ok((link, position > 0)),
                Err(Attempt::NotReached(io::ErrorKind::ConnectionRefused)) => {
                    failure.is_refused |= is_own && route.address == *self.current
                }
                Err(Attempt::NoResponse) => failure.is_paused |= is_own,
                Err(Attempt::Status(502)) => failure.is_unreachable = true,
                Err(Attempt::Status(403)) => {
                    failure.is_unknown = true;
                    return Err(failure);
                }
                Err(_) => {}
            }
        }
    }

    async fn attempt(&self, address: &str) -> Result<NodeLink, Attempt> {
        let _permit = self.incarnation.links.redials.acquire().await;
        let incarnation = self.incarnation;
        let order = &self.order;
        let accepted = AtomicBool::new(false);
        let mut options = super::connect_options(incarnation, &accepted);
        // A paused node must be recognized before it counts as lost (H-10).
        options.has_fallback = false;
        let stream = reach(incarnation, address, order.protocol, options).await;
        let stream = stream.map_err(|error| {
            if accepted.into_inner() && error.kind() == io::ErrorKind::TimedOut {
                Attempt::NoResponse
            } else {
                Attempt::NotReached(error.kind())
            }
        })?;
        let connected = connect(incarnation, stream, address, order).await;
        let connection = connected.map_err(|error| match Status::of(&error) {
            Some(code) => Attempt::Status(code),
            None if error.kind() == io::ErrorKind::TimedOut => Attempt::NoResponse,
            None => Attempt::NotReached(error.kind()),
        })?;
        Ok(connection.into_link())
    }
}

/// The failure of one attempt.
enum Attempt {
    NotReached(io::ErrorKind),
    /// The address has accepted the connection.
    NoResponse,
    Status(u16),
}
