//! Rewrites response headers for the client (C-RSP), such as the session id. Also has the header helpers for
//! both directions: list parsing, hop-by-hop headers and encoding. Pure. [`super::request_head`] rewrites requests.

use http::HeaderMap;
use http::header::{
    CONNECTION, CONTENT_LENGTH, DATE, HeaderName, HeaderValue, SEC_WEBSOCKET_PROTOCOL,
    TRANSFER_ENCODING,
};
use percent_encoding::utf8_percent_encode;
use pontoon_auth::ESCAPED;
use pontoon_net::clock;
use pontoon_proto::cookies;
use pontoon_proto::head::REQUEST_ID;
use pontoon_proto::id::RequestId;
use pontoon_proto::protocols::Protocols;
use std::borrow::Cow;
use std::cell::RefCell;
use std::time::Duration;
use uuid::Uuid;

/// The header that names a session.
pub(crate) const SESSION: HeaderName = HeaderName::from_static(REQUEST_ID);

/// The attributes of our cookie (C-RSP-2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CookiePolicy {
    /// Hides the cookie from scripts. They can't read the headers of a WebSocket's response either, so a page never learns
    /// that session's id.
    pub http_only: bool,
    /// Sends the cookie with cross-site requests too. Browsers require TLS for that.
    pub cross_site: bool,
}

impl CookiePolicy {
    /// The cookie attributes for a client with or without TLS.
    pub fn attributes(self, tls: bool) -> &'static str {
        match (self.cross_site, tls, self.http_only) {
            (true, _, false) => "Path=/; SameSite=None; Secure; Partitioned",
            (true, _, true) => "Path=/; SameSite=None; Secure; Partitioned; HttpOnly",
            (false, true, false) => "Path=/; SameSite=Lax; Secure",
            (false, true, true) => "Path=/; SameSite=Lax; Secure; HttpOnly",
            (false, false, false) => "Path=/; SameSite=Lax",
            (false, false, true) => "Path=/; SameSite=Lax; HttpOnly",
        }
    }
}

/// Rewrites a worker's response headers: removes hop-by-hop headers, and sets the session's id.
pub(crate) fn for_client(headers: &mut HeaderMap, session: RequestId) {
    fix_length(headers);
    drop_hop_by_hop(headers);
    cookies::drop_set_token(headers);
    name_session(headers, session);
}

/// Sets the session id header, replacing any existing value.
pub(crate) fn name_session(headers: &mut HeaderMap, session: RequestId) {
    let mut buffer = Uuid::encode_buffer();
    let text = session.0.hyphenated().encode_lower(&mut buffer);
    put(headers, &SESSION, HeaderValue::from_str(text).ok());
}

/// Normalizes `content-length`: removes it if there is a `transfer-encoding`, and merges duplicates (RFC 9112 6.3).
fn fix_length(headers: &mut HeaderMap) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    let Some(length) = lengths.next() else {
        return;
    };
    if lengths.next().is_none() && length.as_bytes().iter().all(u8::is_ascii_digit) {
        return;
    }

    let once = length.as_bytes().split(|&byte| byte == b',').next();
    let once = once.map(<[u8]>::trim_ascii).map(HeaderValue::from_bytes);
    if let Some(Ok(once)) = once {
        headers.insert(CONTENT_LENGTH, once);
    }
}

/// Adds a `date` header if there is none (RFC 9110 6.6.1).
pub(crate) fn date(headers: &mut HeaderMap) {
    if headers.contains_key(DATE) {
        return;
    }
    thread_local! {
        /// The last second that was formatted, and its text.
        static LAST: RefCell<(u64, Option<HeaderValue>)> = const { RefCell::new((0, None)) };
    }
    let now = clock::unix_seconds();
    LAST.with_borrow_mut(|(second, text)| {
        if std::mem::replace(second, now) != now {
            let time = std::time::UNIX_EPOCH + Duration::from_secs(now);
            *text = HeaderValue::from_str(&httpdate::fmt_http_date(time)).ok();
        }
        put(headers, &DATE, text.clone());
    });
}

/// The items of a header that is a list, over all of its lines, in order (RFC 9110 5.6.1).
pub(crate) fn items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let all = headers.get_all(name).into_iter();
    all.flat_map(|value| value.as_bytes().split(|&b| b == b','))
        .map(<[u8]>::trim_ascii)
}

/// Returns a predicate for hop-by-hop headers (RFC 9110 7.6.1), including those that `connection` lists.
pub(crate) fn hop_by_hop(headers: &HeaderMap) -> impl Fn(&HeaderName) -> bool + use<> {
    let named: Vec<HeaderName> = items(headers, &CONNECTION)
        .filter(|name| !name.eq_ignore_ascii_case(b"keep-alive"))
        .filter_map(|name| HeaderName::from_bytes(name).ok())
        .collect();
    move |name| {
        matches!(
            name.as_str(),
            "connection"
                | "http2-settings"
                | "keep-alive"
                | "proxy-authenticate"
                | "proxy-authorization"
                | "proxy-connection"
                | "te"
                | "transfer-encoding"
                | "upgrade"
        ) || named.contains(name)
    }
}

