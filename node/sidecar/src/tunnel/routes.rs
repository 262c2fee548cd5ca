//! Orders the addresses that are dialed for a tunnel, the node's own and those of relays, and gives each a head start
//! before the next one is dialed in parallel.
//!
//! The node lists its own address first, then nodes that relay. The addresses through which this sidecar is attached
//! follow, because they are known to be reachable: a node of the same region, or a load balancer.
//!
//! This order holds until measurements show a better one. Dial times are recorded per node and address, because a relay
//! adds its own latency. Once the first address has been slow for a while, each of the others is tried first once, to
//! find a faster one.
//!
//! Pure: callers pass the time as a duration since any fixed moment.

use crate::timeouts;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long an address that could not be reached is tried after the others. A longer time would cost detours after a node's
/// restart; a shorter one would delay more tunnels where only a load balancer can be reached.
const AVOID_FOR: Duration = Duration::from_secs(60);

/// How often that time doubles while the address keeps failing: up to 4 minutes.
const DOUBLINGS_MAX: u32 = 2;

/// How long a previously reached address may be slower than later ones before it counts as unreachable. A process may
/// pause briefly, and avoiding it for that would send its tunnels through relays.
const PAUSE: Duration = Duration::from_secs(2);

/// Maximum number of unreachable addresses, and of measured times; about 150 bytes each.
const ENTRIES_MAX: usize = 1024;

/// Minimum head start: even a nearby process may take this long to respond if it is busy.
const HEAD_START_MIN: Duration = Duration::from_millis(100);

/// How long a measured time is used. Network paths change by the hour.
const FRESH: Duration = Duration::from_secs(600);

/// The placeholder dial time of an address that is being measured, so that only one of many concurrent tunnels tries
/// it.
const TRIED: Duration = FRESH;

/// The dial time from which an address counts as distant: below it, a relay can't save as much time as trying it costs.
/// Another address is preferred if it takes less than four fifths of the first one's time; smaller differences may be
/// noise.
const FAR: Duration = Duration::from_millis(50);

/// How long all dials to an address must have been slow before it counts as distant. A burst also slows them, and a
/// session keeps the detour that it was given.
const FAR_FOR: Duration = Duration::from_secs(10);

/// An address to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) address: String,
    /// How long to wait before the next one is tried as well.
    pub(crate) head_start: Duration,
    /// The additional head start if the address has accepted the connection by then.
    pub(crate) handshake: Duration,
}

/// The link that a resume replaces, with its address.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Replaced<'a> {
    /// It is unresponsive. If its address is a relay's, that follows the other working ones.
    Suspect(&'a str),
    /// It was closed. Unless its node is leaving, its address is second at the latest: it may be a proxy that restarts, while a
    /// firewall drops the others.
    Closed(&'a str),
    /// It works, and is a detour.
    Detour,
}

/// The shortest dial time in a series of measurements, and the times of the first and the last of them.
#[derive(Clone, Copy, Debug)]
struct Measured {
    took: Duration,
    since: Duration,
    until: Duration,
}

/// The reachability and dial times of the addresses of nodes and relays.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    attached: Vec<String>,
    leaving: Vec<String>,
    /// For each unreachable address, until when it is tried last, and its number of consecutive failures.
    failed: BTreeMap<String, (Duration, u32)>,
    /// Since when each address has been slower than later ones without being reached.
    slow: BTreeMap<String, Duration>,
    /// Dial times, by the address of the node that requested the tunnel and the address that was dialed.
    measured: BTreeMap<(String, String), Measured>,
}

impl Routes {
    /// Sets the addresses through which the sidecar is attached, those of its own region first.
    pub(crate) fn attached_through(&mut self, addresses: Vec<String>) {
        self.attached = addresses;
    }

    /// The addresses through which the sidecar is attached.
    pub(crate) fn attached_addresses(&self) -> &[String] {
        &self.attached
    }

