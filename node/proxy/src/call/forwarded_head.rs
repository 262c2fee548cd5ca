//! Encodes a client's request for the active process, as one header of an HTTP/2 request. HTTP/2 could not express all of an
//! HTTP/1.1 request, such as its `upgrade` or the form of its target.

use super::select::host;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderName, HeaderValue, Method, Request, Version, request};
use pontoon_net::clock;
use pontoon_proto::head::FUNCTION_ID;
use pontoon_proto::reload as pb;
use prost::Message as _;
use std::time::Duration;
use tokio::time::Instant;

const HEAD: HeaderName = HeaderName::from_static("head");

const VERSIONS: [(u32, Version); 3] = [
    (10, Version::HTTP_10),
    (11, Version::HTTP_11),
    (20, Version::HTTP_2),
];

/// The history of a forwarded request. It is an extension of the decoded one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(super) at: Instant,
    /// When it began to wait for a worker, if it has passed its limits.
    pub(super) admitted_at: Option<Instant>,
    /// It has arrived after the reload, so no process has accepted it yet.
    pub(super) is_new: bool,
}

/// The request that forwards `parts`. Its ages are measured at `now`.
pub(super) fn encode(
    parts: &request::Parts,
    is_upgrade: bool,
    arrival: Arrival,
    now: Instant,
) -> Option<Request<()>> {
    // The active process may have another function domain.
    let headers = parts
        .headers
        .iter()
        .filter(|(name, _)| !(*name == FUNCTION_ID && host::names_function(parts)));
    let age = |since| now.saturating_duration_since(since).as_micros() as u64;
    let head = pb::Head {
        method: parts.method.to_string(),
        uri: parts.uri.to_string(),
        version: VERSIONS
            .iter()
            .find(|(_, version)| *version == parts.version)?
            .0,
        headers: headers
            .map(|(name, value)| pb::Header {
                name: name.to_string(),
                value: value.as_bytes().to_vec().into(),
            })
            .collect(),
        protocol: parts
            .extensions
            .get::<h2::ext::Protocol>()
            .map(|protocol| protocol.as_str().to_owned()),
        is_upgrade,
        age_us: age(arrival.at),
        waited_us: arrival.admitted_at.map(age),
        is_new: arrival.is_new,
    };
    let mut head = HeaderValue::try_from(STANDARD.encode(head.encode_to_vec())).ok()?;
    head.set_sensitive(true);
    // h2 checks a response's length unless its request was a HEAD.
    let method = if parts.method == Method::HEAD {
        Method::HEAD
    } else {
        Method::POST
    };
    Request::builder()
        .method(method)
        .uri("http://active/")
        .header(HEAD, head)
        .body(())
        .ok()
}

/// The client's request, and whether it asks for an HTTP/1.1 upgrade.
pub(crate) fn decode(forwarded: &request::Parts) -> Option<(request::Parts, bool)> {
    let head = pb::Head::decode(&STANDARD.decode(forwarded.headers.get(HEAD)?).ok()?[..]).ok()?;
    let now = clock::now();
    let ago = |micros| {
        now.checked_sub(Duration::from_micros(micros))
            .unwrap_or(now)
    };
    let mut request = Request::builder()
        .method(head.method.as_str())
        .uri(head.uri)
        .version(
            VERSIONS
                .iter()
                .find(|(number, _)| *number == head.version)?
                .1,
        )
        .extension(Arrival {
            at: ago(head.age_us),
            admitted_at: head.waited_us.map(ago),
            is_new: head.is_new,
        });
    for header in head.headers {
        request = request.header(
            header.name,
            HeaderValue::from_maybe_shared(header.value).ok()?,
        );
    }
    if let Some(protocol) = head.protocol {
        request = request.extension(h2::ext::Protocol::from(protocol.as_str()));
    }
    Some((request.body(()).ok()?.into_parts().0, head.is_upgrade))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_arrives_unchanged_with_its_ages_and_without_the_function_of_its_host() {
        let began = clock::now();
        tokio::time::advance(Duration::from_secs(9)).await;
        for (method, uri) in [
            ("OPTIONS", "*"),
            ("HEAD", "/a%20b?c=d"),
            ("GET", "http://web.example.com/x"),
        ] {
            let request = Request::builder()
                .method(method)
                .uri(uri)
                .version(Version::HTTP_10)
                .header("host", "web.example.com");
            let request = request
                .header("upgrade", "websocket")
                .header("cookie", "a=1")
                .header("cookie", &b"b=\xff"[..]);
            let (original, ()) = request.body(()).unwrap().into_parts();
            let mut read = original.clone();
            host::read(&mut read, "example.com");
            assert!(read.headers.contains_key(FUNCTION_ID));
            let arrival = Arrival {
                is_new: false,
                at: began,
                admitted_at: Some(began + Duration::from_secs(2)),
            };

            let (forwarded, ()) = encode(&read, true, arrival, clock::now())
                .unwrap()
                .into_parts();
            let (decoded, is_upgrade) = decode(&forwarded).unwrap();
            assert_eq!(
                (&decoded.method, &decoded.uri, decoded.version),
                (&original.method, &original.uri, original.version)
            );
            assert_eq!((&decoded.headers, is_upgrade), (&original.headers, true));
            let decoded = decoded.extensions.get::<Arrival>().unwrap();
            assert_eq!(
                (decoded.at, decoded.admitted_at),
                (arrival.at, arrival.admitted_at)
            );
        }
    }
}
