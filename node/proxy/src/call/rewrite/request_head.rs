//! Rewrites a request's URI and headers for its worker (C-FWD). Pure.

use super::forwarded;
use super::headers::{hop_by_hop, items, name_session, put, value, with_hyphens};
use super::identity_headers::{self, IdentityHeaders};
use crate::call::Origin;
use crate::call::last_resort;
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, HOST, HeaderName, HeaderValue, SEC_WEBSOCKET_PROTOCOL, TE,
};
use http::uri::{Authority, Scheme};
use http::{HeaderMap, Method, Request, Uri, Version, request};
use pontoon_proto::cookies;
use pontoon_proto::head::KEEPALIVE;
use pontoon_proto::head::{
    CREDENTIAL, REQUEST_ID, SESSION_NAME, SESSION_OPTIONAL, TIMEOUT, WORKER, grpc_timeout,
};
use pontoon_proto::id::RequestId;
use pontoon_proto::protocols::Protocols;
use pontoon_tunnel::Overrides;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The number of headers that every request gets: the identity headers and the session id.
const OURS: usize = identity_headers::NAMES.len() + 1;

/// The number of headers that [`forward`] adds.
const FORWARDED: usize = 4;

/// The information about a call that determines the worker's headers (C-FWD-3).
#[derive(Clone, Debug)]
pub(crate) struct CallInfo<'a> {
    /// The session.
    pub session: RequestId,
    /// The identity headers.
    pub identity_headers: Arc<IdentityHeaders>,
    /// Whether credentials reach the worker.
    pub forward_credentials: bool,
    /// Whether the caller may use only certain routes, so that no header may name another one.
    pub limits_routes: bool,
    /// The client, if its address is forwarded to the worker (C-FWD-9).
    pub client: Option<Origin>,
    /// Whether the client uses TLS.
    pub tls: bool,
    /// How long the call has waited for its worker.
    pub waited: Duration,
    /// The source of the call's credential.
    pub credential: CredentialSource,
    /// The text of that credential.
    pub secret: Option<&'a str>,
}

/// The source of a call's credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CredentialSource {
    /// `x-pontoon-authorization`, `authorization` or the WebSocket protocol list.
    Usual,
    /// Another scheme, another header, or a WebSocket's query.
    LastResort,
    /// The cookie of a browser link.
    Cookie,
    /// The call has none, and runs as a public key.
    None,
}

/// The error of a request that has neither an authority nor a `host` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoAuthority;

/// The request's authority, from its URI or its `host` header.
///
/// # Errors
///
/// See [`NoAuthority`].
pub(crate) fn authority(request: &request::Parts) -> Result<Authority, NoAuthority> {
    let host = || {
        let host = request.headers.get(HOST)?;
        Authority::try_from(host.as_bytes()).ok()
    };
    let authority = request.uri.authority().cloned().or_else(host).map(first);
    // HTTP/1.0 does not require `host`.
    let nobody = || Authority::from_static("localhost");
    let may_lack_it = request.version == Version::HTTP_10;
    authority
        .or_else(|| may_lack_it.then(nobody))
        .ok_or(NoAuthority)
}

/// The first of a comma-separated list: gRPC's core library sends the addresses of all nodes that it was given.
fn first(authority: Authority) -> Authority {
    let text = authority.as_str();
    match text.bytes().position(|byte| byte == b',') {
        Some(end) => Authority::try_from(&text[..end]).unwrap_or(authority),
        None => authority,
    }
}