    /// Adds an address through which the sidecar was just attached.
    pub(crate) fn attached(&mut self, address: &str) {
        if !self.attached.iter().any(|known| known == address) {
            self.attached.push(address.to_owned());
        }
    }

    /// Sets the addresses of draining nodes. They relay only as a last resort, because relayed tunnels would delay
    /// their shutdown.
    pub(crate) fn avoid(&mut self, leaving: Vec<String>) {
        self.leaving = leaving;
    }

    /// The routes to try for a tunnel, each address once. The first of `named` is the node's own address.
    pub(crate) fn order(&mut self, now: Duration, named: &[String]) -> Vec<Route> {
        let (mut order, good) = self.addresses(now, named);
        let node = named.first().map_or("", String::as_str);
        if let Some(better) = self.better(now, node, &order[..good]) {
            if self.took(now, node, &order[better]).is_none() {
                self.measured(now, node, &order[better], TRIED);
            }
            order[..=better].rotate_right(1);
        }
        self.with_head_starts(now, node, order)
    }

    /// The routes to try for a resume, which never tries an unmeasured relay first.
    pub(crate) fn order_for_resume(
        &self,
        now: Duration,
        named: &[String],
        replaced: Replaced<'_>,
    ) -> Vec<Route> {
        let (mut order, good) = self.addresses(now, named);
        let node = named.first().map_or("", String::as_str);
        let better = self.better(now, node, &order[..good]);
        if let Some(better) = better.filter(|at| self.took(now, node, &order[*at]).is_some()) {
            order[..=better].rotate_right(1);
        }
        match replaced {
            Replaced::Suspect(old) => {
                order[..good].sort_by_key(|address| address != node && address == old);
            }
            Replaced::Closed(old) if self.leaving.iter().all(|address| address != old) => {
                order[good.min(1)..].sort_by_key(|address| address != old);
            }
            Replaced::Closed(_) | Replaced::Detour => {}
        }
        self.with_head_starts(now, node, order)
    }

    /// All addresses, and the number of those at the front that have not failed and don't drain.
    fn addresses(&self, now: Duration, named: &[String]) -> (Vec<String>, usize) {
        let mut order: Vec<String> = Vec::new();
        for address in named.iter().chain(&self.attached) {
            if !order.contains(address) {
                order.push(address.clone());
            }
        }
        let leaves =
            |address: &String| named.first() != Some(address) && self.leaving.contains(address);
        let is_last = |address: &String| self.has_failed(now, address) || leaves(address);
        order.sort_by_key(is_last);
        let good = order.partition_point(|address| !is_last(address));
        (order, good)
    }

    fn with_head_starts(&self, now: Duration, node: &str, order: Vec<String>) -> Vec<Route> {
        let routes = order.into_iter().map(|address| Route {
            head_start: self.head_start(now, node, &address),
            // A relay leads to the same node, so it can't help if that node is busy.
            handshake: if address == node && self.took(now, node, node).is_some() {
                timeouts::CONNECT
            } else {
                timeouts::HANDSHAKE
            },
            address,
        });
        routes.collect()
    }

    /// The index of an address to try before the first one: one that is known to be faster, or may be and has no recent
    /// measurement.
    fn better(&self, now: Duration, node: &str, order: &[String]) -> Option<usize> {
        let first = self.recent(now, node, order.first()?)?;
        let others = || (1..).zip(&order[1..]);
        if first.took < FAR || first.until < first.since + FAR_FOR {
            return None;
        }
        let times = others().filter_map(|(at, one)| Some((self.took(now, node, one)?, at)));
        if let Some((took, at)) = times.min()
            && took + took / 4 < first.took
        {
            return Some(at);
        }
        let mut unknown = others().filter(|(_, one)| self.took(now, node, one).is_none());
        unknown.next().map(|(at, _)| at)
    }

