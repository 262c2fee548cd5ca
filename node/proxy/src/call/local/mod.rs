//! Responds to requests that need no worker: CORS preflights (C-COR-1), and health and info requests without a function id
//! (C-HLT).
//!
//! Health reports only whether this node accepts traffic. It never fails because another system is down, or load balancers
//! would remove all nodes at the same time.

pub(super) mod function_health;
pub(super) mod install;

pub(super) mod mint;

pub(super) mod probe;
pub(super) mod session_end;

use super::exchange::body::Sink;
use super::exchange::h2_sink::Next;
use super::select::host;
use bytes::Bytes;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HOST, HeaderValue, ORIGIN};
use http::{HeaderMap, Method, Response, StatusCode, Version, request};
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::memory::Charge;
use pontoon_proto::fault::{Code, Fault};
use pontoon_proto::head::{FUNCTION_ID, Head};
use pontoon_proto::protocols::Protocols;

use super::exchange::Exchange;
use super::fault::grpc_status;
use super::rewrite::{cors, headers};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The default gRPC health check path of AWS's Application Load Balancer, which treats status 12 (`UNIMPLEMENTED`) as
/// healthy.
const ALB_HEALTH: &str = "/AWS.ALB/healthcheck";

/// As `/health`, but for services that choose among regions: it also fails while the node is withdrawn (O-DNS-1).
const REGION_HEALTH: &str = "/.pontoon/region";

/// The path prefix of the methods of `grpc.health.v1.Health`.
const HEALTH_SERVICE: &str = "/grpc.health.v1.Health/";

/// `HealthCheckResponse { status: SERVING }` and `NOT_SERVING`, as one uncompressed gRPC message.
const SERVING: &[u8] = &[0, 0, 0, 0, 2, 0x08, 1];
const NOT_SERVING: &[u8] = &[0, 0, 0, 0, 2, 0x08, 2];

/// A response and its trailers.
pub(super) type LocalResponse = (Response<Bytes>, Option<HeaderMap>);

/// Returns the response to a request that the node handles itself; otherwise `None`.
pub(super) fn answer(
    request: &request::Parts,
    commit: Option<&str>,
    is_serving: impl FnOnce() -> bool,
    is_withdrawn: impl FnOnce() -> bool,
) -> Option<LocalResponse> {
    if lacks_host(request) {
        let mut response = text(
            StatusCode::BAD_REQUEST,
            "an HTTP/1.1 request needs one host",
        );
        headers::date(response.headers_mut());
        return Some((response, None));
    }
    if let Some(preflight) = cors::preflight(request) {
        return Some((preflight, None));
    }
    let path = request.uri.path();
    if path == ALB_HEALTH && !names_a_function(request) {
        return Some(unknown_method());
    }
    let method = path.strip_prefix(HEALTH_SERVICE);
    let is_own = method.is_some() || matches!(path, "/info" | "/health" | REGION_HEALTH);
    if !is_own || names_a_function(request) {
        return None;
    }
    let answer = match method {
        Some("Check") => check(is_serving()),
        Some(_) => unknown_method(),
        None if request.method != Method::GET && request.method != Method::HEAD => {
            let mut response = Response::new(Bytes::new());
            *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            response
                .headers_mut()
                .insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            (response, None)
        }
        None if path == "/info" => (info(commit), None),
        None if path == REGION_HEALTH && is_withdrawn() => {
            (text(StatusCode::SERVICE_UNAVAILABLE, "no quorum"), None)
        }
        None => (health(is_serving()), None),
    };
    Some(finish(request, answer))
}

/// Adds the headers of the node's own responses.
fn finish(request: &request::Parts, mut answer: LocalResponse) -> LocalResponse {
    if request.method == Method::HEAD {
        *answer.0.body_mut() = Bytes::new();
    }
    if !request.uri.path().starts_with(HEALTH_SERVICE) {
        headers::date(answer.0.headers_mut());
    }
    answer
        .0
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    cors::allow(answer.0.headers_mut(), request.headers.get(ORIGIN));
    answer
}

/// Whether a request of HTTP/1.1 has no `host`, or several (RFC 9112 3.2).
fn lacks_host(request: &request::Parts) -> bool {
    let hosts = || request.headers.get_all(HOST).iter().count();
    request.version == Version::HTTP_11
        && match hosts() {
            0 => request.uri.host().is_none(),
            hosts => hosts > 1,
        }
}

/// Whether a request is a `Watch` of the node's own health. A library's has none of the application's headers, but it has the
/// channel's host, which may name a function.
pub(super) fn watches_health(request: &request::Parts) -> bool {
    let method = request.uri.path().strip_prefix(HEALTH_SERVICE);
    let is_of_library = |head: Head<'_>| head.credential.is_err() && head.timeout.is_none();
    method == Some("Watch")
        && (!names_a_function(request)
            || host::names_function(request) && is_of_library(Head::read(&request.headers)))
}