/// Builds the request for the worker. Method, path and authority are unchanged; the scheme is `http`.
///
/// # Errors
///
/// [`NoAuthority`], which HTTP/2 can't express and HTTP/1.1 forbids.
pub(crate) fn for_worker(
    request: &request::Parts,
    call_info: &CallInfo<'_>,
) -> Result<Request<()>, NoAuthority> {
    let authority = authority(request)?;
    let mut uri = request.uri.clone().into_parts();
    uri.scheme = Some(Scheme::HTTP);
    uri.authority = Some(authority);
    if uri.path_and_query.is_none() {
        uri.path_and_query = Some(http::uri::PathAndQuery::from_static("/"));
    }

    let secret = call_info.secret.filter(|_| !call_info.forward_credentials);
    if let Some(target) =
        secret.and_then(|secret| last_resort::target_without(secret, &request.uri))
    {
        uri.path_and_query = Some(target.try_into().map_err(|_| NoAuthority)?);
    }

    let mut headers = headers(&request.headers, call_info);
    if call_info.waited >= WAITED {
        shorten_timeout(&mut headers, call_info.waited);
    }
    if let Some(client) = call_info.client {
        forward(&mut headers, client, uri.authority.as_ref());
    } else if call_info.tls {
        headers.insert(forwarded::PROTO, HeaderValue::from_static("https"));
    }

    let mut out = Request::new(());
    *out.method_mut() = request.method.clone();
    *out.version_mut() = Version::HTTP_2;
    *out.uri_mut() = Uri::from_parts(uri).map_err(|_| NoAuthority)?;
    *out.headers_mut() = headers;
    Ok(out)
}

/// Adds the key of the worker's server (C-FWD-14). `replaces` decides about a client's own `authorization`. Returns whether the request
/// has the key.
pub(crate) fn add_server_key(
    request: &mut Request<()>,
    overrides: &Overrides,
    replaces: impl FnOnce() -> bool,
) -> bool {
    // A server may echo the headers of a `TRACE`.
    let key = overrides
        .authorization
        .as_ref()
        .filter(|_| request.method() != Method::TRACE);
    let key = key.filter(|_| !request.headers().contains_key(AUTHORIZATION) || replaces());
    if let Some(key) = key {
        request.headers_mut().insert(AUTHORIZATION, key.clone());
    }
    key.is_some()
}

/// A copy of the headers that are not excluded, with room for `added` more.
fn without(
    all: &HeaderMap,
    is_excluded: impl Fn(&HeaderName, &HeaderValue) -> bool,
    added: usize,
) -> HeaderMap {
    // A clone hashes no names, but allocates twice more.
    const CLONE_FROM: usize = 12;
    let excluded = all.iter().filter(|(name, value)| is_excluded(name, value));
    if all.len() >= CLONE_FROM && all.len() == all.keys_len() {
        let mut headers = all.clone();
        excluded.for_each(|(name, _)| drop(headers.remove(name)));
        headers.reserve(added);
        return headers;
    }
    let mut headers = HeaderMap::with_capacity(all.len() + added);
    for (name, value) in all.iter().filter(|(name, value)| !is_excluded(name, value)) {
        headers.append(name, value.clone());
    }
    headers
}

