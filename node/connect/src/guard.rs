//! Rejects the requests with which a web page, or any client, could misuse the lent credential (C-LOC-3). Pure.

use http::header::{HOST, ORIGIN};
use http::request;
use http::uri::Authority;
use percent_encoding::percent_decode_str;
use std::net::IpAddr;

pub(crate) struct Guard {
    /// The allowed names besides `localhost`. Any other might be a website's own, pointed at this machine (DNS rebinding).
    pub(crate) hosts: Vec<String>,
    /// The listener is beyond loopback, so clients may know it by any IP address.
    pub(crate) allows_any_address: bool,
}

impl Guard {
    /// Returns the request's own origin, or the reason for a rejection.
    pub(crate) fn check(&self, request: &request::Parts) -> Result<String, &'static str> {
        let values = |name| {
            request
                .headers
                .get_all(name)
                .iter()
                .map(|value| value.to_str().unwrap_or_default())
        };
        let mut hosts = request
            .uri
            .authority()
            .map(Authority::as_str)
            .into_iter()
            .chain(values(HOST.as_str()));
        let host = hosts.next().unwrap_or("localhost");
        if !self.is_own(host) || hosts.any(|other| other != host) {
            return Err("the request is for another host: call localhost, or use --allow-host");
        }
        let origin = format!("http://{host}");
        if values(ORIGIN.as_str()).any(|other| !other.eq_ignore_ascii_case(&origin))
            || values("sec-fetch-site").any(|site| !matches!(site, "same-origin" | "none"))
        {
            return Err("the request comes from another site's web page");
        }
        // A proxy in front of the nodes may normalize the path.
        let path = percent_decode_str(request.uri.path()).decode_utf8_lossy();
        if path
            .split(['/', '\\', ';'])
            .any(|segment| segment.eq_ignore_ascii_case(".pontoon"))
        {
            return Err("the paths under /.pontoon/ are not forwarded");
        }
        Ok(origin)
    }

    fn is_own(&self, authority: &str) -> bool {
        let Some(authority) = authority
            .parse::<Authority>()
            .ok()
            .filter(|_| !authority.contains('@'))
        else {
            return false;
        };
        let host = authority.host();
        match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) if address.is_loopback() || self.allows_any_address => true,
            _ => {
                host.eq_ignore_ascii_case("localhost")
                    || self
                        .hosts
                        .iter()
                        .any(|name| name.eq_ignore_ascii_case(host))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_loc_3_only_local_programs_and_the_own_pages_pass() {
        let guard = Guard {
            hosts: vec!["spark".to_owned()],
            allows_any_address: false,
        };
        let own = ("host", "localhost:1");
        for (target, headers, is_allowed) in [
            ("/", &[own][..], true),
            ("http://[::1]:1/a", &[], true),
            ("/", &[("host", "Spark:1")], true),
            (
                "/",
                &[
                    own,
                    ("origin", "http://localhost:1"),
                    ("sec-fetch-site", "same-origin"),
                ],
                true,
            ),
            ("/", &[("host", "localhost.evil.example")], false),
            ("/", &[("host", "0.0.0.0:1")], false),
            ("/", &[("host", "evil.example@localhost")], false),
            ("http://localhost:1/", &[("host", "evil.example")], false),
            ("/", &[own, ("origin", "http://localhost:2")], false),
            ("/", &[own, ("origin", "null")], false),
            ("/", &[own, ("sec-fetch-site", "same-site")], false),
            ("/.pontoon/tokens", &[own], false),
            ("//a/../%2Epontoon%2ftokens", &[own], false),
        ] {
            let request = headers
                .iter()
                .fold(http::Request::get(target), |request, (name, value)| {
                    request.header(*name, *value)
                });
            assert_eq!(
                guard
                    .check(&request.body(()).unwrap().into_parts().0)
                    .is_ok(),
                is_allowed,
                "{target} {headers:?}"
            );
        }
    }
}
