//! Rewrites a client's headers for the node and back, and renders errors in the client's protocol. Pure.

use crate::body::{self, AnyBody};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version, request};
use hyper::ext::Protocol;
use percent_encoding::{CONTROLS, percent_encode};
use pontoon_proto::cookies;
use pontoon_proto::fault::{Code, Fault};
use pontoon_proto::head::{
    ABSORB, Dialect, FUNCTION_ID, REQUEST_ID, SESSION_NAME, SESSION_OPTIONAL, VERSION_ID, WINDOW,
};
use pontoon_proto::protocols::Protocols;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

/// The client's headers that would select another function or session, or that apply only to its own connection.
const REMOVED: [&str; 15] = [
    FUNCTION_ID,
    VERSION_ID,
    REQUEST_ID,
    SESSION_NAME,
    SESSION_OPTIONAL,
    ABSORB,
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

/// Removes the headers that the node must not get. An HTTP/1.1 WebSocket becomes an extended CONNECT (RFC 8441), and the result is
/// its `sec-websocket-accept`.
pub(crate) fn request(request: &mut request::Parts) -> Option<HeaderValue> {
    let headers = &mut request.headers;
    let is_websocket = request.version == Version::HTTP_11
        && request.method == Method::GET
        && headers
            .get(header::UPGRADE)
            .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let key = is_websocket
        .then(|| headers.remove(header::SEC_WEBSOCKET_KEY))
        .flatten();
    let options = headers
        .get_all(header::CONNECTION)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let hop_by_hop =
        Vec::from_iter(options.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok()));
    for name in REMOVED.into_iter().chain(
        hop_by_hop
            .iter()
            .map(HeaderName::as_str)
            .filter(|name| *name != "te"),
    ) {
        headers.remove(name);
    }
    cookies::drop_ours(headers);
    let offered = Protocols::read(headers).forwarded(false);
    match HeaderValue::try_from(offered)
        .ok()
        .filter(|value| !value.is_empty())
    {
        Some(value) => headers.insert(header::SEC_WEBSOCKET_PROTOCOL, value),
        None => headers.remove(header::SEC_WEBSOCKET_PROTOCOL),
    };
    let hash = digest(
        &SHA1_FOR_LEGACY_USE_ONLY,
        &[key?.as_bytes(), b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"].concat(),
    );
    headers.remove(header::CONTENT_LENGTH);
    request.method = Method::CONNECT;
    request
        .extensions
        .insert(Protocol::from_static("websocket"));
    HeaderValue::try_from(BASE64_STANDARD.encode(hash)).ok()
}

/// Turns the success of an extended CONNECT into that of an HTTP/1.1 WebSocket.
pub(crate) fn switch_protocols(response: &mut Response<AnyBody>, accept: HeaderValue) {
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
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

/// Renders an error as a node would. `request` has the headers of the call.
pub(crate) fn error(request: &HeaderMap, status: StatusCode, message: &[u8]) -> Response<AnyBody> {
    if Dialect::of(request) == Dialect::Plain {
        let mut response = Response::new(body::whole(message.to_vec()));
        *response.status_mut() = status;
        let kind = if message.starts_with(b"{") {
            "application/json"
        } else {
            "text/plain"
        };
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        return response;
    }
    let mut rows = Fault::ALL.into_iter().map(Fault::row);
    let code = rows
        .find(|row| row.http_status == status.as_u16())
        .map_or(Code::Unavailable, |row| row.code);
    let message = percent_encode(message, &const { CONTROLS.add(b'%') }).to_string();
    let mut response = Response::new(body::whole(""));
    let headers = response.headers_mut();
    headers.extend(
        request
            .get(header::CONTENT_TYPE)
            .map(|kind| (header::CONTENT_TYPE, kind.clone())),
    );
    headers.insert("grpc-status", (code as u16).into());
    headers.extend(
        HeaderValue::try_from(message)
            .ok()
            .map(|value| (HeaderName::from_static("grpc-message"), value)),
    );
    response
}
