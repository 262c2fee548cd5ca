//! The DNS server's view of the cluster: regions, nodes and their addresses, and the order of regions by distance.
//!
//! A view is immutable. [`super::liveness`] builds it, and every query reads it.

use super::geo::Database;
use crate::location::Location;
use crate::prefixes::{Found, Prefix, Prefixes};
use pontoon_proto::id::RegionId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Maximum number of nodes or addresses in one response, about 12 KiB over TCP. Larger sets are rotated.
pub(super) const NODES_MAX: usize = 64;

/// The services of a node. Each has its own listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// The port for clients.
    Client,
    /// The port for sidecars.
    Worker,
    /// The port for other nodes.
    Peer,
    /// The admin API.
    Admin,
}

impl Service {
    /// All services, in the order of [`Node::endpoints`].
    pub const ALL: [Service; 4] = [Self::Client, Self::Worker, Self::Peer, Self::Admin];

    /// The listener's name in the configuration and in DNS names.
    pub fn label(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Worker => "worker",
            Self::Peer => "peer",
            Self::Admin => "admin",
        }
    }

    /// Parses a label such as `client`.
    pub(super) fn of_label(label: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|one| one.label() == label)
    }

    /// Parses an SRV label such as `_pontoon-client`.
    pub(super) fn of_srv(label: &str) -> Option<Self> {
        Self::of_label(label.strip_prefix("_pontoon-")?)
    }
}

/// A region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Region {
    /// The region's id.
    pub number: RegionId,
    /// The region's name.
    pub name: String,
    /// The other regions, nearest first, by the round-trip times recorded in the catalog.
    pub nearest: Vec<RegionId>,
}

/// One listener of a node. `addresses` is empty if they are unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) port: u16,
    /// It is advertised by a name that could not be resolved.
    pub(super) unresolved: bool,
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) region: RegionId,
    /// Whether clients and sidecars should be directed to it.
    pub(super) ready: bool,
    /// It doesn't respond to pings, so `ready` is its last known state.
    pub(super) is_unresponsive: bool,
    pub(super) serves_dns: bool,
    /// Its listeners, indexed by [`Service`].
    pub(super) endpoints: [Endpoint; 4],
}

impl Node {
    pub(super) fn endpoint(&self, service: Service) -> &Endpoint {
        &self.endpoints[service as usize]
    }

    /// Whether responses for `service` include this node. Peer addresses are served regardless of readiness, because a
    /// restarted node must be reachable to report that it is ready.
    fn offers(&self, service: Service) -> bool {
        (self.ready || service == Service::Peer) && !self.endpoint(service).addresses.is_empty()
    }
}

/// How the lack of a quorum changes the addresses that this node gives to clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// No effect.
    #[default]
    None,
    /// This node prefers the regions that still respond, because the others may be dead.
    Serving,
    /// This node returns no addresses, so that resolvers query another server.
    Withdrawn,
    /// As `Serving`, although this node would withdraw: its sidecars reach no quorum either. It responds so only to clients of
    /// stranded regions, and to unknown ones.
    FailingOpen,
}

/// The place from which distances are measured for a client.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    /// The region that `prefixes` gives it.
    Region(RegionId),
    /// Its location in the city database.
    Location(Location),
    /// It counts as being in this node's region.
    Unknown,
}

/// The whole cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    /// This node's region.
    pub(super) own: Option<RegionId>,
    pub(super) isolation: Isolation,
    /// The regions whose clients have no better node than this one while it fails open (O-DNS-1e).
    pub(super) stranded: BTreeSet<RegionId>,
    pub(super) regions: Vec<Region>,
    pub(super) nodes: Vec<Node>,
    pub(super) database: Option<Arc<Database>>,
    /// The locations of the regions that have one.
    pub(super) locations: BTreeMap<RegionId, Location>,
}

impl View {
    pub(super) fn region(&self, name: &str) -> Option<&Region> {
        self.regions.iter().find(|region| region.name == name)
    }

    pub(super) fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// The nodes that serve DNS and have a usable address, ready or not.
    pub(super) fn name_servers(&self) -> impl Iterator<Item = &Node> {
        let has_address = |node: &&Node| !node.endpoint(Service::Client).addresses.is_empty();
        self.nodes
            .iter()
            .filter(|node| node.serves_dns)
            .filter(has_address)
            .take(NODES_MAX)
    }

