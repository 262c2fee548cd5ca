//! Rewrites a client's headers for the node and back.

use crate::body::{self, AnyBody};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version, request};
use hyper::ext::Protocol;
use pontoon_net::random;
use pontoon_proto::cookies;
use pontoon_proto::head::{
    ABSORB, FUNCTION_ID, KEEPALIVE, REQUEST_ID, SESSION_NAME, SESSION_OPTIONAL, VERSION_ID, WINDOW,
};
use pontoon_proto::protocols::Protocols;

/// The client's headers that would select another function or session, or that apply only to its own connection.
const REMOVED: [&str; 16] = [
    FUNCTION_ID,
    VERSION_ID,
    REQUEST_ID,
    SESSION_NAME,
    SESSION_OPTIONAL,
    ABSORB,
    KEEPALIVE,
    WINDOW,
    "host",
    "expect",
    "connection",
    "upgrade",
    "keep-alive",
    "proxy-connection",
    "transfer-encoding",
    "http2-settings",
];

/// The kind of a client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Call,
    /// An HTTP/1.1 request to switch protocols.
    Upgrade,
    /// A WebSocket over HTTP/2 (RFC 8441), which the node gets as an upgrade.
    ExtendedConnect,
}

fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(name).into_iter();
    values
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
}

/// Removes the headers that the node must not get. `None` for a `CONNECT` that is no WebSocket.
pub(crate) fn request(request: &mut request::Parts) -> Option<Kind> {
    let headers = &mut request.headers;
    let hop_by_hop = Vec::from_iter(
        items(headers, header::CONNECTION).filter_map(|name| HeaderName::from_bytes(name).ok()),
    );
    // The node itself would accept `h2c`, after which `connect` could no longer add the credential.
    let offered = Vec::from_iter(
        items(headers, header::UPGRADE).filter(|name| !name.eq_ignore_ascii_case(b"h2c")),
    )
    .join(&b", "[..]);
    let is_upgrade = request.version == Version::HTTP_11
        && hop_by_hop.contains(&header::UPGRADE)
        && !offered.is_empty();
    for name in REMOVED.into_iter().chain(
        hop_by_hop
            .iter()
            .map(HeaderName::as_str)
            .filter(|name| *name != "te"),
    ) {
        headers.remove(name);
    }
    cookies::drop_ours(headers);
    let protocols = Protocols::read(headers).forwarded(false);
    match HeaderValue::try_from(protocols)
        .ok()
        .filter(|value| !value.is_empty())
    {
        Some(value) => headers.insert(header::SEC_WEBSOCKET_PROTOCOL, value),
        None => headers.remove(header::SEC_WEBSOCKET_PROTOCOL),
    };

    let (kind, protocol) = if request.method == Method::CONNECT {
        request
            .extensions
            .remove::<Protocol>()
            .filter(|protocol| protocol.as_str() == "websocket")?;
        request.method = Method::GET;
        headers.insert(
            header::SEC_WEBSOCKET_KEY,
            BASE64_STANDARD
                .encode(random::bytes::<16>())
                .try_into()
                .ok()?,
        );
        headers
            .entry(header::SEC_WEBSOCKET_VERSION)
            .or_insert(13.into());
        join_cookies(headers);
        (Kind::ExtendedConnect, HeaderValue::from_static("websocket"))
    } else if is_upgrade {
        (Kind::Upgrade, offered.try_into().ok()?)
    } else {
        return Some(Kind::Call);
    };
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocol);
    Some(kind)
}

/// HTTP/1.1 has only one `cookie` line (RFC 9113 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let all = Vec::from_iter(
        headers
            .get_all(header::COOKIE)
            .iter()
            .map(HeaderValue::as_bytes),
    )
    .join(&b"; "[..]);
    if let Some(all) = HeaderValue::try_from(all)
        .ok()
        .filter(|all| !all.is_empty())
    {
        headers.insert(header::COOKIE, all);
    }
}

/// Turns the response to an upgrade into that to an extended CONNECT, for which any success means a WebSocket.
pub(crate) fn extended_connect_response(response: &mut Response<AnyBody>) {
    for name in [
        header::CONNECTION,
        header::UPGRADE,
        header::SEC_WEBSOCKET_ACCEPT,
    ] {
        response.headers_mut().remove(name);
    }
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        *response.status_mut() = StatusCode::OK;
        *response.body_mut() = body::whole("");
    } else if response.status().is_success() {
        *response.status_mut() = StatusCode::BAD_GATEWAY;
    }
}

/// Replaces one origin with another in the headers that have URLs, because servers compare them with their host.
pub(crate) fn origins(headers: &mut HeaderMap, from: &str, to: &str) {
    for name in [header::ORIGIN, header::REFERER, header::LOCATION] {
        let rest = headers
            .get(&name)
            .and_then(|value| value.to_str().ok()?.strip_prefix(from));
        let rest = rest.filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']));
        if let Some(value) = rest.and_then(|rest| HeaderValue::try_from(format!("{to}{rest}")).ok())
        {
            headers.insert(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_loc_3b_session_selectors_are_removed_from_headers_cookies_and_subprotocols() {
        for name in [
            FUNCTION_ID,
            VERSION_ID,
            REQUEST_ID,
            SESSION_NAME,
            WINDOW,
            ABSORB,
        ] {
            let sent = http::Request::get("/")
                .header(name, "1")
                .header("cookie", "a=1; nvcf-request-id=1; b=2")
                .header("sec-websocket-protocol", format!("{name}.1, chat"));
            let mut parts = sent.body(()).unwrap().into_parts().0;
            assert_eq!(request(&mut parts), Some(Kind::Call));
            assert!(!parts.headers.contains_key(name), "{name}");
            assert_eq!(parts.headers["cookie"], "a=1; b=2");
            assert_eq!(parts.headers["sec-websocket-protocol"], "chat");
        }
    }

    #[test]
    fn c_loc_1e_only_the_exact_origin_is_translated() {
        for name in ["origin", "referer", "location"] {
            for (sent, expected) in [
                ("http://localhost:1", "https://node.test"),
                ("http://localhost:1/a?b", "https://node.test/a?b"),
                ("http://localhost:10/", "http://localhost:10/"),
            ] {
                let mut headers = HeaderMap::new();
                headers.insert(name, HeaderValue::from_static(sent));
                origins(&mut headers, "http://localhost:1", "https://node.test");
                assert_eq!(headers[name], expected, "{name}");
            }
        }
    }
}
