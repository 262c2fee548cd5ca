//! Classifies the requests of browsers by `Origin` and the Fetch Metadata headers, which pages can't set: page navigation,
//! embedded resource or cross-origin request. Decides whether a sign-in cookie may authenticate one. Pure.

use crate::call::rewrite::request_head;
use http::header::{ACCEPT, ORIGIN};
use http::{Method, request};

const SITE: &str = "sec-fetch-site";
const MODE: &str = "sec-fetch-mode";
const DESTINATION: &str = "sec-fetch-dest";

fn header<'a>(request: &'a request::Parts, name: &str) -> Option<&'a [u8]> {
    request.headers.get(name).map(http::HeaderValue::as_bytes)
}

/// Whether a browser has sent the request.
pub(crate) fn is_browser(request: &request::Parts) -> bool {
    request.headers.contains_key(ORIGIN) || request.headers.contains_key(SITE)
}

/// Whether a browser loads a page. It sends Fetch Metadata only to secure origins, so `accept` decides elsewhere.
pub(crate) fn is_navigation(request: &request::Parts) -> bool {
    request.method == Method::GET
        && match header(request, MODE) {
            Some(mode) => mode == b"navigate",
            None => header(request, ACCEPT.as_str())
                .is_some_and(|accept| accept.starts_with(b"text/html")),
        }
}

/// Whether a browser sends the request for a part of a page, such as an image or a frame.
pub(crate) fn is_embedded(request: &request::Parts) -> bool {
    header(request, DESTINATION).is_some_and(|destination| destination != b"document")
}

/// Whether a link's cookie may authenticate the request (C-LNK-3). `SameSite` is not enough: all functions are one site.
pub(crate) fn may_use_cookie(request: &request::Parts, tls: bool) -> bool {
    if let Some(origin) = request.headers.get(ORIGIN) {
        // Chromium hides the origin of a form under `Referrer-Policy: no-referrer`. A sandboxed page is `cross-site`.
        let is_hidden = origin == "null" && header(request, SITE) == Some(b"same-origin");
        let is_own = |origin| is_own_origin(request, origin, tls);
        return is_hidden || origin.to_str().is_ok_and(is_own);
    }
    matches!(header(request, SITE), Some(b"same-origin" | b"none"))
        || request.method == Method::GET
            && header(request, MODE) == Some(b"navigate")
            && header(request, DESTINATION) == Some(b"document")
}

fn is_own_origin(request: &request::Parts, origin: &str, tls: bool) -> bool {
    let (host, default_port) = match origin.split_once("://") {
        // Also without TLS, which an unlisted load balancer may have terminated.
        Some(("https", host)) => (host, ":443"),
        Some(("http", host)) if !tls => (host, ":80"),
        _ => return false,
    };
    request_head::authority(request).is_ok_and(|own| {
        own.as_str()
            .strip_suffix(default_port)
            .unwrap_or(own.as_str())
            .eq_ignore_ascii_case(host)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_lnk_3_cookie_needs_own_origin_or_top_level_navigation() {
        let navigation = |destination| {
            [
                (SITE, "same-site"),
                (MODE, "navigate"),
                (DESTINATION, destination),
            ]
        };
        type Headers<'a> = &'a [(&'a str, &'a str)];
        let cases: [(&str, Headers<'_>, bool); 18] = [
            ("POST", &[("origin", "https://a.fn.test")], true),
            ("GET", &[(SITE, "same-origin")], true),
            ("GET", &[(SITE, "none")], true),
            ("GET", &navigation("document"), true),
            ("POST", &navigation("document"), false),
            ("GET", &navigation("iframe"), false),
            (
                "GET",
                &[
                    (SITE, "same-site"),
                    (MODE, "no-cors"),
                    (DESTINATION, "image"),
                ],
                false,
            ),
            ("GET", &[], false),
            ("GET", &[("accept", "text/html")], false),
            ("GET", &[("origin", "https://b.fn.test")], false),
            (
                "GET",
                &[("origin", "https://b.fn.test"), (SITE, "same-origin")],
                false,
            ),
            ("GET", &[("origin", "https://a.fn.test:8443")], false),
            ("GET", &[("origin", "https://a.fn.test.example")], false),
            ("GET", &[("origin", "http://a.fn.test")], false),
            ("POST", &[("origin", "null")], false),
            ("POST", &[("origin", "null"), (SITE, "same-origin")], true),
            ("POST", &[("origin", "null"), (SITE, "same-site")], false),
            ("POST", &[("origin", "")], false),
        ];
        for (method, headers, expected) in cases {
            for host in ["a.fn.test", "A.fn.test:443"] {
                let request = http::Request::builder().method(method).header("host", host);
                let request = headers.iter().fold(request, |request, (name, value)| {
                    request.header(*name, *value)
                });
                let (parts, ()) = request.body(()).unwrap().into_parts();
                assert_eq!(
                    may_use_cookie(&parts, true),
                    expected,
                    "{method} {headers:?}"
                );
            }
        }
    }
}
