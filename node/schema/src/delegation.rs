//! Formats the NS and glue records that delegate the cluster's name to its nodes. `init` and the nodes' health note share it.

use std::net::IpAddr;

/// The records of one node for the parent zone, in zone file format.
pub fn records(zone: &str, node: &str, addresses: &[IpAddr]) -> Vec<String> {
    let server = format!("{node}.client.{zone}.");
    let glue = addresses.iter().map(|address| {
        let kind = if address.is_ipv4() { "A" } else { "AAAA" };
        format!("{server} {kind} {address}")
    });
    [format!("{zone}. NS {server}")]
        .into_iter()
        .chain(glue)
        .collect()
}
