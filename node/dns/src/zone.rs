//! Maps the names in the DNS zone to regions, services and nodes. Does no I/O.
//!
//! | name | records |
//! | --- | --- |
//! | `ZONE` | SOA, NS; A, AAAA: the nearest region |
//! | `LABEL.FUNCTION_DOMAIN` | A, AAAA: the nearest region, if no other name matches |
//! | `REGION.ZONE` | A, AAAA: only that region |
//! | `_pontoon-SERVICE._tcp.ZONE` | SRV: all regions, nearest first |
//! | `_pontoon-SERVICE._tcp.REGION.ZONE` | SRV: only that region |
//! | `NODE.SERVICE.ZONE` | A, AAAA: that node's listener, ready or not |
//!
//! SERVICE is `client`, `worker`, `peer` or `admin`. Region and node names contain no underscores, so only
//! `SERVICE.ZONE` is ambiguous. There a region takes precedence.

use super::view::{Node, Region, Service, View};
use crate::settings::Zone;
use trust_dns_resolver::proto::ProtoError;
use trust_dns_resolver::proto::rr::Name;

/// The meaning of a name in the zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry<'a> {
    /// The zone itself.
    Apex,
    /// The host of a function, whether that exists or not.
    FunctionHost,
    /// One region.
    Region(&'a Region),
    /// A service, everywhere or in one region.
    Service(Service, Option<&'a Region>),
    /// A node.
    Node(&'a Node, Service),
    /// The name has no records, but names below it do (RFC 8020 2).
    EmptyNonTerminal,
    /// There is no such name.
    Missing,
}

impl Zone {
    /// The labels of `name` that precede the zone's, in lower case. `None` if it is outside the zone.
    pub(super) fn labels(&self, name: &Name) -> Option<Vec<String>> {
        if !self.name.zone_of(name) {
            return None;
        }
        let count = name.iter().len() - self.name.iter().len();
        let lower = |label: &[u8]| String::from_utf8_lossy(label).to_ascii_lowercase();
        Some(name.iter().take(count).map(lower).collect())
    }

    /// Whether a host's name is in the zone.
    pub(super) fn contains(&self, host: &str) -> bool {
        let name = Name::from_ascii(host);
        name.is_ok_and(|mut name| {
            name.set_fqdn(true);
            self.name.zone_of(&name)
        })
    }

    /// The names in the NS records: the configured ones, or else those of the members that serve DNS (O-DNS-3).
    pub(super) fn name_servers(&self, view: &View) -> Result<Vec<Name>, ProtoError> {
        if !self.servers.is_empty() {
            return Ok(self.servers.clone());
        }
        let nodes = view.name_servers();
        nodes
            .map(|node| self.node_name(node, Service::Client))
            .collect()
    }

    /// The name `NODE.SERVICE.ZONE`.
    pub(super) fn node_name(&self, node: &Node, service: Service) -> Result<Name, ProtoError> {
        // Passed as bytes, because a text label that looks like Punycode would be decoded.
        self.name
            .prepend_label(service.label())?
            .prepend_label(node.name.as_bytes())
    }
}

/// Looks up a name by its labels relative to the zone.
pub(super) fn lookup<'a>(zone: &Zone, view: &'a View, labels: &[String]) -> Entry<'a> {
    let entry = cluster_entry(view, labels);
    let domain = zone.function_domain.as_ref();
    match (entry, domain.and_then(|domain| zone.labels(domain))) {
        (Entry::Missing, Some(domain)) if labels.get(1..) == Some(&domain) => Entry::FunctionHost,
        (Entry::Missing, Some(domain)) if domain.ends_with(labels) => Entry::EmptyNonTerminal,
        _ => entry,
    }
}

