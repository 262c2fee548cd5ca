//! Reads the client's address and scheme from the headers of an HTTP load balancer: `forwarded` (RFC 7239), or the older
//! `x-forwarded-*`.
//!
//! Pure. Only the headers of listed balancers are trusted (C-LSN-5).

use super::headers::items;
use crate::call::Origin;
use crate::proxies::Proxies;
use aws_lc_rs::digest::{Context, SHA256};
use http::HeaderMap;
use http::header::{FORWARDED, HeaderName};
use std::net::{IpAddr, SocketAddr};

const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// A hash of the headers that name a proxy's client, from any sender; 0 without any.
pub(crate) fn hash(headers: &HeaderMap) -> u64 {
    let values = headers
        .get_all(FOR)
        .into_iter()
        .chain(headers.get_all(FORWARDED));
    values.fold(0, |hash, value| {
        // A reload passes the result to another build, so the standard library's hash would not do.
        let mut next = Context::new(&SHA256);
        next.update(&u64::to_le_bytes(hash));
        next.update(value.as_bytes());
        next.finish()
            .as_ref()
            .first_chunk()
            .copied()
            .map_or(0, u64::from_le_bytes)
    })
}

/// The origin of a call that this balancer forwarded. Each proxy appends its peer, so the client is the last address that is
/// not a trusted balancer. Earlier entries come from the client and are ignored.
pub(crate) fn origin(headers: &HeaderMap, balancer: Origin, balancers: &Proxies) -> Origin {
    let (hops, proto) = if headers.contains_key(FORWARDED) {
        let all = |name: &'static [u8]| {
            items(headers, &FORWARDED)
                .filter_map(|element| parameter(element, name))
                .collect::<Vec<_>>()
        };
        (all(b"for"), all(b"proto"))
    } else {
        (
            items(headers, &FOR).collect(),
            items(headers, &PROTO).collect(),
        )
    };
    let mut client = balancer;
    for hop in hops.iter().rev() {
        // `unknown` or an obfuscated name: the earlier hops can't be trusted.
        let Some(ip) = address(hop) else {
            break;
        };
        client.peer = SocketAddr::new(ip, 0);
        if !balancers.include(ip) {
            break;
        }
    }
    // The first balancer is the one that the client connects to, and it replaces any value that it receives.
    if let Some(proto) = proto.last() {
        client.tls = proto.eq_ignore_ascii_case(b"https");
    }
    client
}

/// The value of one parameter of a `forwarded` element.
fn parameter<'a>(element: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    element.split(|&byte| byte == b';').find_map(|pair| {
        let at = pair.iter().position(|&byte| byte == b'=')?;
        let is_it = pair[..at].trim_ascii().eq_ignore_ascii_case(name);
        is_it.then(|| pair[at + 1..].trim_ascii())
    })
}

/// Parses an address of either header, with or without quotes, brackets and a port.
fn address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?.trim_matches('"');
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    let with_port = || text.parse().map(|address: SocketAddr| address.ip());
    bare.parse().or_else(|_| with_port()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn c_lsn_5_client_is_the_last_untrusted_address() {
        let balancers = Proxies::new(vec!["10.0.0.0/8".parse().unwrap()]);
        let balancer = Origin {
            peer: "10.0.0.9:443".parse().unwrap(),
            tls: false,
        };
        for (lines, client, tls) in [
            (&[][..], "10.0.0.9", false),
            (
                &[
                    ("x-forwarded-for", "6.6.6.6, 192.0.2.7, 10.0.0.3"),
                    ("x-forwarded-proto", "https"),
                ],
                "192.0.2.7",
                true,
            ),
            (
                &[
                    ("x-forwarded-for", "6.6.6.6"),
                    ("x-forwarded-for", "2001:db8::1"),
                ],
                "2001:db8::1",
                false,
            ),
            (
                &[
                    (
                        "forwarded",
                        "for=6.6.6.6, For=\"[2001:db8::1]:4711\";proto=HTTPS;by=_x",
                    ),
                    ("x-forwarded-for", "7.7.7.7"),
                ],
                "2001:db8::1",
                true,
            ),
            (
                &[("forwarded", "for=6.6.6.6, for=unknown")],
                "10.0.0.9",
                false,
            ),
            (&[("x-forwarded-for", "192.0.2.7:4711")], "192.0.2.7", false),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in lines {
                headers.append(*name, HeaderValue::from_static(value));
            }
            let origin = origin(&headers, balancer, &balancers);
            assert_eq!(origin.peer.ip().to_string(), client, "{lines:?}");
            assert_eq!(origin.tls, tls, "{lines:?}");
        }
    }
}
