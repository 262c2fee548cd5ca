//! Tests which region a client gets from a server with a city database.

use super::tests::{FRANKFURT, TOKYO, VIRGINIA, database, location};
use crate::answer::{Transport, answer};
use crate::view::View;
use crate::view::tests::view;
use crate::zone::tests::zone;
use pontoon_proto::id::RegionId;
use std::net::IpAddr;
use std::sync::Arc;
use trust_dns_resolver::proto::op::{Edns, Message, MessageType, OpCode, Query};
use trust_dns_resolver::proto::rr::RecordType;
use trust_dns_resolver::proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};

const SEOUL: [f64; 2] = [37.57, 126.98];
const SAO_PAULO: [f64; 2] = [-23.55, -46.63];
const BERLIN: [f64; 2] = [52.52, 13.40];

/// The regions of [`view`] are 10.1/16 to 10.3/16. The `prefixes` of [`zone`] send 10.2/16 to `us`, and 2001:db8::/32 to `ap`.
const NETWORKS: [(&str, [f64; 2]); 9] = [
    ("10.1.0.0/24", FRANKFURT),
    ("10.2.0.0/24", VIRGINIA),
    ("10.3.0.0/24", TOKYO),
    ("10.0.0.0/16", SEOUL),
    ("10.2.9.0/24", SEOUL),
    ("192.0.2.0/25", SEOUL),
    ("192.0.2.128/25", SAO_PAULO),
    ("2001:db8::/32", BERLIN),
    ("2001:db9::/32", SAO_PAULO),
];

/// The region's name and the scope in the response for a subnet. The resolver is in São Paulo.
fn select(view: &View, subnet: Option<&str>) -> (String, Option<u8>) {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(zone().name, RecordType::A));
    if let Some(subnet) = subnet {
        let mut edns = Edns::new();
        let subnet: ClientSubnet = subnet.parse().unwrap();
        edns.options_mut().insert(EdnsOption::Subnet(subnet));
        query.set_edns(edns);
    }
    let resolver = IpAddr::from([192, 0, 2, 200]);
    let query = query.to_vec().unwrap();
    let reply = answer(&zone(), Some(view), &query, resolver, Transport::Udp, 0).unwrap();
    let response = Message::from_vec(&reply.bytes).unwrap();
    let address = response.answers[0].data.to_string();
    let number: usize = address.split('.').nth(1).unwrap().parse().unwrap();
    let scope = match response
        .edns
        .as_ref()
        .and_then(|edns| edns.option(EdnsCode::Subnet))
    {
        Some(EdnsOption::Subnet(echoed)) => Some(echoed.scope_prefix()),
        _ => None,
    };
    (view.regions[number - 1].name.clone(), scope)
}

fn stop(view: &mut View, region: u16) {
    let nodes = view.nodes.iter_mut();
    nodes
        .filter(|node| node.region == RegionId(region))
        .for_each(|node| node.ready = false);
}

#[test]
fn o_dns_2_prefixes_come_first_and_the_scope_covers_both_lookups() {
    let mut wide = view();
    let mut view = view();
    view.locate_regions(Arc::new(database(&NETWORKS)));
    for (subnet, region, scope) in [
        ("192.0.2.0/25", "ap", 25),
        ("192.0.2.128/32", "us", 25),
        ("192.0.2.0/24", "ap", 25),
        ("2001:db9:1::/48", "us", 32),
        ("10.2.9.0/24", "us", 16),
        ("2001:db8::/48", "ap", 32),
        ("10.0.5.0/24", "ap", 16),
        ("203.0.113.0/24", "eu", 5),
    ] {
        let expected = (region.to_owned(), Some(scope));
        assert_eq!(select(&view, Some(subnet)), expected, "{subnet}");
    }
    assert_eq!(select(&view, None).0, "us");
    // From Seoul, Frankfurt is nearer than Virginia, although the nodes of `ap` have a shorter round trip to `us`.
    stop(&mut view, 3);
    assert_eq!(select(&view, Some("192.0.2.0/25")).0, "eu");

    wide.locate_regions(Arc::new(database(&[("10.0.0.0/8", SEOUL)])));
    assert_eq!(select(&wide, Some("10.0.5.0/24")).1, Some(15));
}

/// Proves O-DNS-2b.
#[test]
fn o_dns_2_setting_overrides_a_location_and_a_region_without_one_is_a_fallback() {
    let mut view = view();
    view.locations.insert(RegionId(2), location(TOKYO));
    let without_ap = [NETWORKS[0], NETWORKS[1], NETWORKS[5]];
    view.locate_regions(Arc::new(database(&without_ap)));
    for (region, number) in [("us", 2), ("eu", 1), ("ap", 3)] {
        assert_eq!(select(&view, Some("192.0.2.0/25")).0, region);
        stop(&mut view, number);
    }
}

#[test]
fn home_is_the_nearest_region_whether_or_not_it_is_ready() {
    let mut view = view();
    view.locate_regions(Arc::new(database(&NETWORKS)));
    stop(&mut view, 3);
    for (client, home) in [
        ([192, 0, 2, 1], Some(3)),
        ([10, 2, 9, 1], Some(2)),
        ([203, 0, 113, 1], None),
    ] {
        let (origin, _) = view.origin(
            &zone().prefixes,
            crate::prefixes::Prefix::of(client.into(), u8::MAX),
        );
        assert_eq!(view.home(origin), home.map(RegionId), "{client:?}");
    }
}