fn cluster_entry<'a>(view: &'a View, labels: &[String]) -> Entry<'a> {
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    match labels[..] {
        [] => Entry::Apex,
        ["_tcp"] => Entry::EmptyNonTerminal,
        [one] => match (view.region(one), Service::of_label(one)) {
            (Some(region), _) => Entry::Region(region),
            (None, Some(_)) => Entry::EmptyNonTerminal,
            (None, None) => Entry::Missing,
        },
        [srv, "_tcp"] => match Service::of_srv(srv) {
            Some(service) => Entry::Service(service, None),
            None => Entry::Missing,
        },
        ["_tcp", region] if view.region(region).is_some() => Entry::EmptyNonTerminal,
        [node, service] => match (view.node(node), Service::of_label(service)) {
            (Some(node), Some(service)) => Entry::Node(node, service),
            _ => Entry::Missing,
        },
        [srv, "_tcp", region] => match (Service::of_srv(srv), view.region(region)) {
            (Some(service), Some(region)) => Entry::Service(service, Some(region)),
            _ => Entry::Missing,
        },
        _ => Entry::Missing,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::view::tests::view;
    use super::*;
    use crate::prefixes::Prefixes;

    /// `g.example.com`, with clients of 10.2.0.0/16 in `us` and those of 10.3.0.0/16 in `ap`.
    pub(crate) fn zone() -> Zone {
        let name = |text| Name::from_ascii(text).unwrap();
        let entry = |prefix: &str, region: &str| (prefix.parse().unwrap(), region.to_owned());
        Zone {
            name: name("g.example.com."),
            ttl: 5,
            function_domain: Some(name("Fn.apps.g.example.com.")),
            servers: vec![name("eu-1.client.g.example.com."), name("ns.example.net.")],
            contact: name("hostmaster.example.com."),
            prefixes: Prefixes::new(vec![
                entry("10.2.0.0/16", "us"),
                entry("10.3.0.0/16", "ap"),
                entry("2001:db8::/32", "ap"),
            ]),
        }
    }

    #[test]
    fn each_name_means_one_thing() {
        let zone = zone();
        let view = view();
        let mean = |text: &str| {
            let labels = zone.labels(&Name::from_ascii(text).unwrap());
            labels.map(|labels| match lookup(&zone, &view, &labels) {
                Entry::Apex => "apex".to_owned(),
                Entry::FunctionHost => "function".to_owned(),
                Entry::Region(region) => format!("region {}", region.name),
                Entry::Service(service, None) => format!("all {service:?}"),
                Entry::Service(service, Some(region)) => format!("{service:?} of {}", region.name),
                Entry::Node(node, service) => format!("{service:?} at {}", node.name),
                Entry::EmptyNonTerminal => "between".to_owned(),
                Entry::Missing => "nothing".to_owned(),
            })
        };
        for (name, meaning) in [
            ("g.example.com.", "apex"),
            ("G.Example.COM.", "apex"),
            ("eu.g.example.com.", "region eu"),
            ("EU.g.example.com.", "region eu"),
            ("sa.g.example.com.", "nothing"),
            ("chat.FN.apps.g.example.com.", "function"),
            ("fn.apps.g.example.com.", "between"),
            ("apps.g.example.com.", "between"),
            ("chat.apps.g.example.com.", "nothing"),
            ("a.chat.fn.apps.g.example.com.", "nothing"),
            ("_tcp.g.example.com.", "between"),
            ("_pontoon-client._tcp.g.example.com.", "all Client"),
            ("_pontoon-peer._tcp.eu.g.example.com.", "Peer of eu"),
            ("_pontoon-peer._tcp.sa.g.example.com.", "nothing"),
            ("_pontoon-ops._tcp.g.example.com.", "nothing"),
            ("_tcp.eu.g.example.com.", "between"),
            ("_tcp.sa.g.example.com.", "nothing"),
            ("worker.g.example.com.", "between"),
            ("us-2.worker.g.example.com.", "Worker at us-2"),
            ("us-3.worker.g.example.com.", "nothing"),
            ("us-2.eu.g.example.com.", "nothing"),
            ("a.us-2.worker.g.example.com.", "nothing"),
        ] {
            assert_eq!(mean(name).as_deref(), Some(meaning), "{name}");
        }
        let odd = Name::from_labels([&[0xFF, 0][..], b"g", b"example", b"com"]).unwrap();
        let labels = zone.labels(&odd).unwrap();
        assert_eq!(lookup(&zone, &view, &labels), Entry::Missing);
        for outside in ["example.com.", ".", "xg.example.com.", "g.example.org."] {
            assert_eq!(mean(outside), None, "{outside}");
        }
        assert!(zone.contains("a.G.example.com") && !zone.contains("a.example.com"));
    }
}
