//! Forwards protocol upgrades: HTTP/1.1 `Upgrade`, and WebSockets over HTTP/2's extended CONNECT (RFC 8441). A worker always
//! receives an HTTP/1.1 upgrade (C-FWD-6).
//!
//! Pure, except for [`Exchange::upgrade`].

use super::flow::Flow;
use super::pending_response::PendingResponse;
use super::responder::SessionWebSocket;
use super::{End, Exchange, HeadersOutcome};
use crate::call::rewrite::headers;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderName, HeaderValue, UPGRADE};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version, request};
use pontoon_net::io::pipe;
use pontoon_proto::fault::Fault;
use pontoon_tunnel::Lease;
use std::future::poll_fn;

/// The headers of a WebSocket handshake.
const KEY: HeaderName = HeaderName::from_static("sec-websocket-key");
const ACCEPT: HeaderName = HeaderName::from_static("sec-websocket-accept");
const VERSION: HeaderName = HeaderName::from_static("sec-websocket-version");

/// The constant that a server appends to the key before hashing it (RFC 6455 1.3).
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The upgrade that a client has requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Upgrade {
    /// An HTTP/1.1 upgrade to this protocol.
    Http1(HeaderValue),
    /// A WebSocket by extended CONNECT, with the key that the node generated for its handshake with the worker.
    ExtendedConnect(HeaderValue),
}

impl Upgrade {
    /// Parses the requested upgrade; `None` for an ordinary request. `switches` is whether the connection can be upgraded,
    /// and `random` generates a key if one is needed.
    ///
    /// # Errors
    ///
    /// `NotSupported` for a CONNECT that is not a WebSocket (C-ERR-14).
    pub(crate) fn wanted(
        request: &request::Parts,
        switches: bool,
        random: impl FnOnce() -> [u8; 16],
    ) -> Result<Option<Self>, Fault> {
        if request.method == Method::CONNECT {
            let protocol = request.extensions.get::<h2::ext::Protocol>();
            return match protocol {
                Some(protocol) if protocol.as_str() == "websocket" => {
                    let key = HeaderValue::from_str(&STANDARD.encode(random()));
                    let key = key.map_err(|_| Fault::Internal)?;
                    Ok(Some(Upgrade::ExtendedConnect(key)))
                }
                _ => Err(Fault::NotSupported),
            };
        }
        if request.version != Version::HTTP_11 || !asks(&request.headers) || !switches {
            return Ok(None);
        }
        Ok(offered(&request.headers).map(Upgrade::Http1))
    }

    /// Whether it is a WebSocket.
    pub(crate) fn is_websocket(&self) -> bool {
        match self {
            Upgrade::Http1(protocol) => protocol.as_bytes().eq_ignore_ascii_case(b"websocket"),
            Upgrade::ExtendedConnect(_) => true,
        }
    }

    /// Adds the upgrade headers to the worker's request. Removes `content-length`, because no body is sent, and the worker
    /// would read the missing bytes from the next request on that tunnel.
    pub(crate) fn apply(&self, request: &mut Request<()>) {
        let protocol = match self {
            Upgrade::Http1(protocol) => protocol.clone(),
            Upgrade::ExtendedConnect(key) => {
                *request.method_mut() = Method::GET;
                request.headers_mut().insert(KEY, key.clone());
                let version = HeaderValue::from_static("13");
                request.headers_mut().insert(VERSION, version);
                HeaderValue::from_static("websocket")
            }
        };
        let headers = request.headers_mut();
        headers.remove(CONTENT_LENGTH);
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol);
    }

    /// Maps the status of a rejected upgrade. The client would take any 2xx response to an extended CONNECT as acceptance.
    fn refused(&self, status: StatusCode) -> StatusCode {
        match self {
            Upgrade::ExtendedConnect(_) if status.is_success() => StatusCode::BAD_GATEWAY,
            _ => status,
        }
    }

    /// Converts the worker's 101 into the client's response. Returns false if the worker's handshake is invalid. Hop-by-hop
    /// headers have been removed by now; `protocol` is the original value of `upgrade`, and `offered` the client's headers.
    fn agreed(
        &self,
        head: &mut Response<()>,
        protocol: Option<HeaderValue>,
        offered: &HeaderMap,
    ) -> bool {
        match self {
            Upgrade::Http1(asked) => {
                let headers = head.headers_mut();
                headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
                headers.insert(UPGRADE, protocol.unwrap_or_else(|| asked.clone()));
                true
            }
            Upgrade::ExtendedConnect(key) => {
                *head.status_mut() = StatusCode::OK;
                let accepted = head.headers_mut().remove(ACCEPT);
                // RFC 8441 has no key, but Node.js sends one, and requires its hash.
                if let Some(hash) = offered.get(KEY).and_then(|own| accept(own).try_into().ok()) {
                    head.headers_mut().insert(ACCEPT, hash);
                }
                accepted.is_some_and(|accepted| accepted == accept(key))
            }
        }
    }
}