/// The worker's headers: the client's after filtering, and Pontoon's own.
fn headers(said: &HeaderMap, call_info: &CallInfo<'_>) -> HeaderMap {
    let is_hop_by_hop = hop_by_hop(said);
    let is_authorization = is_authorization(said, call_info.credential);
    let secret = call_info.secret.filter(|_| !call_info.forward_credentials);
    let is_removed = |name: &HeaderName, value: &HeaderValue| match name.as_str() {
        // The node sends `100 Continue` itself. The authority replaces `host`, which is added again for HTTP/1.1.
        "expect" | "host" => true,
        "authorization" if is_authorization && !call_info.forward_credentials => true,
        // Some clients send their key in several headers.
        text if secret.is_some_and(|secret| last_resort::is_in_header(secret, text, value)) => true,
        text => {
            is_ours(text) || is_hop_by_hop(name) || call_info.limits_routes && overrides_route(text)
        }
    };
    let added = OURS + call_info.client.map_or(0, |_| FORWARDED);
    let mut headers = without(said, is_removed, added);
    for (name, value) in call_info.identity_headers.headers() {
        headers.insert(name, value);
    }
    name_session(&mut headers, call_info.session);
    // `te` is hop-by-hop, but gRPC requires `te: trailers` end to end.
    if items(said, &TE).any(|item| item.eq_ignore_ascii_case(b"trailers")) {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    if call_info.forward_credentials {
        cookies::drop_token(&mut headers)
    } else {
        cookies::drop_ours(&mut headers)
    }
    offer_protocols(&mut headers, call_info.forward_credentials);
    headers
}

/// Whether some servers and frameworks replace the method or the path with this header.
fn overrides_route(name: &str) -> bool {
    name.starts_with('x')
        && matches!(
            &*super::headers::with_hyphens(name),
            "x-http-method-override"
                | "x-http-method"
                | "x-method-override"
                | "x-original-url"
                | "x-rewrite-url"
        )
}

/// Whether the call's credential is in `authorization`. Otherwise that header is the worker's.
pub(crate) fn is_authorization(headers: &HeaderMap, source: CredentialSource) -> bool {
    static OWN_HEADER: HeaderName = HeaderName::from_static(CREDENTIAL);
    let has = |name| {
        headers
            .get(name)
            .is_some_and(|value: &HeaderValue| !value.is_empty())
    };
    source == CredentialSource::Usual && has(&AUTHORIZATION) && !has(&OWN_HEADER)
}

/// Whether only Pontoon may set a header, in any spelling: the caller (C-FWD-3), its address (C-FWD-9) or the session.
pub(crate) fn is_ours(name: &str) -> bool {
    // Only punctuation has other spellings, so the first letters decide for most names.
    if !matches!(
        name.as_bytes(),
        [b'n', b'v', ..] | [b'f', b'o', ..] | [b'x', _, b'f' | b'p', ..]
    ) {
        return false;
    }
    let canonical = with_hyphens(name);
    matches!(
        &*canonical,
        REQUEST_ID
            | SESSION_NAME
            | SESSION_OPTIONAL
            | CREDENTIAL
            | WORKER
            | KEEPALIVE
            | identity_headers::OWNER
            | "forwarded"
    ) || canonical.starts_with("x-forwarded-")
        || canonical.starts_with("nvcf-")
            && (canonical != name || identity_headers::NAMES.contains(&name))
}

/// Shorter waits are not deducted from `grpc-timeout`, because they are below typical network latency.
const WAITED: Duration = Duration::from_millis(10);

/// Deducts the time that the call has waited from its `grpc-timeout`.
fn shorten_timeout(headers: &mut HeaderMap, waited: Duration) {
    let said = headers.get(TIMEOUT).map(HeaderValue::as_bytes);
    let Some(timeout) = said.and_then(grpc_timeout) else {
        return;
    };
    let left = timeout.saturating_sub(waited).as_millis().max(1);
    // The grammar allows at most eight digits.
    let (amount, unit) = match left {
        0..100_000_000 => (left, 'm'),
        _ => (left / 1000, 'S'),
    };
    set(headers, TIMEOUT, &format!("{amount}{unit}"));
}

/// Converts a worker's request to HTTP/1.1: the URI becomes a path, the authority becomes `host`, and cookies are joined in
/// one line (RFC 9113 8.2.3).
pub(crate) fn over_http1(request: &mut Request<()>) {
    *request.version_mut() = Version::HTTP_11;
    let path = request.uri().path_and_query().cloned();
    let host = request
        .uri()
        .authority()
        .and_then(|authority| HeaderValue::from_str(authority.as_str()).ok());
    if let Some(path) = path {
        *request.uri_mut() = Uri::from(path);
    }
    let headers = request.headers_mut();
    if let Some(host) = host {
        headers.insert(HOST, host);
    }
    if headers.contains_key(TE) {
        headers.insert(CONNECTION, HeaderValue::from_static("te"));
    }
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let all: Vec<&[u8]> = headers
            .get_all(COOKIE)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect();
        if let Ok(one) = HeaderValue::from_bytes(&all.join(&b"; "[..])) {
            headers.insert(COOKIE, one);
        }
    }
}

