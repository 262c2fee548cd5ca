//! Rejects the requests with which a web page, or any client, could misuse the lent credential (C-LOC-3). Pure.

use crate::body::{self, AnyBody};
use crate::failure::Failure;
use http::header::{HOST, ORIGIN, REFERER};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, request};
use percent_encoding::percent_decode_str;
use std::net::IpAddr;

/// The origin schemes of desktop applications. No website can have one.
const APPLICATION_SCHEMES: [&str; 4] = ["app", "tauri", "vscode-webview", "vscode-file"];

/// The headers of the page for a [`Rejection::Navigation`]. The other site can neither frame it nor keep a handle on its window.
const PAGE_HEADERS: [(&str, &str); 5] = [
    ("content-type", "text/html; charset=utf-8"),
    ("cache-control", "no-store"),
    (
        "content-security-policy",
        "default-src 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("x-frame-options", "DENY"),
];

/// The reason why a request is not forwarded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    Forbidden(&'static str),
    /// Another site has sent the browser to this URL. Only the user's own click may request it.
    Navigation(String),
}

impl Rejection {
    /// `request` has the headers of the request.
    pub(crate) fn render(self, request: &HeaderMap) -> Response<AnyBody> {
        let url = match self {
            Self::Forbidden(reason) => {
                return Failure::new(StatusCode::FORBIDDEN, format!("pontoon connect: {reason}"))
                    .render(request);
            }
            Self::Navigation(url) => escape(&url),
        };
        let page = format!(
            "<!doctype html>\n<title>pontoon connect</title>\n\
 <p>Another site has sent you here. If you trust this address, open it with your credential:\n\
 <p><a href=\"{url}\">{url}</a>\n"
        );
        let mut response = Response::new(body::whole(page));
        for (name, value) in PAGE_HEADERS {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

/// Escapes text for HTML, also within double quotes.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

fn is_application(origin: &str) -> bool {
    origin
        .split_once("://")
        .is_some_and(|(scheme, _)| APPLICATION_SCHEMES.contains(&scheme))
}

fn is_loopback(authority: &str) -> bool {
    authority.parse::<Authority>().is_ok_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost")
            || host
                .parse::<IpAddr>()
                .is_ok_and(|address| address.is_loopback())
    })
}

pub(crate) struct Guard {
    /// The allowed names besides `localhost`. Any other might be a website's own, pointed at this machine (DNS rebinding).
    pub(crate) hosts: Vec<String>,
    /// The listener is beyond loopback, so clients may know it by any IP address.
    pub(crate) allows_any_address: bool,
}

impl Guard {
    /// Returns the request's own origin.
    pub(crate) fn check(&self, request: &request::Parts) -> Result<String, Rejection> {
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
            return Err(Rejection::Forbidden(
                "the request is for another host: call localhost, or use --allow-host",
            ));
        }
        // A proxy in front of the nodes may normalize the path.
        let path = percent_decode_str(request.uri.path()).decode_utf8_lossy();
        if path
            .split(['/', '\\', ';'])
            .any(|segment| segment.eq_ignore_ascii_case(".pontoon"))
        {
            return Err(Rejection::Forbidden(
                "the paths under /.pontoon/ are not forwarded",
            ));
        }

        let origin = format!("http://{host}");
        let is_application =
            request.headers.contains_key(ORIGIN) && values(ORIGIN.as_str()).all(is_application);
        let is_own = values(ORIGIN.as_str()).all(|other| other.eq_ignore_ascii_case(&origin))
            && values("sec-fetch-site").all(|site| matches!(site, "same-origin" | "none"))
            // Browsers send `sec-fetch-site` only to loopback and over TLS.
            && (is_loopback(host) || values(REFERER.as_str()).all(|page| page.strip_prefix(&origin).is_some_and(|path| path.starts_with('/'))));
        if is_own || is_application {
            return Ok(origin);
        }
        if request.method == Method::GET
            && values("sec-fetch-mode").eq(["navigate"])
            && values("sec-fetch-dest").all(|dest| dest == "document")
        {
            let target = request
                .uri
                .path_and_query()
                .map_or("/", |target| target.as_str());
            return Err(Rejection::Navigation(origin + target));
        }
        Err(Rejection::Forbidden(
            "the request comes from another site's web page",
        ))
    }

    fn is_own(&self, authority: &str) -> bool {
        let Some(parsed) = authority
            .parse::<Authority>()
            .ok()
            .filter(|_| !authority.contains('@'))
        else {
            return false;
        };
        let host = parsed.host();
        is_loopback(authority)
            || self.allows_any_address && host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || self
                .hosts
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves C-LOC-3c, C-LOC-3d and C-LOC-3e.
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
                &[("host", "spark:1"), ("referer", "http://spark:1/lab")],
                true,
            ),
            (
                "/",
                &[("host", "spark:1"), ("referer", "http://spark:10/")],
                false,
            ),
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
            (
                "/",
                &[
                    own,
                    ("origin", "app://notes"),
                    ("sec-fetch-site", "cross-site"),
                ],
                true,
            ),
            ("/", &[own, ("origin", "vscode-file://vscode-app")], true),
            ("/", &[own, ("origin", "https://app://x")], false),
            (
                "/",
                &[
                    own,
                    ("origin", "tauri://localhost"),
                    ("origin", "https://evil.example"),
                ],
                false,
            ),
            ("/.pontoon/tokens", &[own, ("origin", "app://notes")], false),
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

    /// Proves C-LOC-3f.
    #[test]
    fn c_loc_3_navigation_from_another_site_gets_only_an_escaped_link() {
        use futures::FutureExt as _;
        use http_body_util::BodyExt as _;

        let guard = Guard {
            hosts: Vec::new(),
            allows_any_address: false,
        };
        let check = |method, dest| {
            let request = http::Request::builder()
                .method(method)
                .uri("//evil.example/\"?a&b")
                .header("host", "localhost:1")
                .header("sec-fetch-site", "cross-site")
                .header("sec-fetch-mode", "navigate")
                .header("sec-fetch-dest", dest);
            guard
                .check(&request.body(()).unwrap().into_parts().0)
                .unwrap_err()
                .render(&HeaderMap::new())
        };
        assert_eq!(
            [
                check("POST", "document").status(),
                check("GET", "iframe").status()
            ],
            [403, 403]
        );
        let page = check("GET", "document");
        assert_eq!(
            (
                page.status().as_u16(),
                page.headers()["x-frame-options"].as_bytes()
            ),
            (200, &b"DENY"[..])
        );
        let text = page
            .into_body()
            .collect()
            .now_or_never()
            .unwrap()
            .unwrap()
            .to_bytes();
        let text = String::from_utf8_lossy(&text);
        assert!(
            text.contains(r#"href="http://localhost:1//evil.example/&quot;?a&amp;b""#),
            "{text}"
        );
    }
}
