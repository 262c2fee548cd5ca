//! Parses HTTP/1.1 requests on a node's worker port, such as a sidecar's CONNECT, and defines the byte-exact rejections
//! (contract K-CON-1, K-CON-2). Also detects HTTP/2 by its preface, and has limits that nodes and sidecars share.
//!
//! Pure. The caller does the I/O, and keeps the bytes that follow the headers.

use crate::id::{RequestId, WorkerId};
use std::time::Duration;

/// Maximum size of the request line and headers, in bytes.
pub const HEAD_MAX: usize = 16 * 1024;

/// Maximum number of headers.
const HEADERS_MAX: usize = 64;

/// The HTTP/2 client connection preface (RFC 9113 3.4).
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The prefix that identifies the preface: HTTP/1.1 has no method `PRI`.
const PREFACE_START: &[u8] = PREFACE.split_at(4).0;

/// The default grace period of a version. It is the longest with which a dead worker's sessions are reported as not
/// found within 10 s (C-RSM-5).
pub const GRACE_DEFAULT: Duration = Duration::from_secs(9);

/// Timeouts grow with the round trip between a sidecar and a node, up to this round trip.
pub const ROUND_TRIP_MAX: Duration = Duration::from_secs(4);

/// How long a sidecar holds a tunnel back for its session's restore, before it has the node ask again.
pub const RESTORE_WAIT: Duration = Duration::from_secs(1);

/// The maximum number of idle links between a sidecar and a node. Each costs about 1 KiB and a descriptor at both ends.
pub const SPARES_MAX: u32 = 64;

/// The length to which text from a peer is truncated, in bytes.
pub const TEXT_MAX: usize = 256;

/// A worker's protocol, as its sidecar has detected it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerProtocol {
    /// It responded to an HTTP/2 preface, and is not known to support HTTP/1.1.
    Http2,
    /// Its port supports both versions, and may serve different routes over each.
    Both,
    /// It supports only HTTP/1.1.
    Http1,
    /// It serves gRPC on a port of its own, and everything else over HTTP/1.1 (`--grpc-worker`).
    Http1AndGrpc,
}

impl WorkerProtocol {
    /// The value of the CONNECT's `X-Worker-Protocol` header.
    pub fn label(self) -> &'static str {
        match self {
            WorkerProtocol::Http2 => "h2",
            WorkerProtocol::Both => "http/1.1+h2",
            WorkerProtocol::Http1 => "http/1.1",
            WorkerProtocol::Http1AndGrpc => "http/1.1+grpc",
        }
    }

    /// Reads what [`WorkerProtocol::label`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        [
            WorkerProtocol::Http2,
            WorkerProtocol::Both,
            WorkerProtocol::Http1,
            WorkerProtocol::Http1AndGrpc,
        ]
        .into_iter()
        .find(|speaks| speaks.label().eq_ignore_ascii_case(text))
    }
}

/// Replaces every unprintable or non-ASCII character with `?`, and truncates the text to [`TEXT_MAX`] bytes.
pub fn printable(text: &str) -> String {
    text.chars()
        .take(TEXT_MAX)
        .map(|c| if (' '..='~').contains(&c) { c } else { '?' })
        .collect()
}

/// Replaces control characters, and those that reorder text or are invisible, and truncates the name to `max` bytes. Names are untrusted, and must
/// neither control a terminal nor look like another name. The joiners U+200C and U+200D stay, because scripts and emoji need them.
pub fn printable_name(name: &str, max: usize) -> String {
    let is_hidden = |c: char| {
        c.is_control()
            || matches!(
                c,
                '\u{ad}' | '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}'
            )
            || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
    };
    let mut shown = name[..name.floor_char_boundary(max)].replace(is_hidden, "\u{fffd}");
    shown.truncate(shown.floor_char_boundary(max));
    shown
}

/// A connection's protocol, according to its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Too early to tell.
    Unclear,
    /// A control stream's connection.
    Http2,
    /// A CONNECT, or a health check.
    Http1,
}

/// Distinguishes HTTP/2 from HTTP/1.1 by the first bytes.
pub fn protocol(bytes: &[u8]) -> Protocol {
    let n = bytes.len().min(PREFACE_START.len());
    if bytes[..n] != PREFACE_START[..n] {
        Protocol::Http1
    } else if n < PREFACE_START.len() {
        Protocol::Unclear
    } else {
        Protocol::Http2
    }
}