/// Adds the client's address, scheme and host, as both `forwarded` (RFC 7239) and `x-forwarded-*`.
fn forward(headers: &mut HeaderMap, client: Origin, authority: Option<&Authority>) {
    let ip = client.peer.ip().to_canonical();
    let proto = if client.tls { "https" } else { "http" };
    let node = match ip {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("\"[{ip}]\""),
    };
    let host = authority.map_or("", Authority::as_str);
    set(
        headers,
        "forwarded",
        &format!("for={node};proto={proto};host=\"{host}\""),
    );
    set(headers, "x-forwarded-for", &ip.to_string());
    set(headers, "x-forwarded-proto", proto);
    set(headers, "x-forwarded-host", host);
}

/// Filters the WebSocket protocol list for the worker (C-WSP-2).
fn offer_protocols(headers: &mut HeaderMap, keep_ours: bool) {
    if !headers.contains_key(SEC_WEBSOCKET_PROTOCOL) {
        return;
    }
    let kept = Protocols::read(headers).forwarded(keep_ours);
    headers.remove(SEC_WEBSOCKET_PROTOCOL);
    if !kept.is_empty()
        && let Ok(kept) = HeaderValue::from_str(&kept)
    {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, kept);
    }
}

/// Sets a header to an arbitrary text, and always removes the client's value. Invalid characters are omitted. Non-ASCII
/// characters are percent-encoded, as in `grpc-message`, because many servers read headers as ASCII.
fn set(headers: &mut HeaderMap, name: &'static str, text: &str) {
    put(headers, &HeaderName::from_static(name), value(text));
}

#[cfg(test)]
mod tests {
    use super::super::identity_headers::IdentityValues;
    use super::*;

    const ID: &str = "67e55044-10b1-826f-9247-bb680e5fe0c8";