    /// Locates each region that has no location yet by an address of its nodes. Client addresses come first, because they are public.
    pub(super) fn locate_regions(&mut self, database: Arc<Database>) {
        for service in Service::ALL {
            for node in &self.nodes {
                let mut addresses = node.endpoint(service).addresses.iter();
                if !self.locations.contains_key(&node.region)
                    && let Some(location) =
                        addresses.find_map(|address| database.locate(*address).location)
                {
                    self.locations.insert(node.region, location);
                }
            }
        }
        self.database = Some(database);
    }

    /// Whether a node that offers a service is left out because its name could not be resolved.
    pub(super) fn has_unresolved(&self, service: Service) -> bool {
        let wanted = |node: &&Node| node.ready || service == Service::Peer;
        let mut wanted = self.nodes.iter().filter(wanted);
        wanted.any(|node| node.endpoint(service).unresolved)
    }

    /// Looks up a client in `prefixes`, and then in the city database. The scope covers both lookups.
    pub(super) fn origin(&self, prefixes: &Prefixes, client: Prefix) -> (Origin, u8) {
        let Found { region, scope } = prefixes.find(client);
        if let Some(region) = region.and_then(|name| self.region(name)) {
            return (Origin::Region(region.number), scope);
        }
        let Some(database) = &self.database else {
            return (Origin::Unknown, scope);
        };
        let located = database.locate(client.address());
        let origin = located.location.map_or(Origin::Unknown, Origin::Location);
        (origin, scope.max(located.scope))
    }

    /// The region that a client gets while all nodes are ready; `None` if that depends on the server that it asks.
    pub(super) fn home(&self, origin: Origin) -> Option<RegionId> {
        let is_known = match origin {
            Origin::Region(_) => true,
            Origin::Location(_) => !self.locations.is_empty(),
            Origin::Unknown => false,
        };
        let has_nodes = |region: &RegionId| self.nodes.iter().any(|node| node.region == *region);
        self.order_for(origin)
            .into_iter()
            .find(has_nodes)
            .filter(|_| is_known)
    }

    /// Whether a client should ask another server for the nearest region, because this node has no quorum (O-DNS-1).
    pub(super) fn sends_away(&self, origin: Origin) -> bool {
        match self.isolation {
            Isolation::None | Isolation::Serving => false,
            Isolation::Withdrawn => true,
            Isolation::FailingOpen => self
                .home(origin)
                .is_some_and(|home| !self.stranded.contains(&home)),
        }
    }

    /// All regions, nearest to a client first. For a client with a location, regions without one come last.
    fn order_for(&self, origin: Origin) -> Vec<RegionId> {
        let mut order = self.order(match origin {
            Origin::Region(region) => region,
            Origin::Location(_) | Origin::Unknown => self.own.unwrap_or(RegionId(0)),
        });
        if let Origin::Location(client) = origin {
            order.sort_by_key(|region| {
                let location = self.locations.get(region);
                location.map_or(u32::MAX, |location| client.kilometers_to(*location))
            });
        }
        order
    }

    /// All regions by distance from `from`: itself, then the measured ones, then the unmeasured ones by id.
    fn order(&self, from: RegionId) -> Vec<RegionId> {
        let nearest = self.regions.iter().find(|region| region.number == from);
        let nearest = nearest.map_or(&[][..], |region| &region.nearest);
        let rank = |number: RegionId| {
            let rank = nearest.iter().position(|one| *one == number);
            if number == from {
                0
            } else {
                rank.map_or(usize::MAX, |rank| rank + 1)
            }
        };
        let mut order: Vec<RegionId> = self.regions.iter().map(|region| region.number).collect();
        order.sort_by_key(|number| (rank(*number), *number));
        order
    }

    /// One region's nodes that offer a service.
    pub(super) fn offering(&self, region: RegionId, service: Service) -> Vec<&Node> {
        let here = self.nodes.iter().filter(|node| node.region == region);
        here.filter(|node| node.offers(service)).collect()
    }