    /// Whether this address is known to belong to the cluster. An advertised one may lead to another server in this network.
    pub(crate) fn is_proven(&self, now: Duration, node: &str, address: &str) -> bool {
        self.attached.iter().any(|known| known == address)
            || self
                .took(now, node, address)
                .is_some_and(|took| took < TRIED)
    }

    /// The dial time to a node through this address, if there is a recent measurement.
    fn took(&self, now: Duration, node: &str, address: &str) -> Option<Duration> {
        self.recent(now, node, address).map(|known| known.took)
    }

    fn recent(&self, now: Duration, node: &str, address: &str) -> Option<Measured> {
        let known = self.measured.get(&(node.to_owned(), address.to_owned()))?;
        (now < known.since + FRESH).then_some(*known)
    }

    fn head_start(&self, now: Duration, node: &str, address: &str) -> Duration {
        // TCP also treats three times the usual duration as late (RFC 6298: the mean and four deviations).
        let took = self.took(now, node, address);
        took.map_or(timeouts::HEAD_START, |took| {
            (took * 3).clamp(HEAD_START_MIN, timeouts::HEAD_START)
        })
    }

    fn has_failed(&self, now: Duration, address: &str) -> bool {
        let failed = self.failed.get(address);
        failed.is_some_and(|(until, _)| now < *until)
    }

    /// Records that an address that was dialed later responded before this one.
    pub(crate) fn overtaken(&mut self, now: Duration, node: &str, address: &str) {
        if self.slow.len() >= ENTRIES_MAX {
            self.slow.clear();
        }
        let since = *self.slow.entry(address.to_owned()).or_insert(now);
        if self.took(now, node, address).is_none() || now >= since + PAUSE {
            self.failed(now, address);
        }
    }

    /// Records that an address could not be reached.
    pub(crate) fn failed(&mut self, now: Duration, address: &str) {
        if self.failed.len() >= ENTRIES_MAX {
            self.failed.retain(|_, (until, _)| now < *until);
        }
        if self.failed.len() < ENTRIES_MAX {
            let times = self.failed.get(address).map_or(0, |(_, times)| *times);
            let until = now + AVOID_FOR * (1 << times.min(DOUBLINGS_MAX));
            let failed = (until, times.saturating_add(1));
            self.failed.insert(address.to_owned(), failed);
        }
    }

    /// Records that an address was reached.
    pub(crate) fn reached(&mut self, address: &str) {
        self.failed.remove(address);
        self.slow.remove(address);
    }