/// Removes the hop-by-hop headers.
pub(crate) fn drop_hop_by_hop(headers: &mut HeaderMap) {
    let is_hop_by_hop = hop_by_hop(headers);
    let all = headers.keys().filter(|name| is_hop_by_hop(name));
    for name in all.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Sets the selected WebSocket subprotocol in the response to an accepted handshake (C-WSP-2).
pub(crate) fn select_protocol(offered: &HeaderMap, answer: &mut HeaderMap) {
    let chosen = answer.remove(SEC_WEBSOCKET_PROTOCOL);
    let chosen = chosen.as_ref().and_then(|chosen| chosen.to_str().ok());
    if let Some(selected) = Protocols::read(offered).selected(chosen)
        && let Ok(selected) = HeaderValue::from_str(selected)
    {
        answer.insert(SEC_WEBSOCKET_PROTOCOL, selected);
    }
}

/// Whether `name` differs from `original` only in punctuation. Servers with CGI's variables map `-`, `_` and often any other
/// punctuation to `_`, and so can't tell the two apart.
pub(crate) fn is_respelling(name: &str, original: &str) -> bool {
    name != original && with_hyphens(name) == with_hyphens(original)
}

/// A header name with all its punctuation replaced by `-`.
pub(crate) fn with_hyphens(name: &str) -> Cow<'_, str> {
    let is_other = |c: char| !c.is_ascii_alphanumeric() && c != '-';
    if name.contains(is_other) {
        name.replace(is_other, "-").into()
    } else {
        name.into()
    }
}

/// Sets a header, or removes it.
pub(crate) fn put(headers: &mut HeaderMap, name: &HeaderName, value: Option<HeaderValue>) {
    match value {
        Some(value) => headers.insert(name, value),
        None => headers.remove(name),
    };
}

/// Encodes a text as a header value. Non-ASCII text is percent-encoded; otherwise invalid control characters are removed.
pub(crate) fn value(text: &str) -> Option<HeaderValue> {
    let value = if text.is_ascii() {
        HeaderValue::from_str(text).or_else(|_| {
            let plain: String = text.chars().filter(|c| !c.is_control()).collect();
            HeaderValue::from_str(&plain)
        })
    } else {
        HeaderValue::from_str(&utf8_percent_encode(text, ESCAPED).to_string())
    };
    value.ok()
}

/// Whether a body consists of gRPC's messages. gRPC-Web's doesn't count.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(http::header::CONTENT_TYPE);
    let rest = content_type.and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// The `grpc-status` of a response's headers or trailers.
pub(crate) fn grpc_status(headers: &HeaderMap) -> Option<u8> {
    static NAME: HeaderName = HeaderName::from_static("grpc-status");
    headers.get(&NAME)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "67e55044-10b1-826f-9247-bb680e5fe0c8";

    #[test]
    fn c_fwd_5_content_length_is_normalized() {
        for (lines, length) in [
            (
                &[("content-length", "5"), ("transfer-encoding", "chunked")][..],
                None,
            ),
            (
                &[("content-length", "7"), ("content-length", "7")],
                Some("7"),
            ),
            (&[("content-length", "7, 7")], Some("7")),
            (&[("content-length", "7")], Some("7")),
            (&[], None),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in lines {
                headers.append(*name, HeaderValue::from_static(value));
            }
            for_client(&mut headers, ID.parse().unwrap());
            let found: Vec<_> = headers.get_all("content-length").iter().collect();
            assert_eq!(found, length.as_slice(), "{lines:?}");
        }
    }

    #[test]
    fn c_rsp_1_the_id_replaces_the_workers() {
        let mut headers = HeaderMap::new();
        headers.append("nvcf-reqid", HeaderValue::from_static("theirs"));
        headers.append("nvcf-reqid", HeaderValue::from_static("theirs too"));
        for_client(&mut headers, ID.parse().unwrap());
        let ids: Vec<_> = headers.get_all("nvcf-reqid").iter().collect();
        assert_eq!(ids, [ID]);
    }

    #[test]
    fn c_rsp_2_cookies_are_secure_over_tls_and_cross_site_where_that_is_wanted() {
        let plain = CookiePolicy::default();
        assert_eq!(plain.attributes(false), "Path=/; SameSite=Lax");
        assert_eq!(plain.attributes(true), "Path=/; SameSite=Lax; Secure");
        let hidden = CookiePolicy {
            http_only: true,
            ..plain
        };
        assert_eq!(hidden.attributes(false), "Path=/; SameSite=Lax; HttpOnly");
        let abroad = CookiePolicy {
            cross_site: true,
            ..plain
        };
        for tls in [false, true] {
            let attributes = "Path=/; SameSite=None; Secure; Partitioned";
            assert_eq!(abroad.attributes(tls), attributes);
        }
    }
}
