//! Tells the operator which ports to open and which DNS records to add for a node with a public address.

use pontoon_schema::delegation;
use pontoon_schema::node_config::{Raw, host_of};

/// The lines about the firewall, and about the parent zone if the node is one of the zone's name servers.
pub(super) fn of_node(config: &Raw) -> String {
    let host = config.advertise.client.as_deref().and_then(host_of);
    let host = host.unwrap_or_default();
    let listen = &config.listen;
    let client = listen.client_tls.port();
    let mut text = format!("\nOpen these ports of {host} in your firewall:\n");
    text += &if listen.client_tls_sidecars {
        format!("  TCP {client} for clients and sidecars\n")
    } else {
        format!(
            "  TCP {client} for clients\n  TCP {} for sidecars\n",
            listen.worker.port()
        )
    };
    text += &format!("  TCP {} for the other nodes", listen.peer.port());
    if config.advertise.peer.is_none() && listen.peer.ip().to_string() != host {
        text += &format!(", which use the private address {}", listen.peer.ip());
    }
    text.push('\n');
    let dns = &config.dns_service;
    let Some((listen, zone)) = dns.listen.zip(dns.zone.as_deref()) else {
        return text;
    };
    text += &format!("  UDP and TCP {} for DNS resolvers\n", listen.port());
    if let Some(ip) = host.parse().ok().filter(|_| dns.name_servers.is_empty()) {
        let zone = zone.trim_end_matches('.');
        let records = delegation::records(zone, &config.name, &[ip]);
        text += &format!(
            "\nAdd these records to the parent zone of {zone}, in place of any A, AAAA or CNAME record of that name:\n  {}\n",
            records.join("\n  ")
        );
    }
    text
}