    /// The nodes that offer a service, grouped by region, nearest first.
    pub(super) fn nearest(&self, origin: Origin, service: Service) -> Vec<Vec<&Node>> {
        let offers = self
            .order_for(origin)
            .into_iter()
            .map(|region| self.offering(region, service));
        let mut offers: Vec<_> = offers.filter(|nodes| !nodes.is_empty()).collect();
        if matches!(self.isolation, Isolation::Serving | Isolation::FailingOpen) {
            offers.sort_by_key(|nodes| nodes.iter().all(|node| node.is_unresponsive));
        }
        offers
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Regions 1 to 3 (`eu`, `us`, `ap`) with two nodes each: `eu-1` at 10.1.0.1, and so on. This node is in `eu`.
    /// Ports count up from 10080.
    pub(crate) fn view() -> View {
        let regions = [("eu", [2, 3]), ("us", [3, 1]), ("ap", [2, 1])];
        let mut view = View {
            own: Some(RegionId(1)),
            ..View::default()
        };
        for ((name, nearest), number) in regions.into_iter().zip(1..) {
            view.regions.push(Region {
                number: RegionId(number),
                name: name.to_owned(),
                nearest: nearest.map(RegionId).to_vec(),
            });
            for node in 1..=2 {
                let address = IpAddr::from([10, number as u8, 0, node]);
                view.nodes.push(Node {
                    name: format!("{name}-{node}"),
                    region: RegionId(number),
                    ready: true,
                    is_unresponsive: false,
                    serves_dns: node == 1,
                    endpoints: Service::ALL.map(|service| Endpoint {
                        addresses: vec![address],
                        port: 10_080 + service as u16,
                        unresolved: false,
                    }),
                });
            }
        }
        view
    }

    fn set(view: &mut View, down: &[&str]) {
        for node in &mut view.nodes {
            node.ready = !down.contains(&node.name.as_str());
        }
    }

    #[test]
    fn clients_go_to_the_nearest_region_with_a_ready_node_and_then_to_the_next() {
        let mut view = view();
        type Case<'a> = (&'a [&'a str], Option<&'a str>, &'a [&'a [&'a str]]);
        let eu = ["eu-1", "eu-2"];
        let us = ["us-1", "us-2"];
        let ap = ["ap-1", "ap-2"];
        let cases: [Case<'_>; 8] = [
            (&[], None, &[&eu, &us, &ap]),
            (&[], Some("eu"), &[&eu, &us, &ap]),
            (&[], Some("us"), &[&us, &ap, &eu]),
            (&[], Some("ap"), &[&ap, &us, &eu]),
            (&["us-1"], Some("us"), &[&["us-2"], &ap, &eu]),
            (&["us-1", "us-2"], Some("us"), &[&ap, &eu]),
            (&["us-1", "us-2", "eu-1", "eu-2"], None, &[&ap]),
            (&["eu-1", "eu-2", "us-1", "us-2", "ap-1", "ap-2"], None, &[]),
        ];
        for (down, home, wanted) in cases {
            set(&mut view, down);
            let region = home.and_then(|name| view.region(name));
            let origin = region.map_or(Origin::Unknown, |region| Origin::Region(region.number));
            let found = view.nearest(origin, Service::Client);
            let names: Vec<Vec<&str>> = found
                .iter()
                .map(|nodes| nodes.iter().map(|node| node.name.as_str()).collect())
                .collect();
            assert_eq!(names, wanted, "{down:?} {home:?}");
        }
    }

    #[test]
    fn unmeasured_regions_are_ordered_by_id() {
        let mut view = view();
        view.regions[0].nearest = vec![RegionId(3)];
        assert_eq!(view.order(RegionId(1)), [1, 3, 2].map(RegionId));
        view.regions[0].nearest.clear();
        assert_eq!(view.order(RegionId(1)), [1, 2, 3].map(RegionId));
        view.own = None;
        assert_eq!(view.nearest(Origin::Unknown, Service::Client).len(), 3);
    }

    #[test]
    fn nodes_find_each_other_also_when_they_are_not_ready() {
        let mut view = view();
        set(&mut view, &["eu-1", "eu-2"]);
        for (service, wanted) in [
            (Service::Client, 0),
            (Service::Worker, 0),
            (Service::Admin, 0),
            (Service::Peer, 2),
        ] {
            let found = view.offering(RegionId(1), service).len();
            assert_eq!(found, wanted, "{service:?}");
        }
        view.nodes[0].endpoints[Service::Peer as usize]
            .addresses
            .clear();
        assert_eq!(view.offering(RegionId(1), Service::Peer).len(), 1);
    }

    #[test]
    fn service_indexes_and_labels_round_trip() {
        for (place, service) in Service::ALL.into_iter().enumerate() {
            assert_eq!(service as usize, place);
            assert_eq!(Service::of_label(service.label()), Some(service));
            let srv = format!("_pontoon-{}", service.label());
            assert_eq!(Service::of_srv(&srv), Some(service));
        }
        assert_eq!(Service::of_srv("client"), None);
    }
}