/// Whether the `connection` header asks for an upgrade.
fn asks(headers: &HeaderMap) -> bool {
    headers::items(headers, &CONNECTION).any(|option| option.eq_ignore_ascii_case(b"upgrade"))
}

/// The protocols that the client offers, excluding other HTTP versions and TLS, which would contain HTTP. Those apply to one
/// hop: if a worker accepted one, the client could bypass all checks and send requests with arbitrary `nvcf-*` headers.
fn offered(headers: &HeaderMap) -> Option<HeaderValue> {
    let passed: Vec<&[u8]> = headers::items(headers, &UPGRADE)
        .filter(|protocol| !protocol.is_empty() && !is_http(protocol))
        .collect();
    if passed.is_empty() {
        None
    } else {
        HeaderValue::from_bytes(&passed.join(&b", "[..])).ok()
    }
}

fn is_http(protocol: &[u8]) -> bool {
    let name = protocol.split(|&b| b == b'/').next().unwrap_or_default();
    let http: [&[u8]; 5] = [b"h2c", b"h2", b"h3", b"http", b"tls"];
    http.iter().any(|http| name.eq_ignore_ascii_case(http))
}

/// The expected `sec-websocket-accept` for a key (RFC 6455 4.2.2).
fn accept(key: &HeaderValue) -> String {
    let mut hash = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY);
    hash.update(key.as_bytes());
    hash.update(GUID);
    STANDARD.encode(hash.finish())
}

