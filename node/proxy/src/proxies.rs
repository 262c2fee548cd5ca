//! Lists of trusted proxies: the load balancers that may report a client's address (C-LSN-5).

use pontoon_net::cidr::{self, CidrError, IpNet};
use std::net::IpAddr;
use std::str::FromStr;

/// A range of addresses, `10.0.0.0/8`, or one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range(IpNet);

/// The address ranges of trusted proxies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proxies(Vec<Range>);

impl Proxies {
    /// Trusts exactly these ranges.
    pub fn new(ranges: Vec<Range>) -> Self {
        Self(ranges)
    }

    /// Whether `peer` is a trusted proxy.
    pub fn include(&self, peer: IpAddr) -> bool {
        // An IPv4 address has two forms (RFC 4291 2.5.5.2), and a listener on `[::]` reports the mapped one.
        let peer = peer.to_canonical();
        let mapped = match peer {
            IpAddr::V4(four) => four.to_ipv6_mapped().into(),
            six => six,
        };
        let mut ranges = self.0.iter();
        ranges.any(|Range(range)| range.contains(&peer) || range.contains(&mapped))
    }
}

impl FromStr for Range {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match cidr::parse(text) {
            Ok(range) if range == range.trunc() => Ok(Self(range)),
            Ok(_) => Err("has bits set beyond its prefix; write the first address of the range"),
            Err(CidrError::Address) => Err("is neither an address nor a range like 10.0.0.0/8"),
            Err(_) => Err("has a prefix length that is too long or not a number"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn included(ranges: &[&str], peer: &str) -> bool {
        let ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
        Proxies::new(ranges).include(peer.parse().unwrap())
    }

    #[test]
    fn c_lsn_5_only_listed_addresses_may_send_a_header() {
        for (range, inside, outside) in [
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.0"),
            ("10.0.0.0/8", "::ffff:10.0.0.1", "::ffff:11.0.0.1"),
            ("192.0.2.7", "192.0.2.7", "192.0.2.8"),
            ("192.0.2.6/31", "192.0.2.7", "192.0.2.8"),
            ("0.0.0.0/0", "255.1.2.3", "::1"),
            ("2001:db8::/32", "2001:db8:ffff::1", "2001:db9::"),
            ("::/0", "2001:db9::", "2001:db9::"),
            ("::1", "::1", "::2"),
        ] {
            assert!(included(&[range], inside), "{range} {inside}");
            let wanted = range == "::/0";
            assert_eq!(included(&[range], outside), wanted, "{range} {outside}");
        }
        assert!(!included(&[], "127.0.0.1"));
        assert!(included(&["10.0.0.0/8", "::1"], "::1"));
    }

    #[test]
    fn c_lsn_5_invalid_ranges_report_the_reason() {
        for (text, why) in [
            ("10.0.0.1/8", "beyond its prefix"),
            ("10.0.0.0/33", "too long"),
            ("10.0.0.0/", "not a number"),
            ("10.0.0/8", "neither an address"),
            ("balancer.example", "neither an address"),
            ("2001:db8::/129", "too long"),
        ] {
            let error = text.parse::<Range>().unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
