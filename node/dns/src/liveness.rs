//! Tracks which nodes are ready, and builds the view from which the DNS server responds.
//!
//! A node that responds to pings reports its own readiness. An unresponsive node keeps its last state until `SILENT`
//! has passed and a catalog quorum has acknowledged a heartbeat that this node sent after the pings began to fail. So a
//! partitioned node keeps serving its last known state, and doesn't declare all others dead (H-6).
//!
//! Does no I/O. Time is passed in as a duration since any fixed instant.

use super::view::{Endpoint, Isolation, Node, Region, Service, View};
use crate::location::Location;
use pontoon_net::discovery::address::Address;
use pontoon_proto::id::{NodeId, RegionId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long a node may be unresponsive. Nodes are pinged once per second, so this is two failed pings.
const SILENT: Duration = Duration::from_millis(1_500);

/// A region that has been unresponsive for this long before the loss of the quorum did not fail together with another.
const EARLIER_OUTAGE: Duration = Duration::from_secs(60);

/// This node's current knowledge of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The region of this node, once the catalog has it.
    pub own: Option<RegionId>,
    /// Whether this node is ready for traffic.
    pub ready: bool,
    /// The time since this node sent its last catalog heartbeat that a quorum acknowledged.
    pub heartbeat_age: Option<Duration>,
    /// The effect of a lost quorum.
    pub isolation: Isolation,
    /// The regions whose sidecars report to this node that they reach no quorum.
    pub without_quorum: BTreeSet<RegionId>,
    /// All regions.
    pub regions: Vec<Region>,
    /// All nodes, including this one.
    pub nodes: Vec<Member>,
}

/// One node of the catalog.
#[derive(Clone, Debug)]
pub struct Member {
    /// The node's id.
    pub number: NodeId,
    /// The node's name.
    pub name: String,
    /// The node's region.
    pub region: RegionId,
    /// The advertised addresses, indexed by [`Service`].
    pub advertised: [String; 4],
    /// The node's last report. `None` while it is unresponsive.
    pub report: Option<Report>,
    /// The cluster has declared the node dead and replaced it in its Raft groups.
    pub dead: bool,
}

/// The state that a node reports to its peers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    /// It is ready for traffic.
    pub ready: bool,
    /// It serves DNS.
    pub serves_dns: bool,
    /// Its `dns_service.location`.
    pub location: Option<Location>,
}

/// The tracked state of one node.
#[derive(Clone, Copy, Debug, Default)]
struct Tracked {
    /// The last reported readiness. False once the node counts as dead, and `None` while it is unknown.
    ready: Option<bool>,
    unresponsive_since: Option<Duration>,
    last_report: Option<Report>,
}

/// The resolved addresses of advertised host names. `None` if the lookup failed.
pub(super) type Hosts = BTreeMap<String, Option<Vec<IpAddr>>>;

/// The last known state of all nodes.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Responses may contain loopback addresses.
    local: bool,
    /// This node has been ready at least once, so its replicas are not empty.
    joined: bool,
    /// In addition, the state of every node has been known at least once.
    settled: bool,
    seen: BTreeMap<NodeId, Tracked>,
}

impl Liveness {
    /// If `local`, queries come only from this machine, so responses may contain loopback addresses.
    pub(super) fn new(local: bool) -> Self {
        Self {
            local,
            ..Self::default()
        }
    }