/// Reports the node's health until it drains or becomes unhealthy. That ends the call, so that the client goes elsewhere.
pub(super) async fn watch_health(
    exchange: &mut Exchange,
    draining: &mut Draining,
    leaving: &CancellationToken,
    is_unhealthy: impl Fn() -> bool,
) {
    let mut head = Response::new(());
    let headers = head.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let Ok(mut sink) = exchange.responder.begin(head, false) else {
        return;
    };
    let send = async |sink: &mut Sink, message: &'static [u8]| {
        let message = Bytes::from_static(message);
        poll_fn(|cx| Poll::Ready(sink.send(cx, message.clone(), Next::More, &Charge::default())))
            .await
    };
    if draining.stage() == Stage::Serving && !is_unhealthy() {
        let _or_gone = send(&mut sink, SERVING).await;
        let becomes_unhealthy = async {
            while !is_unhealthy() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            () = becomes_unhealthy => {}
            () = draining.reached(Stage::Leaving) => {}
            () = leaving.cancelled() => {}
            _ = poll_fn(|cx| sink.poll_reset(cx)) => return,
        }
    }
    let _or_gone = send(&mut sink, NOT_SERVING).await;
    let mut trailers = HeaderMap::new();
    let fault = match draining.stage() {
        Stage::Serving => Fault::DirectoryUnavailable,
        _ => Fault::Draining,
    };
    grpc_status(&mut trailers, Code::Unavailable as u8, fault.row().text);
    let _or_gone = sink.finish(Some(trailers));
}

fn names_a_function(request: &request::Parts) -> bool {
    request
        .headers
        .get(FUNCTION_ID)
        .is_some_and(|value| !value.as_bytes().trim_ascii().is_empty())
        || Protocols::read(&request.headers)
            .get(FUNCTION_ID)
            .is_some_and(|value| !value.is_empty())
}

/// The node's overall health. The requested service is ignored, because no part of a node fails independently.
fn check(serving: bool) -> LocalResponse {
    grpc_message(if serving { SERVING } else { NOT_SERVING })
}

/// A successful gRPC response with one framed message.
fn grpc_message(message: &'static [u8]) -> LocalResponse {
    let mut response = Response::new(Bytes::from_static(message));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    (response, Some(trailers))
}

/// The `UNIMPLEMENTED` response, for `List` and any other method.
fn unknown_method() -> LocalResponse {
    let mut response = Response::new(Bytes::new());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    grpc_status(
        headers,
        Code::Unimplemented as u8,
        Fault::NotSupported.row().text,
    );
    (response, None)
}

fn info(commit: Option<&str>) -> Response<Bytes> {
    let info = serde_json::json!({
        "service": "pontoon",
        "version": env!("CARGO_PKG_VERSION"),
        "commit": commit.unwrap_or("unknown"),
    });
    json(StatusCode::OK, &info)
}

fn health(serving: bool) -> Response<Bytes> {
    if serving {
        text(StatusCode::OK, "serving")
    } else {
        text(StatusCode::SERVICE_UNAVAILABLE, "draining")
    }
}

pub(super) fn text(status: StatusCode, body: impl Into<Bytes>) -> Response<Bytes> {
    with_body(status, "text/plain", body.into())
}

pub(super) fn json(status: StatusCode, body: &serde_json::Value) -> Response<Bytes> {
    with_body(status, "application/json", body.to_string().into())
}

pub(super) fn with_body(
    status: StatusCode,
    content_type: &'static str,
    body: Bytes,
) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    fn answer(
        request: &request::Parts,
        commit: Option<&str>,
        is_serving: impl FnOnce() -> bool,
    ) -> Option<LocalResponse> {
        super::answer(request, commit, is_serving, || false)
    }

    fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> request::Parts {
        let mut builder = Request::builder()
            .method(method)
            .uri(format!("http://node{path}"));
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }
        builder.body(()).unwrap().into_parts().0
    }

    /// Proves C-HLTb.
    #[test]
    fn c_hlt_info_is_json_and_takes_get_only() {
        let (response, trailers) = answer(&request("GET", "/info", &[]), None, || true).unwrap();
        assert_eq!(response.status(), 200);
        assert!(trailers.is_none());
        let info: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        for key in ["service", "version", "commit"] {
            assert!(info[key].is_string(), "{key}");
        }
        let (response, _) = answer(&request("POST", "/info", &[]), None, || true).unwrap();
        assert_eq!(response.status(), 405);
        assert_eq!(response.headers()["allow"], "GET, HEAD");
    }

    #[test]
    fn c_hlt_health_is_serving_unless_the_node_leaves() {
        let (response, _) = answer(&request("GET", "/health", &[]), None, || true).unwrap();
        assert_eq!(response.status(), 200);
        let (response, _) = answer(&request("GET", "/health", &[]), None, || false).unwrap();
        assert_eq!(response.status(), 503);
        let check = request("POST", "/grpc.health.v1.Health/Check", &[]);
        let (response, trailers) = answer(&check, None, || true).unwrap();
        assert_eq!(response.body()[..], *SERVING);
        assert_eq!(trailers.unwrap()["grpc-status"], "0");
        let (response, _) = answer(&check, None, || false).unwrap();
        assert_eq!(response.body()[..], *NOT_SERVING);
        for path in ["/grpc.health.v1.Health/List", "/AWS.ALB/healthcheck"] {
            let (response, _) = answer(&request("POST", path, &[]), None, || true).unwrap();
            assert_eq!(response.headers()["grpc-status"], "12");
        }
        assert!(watches_health(&request(
            "POST",
            "/grpc.health.v1.Health/Watch",
            &[]
        )));
    }

    #[test]
    fn c_hlt_requests_with_a_function_id_go_to_the_worker() {
        for path in ["/info", "/health", "/grpc.health.v1.Health/Check"] {
            assert!(
                answer(&request("GET", path, &[("function-id", "x")]), None, || {
                    true
                })
                .is_none()
            );
            let item = [("sec-websocket-protocol", "function-id.x")];
            assert!(answer(&request("GET", path, &item), None, || true).is_none());
            assert!(answer(&request("GET", path, &[("function-id", "")]), None, || true).is_some());
        }
        assert!(answer(&request("GET", "/other", &[]), None, || true).is_none());
    }
}
