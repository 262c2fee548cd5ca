//! Finds this machine's addresses, on which a new node can listen.

use super::usage;
use crate::exit::CommandError;
use pontoon_schema::node_config::DNS_PORT;
use pontoon_schema::node_config::DnsService;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Addresses that are reserved for documentation (RFC 5737, RFC 3849), so that only a default route leads to them.
const REMOTE_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 254);
const REMOTE_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xDB8, 0xFFFF, 0, 0, 0, 0, 1);

/// Whether this machine has the address.
pub(super) fn has_address(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// The address on which a node's DNS server listens. Listening on all addresses would collide with systemd-resolved.
///
/// It keeps one that the operator has chosen in `service`. Otherwise it is where queries for `public` arrive: at that address, or behind
/// NAT at a known `arrival`, or probably at the source address of the default route.
pub(super) fn dns_address(
    service: &DnsService,
    public: IpAddr,
    arrival: Option<IpAddr>,
) -> Result<IpAddr, CommandError> {
    // Without `name_servers`, the glue records name the public address.
    let is_chosen =
        |ip: &IpAddr| ip.is_unspecified() || !service.name_servers.is_empty() && has_address(*ip);
    let chosen = service.listen.map(|listen| listen.ip()).filter(is_chosen);
    if let Some(known) = chosen.or([public]
        .into_iter()
        .chain(arrival)
        .find(|ip| has_address(*ip)))
    {
        return Ok(known);
    }
    let (any, remote): (IpAddr, IpAddr) = match public {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), REMOTE_V4.into()),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED.into(), REMOTE_V6.into()),
    };
    // Connecting a UDP socket selects a route, and sends nothing.
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(SocketAddr::new(remote, DNS_PORT))?;
        socket.local_addr()
    });
    source.map(|source| source.ip()).map_err(|error| {
        usage(format!(
            "cannot choose an address for the DNS server: this machine has neither {public} nor a default route ({error}); check \
             --public-ip and the network"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves O-INI-5.
    #[test]
    fn dns_address_is_the_chosen_one_then_the_public_one_then_that_of_its_arrival() {
        let local = IpAddr::from(Ipv4Addr::LOCALHOST);
        let remote = IpAddr::from(REMOTE_V4);
        let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
        for (listen, has_names, public, arrival, expected) in [
            (any, false, local, None, any),
            (local, true, remote, None, local),
            (remote, true, local, None, local),
            (remote, false, local, Some(any), local),
            (remote, false, remote, Some(local), local),
        ] {
            let service = DnsService {
                listen: Some((listen, DNS_PORT).into()),
                name_servers: Vec::from_iter(has_names.then(|| "ns.example.net".to_owned())),
                ..DnsService::default()
            };
            assert_eq!(
                dns_address(&service, public, arrival).unwrap(),
                expected,
                "{listen} {public}"
            );
        }
    }
}