    /// Builds the view from a snapshot.
    ///
    /// After startup, returns `None` until this node has been ready, every node has responded or timed out, and all
    /// advertised names are `looked_up`. A node that joins later counts as not ready until it reports otherwise.
    pub(super) fn view(
        &mut self,
        now: Duration,
        snapshot: &Snapshot,
        hosts: &Hosts,
        looked_up: bool,
    ) -> Option<View> {
        self.joined |= snapshot.ready;
        let confirmed = snapshot.heartbeat_age.map(|age| now.saturating_sub(age));
        self.seen
            .retain(|number, _| snapshot.nodes.iter().any(|node| node.number == *number));
        for node in &snapshot.nodes {
            self.seen
                .entry(node.number)
                .or_default()
                .update(now, node.report, confirmed);
        }
        let seen = &self.seen;
        let ready = |node: &Member| seen.get(&node.number)?.ready;
        let report = |node: &Member| seen.get(&node.number)?.last_report;
        let all_serve_dns = snapshot
            .nodes
            .iter()
            .filter_map(report)
            .all(|report| report.serves_dns);
        let heard = snapshot.nodes.iter().all(|node| ready(node).is_some());
        self.settled |= self.joined && heard && looked_up;
        if !self.settled {
            return None;
        }
        let nodes = snapshot.nodes.iter().map(|node| Node {
            name: node.name.clone(),
            region: node.region,
            ready: ready(node) == Some(true) && !node.dead,
            is_unresponsive: node.report.is_none(),
            // A node that has been down since this one started is assumed to be like the others, unless it is just joining.
            serves_dns: report(node).map_or(all_serve_dns && ready(node).is_some(), |report| {
                report.serves_dns
            }),
            endpoints: Service::ALL
                .map(|service| self.endpoint(&node.advertised[service as usize], hosts)),
        });
        // Of several settings in a region, the first node's counts.
        let last_first = snapshot.nodes.iter().rev();
        let locations = last_first.filter_map(|node| Some((node.region, report(node)?.location?)));
        Some(View {
            locations: locations.collect(),
            database: None,
            own: snapshot.own,
            isolation: snapshot.isolation,
            stranded: self.stranded(snapshot, confirmed),
            regions: snapshot.regions.clone(),
            nodes: nodes.collect(),
        })
    }

    /// The regions whose clients have no better node than this one, if it has no quorum.
    fn stranded(&self, snapshot: &Snapshot, confirmed: Option<Duration>) -> BTreeSet<RegionId> {
        let regions = BTreeSet::from_iter(snapshot.nodes.iter().map(|node| node.region));
        let was_unresponsive = |node: &Member| {
            let since = self
                .seen
                .get(&node.number)
                .and_then(|node| node.unresponsive_since);
            since
                .zip(confirmed)
                .is_some_and(|(since, confirmed)| since + EARLIER_OUTAGE <= confirmed)
        };
        let was_down = |region: &RegionId| {
            snapshot
                .nodes
                .iter()
                .filter(|node| node.region == *region)
                .all(was_unresponsive)
        };
        // With one of three regions down, the third has no quorum without this one.
        if regions.len() == 3 && regions.iter().any(was_down) {
            return regions;
        }
        snapshot
            .without_quorum
            .iter()
            .copied()
            .chain(snapshot.own)
            .collect()
    }

    /// Converts an advertised address to usable IP addresses and a port.
    fn endpoint(&self, advertised: &str, hosts: &Hosts) -> Endpoint {
        let (mut addresses, port, unresolved) = match advertised.parse() {
            Ok(Address::Socket(socket)) => (vec![socket.ip()], socket.port(), false),
            Ok(Address::Host(host, port)) => {
                let found = hosts.get(&host);
                let unresolved = found.is_some_and(Option::is_none);
                (
                    found.cloned().flatten().unwrap_or_default(),
                    port,
                    unresolved,
                )
            }
            // An SRV name has no address of its own.
            Ok(Address::Service { .. }) | Err(_) => return Endpoint::default(),
        };
        addresses.retain(|address| why_unusable(*address, self.local).is_none());
        Endpoint {
            addresses,
            port,
            unresolved,
        }
    }