/// A complete, valid request.
#[derive(Clone, PartialEq, Eq)]
pub enum Request {
    /// A tunnel.
    Connect {
        /// The bearer token, not yet validated.
        ticket: String,
        /// The session that it names.
        id: RequestId,
        /// The worker, if the sidecar sends `X-Worker-ID`.
        worker: Option<WorkerId>,
        /// The worker's protocol, if the sidecar sends `X-Worker-Protocol`.
        speaks: Option<String>,
        /// The `Host` for requests to the worker, if the sidecar sends `X-Worker-Host`.
        host: Option<String>,
        /// The key of the worker's server, if the sidecar sends `X-Server-Key`.
        server_key: Option<String>,
        /// The worker's limit of concurrent HTTP/2 streams in `X-Worker-Streams`; 0 without it.
        streams_max: u32,
        /// Frames follow the response instead of raw bytes (`X-Link`).
        is_link: bool,
    },
    /// `GET /health`.
    Health,
    /// A WebSocket upgrade at any path, because a proxy may rewrite it (K-CON-5).
    WebSocket {
        /// The `Sec-WebSocket-Key`.
        key: String,
    },
    /// `CONNECT /v1/probe`: a test of whether the path forwards tunnels (K-CON-6).
    Probe,
}

/// The result of parsing the bytes received so far.
#[derive(Clone, PartialEq, Eq)]
pub enum Parsed {
    /// The headers are incomplete.
    Incomplete,
    /// A request, and the length of its request line and headers in bytes.
    Complete(Request, usize),
    /// The request must be rejected, without reading more.
    Refused(Refusal),
}

/// A response other than 200.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// No bearer token.
    MissingAuth,
    /// No `X-Request-ID`.
    MissingId,
    /// An `X-Request-ID` that is not a UUID.
    InvalidId,
    /// The token is not a valid ticket for this id; all causes have the same text.
    InvalidAuth,
    /// The relay can't reach the node that issued the ticket, which has certainly not received the CONNECT.
    EntryUnreachable,
    /// The node that issued the ticket does not respond, and may have received the CONNECT.
    EntrySilent,
    /// This node has reached its limit of relayed tunnels.
    RelaysLimited,
    /// Not HTTP/1.1.
    Malformed,
    /// Longer than [`HEAD_MAX`], or with too many headers.
    TooLarge,
    /// A path or method that is not served here.
    NotServed,
}

impl Refusal {
    /// Status line and text.
    pub fn parts(self) -> (&'static str, &'static str) {
        match self {
            Refusal::MissingAuth => ("401 Unauthorized", "HTTP CONNECT request is missing auth"),
            Refusal::MissingId => (
                "400 Bad Request",
                "HTTP CONNECT request is missing request id",
            ),
            Refusal::InvalidId => (
                "400 Bad Request",
                "HTTP CONNECT request has an invalid request id",
            ),
            Refusal::InvalidAuth => (
                "403 Forbidden",
                "HTTP CONNECT request is missing valid auth",
            ),
            Refusal::EntryUnreachable => (
                "502 Bad Gateway",
                "the node that issued this ticket can't be reached from here",
            ),
            Refusal::EntrySilent => (
                "504 Gateway Timeout",
                "the node that issued this ticket did not respond",
            ),
            Refusal::RelaysLimited => (
                "503 Service Unavailable",
                "this node has reached its limit of relayed tunnels",
            ),
            Refusal::Malformed => ("400 Bad Request", "not an HTTP/1.1 request"),
            Refusal::TooLarge => (
                "431 Request Header Fields Too Large",
                "request headers too large",
            ),
            Refusal::NotServed => ("404 Not Found", "not served on the worker port"),
        }
    }

    /// The metric label for the rejections of a CONNECT that this module decides. Ticket rejections have their own
    /// labels.
    pub fn label(self) -> &'static str {
        match self {
            Refusal::MissingAuth => "missing_auth",
            Refusal::MissingId => "missing_id",
            Refusal::InvalidId => "invalid_id",
            _ => "",
        }
    }

    /// The complete response; the connection closes after it.
    pub fn answer(self) -> String {
        let (status, text) = self.parts();
        answer(status, text)
    }
}