    /// Records the dial time to a node through an address. Keeps the minimum, which reflects the network path: any
    /// excess was spent in busy processes at its ends.
    pub(crate) fn measured(&mut self, now: Duration, node: &str, address: &str, took: Duration) {
        let before = self.recent(now, node, address);
        let measured = Measured {
            took: before.map_or(took, |before| before.took.min(took)),
            since: before.map_or(now, |before| before.since),
            until: now,
        };
        let key = (node.to_owned(), address.to_owned());
        if self.measured.len() >= ENTRIES_MAX && !self.measured.contains_key(&key) {
            self.measured.retain(|_, one| now < one.since + FRESH);
        }
        if self.measured.len() < ENTRIES_MAX || self.measured.contains_key(&key) {
            self.measured.insert(key, measured);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Duration = Duration::from_secs(50);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Routes of a sidecar that is attached through a load balancer, and through a node that the request also lists.
    fn routes() -> (Routes, [String; 2]) {
        let mut routes = Routes::default();
        routes.attached_through(vec!["lb:1".to_owned(), "n2:1".to_owned()]);
        (routes, ["n1:1".to_owned(), "n2:1".to_owned()])
    }

    /// The node's own address has been slow for long enough.
    fn far(routes: &mut Routes, now: Duration, took: Duration) {
        routes.measured(now - FAR_FOR, "n1:1", "n1:1", took);
        routes.measured(now, "n1:1", "n1:1", took);
    }

    fn order(routes: &mut Routes, now: Duration, named: &[String]) -> Vec<String> {
        let routes = routes.order(now, named).into_iter();
        routes.map(|route| route.address).collect()
    }

    #[test]
    fn order_is_listed_then_attached_then_recently_failed() {
        let (mut routes, named) = routes();
        assert_eq!(order(&mut routes, AT, &named), ["n1:1", "n2:1", "lb:1"]);
        routes.failed(AT, "n1:1");
        assert_eq!(order(&mut routes, AT, &named), ["n2:1", "lb:1", "n1:1"]);
        let again = AT + AVOID_FOR;
        assert_eq!(order(&mut routes, again, &named)[0], "n1:1");
        routes.failed(again, "n1:1");
        assert_eq!(order(&mut routes, again + AVOID_FOR, &named)[0], "n2:1");
        assert_eq!(order(&mut routes, again + 2 * AVOID_FOR, &named)[0], "n1:1");
        routes.reached("n1:1");
        assert_eq!(order(&mut routes, AT, &named)[0], "n1:1");
    }

    #[test]
    fn resume_tries_a_restarted_proxy_second_at_the_latest() {
        let named = ["n1:1", "n2:1", "n3:1", "proxy:1"].map(str::to_owned);
        for (failed, expected) in [(0..0, 1), (3..4, 1), (0..3, 0), (0..4, 0)] {
            let mut routes = Routes::default();
            for address in &named[failed.clone()] {
                routes.failed(AT, address);
            }
            let order = routes.order_for_resume(AT, &named, Replaced::Closed("proxy:1"));
            assert_eq!(order[expected].address, "proxy:1", "{failed:?}");
        }
    }

    #[test]
    fn address_is_avoided_only_if_it_stays_unresponsive() {
        let (mut routes, named) = routes();
        routes.overtaken(AT, "n1:1", "n1:1");
        assert_eq!(order(&mut routes, AT, &named)[0], "n2:1", "never reached");
        routes.reached("n1:1");
        routes.measured(AT, "n1:1", "n1:1", ms(4));
        for late in [0, 400, 1900] {
            routes.overtaken(AT + ms(late), "n1:1", "n1:1");
            assert_eq!(order(&mut routes, AT, &named)[0], "n1:1");
        }
        routes.reached("n1:1");
        routes.overtaken(AT + PAUSE, "n1:1", "n1:1");
        assert_eq!(order(&mut routes, AT + PAUSE, &named)[0], "n1:1");
        routes.overtaken(AT + 2 * PAUSE, "n1:1", "n1:1");
        assert_eq!(order(&mut routes, AT + 2 * PAUSE, &named)[0], "n2:1");
    }

    #[test]
    fn distant_node_tries_each_route_once_then_prefers_the_fastest() {
        let (mut routes, named) = routes();
        far(&mut routes, AT, ms(200));
        assert_eq!(order(&mut routes, AT, &named), ["n2:1", "n1:1", "lb:1"]);
        // Only one of many concurrent tunnels tries an unmeasured address.
        assert_eq!(order(&mut routes, AT, &named), ["lb:1", "n1:1", "n2:1"]);
        assert_eq!(order(&mut routes, AT, &named), ["n1:1", "n2:1", "lb:1"]);
        routes.measured(AT, "n1:1", "n2:1", ms(190));
        assert_eq!(order(&mut routes, AT, &named), ["n1:1", "n2:1", "lb:1"]);
        routes.measured(AT, "n1:1", "lb:1", ms(120));
        assert_eq!(order(&mut routes, AT, &named), ["lb:1", "n1:1", "n2:1"]);
        // Measurements are per node.
        let other = ["n3:1".to_owned()];
        assert_eq!(order(&mut routes, AT, &other)[0], "n3:1");
        // Once the measurements expire, the listed order applies again.
        assert_eq!(order(&mut routes, AT + FRESH, &named)[0], "n1:1");
    }

    #[test]
    fn nearby_node_is_dialed_directly_even_if_a_relay_is_faster() {
        let (mut routes, named) = routes();
        routes.measured(AT, "n1:1", "n1:1", ms(4));
        assert_eq!(order(&mut routes, AT, &named)[0], "n1:1");
        routes.measured(AT, "n1:1", "n2:1", ms(1));
        assert_eq!(order(&mut routes, AT, &named)[0], "n1:1");
        // Slow dials to a busy node don't make it distant, however many there are.
        for _ in 0..100 {
            routes.measured(AT + FRESH / 2, "n1:1", "n1:1", ms(300));
        }
        assert_eq!(order(&mut routes, AT + FRESH / 2, &named)[0], "n1:1");
        // A path that has become slower is detected after the old measurement expires.
        far(&mut routes, AT + 2 * FRESH, ms(300));
        assert_eq!(order(&mut routes, AT + 2 * FRESH, &named)[0], "n2:1");
    }

    #[test]
    fn initial_burst_does_not_make_a_node_distant() {
        let (mut routes, named) = routes();
        for second in 0..FAR_FOR.as_secs() {
            let now = AT + Duration::from_secs(second);
            routes.measured(now, "n1:1", "n1:1", ms(300));
            assert_eq!(order(&mut routes, now, &named)[0], "n1:1");
        }
        assert_eq!(order(&mut routes, AT + FRESH / 2, &named)[0], "n1:1");
    }

    #[test]
    fn only_a_measured_node_gets_the_full_handshake_timeout() {
        let (mut routes, named) = routes();
        let handshakes = |routes: &mut Routes| {
            let routes = routes.order(AT, &named).into_iter();
            routes.map(|route| route.handshake).collect::<Vec<_>>()
        };
        assert_eq!(handshakes(&mut routes), [timeouts::HANDSHAKE; 3]);
        routes.measured(AT, "n1:1", "n1:1", ms(4));
        routes.measured(AT, "n1:1", "n2:1", ms(4));
        assert_eq!(
            handshakes(&mut routes),
            [timeouts::CONNECT, timeouts::HANDSHAKE, timeouts::HANDSHAKE]
        );
    }

    #[test]
    fn unreachable_route_goes_last_even_if_fastest() {
        let (mut routes, named) = routes();
        far(&mut routes, AT, ms(200));
        routes.measured(AT, "n1:1", "lb:1", ms(20));
        routes.measured(AT, "n1:1", "n2:1", ms(190));
        assert_eq!(order(&mut routes, AT, &named)[0], "lb:1");
        routes.failed(AT, "lb:1");
        assert_eq!(order(&mut routes, AT, &named), ["n1:1", "n2:1", "lb:1"]);
    }

    #[test]
    fn o_drn_1_draining_node_is_last_as_a_relay_but_first_for_its_own_tunnels() {
        let (mut routes, named) = routes();
        far(&mut routes, AT, ms(200));
        routes.measured(AT, "n1:1", "n2:1", ms(20));
        routes.measured(AT, "n1:1", "lb:1", ms(190));
        assert_eq!(order(&mut routes, AT, &named)[0], "n2:1");
        routes.avoid(vec!["n2:1".to_owned()]);
        assert_eq!(order(&mut routes, AT, &named), ["n1:1", "lb:1", "n2:1"]);
        assert_eq!(order(&mut routes, AT, &["n2:1".to_owned()])[0], "n2:1");
    }

    #[test]
    fn head_start_is_three_times_the_dial_time_within_limits() {
        let (mut routes, named) = routes();
        for (took, waits) in [(1, 100), (40, 120), (300, 400)] {
            let mut routes = Routes::default();
            routes.measured(AT, "n1:1", "n1:1", ms(took));
            assert_eq!(routes.order(AT, &named)[0].head_start, ms(waits));
        }
        assert_eq!(routes.order(AT, &named)[0].head_start, timeouts::HEAD_START);
        routes.failed(AT, "n1:1");
        assert_eq!(routes.order(AT, &named)[0].head_start, timeouts::HEAD_START);
    }
}