    /// Returns the advertised names to resolve, and the advertised addresses that are unusable. A name inside the zone
    /// is unusable, because its lookup would come back to this server.
    pub(super) fn advertised(
        &self,
        snapshot: &Snapshot,
        in_zone: impl Fn(&str) -> bool,
    ) -> (BTreeSet<Arc<str>>, BTreeSet<Unusable>) {
        let mut hosts = BTreeSet::new();
        let mut unusable = BTreeSet::new();
        for node in &snapshot.nodes {
            for service in Service::ALL {
                let advertised = &node.advertised[service as usize];
                let why = match advertised.parse() {
                    // `init --public-ip` keeps the admin port on loopback.
                    Ok(Address::Socket(socket))
                        if service == Service::Admin && socket.ip().is_loopback() =>
                    {
                        None
                    }
                    Ok(Address::Socket(socket)) => why_unusable(socket.ip(), self.local),
                    Ok(Address::Host(host, _)) if in_zone(&host) => {
                        Some("its name is in the zone that this node serves")
                    }
                    Ok(Address::Host(host, _)) => {
                        hosts.insert(host.into());
                        None
                    }
                    Ok(Address::Service { .. }) => Some("it is an SRV name, not an address"),
                    Err(_) => Some("it is not host:port"),
                };
                unusable.extend(why.map(|why| Unusable {
                    node: node.name.clone(),
                    service: service.label(),
                    advertised: advertised.clone(),
                    why,
                }));
            }
        }
        (hosts, unusable)
    }
}

/// The reason why clients could not connect to `address`, if any.
fn why_unusable(address: IpAddr, local: bool) -> Option<&'static str> {
    match address {
        address if address.is_unspecified() => {
            Some("it is a wildcard address, which clients can't connect to")
        }
        address if address.is_loopback() && !local => {
            Some("it is a loopback address, but the DNS server is reachable from other machines")
        }
        _ => None,
    }
}

impl Tracked {
    /// `confirmed` is the send time of this node's last heartbeat that a quorum acknowledged.
    fn update(&mut self, now: Duration, report: Option<Report>, confirmed: Option<Duration>) {
        if let Some(report) = report {
            self.ready = Some(report.ready);
            self.last_report = Some(report);
            self.unresponsive_since = None;
            return;
        }
        let since = *self.unresponsive_since.get_or_insert(now);
        if now >= since + SILENT && confirmed.is_some_and(|confirmed| confirmed > since) {
            self.ready = Some(false);
        }
    }
}

