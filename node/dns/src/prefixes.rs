//! Maps a client's IP address to a region by longest prefix match, for the DNS server.
//!
//! A lookup also returns the ECS scope: the addresses for which the response may be cached (RFC 7871 7.2.1). With
//! entries for 10.0.0.0/8 and 10.1.0.0/16, a response for 10.2.0.0/16 must not have scope /8, or a cache would serve it
//! to 10.1.0.1 too. So the scope is the widest block around the client that contains no other entry.

use pontoon_net::cidr::{self, CidrError};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// Maximum number of entries. Each lookup scans all of them: 4,096 take about 10 us.
pub const PREFIXES_MAX: usize = 4_096;

/// An IPv4 or IPv6 prefix. The bits are left-aligned, so that both families are compared in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix {
    is_ipv6: bool,
    bits: u128,
    length: u8,
}

impl Prefix {
    /// The first `length` bits of an address. `length` is capped at the address's length.
    pub fn of(address: IpAddr, length: u8) -> Self {
        let (is_ipv6, bits, most) = match address.to_canonical() {
            IpAddr::V4(four) => (false, u128::from(four.to_bits()) << 96, 32),
            IpAddr::V6(is_ipv6) => (true, is_ipv6.to_bits(), 128),
        };
        let length = length.min(most);
        Self {
            is_ipv6,
            bits: bits & mask(length),
            length,
        }
    }

    /// Its first address.
    pub fn address(self) -> IpAddr {
        if self.is_ipv6 {
            Ipv6Addr::from_bits(self.bits).into()
        } else {
            Ipv4Addr::from_bits((self.bits >> 96) as u32).into()
        }
    }

    /// The length of the common prefix. `None` if the families differ.
    fn common(self, other: Self) -> Option<u8> {
        let same = (self.bits ^ other.bits).leading_zeros() as u8;
        (self.is_ipv6 == other.is_ipv6).then(|| same.min(self.length).min(other.length))
    }

    /// Whether the two begin at the same address.
    pub fn same_bits(self, other: Self) -> bool {
        self.bits == other.bits
    }

    /// Whether this prefix contains `other`.
    fn holds(self, other: Self) -> bool {
        self.common(other) == Some(self.length)
    }
}

fn mask(length: u8) -> u128 {
    u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0)
}

impl FromStr for Prefix {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let too_long = "has a prefix length that exceeds the address length";
        let (address, length) = match cidr::parse(text) {
            Ok(range) if text.contains('/') => (range.addr(), range.prefix_len()),
            Err(CidrError::TooLong) => return Err(too_long),
            _ => return Err("is not a prefix like 10.1.0.0/16 or 2001:db8::/32"),
        };
        // An IPv4-mapped address counts as IPv4.
        let prefix = Self::of(address, length);
        if prefix.length != length {
            return Err(too_long);
        }
        if !prefix.same_bits(Self::of(address, u8::MAX)) {
            return Err("has host bits set: use the network address");
        }
        Ok(prefix)
    }
}

/// The result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found<'a> {
    /// The region's name. `None` if no entry matches.
    pub region: Option<&'a str>,
    /// The number of bits of the client's address for which the result is valid.
    pub scope: u8,
}

/// A table of prefixes and their regions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefixes(Vec<(Prefix, String)>);

impl Prefixes {
    /// Creates the table from prefixes and region names.
    pub fn new(mut entries: Vec<(Prefix, String)>) -> Self {
        entries.sort();
        Self(entries)
    }

    /// Looks up the region of a client, given a prefix of its address.
    pub fn find(&self, client: Prefix) -> Found<'_> {
        let holding = self.0.iter().filter(|(prefix, _)| prefix.holds(client));
        let best = holding.max_by_key(|(prefix, _)| prefix.length);
        let region = best.map(|(_, region)| region.as_str());
        let length = best.map_or(0, |(prefix, _)| prefix.length);
        let others = self
            .0
            .iter()
            .filter(|(prefix, other)| prefix.length > length && Some(other.as_str()) != region);
        let scope = others.filter_map(|(prefix, _)| {
            let common = prefix.common(client)?;
            if common == client.length {
                // That entry covers part of the client's block, so only a longer prefix is conclusive.
                Some(prefix.length)
            } else {
                Some(common + 1)
            }
        });
        Found {
            region,
            scope: scope.fold(length, u8::max),
        }
    }
}