    fn introduced() -> IdentityValues<'static> {
        IdentityValues {
            tenant: "11111111-1111-4111-8111-111111111111".parse().unwrap(),
            subject: "alice",
            owner: Some(Default::default()),
            function: "22222222-2222-4222-8222-222222222222".parse().unwrap(),
            version: "33333333-3333-4333-8333-333333333333".parse().unwrap(),
            function_name: "echo",
            region: "us-east",
        }
    }

    fn call_info() -> CallInfo<'static> {
        CallInfo {
            session: ID.parse().unwrap(),
            identity_headers: Arc::new(IdentityHeaders::new(&introduced())),
            forward_credentials: false,
            limits_routes: false,
            client: None,
            tls: false,
            waited: Duration::ZERO,
            credential: CredentialSource::Usual,
            secret: None,
        }
    }

    fn introduced_as(of: &IdentityValues<'_>) -> CallInfo<'static> {
        CallInfo {
            identity_headers: Arc::new(IdentityHeaders::new(of)),
            ..call_info()
        }
    }

    #[test]
    fn c_err_7_wait_is_deducted_from_grpc_timeout() {
        for (said, waited, left) in [
            ("5S", 0, "5S"),
            ("5S", 1_500, "3500m"),
            ("100m", 300, "1m"),
            ("99999H", 1_000, "359996399S"),
            ("soon", 1_000, "soon"),
        ] {
            let call = CallInfo {
                waited: Duration::from_millis(waited),
                ..call_info()
            };
            let out = for_worker(&request(&[("grpc-timeout", said)]), &call).unwrap();
            assert_eq!(out.headers()["grpc-timeout"], left);
        }
    }

    #[test]
    fn c_fwd_3_non_ascii_name_is_percent_encoded() {
        let call = introduced_as(&IdentityValues {
            function_name: "größe 100%",
            ..introduced()
        });
        let out = for_worker(&request(&[]), &call).unwrap();
        assert_eq!(
            out.headers()["nvcf-function-name"],
            "gr%C3%B6%C3%9Fe 100%25"
        );
    }

    fn request(headers: &[(&str, &str)]) -> request::Parts {
        let mut builder = Request::builder()
            .method("POST")
            .uri("http://example.com:10081/pkg.Service/Method?q=1");
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }
        builder.body(()).unwrap().into_parts().0
    }

    fn dressed(headers: &[(&str, &str)]) -> Request<()> {
        for_worker(&request(headers), &call_info()).unwrap()
    }

    #[test]
    fn c_fwd_1_hop_by_hop_headers_are_removed_except_te_trailers() {
        let out = dressed(&[
            ("te", "trailers, deflate"),
            ("connection", "x-mine, keep-alive, te"),
            ("x-mine", "1"),
            ("keep-alive", "300"),
            ("proxy-connection", "keep-alive"),
            ("proxy-authorization", "secret"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "h2c"),
            ("x-other", "stays"),
            ("nvcf-reqid", "a made-up one"),
        ]);
        for gone in [
            "connection",
            "x-mine",
            "keep-alive",
            "proxy-connection",
            "proxy-authorization",
            "transfer-encoding",
            "upgrade",
        ] {
            assert!(!out.headers().contains_key(gone), "{gone}");
        }
        assert_eq!(out.headers()["te"], "trailers");
        assert_eq!(out.headers()["x-other"], "stays");
        assert_eq!(out.headers()["nvcf-reqid"], ID);
        assert!(!dressed(&[("te", "gzip")]).headers().contains_key("te"));
    }

    #[test]
    fn c_fwd_2_credential_and_session_cookie_are_removed() {
        let cookie = format!("a=1; nvcf-request-id={ID}; b=\"2;\"");
        let out = dressed(&[
            ("authorization", "Bearer secret"),
            ("cookie", &cookie),
            ("cookie", "nvcf-request-id=x"),
            ("cookie", "c=3"),
            (
                "sec-websocket-protocol",
                "authorization.secret, function-id.x, graphql",
            ),
        ]);
        assert!(!out.headers().contains_key("authorization"));
        let cookies: Vec<_> = out.headers().get_all("cookie").iter().collect();
        assert_eq!(cookies, ["a=1; b=\"2; \"", "c=3"]);
        assert_eq!(out.headers()["sec-websocket-protocol"], "graphql");
        assert!(!format!("{out:?}").contains("secret"));
    }

    #[test]
    fn c_fwd_2_the_workers_own_credential_passes_where_ours_has_its_own_header() {
        let out = dressed(&[
            ("x-pontoon-authorization", "Bearer ours"),
            ("authorization", "Bearer theirs"),
        ]);
        assert_eq!(out.headers()["authorization"], "Bearer theirs");
        assert!(!format!("{out:?}").contains("ours"));
        let empty = dressed(&[
            ("x-pontoon-authorization", ""),
            ("authorization", "Bearer ours"),
        ]);
        assert!(!format!("{empty:?}").contains("ours"));
    }

    #[test]
    fn c_fwd_2_a_credential_that_is_repeated_in_another_header_is_removed() {
        let own = "x-pontoon-authorization";
        let bearer = "Bearer pnt_c_secret";
        for (credential, headers) in [
            (
                CredentialSource::Usual,
                [(own, bearer), ("authorization", bearer)],
            ),
            (
                CredentialSource::Usual,
                [(own, bearer), ("authorization", "pnt_c_secret")],
            ),
            (
                CredentialSource::Usual,
                [(own, "Bearer a.secret.jwt"), ("api-key", "a.secret.jwt")],
            ),
            (
                CredentialSource::Usual,
                [("authorization", bearer), ("x-api-key", bearer)],
            ),
            (
                CredentialSource::Usual,
                [
                    ("sec-websocket-protocol", "authorization.pnt_c_secret"),
                    ("x-api-key", "pnt_c_secret"),
                ],
            ),
            (
                CredentialSource::LastResort,
                [
                    ("x-api-key", "pnt_c_secret"),
                    ("authorization", "Token pnt_c_secret"),
                ],
            ),
        ] {
            let out = for_worker(
                &request(&headers),
                &CallInfo {
                    credential,
                    secret: Some(if headers[1].1.contains("jwt") {
                        "a.secret.jwt"
                    } else {
                        "pnt_c_secret"
                    }),

                    ..call_info()
                },
            );
            assert!(
                !format!("{out:?}").contains("secret"),
                "{headers:?}: {out:?}"
            );
        }
    }

    /// Proves C-FWD-13b.
    #[test]
    fn c_fwd_13_a_client_sets_no_identity_header_in_any_spelling() {
        for name in [
            "x-pontoon-session",
            "x_pontoon_session",
            "x.pontoon~session",
            "nvcf.sub",
            "nvcf_reqid",
            "x.forwarded.for",
        ] {
            let out = dressed(&[(name, "mallory")]);
            assert!(!format!("{out:?}").contains("mallory"), "{name}");
        }
        assert_eq!(
            dressed(&[("nvcf-other", "stays")]).headers()["nvcf-other"],
            "stays"
        );
    }

    #[test]
    fn c_fwd_2_credentials_are_forwarded_if_the_version_opts_in() {
        let cookie = format!("nvcf-request-id={ID}");
        let parts = request(&[
            ("authorization", "Bearer secret"),
            ("cookie", &cookie),
            (
                "sec-websocket-protocol",
                "authorization.secret, function-id.x",
            ),
        ]);
        let wants = CallInfo {
            forward_credentials: true,
            ..call_info()
        };
        let out = for_worker(&parts, &wants).unwrap();
        assert_eq!(out.headers()["authorization"], "Bearer secret");
        assert_eq!(out.headers()["cookie"], cookie);
        assert_eq!(out.headers()["sec-websocket-protocol"], "function-id.x");
    }

    #[test]
    fn c_fwd_3_identity_headers_replace_those_of_the_client() {
        let out = dressed(&[
            ("nvcf-ncaid", "mallory"),
            ("nvcf-sub", "mallory"),
            ("nvcf-region", "mallory"),
            ("nvcf-function-name", "mallory"),
            ("nvcf-function-id", "mallory"),
            ("nvcf-function-version-id", "mallory"),
        ]);
        for (name, value) in [
            ("nvcf-ncaid", "11111111-1111-4111-8111-111111111111"),
            ("nvcf-sub", "alice"),
            ("nvcf-function-id", "22222222-2222-4222-8222-222222222222"),
            (
                "nvcf-function-version-id",
                "33333333-3333-4333-8333-333333333333",
            ),
            ("nvcf-function-name", "echo"),
            ("nvcf-region", "us-east"),
        ] {
            let all: Vec<_> = out.headers().get_all(name).iter().collect();
            assert_eq!(all, [value], "{name}");
        }
        let odd = introduced_as(&IdentityValues {
            subject: "a\r\nx: y",
            ..introduced()
        });
        let out = for_worker(&request(&[]), &odd).unwrap();
        assert_eq!(out.headers()["nvcf-sub"], "ax: y");
    }

    #[test]
    fn c_fwd_4_method_path_and_authority_stay_and_the_scheme_is_http() {
        let mut parts = request(&[("traceparent", "00-1-2-01"), ("grpc-timeout", "5S")]);
        parts.uri = "https://example.com:10081/pkg.Service/Method?q=1"
            .parse()
            .unwrap();
        let out = for_worker(&parts, &call_info()).unwrap();
        assert_eq!(out.method(), "POST");
        assert_eq!(out.uri(), "http://example.com:10081/pkg.Service/Method?q=1");
        assert_eq!(out.headers()["traceparent"], "00-1-2-01");
        assert_eq!(out.headers()["grpc-timeout"], "5S");

        parts.uri = "/only/a/path".parse().unwrap();
        assert_eq!(for_worker(&parts, &call_info()).unwrap_err(), NoAuthority);
        parts
            .headers
            .insert("host", HeaderValue::from_static("example.com"));
        let out = for_worker(&parts, &call_info()).unwrap();
        assert_eq!(out.uri(), "http://example.com/only/a/path");
    }

    #[test]
    fn c_fwd_9_forwarding_headers_of_the_client_are_removed() {
        let out = dressed(&[
            ("forwarded", "for=1.2.3.4"),
            ("x-forwarded-for", "1.2.3.4"),
            ("x-forwarded-proto", "https"),
            ("x_forwarded_for", "1.2.3.4"),
            ("nvcf_ncaid", "another tenant"),
            ("my_own", "stays"),
        ]);
        let headers = format!("{:?}", out.headers());
        assert!(!headers.contains("forwarded") && !headers.contains("another tenant"));
        assert_eq!(out.headers()["my_own"], "stays");
    }

    #[test]
    fn c_fwd_9_client_address_is_forwarded_if_enabled() {
        for (peer, tls, forwarded, of) in [
            (
                "192.0.2.7:4711",
                true,
                "for=192.0.2.7;proto=https;host=\"example.com:10081\"",
                "192.0.2.7",
            ),
            (
                "[2001:db8::1]:4711",
                false,
                "for=\"[2001:db8::1]\";proto=http;host=\"example.com:10081\"",
                "2001:db8::1",
            ),
        ] {
            let told = CallInfo {
                client: Some(Origin {
                    peer: peer.parse().unwrap(),
                    tls,
                }),
                ..call_info()
            };
            let forged = request(&[("x-forwarded-for", "10.0.0.1"), ("forwarded", "for=x")]);
            let out = for_worker(&forged, &told).unwrap();
            assert_eq!(out.headers()["forwarded"], forwarded);
            assert_eq!(out.headers()["x-forwarded-for"], of);
            assert_eq!(out.headers()["x-forwarded-host"], "example.com:10081");
        }
    }

    #[test]
    fn c_fwd_9_tls_scheme_is_forwarded_without_the_address() {
        let forged = request(&[("x-forwarded-proto", "gopher")]);
        for (tls, expected) in [(true, &["https"][..]), (false, &[])] {
            let out = for_worker(&forged, &CallInfo { tls, ..call_info() }).unwrap();
            let schemes: Vec<_> = out.headers().get_all("x-forwarded-proto").iter().collect();
            assert_eq!(schemes, expected);
            assert!(!out.headers().contains_key("x-forwarded-for"));
            assert!(!out.headers().contains_key("forwarded"));
        }
    }

    #[test]
    fn c_fwd_4_over_http_1_1_the_authority_is_the_host_and_cookies_are_one_line() {
        let mut out = dressed(&[("cookie", "a=1"), ("cookie", "b=2"), ("te", "trailers")]);
        over_http1(&mut out);
        assert_eq!(out.version(), Version::HTTP_11);
        assert_eq!(out.uri(), "/pkg.Service/Method?q=1");
        assert_eq!(out.headers()["host"], "example.com:10081");
        assert_eq!(out.headers()["connection"], "te");
        let cookies: Vec<_> = out.headers().get_all("cookie").iter().collect();
        assert_eq!(cookies, ["a=1; b=2"]);
    }

    #[test]
    fn few_and_many_headers_are_filtered_alike() {
        for (count, repeats) in [(3, false), (20, false), (20, true)] {
            let header = |at: usize| {
                (
                    HeaderName::try_from(format!("x-{at}")).unwrap(),
                    HeaderValue::from(at % 3),
                )
            };
            let mut all: HeaderMap = (0..count).map(header).collect();
            let mut kept: HeaderMap = (0..count).filter(|at| at % 3 != 0).map(header).collect();
            if repeats {
                all.append("x-0", HeaderValue::from(1));
                kept.append("x-0", HeaderValue::from(1));
            }
            assert_eq!(without(&all, |_, value| value == "0", 4), kept);
        }
    }
}