/// The response to `GET /health`.
pub fn healthy() -> String {
    answer("200 OK", "ok")
}

/// The response to an accepted CONNECT; raw bytes follow.
pub const CONNECTED: &str = "HTTP/1.1 200 OK\r\n\r\n";

/// The response to a probe. An HTTP proxy changes the case of its header, or adds others.
pub const PROBED: &str = "HTTP/1.1 200 OK\r\nX-PONTOON-Probe: 1\r\n\r\n";

/// The size of the optional transfer after a probe, in bytes: about a hundred full packets. The sidecar sends this much, the
/// node confirms it with one byte, the sidecar sends one byte, and the node sends this much. So a stall has a known direction,
/// and an unauthenticated peer receives no more than it has sent.
pub const PROBE_TRANSFER: u64 = 128 * 1024;

/// The remedy if another user's server has the worker's port.
pub const FOREIGN_LISTENER_ADVICE: &str = "stop that server; to use it instead, run the install line again with its options, or restart a sidecar that was not installed";

fn answer(status: &str, text: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncache-control: no-store\r\n\
         content-length: {}\r\nconnection: close\r\n\r\n{text}",
        text.len()
    )
}

/// Parses the bytes of a request that have arrived so far.
pub fn parse(bytes: &[u8]) -> Parsed {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let length = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) if length <= HEAD_MAX => length,
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_MAX => return Parsed::Incomplete,
        Ok(_) | Err(httparse::Error::TooManyHeaders) => return Parsed::Refused(Refusal::TooLarge),
        Err(_) => return Parsed::Refused(Refusal::Malformed),
    };
    let path = request.path.unwrap_or_default();
    match request.method.unwrap_or_default() {
        "CONNECT" if path == "/v1/proxy" || !path.starts_with('/') => {
            match connect(request.headers) {
                Ok(request) => Parsed::Complete(request, length),
                Err(refusal) => Parsed::Refused(refusal),
            }
        }
        "CONNECT" if path == "/v1/probe" => Parsed::Complete(Request::Probe, length),
        "GET" if let Some(key) = websocket_key(request.headers) => {
            Parsed::Complete(Request::WebSocket { key }, length)
        }
        "GET" if path == "/health" => Parsed::Complete(Request::Health, length),
        _ => Parsed::Refused(Refusal::NotServed),
    }
}

fn connect(headers: &[httparse::Header<'_>]) -> Result<Request, Refusal> {
    let ticket = value(headers, "authorization")
        .and_then(bearer)
        .ok_or(Refusal::MissingAuth)?;
    let id = value(headers, "x-request-id")
        .filter(|id| !id.is_empty())
        .ok_or(Refusal::MissingId)?;
    let id = id.parse().map_err(|_| Refusal::InvalidId)?;
    Ok(Request::Connect {
        ticket: ticket.to_owned(),
        id,
        worker: value(headers, "x-worker-id").and_then(|worker| worker.parse().ok()),
        speaks: value(headers, "x-worker-protocol").map(str::to_owned),
        host: value(headers, "x-worker-host").map(str::to_owned),
        server_key: value(headers, "x-server-key").map(str::to_owned),
        streams_max: value(headers, "x-worker-streams")
            .and_then(|limit| limit.parse().ok())
            .unwrap_or(0),
        is_link: value(headers, "x-link").is_some(),
    })
}

fn websocket_key(headers: &[httparse::Header<'_>]) -> Option<String> {
    let is_upgrade = value(headers, "upgrade")?.eq_ignore_ascii_case("websocket")
        && value(headers, "sec-websocket-version")? == "13";
    let key = value(headers, "sec-websocket-key")?;
    is_upgrade.then(|| key.to_owned())
}

fn value<'a>(headers: &[httparse::Header<'a>], name: &str) -> Option<&'a str> {
    let header = headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case(name))?;
    std::str::from_utf8(header.value).ok().map(str::trim)
}

