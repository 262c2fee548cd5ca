//! Translates between the address that a client called and the host that its worker expects (`--host`, C-FWD-12).
//!
//! Pure. Only URLs that name exactly one of the two are rewritten, so the worker still recognizes foreign origins.

use super::request_head;
use http::header::{FORWARDED, HeaderName, LOCATION, ORIGIN, REFERER};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, Uri, request};

/// The host that the client called and the one that the worker expects, for one call.
pub(crate) struct WorkerHost {
    /// The address that the client called.
    public: Authority,
    /// Whether the client uses TLS.
    tls: bool,
    worker: Authority,
}

impl WorkerHost {
    /// `None` if the request already names the worker's host. Boxed, because every call keeps the result.
    pub(crate) fn new(
        request: &request::Parts,
        tls: bool,
        worker: &Authority,
    ) -> Option<Box<Self>> {
        let public = request_head::authority(request).ok()?;
        (public.as_str() != worker.as_str()).then(|| {
            let worker = worker.clone();
            Box::new(Self {
                public,
                tls,
                worker,
            })
        })
    }

    /// Rewrites the authority, `origin` and `referer`, and the forwarded scheme and host to agree with a rewritten `origin`.
    pub(crate) fn rewrite_request(&self, request: &mut Request<()>) {
        let mut uri = request.uri().clone().into_parts();
        uri.authority = Some(self.worker.clone());
        if let Ok(uri) = Uri::from_parts(uri) {
            *request.uri_mut() = uri;
        }
        let origin = request.headers().get(ORIGIN).cloned();
        for name in [ORIGIN, REFERER] {
            rewrite(request.headers_mut(), name, |url| {
                // A cleartext page is cross-origin to a TLS address. The reverse occurs behind a load balancer that
                // terminates TLS.
                let is_own = url.names(&self.public) && (url.is_https || !self.tls);
                // Servers that expect localhost allow only `http://` origins, as MCP's Python SDK does.
                is_own.then_some(("http", &self.worker))
            });
        }
        if request.headers().get(ORIGIN) != origin.as_ref() {
            self.rewrite_forwarded(request.headers_mut());
        }
    }

    /// Servers such as marimo compare `origin` with the address that these headers describe (C-FWD-9). Only Pontoon sets them.
    fn rewrite_forwarded(&self, headers: &mut HeaderMap) {
        let worker = self.worker.as_str();
        let client = headers.get(FORWARDED).and_then(|value| value.to_str().ok());
        let client = client.and_then(|value| value.split(';').next());
        let all = format!(
            "{};proto=http;host=\"{worker}\"",
            client.unwrap_or_default()
        );
        for (name, text) in [
            ("x-forwarded-proto", "http"),
            ("x-forwarded-host", worker),
            ("forwarded", &all),
        ] {
            if let (Some(value), Ok(text)) = (headers.get_mut(name), HeaderValue::from_str(text)) {
                *value = text;
            }
        }
    }

    /// Rewrites `location`.
    pub(crate) fn rewrite_response(&self, headers: &mut HeaderMap) {
        rewrite(headers, LOCATION, |url| {
            let scheme = if self.tls || url.is_https {
                "https"
            } else {
                "http"
            };
            url.names(&self.worker).then_some((scheme, &self.public))
        });
    }
}

/// Replaces the scheme and the authority of the URLs in a header, if `target` returns new ones.
fn rewrite<'a>(
    headers: &mut HeaderMap,
    name: HeaderName,
    target: impl Fn(&Url<'_>) -> Option<(&'static str, &'a Authority)>,
) {
    let http::header::Entry::Occupied(mut entry) = headers.entry(name) else {
        return;
    };
    for value in entry.iter_mut() {
        let rewritten = Url::parse(value.as_bytes()).and_then(|url| {
            let (scheme, authority) = target(&url)?;
            let parts = [
                scheme.as_bytes(),
                b"://",
                authority.as_str().as_bytes(),
                url.rest,
            ];
            HeaderValue::from_bytes(&parts.concat()).ok()
        });
        if let Some(rewritten) = rewritten {
            *value = rewritten;
        }
    }
}

/// A URL that begins with `http://`, `https://` or `//`. [`Uri`] would drop its fragment.
struct Url<'a> {
    is_https: bool,
    authority: &'a [u8],
    /// The path, query and fragment.
    rest: &'a [u8],
}