impl fmt::Display for Prefixes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut entries = self.0.iter();
        entries.try_for_each(|(prefix, region)| {
            writeln!(f, "{}/{} {region}", prefix.address(), prefix.length)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn table(entries: &[(&str, &str)]) -> Prefixes {
        let entries = entries.iter();
        Prefixes::new(
            entries
                .map(|(prefix, region)| (prefix.parse().unwrap(), (*region).to_owned()))
                .collect(),
        )
    }

    #[test]
    fn longest_prefix_wins_and_scope_excludes_other_entries() {
        let table = table(&[
            ("10.0.0.0/8", "eu"),
            ("10.1.0.0/16", "us"),
            ("10.1.2.0/24", "us"),
            ("2001:db8::/32", "ap"),
            ("2001:db8:8000::/33", "eu"),
        ]);
        for (client, region, scope) in [
            ("10.1.0.0/24", Some("us"), 16),
            // A nested entry with the same region doesn't narrow the scope for the rest of the /16.
            ("10.1.2.0/24", Some("us"), 24),
            ("10.1.9.0/24", Some("us"), 16),
            // 10.0.0.0/16 and 10.1.0.0/16 differ in the sixteenth bit.
            ("10.0.3.0/24", Some("eu"), 16),
            ("10.2.0.0/16", Some("eu"), 15),
            ("10.128.0.0/16", Some("eu"), 9),
            // Too short: some of it is in other entries.
            ("10.0.0.0/12", Some("eu"), 24),
            ("0.0.0.0/0", None, 24),
            ("11.0.0.0/24", None, 8),
            ("192.0.2.0/24", None, 1),
            ("2001:db8::/56", Some("ap"), 33),
            ("2001:db8:8000::/56", Some("eu"), 33),
            ("2001:db9::/32", None, 32),
            ("::/0", None, 33),
        ] {
            let found = table.find(client.parse().unwrap());
            assert_eq!(found, Found { region, scope }, "{client}");
        }
        let mapped = Prefix::of("::ffff:10.1.2.3".parse().unwrap(), 128);
        assert_eq!(table.find(mapped).region, Some("us"), "a listener on [::]");
        let none = Prefixes::default();
        let empty = none.find("10.0.0.0/24".parse().unwrap());
        assert_eq!((empty.region, empty.scope), (None, 0));
    }

    #[test]
    fn invalid_prefixes_are_explained() {
        for (text, why) in [
            ("10.1.0.0", "not a prefix"),
            ("eu.example/16", "not a prefix"),
            ("10.1.0.0/-1", "not a prefix"),
            ("10.1.0.0/33", "exceeds"),
            ("2001:db8::/129", "exceeds"),
            ("10.1.0.1/16", "host bits set"),
        ] {
            let error = text.parse::<Prefix>().unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    proptest! {
        /// Every address within the scope maps to the same region.
        #[test]
        fn an_answer_is_right_for_all_of_its_scope(
            entries in proptest::collection::vec((any::<u32>(), 0u8..=32, 0u8..3), 0..12),
            client in any::<u32>(),
            length in 0u8..=32,
            other in any::<u32>(),
        ) {
            let four = |bits: u32, length| Prefix::of(IpAddr::V4(bits.into()), length);
            let entries = entries.iter().map(|(bits, length, region)| {
                // Few distinct bits, so that entries lie inside each other.
                (four(bits & 0xC300_0000, *length), format!("r{region}"))
            });
            let mut entries: Vec<(Prefix, String)> = entries.collect();
            // A configuration has each prefix once.
            entries.sort();
            entries.dedup_by_key(|(prefix, _)| *prefix);
            let table = Prefixes::new(entries);
            let client = client & 0xC3FF_0000;
            let found = table.find(four(client, length));
            if found.scope <= length {
                let inside = mask(found.scope) >> 96;
                let other = (client & inside as u32) | (other & !(inside as u32));
                prop_assert_eq!(table.find(four(other, 32)).region, found.region);
            }
        }
    }
}