/// The token behind `Bearer`, the scheme in any case; `None` when there is none.
pub fn bearer(value: &str) -> Option<&str> {
    let (scheme, token) = value.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "X-Request-ID: 5d4de2ee-3f4c-8001-9d3b-3a4b5c6d7e8f\r\n";

    fn refused(head: &str) -> Refusal {
        match parse(head.as_bytes()) {
            Parsed::Refused(refusal) => refusal,
            Parsed::Incomplete => panic!("incomplete: {head}"),
            Parsed::Complete(..) => panic!("accepted: {head}"),
        }
    }

    #[test]
    fn k_con_2_rejections_have_a_fixed_order_and_exact_text() {
        let cases = [
            ("", 401, "HTTP CONNECT request is missing auth"),
            (
                "X-Request-ID: no\r\n",
                401,
                "HTTP CONNECT request is missing auth",
            ),
            (
                "Authorization: Basic eDp5\r\n",
                401,
                "HTTP CONNECT request is missing auth",
            ),
            (
                "Authorization: Bearer \r\n",
                401,
                "HTTP CONNECT request is missing auth",
            ),
            (
                "Authorization: Bearer t\r\n",
                400,
                "HTTP CONNECT request is missing request id",
            ),
            (
                "Authorization: Bearer t\r\nX-Request-ID: \r\n",
                400,
                "HTTP CONNECT request is missing request id",
            ),
            (
                "Authorization: Bearer t\r\nX-Request-ID: no\r\n",
                400,
                "HTTP CONNECT request has an invalid request id",
            ),
        ];
        for (headers, status, text) in cases {
            let refusal = refused(&format!("CONNECT /v1/proxy HTTP/1.1\r\n{headers}\r\n"));
            let answer = refusal.answer();
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status} ")),
                "{answer}"
            );
            let (head, body) = answer.split_once("\r\n\r\n").unwrap();
            assert_eq!(body, text);
            assert!(head.contains(&format!("content-length: {}", text.len())));
        }
        let (status, text) = Refusal::InvalidAuth.parts();
        assert_eq!(status, "403 Forbidden");
        assert_eq!(text, "HTTP CONNECT request is missing valid auth");
    }

    #[test]
    fn k_con_1_origin_and_authority_form_are_accepted_without_consuming_later_bytes() {
        for target in ["/v1/proxy", "proxy.example:10086"] {
            let head = format!("CONNECT {target} HTTP/1.1\r\nauthorization: bearer t\r\n{ID}\r\n");
            let bytes = format!("{head}PRI * HTTP/2.0");
            let Parsed::Complete(Request::Connect { ticket, worker, .. }, length) =
                parse(bytes.as_bytes())
            else {
                panic!("{target} was not accepted");
            };
            assert_eq!((ticket.as_str(), worker, length), ("t", None, head.len()));
        }
    }

    #[test]
    fn every_prefix_of_a_request_is_incomplete() {
        let head = format!("CONNECT /v1/proxy HTTP/1.1\r\nAuthorization: Bearer t\r\n{ID}\r\n");
        for n in 0..head.len() {
            assert!(parse(&head.as_bytes()[..n]) == Parsed::Incomplete, "{n}");
        }
    }

    #[test]
    fn invalid_requests_are_rejected() {
        assert_eq!(refused("\u{1}\r\n\r\n"), Refusal::Malformed);
        assert_eq!(refused("GET / HTTP/1.1\r\n\r\n"), Refusal::NotServed);
        assert_eq!(refused("CONNECT /v2 HTTP/1.1\r\n\r\n"), Refusal::NotServed);
        let long = format!("GET /health HTTP/1.1\r\na: {}", "b".repeat(HEAD_MAX));
        assert_eq!(refused(&long), Refusal::TooLarge);
        let many = format!("GET /health HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(65));
        assert_eq!(refused(&many), Refusal::TooLarge);
    }

    #[test]
    fn the_first_bytes_tell_the_protocol() {
        assert_eq!(protocol(b""), Protocol::Unclear);
        assert_eq!(protocol(b"PRI"), Protocol::Unclear);
        assert_eq!(protocol(b"PRI * HTTP/2.0\r\n"), Protocol::Http2);
        assert_eq!(protocol(b"CONNECT"), Protocol::Http1);
        assert_eq!(protocol(b"PO"), Protocol::Http1);
    }
}