impl<'a> Url<'a> {
    fn parse(text: &'a [u8]) -> Option<Self> {
        let (scheme, rest) = text.split_at(text.iter().position(|&byte| byte == b'/')?);
        let rest = rest.strip_prefix(b"//")?;
        let is_https = scheme.eq_ignore_ascii_case(b"https:");
        if !is_https && !scheme.is_empty() && !scheme.eq_ignore_ascii_case(b"http:") {
            return None;
        }
        let end = rest.iter().position(|byte| b"/?#".contains(byte));
        let (authority, rest) = rest.split_at(end.unwrap_or(rest.len()));
        Some(Self {
            is_https,
            authority,
            rest,
        })
    }

    /// Whether it has this host and port. Either may omit the default port of the URL's scheme.
    fn names(&self, other: &Authority) -> bool {
        let port: &[u8] = if self.is_https { b":443" } else { b":80" };
        let [own, other] = [self.authority, other.as_str().as_bytes()]
            .map(|authority| authority.strip_suffix(port).unwrap_or(authority));
        own.eq_ignore_ascii_case(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(public: &'static str, tls: bool) -> WorkerHost {
        WorkerHost {
            public: Authority::from_static(public),
            tls,
            worker: Authority::from_static("localhost:8000"),
        }
    }

    #[test]
    fn c_fwd_12_only_the_own_origin_is_rewritten() {
        const LOCAL: Option<&str> = Some("http://localhost:8000");
        for (public, tls, sent, expected) in [
            ("app.example:81", false, "http://app.example:81", LOCAL),
            ("app.example", true, "https://APP.example", LOCAL),
            ("app.example:443", true, "https://app.example", LOCAL),
            ("app.example", false, "https://app.example", LOCAL),
            ("[::1]:81", false, "http://[::1]:81", LOCAL),
            (
                "app.example",
                true,
                "https://app.example/a?b",
                Some("http://localhost:8000/a?b"),
            ),
            ("app.example", true, "http://app.example", None),
            ("app.example", true, "https://app.example:8443", None),
            ("app.example:81", false, "http://app.example", None),
            (
                "app.example",
                true,
                "https://app.example.other.example",
                None,
            ),
            (
                "app.example",
                true,
                "https://app.example@other.example",
                None,
            ),
            (
                "app.example",
                true,
                "https://other.example/https://app.example",
                None,
            ),
            ("app.example", false, "ftp://app.example", None),
            ("app.example", true, "null", None),
        ] {
            for name in [ORIGIN, REFERER] {
                let request = Request::get(format!("http://{public}/path")).header(&name, sent);
                let mut request = request.body(()).unwrap();
                host(public, tls).rewrite_request(&mut request);
                assert_eq!(request.uri(), "http://localhost:8000/path");
                assert_eq!(request.headers()[&name], expected.unwrap_or(sent), "{sent}");
            }
        }
    }

    #[test]
    fn c_fwd_12_only_a_location_at_the_workers_host_is_rewritten() {
        for (tls, sent, expected) in [
            (
                false,
                "http://localhost:8000/a?b#c",
                Some("http://app.example/a?b#c"),
            ),
            (true, "http://localhost:8000", Some("https://app.example")),
            (
                true,
                "HTTPS://LOCALHOST:8000?a",
                Some("https://app.example?a"),
            ),
            (true, "//localhost:8000/a", Some("https://app.example/a")),
            (
                false,
                "https://localhost:8000/",
                Some("https://app.example/"),
            ),
            (true, "/a//localhost:8000", None),
            (true, "a", None),
            (true, "http://localhost:80001/", None),
            (true, "http://localhost/callback", None),
            (
                true,
                "https://login.example/?next=http://localhost:8000/",
                None,
            ),
        ] {
            let mut headers = HeaderMap::from_iter([(LOCATION, HeaderValue::from_static(sent))]);
            host("app.example", tls).rewrite_response(&mut headers);
            assert_eq!(headers[LOCATION], expected.unwrap_or(sent), "{sent}");
        }
    }

    #[test]
    fn c_fwd_9b_forwarding_headers_change_only_with_the_origin() {
        let names = ["x-forwarded-proto", "x-forwarded-host", "forwarded"];
        let public = [
            "https",
            "app.example",
            "for=192.0.2.7;proto=https;host=\"app.example\"",
        ];
        let local = [
            "http",
            "localhost:8000",
            "for=192.0.2.7;proto=http;host=\"localhost:8000\"",
        ];
        for (origin, expected) in [
            ("https://app.example", local),
            ("https://other.example", public),
        ] {
            let mut request = Request::get("http://app.example/").header(ORIGIN, origin);
            for (name, value) in names.into_iter().zip(public) {
                request = request.header(name, value);
            }
            let mut request = request.body(()).unwrap();
            host("app.example", true).rewrite_request(&mut request);
            for (name, value) in names.into_iter().zip(expected) {
                assert_eq!(request.headers()[name], value, "{origin}");
            }
        }
    }
}