impl Exchange {
    /// Requests an upgrade from the worker, and then forwards raw bytes. Any status other than 101 is forwarded as an
    /// ordinary response. `ours` rewrites the response headers for the client.
    pub(crate) async fn upgrade(
        &mut self,
        upgrade: &Upgrade,
        request: Request<()>,
        lease: Lease,
        offered: &HeaderMap,
        mut ours: impl FnMut(&mut HeaderMap),
    ) -> End {
        let request = request.map(|()| pipe::whole(Bytes::new()));
        let mut answer = PendingResponse::over_h1(lease, request);
        let head = poll_fn(|cx| self.poll_head(cx, &mut answer)).await;
        let mut answer = match head {
            HeadersOutcome::Response(answer) => answer,
            HeadersOutcome::Client(reason) => return self.cancel(reason),
            HeadersOutcome::Worker(failure) => return self.failed_before_head(failure),
        };
        if self.attempt.handling.must_upgrade && answer.status().is_success() {
            return End::Unsendable(Fault::NotAuthorized);
        }
        let switched = (answer.status() == StatusCode::SWITCHING_PROTOCOLS)
            .then(|| hyper::upgrade::on(&mut answer));
        let (parts, body) = answer.into_parts();
        let mut head = Response::from_parts(parts, ());
        let protocol = head.headers().get(UPGRADE).cloned();
        ours(head.headers_mut());
        let Some(worker) = switched else {
            *head.status_mut() = upgrade.refused(head.status());
            return self.respond(head, body).await;
        };
        if !upgrade.agreed(&mut head, protocol, offered) {
            return End::Failed { again: false };
        }
        if let Some(mut watch) = self.attempt.watch.take() {
            watch.end(pontoon_health::Outcome::Succeeded);
        }
        if upgrade.is_websocket() {
            headers::select_protocol(offered, head.headers_mut());
            if self.gate.is_some() {
                head.extensions_mut().insert(SessionWebSocket);
            }
        }
        let Some(request_body) = self.body.take() else {
            return End::Unsendable(Fault::Internal);
        };
        let client = match self.responder.switch(head, request_body) {
            Ok(client) => client,
            Err(reason) => return self.cancel(reason),
        };
        let (worker, client) = tokio::join!(worker, client);
        let Ok(worker) = worker else {
            return End::Broken;
        };
        let Some((from_client, to_client)) = client else {
            return self.cancel(None);
        };
        let (from_worker, to_worker) = super::body::raw(worker);
        self.end_wait();
        let share = std::mem::take(&mut self.share);
        self.up = Some(Flow::new(from_client, to_worker, false, &self.account).counted(share));
        self.down = Some(Flow::new(from_worker, to_client, false, &self.account));
        self.forward(StatusCode::SWITCHING_PROTOCOLS).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, headers: &[(&str, &str)]) -> request::Parts {
        let mut builder = Request::builder()
            .method(method)
            .uri("http://node/x")
            .version(Version::HTTP_11);
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }
        builder.body(()).unwrap().into_parts().0
    }

    #[test]
    fn accept_matches_the_rfc_example() {
        let key = HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ==");
        assert_eq!(accept(&key), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn c_fwd_6_upgrade_requires_both_headers() {
        let both = [
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "websocket"),
        ];
        let wanted = Upgrade::wanted(&request("GET", &both), true, || [0; 16]).unwrap();
        let wanted = wanted.unwrap();
        assert!(wanted.is_websocket());
        let mut out = Request::new(());
        wanted.apply(&mut out);
        assert_eq!(out.headers()["connection"], "Upgrade");
        assert_eq!(out.headers()["upgrade"], "websocket");
        for (headers, switches) in [(&both[..1], true), (&both[1..], true), (&both[..], false)] {
            let none = Upgrade::wanted(&request("GET", headers), switches, || [0; 16]);
            assert_eq!(none, Ok(None));
        }
    }

    #[test]
    fn c_fwd_3_upgrade_to_another_http_version_is_not_forwarded() {
        let wanted = |upgrade: &str| {
            let headers = [("connection", "Upgrade"), ("upgrade", upgrade)];
            Upgrade::wanted(&request("GET", &headers), true, || [0; 16]).unwrap()
        };
        for upgrade in ["h2c", "H2C", ",", "HTTP/2.0", "TLS/1.2, HTTP/1.1", "h2, h3"] {
            assert_eq!(wanted(upgrade), None, "{upgrade}");
        }
        for (upgrade, passed) in [
            ("h2c,websocket", "websocket"),
            ("my-tls/1, x", "my-tls/1, x"),
        ] {
            let passed = HeaderValue::from_static(passed);
            assert_eq!(wanted(upgrade), Some(Upgrade::Http1(passed)));
        }
    }

    #[test]
    fn c_err_14_a_connect_is_a_websocket_or_not_supported() {
        let mut connect = request("CONNECT", &[]);
        assert_eq!(
            Upgrade::wanted(&connect, true, || [0; 16]),
            Err(Fault::NotSupported)
        );
        let protocol = h2::ext::Protocol::from_static("connect-udp");
        connect.extensions.insert(protocol);
        assert_eq!(
            Upgrade::wanted(&connect, true, || [0; 16]),
            Err(Fault::NotSupported)
        );
        let protocol = h2::ext::Protocol::from_static("websocket");
        connect.extensions.insert(protocol);
        let wanted = Upgrade::wanted(&connect, true, || [7; 16])
            .unwrap()
            .unwrap();
        let mut out = Request::new(());
        let promised = HeaderValue::from_static("100");
        out.headers_mut().insert(CONTENT_LENGTH, promised);
        wanted.apply(&mut out);
        assert_eq!(out.headers().get(CONTENT_LENGTH), None);
        assert_eq!(wanted.refused(StatusCode::OK), 502);
        assert_eq!(wanted.refused(StatusCode::NOT_FOUND), 404);
        assert_eq!(out.method(), "GET");
        let key = out.headers()[KEY].clone();
        let mut head = Response::new(());
        head.headers_mut()
            .insert(ACCEPT, HeaderValue::from_str(&accept(&key)).unwrap());
        *head.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        assert!(wanted.agreed(&mut head, None, &HeaderMap::new()));
        assert_eq!(head.status(), 200);
        assert!(!head.headers().contains_key(ACCEPT));
        assert!(!wanted.agreed(&mut Response::new(()), None, &HeaderMap::new()));

        let offered =
            HeaderMap::from_iter([(KEY, HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ=="))]);
        wanted.agreed(&mut head, None, &offered);
        assert_eq!(head.headers()[ACCEPT], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