/// An advertised address that is omitted from responses, and the reason, for the log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Unusable {
    /// The name of the node that advertises it.
    pub(super) node: String,
    pub(super) service: &'static str,
    pub(super) advertised: String,
    pub(super) why: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn member(number: u32, reported_ready: Option<bool>) -> Member {
        Member {
            number: NodeId(number),
            name: format!("n{number}"),
            region: RegionId(1),
            advertised: Service::ALL.map(|_| format!("10.0.0.{number}:7")),
            report: reported_ready.map(|ready| Report {
                ready,
                ..Report::default()
            }),
            dead: false,
        }
    }

    /// A snapshot of this node and a second one, which reports `reported_ready`.
    fn snapshot(reported_ready: Option<bool>, heartbeat_age: Option<Duration>) -> Snapshot {
        Snapshot {
            own: Some(RegionId(1)),
            ready: true,
            heartbeat_age,
            isolation: Isolation::None,
            without_quorum: BTreeSet::new(),
            regions: Vec::new(),
            nodes: vec![member(1, Some(true)), member(2, reported_ready)],
        }
    }

    /// Whether the second node is ready in the view.
    fn look(liveness: &mut Liveness, now: Duration, snapshot: &Snapshot) -> Option<bool> {
        let view = liveness.view(now, snapshot, &Hosts::new(), true)?;
        Some(view.nodes[1].ready)
    }

    /// Proves O-DNS-1e.
    #[test]
    fn all_regions_are_stranded_only_if_one_of_three_was_down_long_before_the_quorum_was_lost() {
        for (regions, silent_for, reported, expected) in [
            (3, 59, None, vec![1]),
            (3, 59, Some(3), vec![1, 3]),
            (3, 60, None, vec![1, 2, 3]),
            (4, 60, None, vec![1]),
        ] {
            let mut snapshot = snapshot(None, Some(Duration::ZERO));
            snapshot.nodes = Vec::from_iter((1..=regions).map(|number| Member {
                region: RegionId(number as u16),
                ..member(number, (number != 2).then_some(true))
            }));
            snapshot.without_quorum.extend(reported.map(RegionId));
            let mut liveness = Liveness::default();
            liveness.view(S, &snapshot, &Hosts::new(), true);
            snapshot.nodes[2].report = None;
            snapshot.heartbeat_age = Some(300 * S);
            let view = liveness.view((301 + silent_for) * S, &snapshot, &Hosts::new(), true);
            let stranded = Vec::from_iter(view.unwrap().stranded.iter().map(|region| region.0));
            assert_eq!(stranded, expected, "{regions} regions, {silent_for} s");
        }
    }

    #[test]
    fn reports_apply_immediately_and_timeouts_after_two_pings() {
        let mut liveness = Liveness::default();
        let beat = Some(Duration::ZERO);
        assert_eq!(
            look(&mut liveness, S, &snapshot(Some(true), beat)),
            Some(true)
        );
        assert_eq!(
            look(&mut liveness, S, &snapshot(Some(false), beat)),
            Some(false)
        );
        assert_eq!(
            look(&mut liveness, S, &snapshot(Some(true), beat)),
            Some(true)
        );
        assert_eq!(
            look(&mut liveness, 2 * S, &snapshot(None, beat)),
            Some(true)
        );
        assert_eq!(
            look(&mut liveness, 3 * S, &snapshot(None, beat)),
            Some(true)
        );
        assert_eq!(
            look(&mut liveness, 4 * S, &snapshot(None, beat)),
            Some(false)
        );
        assert_eq!(
            look(&mut liveness, 5 * S, &snapshot(Some(true), beat)),
            Some(true)
        );
        let mut dead = snapshot(Some(true), beat);
        dead.nodes[1].dead = true;
        assert_eq!(look(&mut liveness, 6 * S, &dead), Some(false));
    }

    #[test]
    fn h_6_partitioned_node_serves_last_known_state() {
        let mut liveness = Liveness::default();
        let beat = Some(Duration::ZERO);
        look(&mut liveness, S, &snapshot(Some(true), beat));
        for second in 2..100 {
            let now = second * S;
            // The last acknowledged heartbeat was sent just as the pings began to fail.
            let late = snapshot(None, Some(now - 2 * S));
            assert_eq!(look(&mut liveness, now, &late), Some(true));
        }
        assert_eq!(
            look(&mut liveness, 100 * S, &snapshot(None, None)),
            Some(true)
        );
        // The partition has healed, but the other node is still unresponsive.
        assert_eq!(
            look(&mut liveness, 101 * S, &snapshot(None, beat)),
            Some(false)
        );
        // A dead node stays dead without a quorum.
        assert_eq!(
            look(&mut liveness, 102 * S, &snapshot(None, None)),
            Some(false)
        );
    }

    #[test]
    fn no_view_until_ready_and_all_nodes_are_known() {
        let mut liveness = Liveness::default();
        let beat = Some(Duration::ZERO);
        let mut starting = snapshot(Some(true), beat);
        starting.ready = false;
        assert_eq!(look(&mut liveness, S, &starting), None);
        starting.ready = true;
        starting.nodes.push(member(3, None));
        assert_eq!(look(&mut liveness, 2 * S, &starting), None);
        assert_eq!(look(&mut liveness, 4 * S, &starting), Some(true));
        let mut more = snapshot(Some(true), beat);
        more.ready = false;
        more.nodes.push(member(4, None));
        assert_eq!(look(&mut liveness, 5 * S, &more), Some(true), "it drains");
        assert_eq!(liveness.seen.len(), 3, "removed nodes are forgotten");
        let view = liveness.view(5 * S, &more, &Hosts::new(), true).unwrap();
        assert!(!view.nodes[2].ready, "a node that nobody has heard yet");
    }

    /// Proves O-DNS-3.
    #[test]
    fn o_dns_3_name_servers_and_locations_outlast_their_nodes_until_the_removal() {
        let heartbeat = Some(Duration::ZERO);
        let location = Location::new(1.0, 2.0);
        let mut cluster = snapshot(Some(true), heartbeat);
        cluster.nodes[1].report = Some(Report {
            ready: true,
            serves_dns: true,
            location,
        });
        let check = |liveness: &mut Liveness, now, cluster: &Snapshot| {
            let view = liveness.view(now, cluster, &Hosts::new(), true)?;
            let names = Vec::from_iter(view.name_servers().map(|node| node.name.clone()));
            Some((names.join(" "), view.locations.get(&RegionId(1)).copied()))
        };
        let mut liveness = Liveness::default();
        let listed = Some(("n2".to_owned(), location));
        assert_eq!(check(&mut liveness, S, &cluster), listed);
        cluster.nodes[1].report = None;
        let mut restarted = Liveness::default();
        assert_eq!(check(&mut restarted, 2 * S, &cluster), None);
        assert_eq!(
            check(&mut restarted, 9 * S, &cluster),
            Some((String::new(), None))
        );
        let mut all_serve = cluster.clone();
        all_serve.nodes[0].report = Some(Report {
            ready: true,
            serves_dns: true,
            location: None,
        });
        assert_eq!(
            check(&mut restarted, 9 * S, &all_serve),
            Some(("n1 n2".to_owned(), None))
        );
        check(&mut liveness, 2 * S, &cluster);
        cluster.nodes.push(member(3, None));
        assert_eq!(check(&mut liveness, 9 * S, &cluster), listed);
        cluster.nodes.truncate(1);
        assert_eq!(
            check(&mut liveness, 10 * S, &cluster),
            Some((String::new(), None))
        );
    }

    #[test]
    fn advertised_names_are_resolved_and_unusable_addresses_reported() {
        let mut snapshot = snapshot(Some(true), None);
        snapshot.nodes[1].advertised = [
            "n2.example.com:81".to_owned(),
            "n2.client.zone.test:82".to_owned(),
            "n2@_pontoon-peer._tcp.example.com".to_owned(),
            "0.0.0.0:84".to_owned(),
        ];
        let mut liveness = Liveness::default();
        let (hosts, unusable) = liveness.advertised(&snapshot, |name| name.ends_with("zone.test"));
        assert_eq!(hosts.len(), 1);
        assert!(hosts.contains("n2.example.com"));
        let said: Vec<_> = unusable.iter().map(|one| one.service).collect();
        assert_eq!(said, ["admin", "peer", "worker"]);
        let found = Hosts::from([(
            "n2.example.com".to_owned(),
            Some(vec![[10, 0, 0, 9].into()]),
        )]);
        assert!(liveness.view(S, &snapshot, &Hosts::new(), false).is_none());
        let view = liveness.view(S, &snapshot, &found, true).unwrap();
        assert_eq!(
            view.nodes[0].endpoints[0].addresses,
            [IpAddr::from([10, 0, 0, 1])]
        );
        assert_eq!(
            view.nodes[1].endpoints[0].addresses,
            [IpAddr::from([10, 0, 0, 9])]
        );
        assert_eq!(view.nodes[1].endpoints[0].port, 81);
        assert!(view.nodes[1].endpoints[1].addresses.is_empty());
        assert!(!view.nodes[1].endpoints[0].unresolved);
        let in_vain = Hosts::from([("n2.example.com".to_owned(), None)]);
        let view = liveness.view(S, &snapshot, &in_vain, true).unwrap();
        assert!(view.nodes[1].endpoints[0].unresolved);
    }

    #[test]
    fn loopback_addresses_are_served_only_by_a_local_server() {
        let mut snapshot = snapshot(Some(true), None);
        let own = |port| format!("127.0.0.1:{port}");
        snapshot.nodes[0].advertised = [1, 2, 3, 4].map(own);
        for (local, unusable) in [(false, 3), (true, 0)] {
            let mut liveness = Liveness::new(local);
            assert_eq!(liveness.advertised(&snapshot, |_| false).1.len(), unusable);
            let view = liveness.view(S, &snapshot, &Hosts::new(), true).unwrap();
            assert_eq!(view.nodes[0].endpoints[0].addresses.is_empty(), !local);
            assert!(!view.nodes[1].endpoints[0].addresses.is_empty());
        }
    }
}
