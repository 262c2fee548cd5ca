//! Reads and removes Pontoon's cookies in a request: the ids of sessions (C-RID-1, C-RID-4) and the token of a link
//! (C-LNK-2).

use crate::id::RequestId;
use http::header::{COOKIE, HeaderMap, HeaderValue};
use http::header::{HeaderName, SET_COOKIE};
use std::fmt;

/// The cookie that names a session.
pub const COOKIE_NAME: &str = "nvcf-request-id";

/// The cookie with the token of a link. Browsers accept this prefix only from the host itself, over a secure connection.
pub const TOKEN_COOKIE: &str = "__Host-pontoon-token";

/// Maximum number of session cookies that are considered; browsers send one per path and domain that set it.
///
/// Each id that this node doesn't know may cost a read at its home region's directory, so a client must not be able to
/// trigger one for each of the 1,300 that fit into a header list of 64 KiB.
pub const COOKIES_MAX: usize = 4;

/// Identifies the session cookie of one function and owner (C-RID-7). It is displayed as that cookie's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scope(pub u64);

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{COOKIE_NAME}-{:016x}", self.0)
    }
}

/// The cookies of functions and owners in a request, in order, each with its id if that is valid.
pub fn scoped(headers: &HeaderMap) -> impl Iterator<Item = (Scope, Option<RequestId>)> {
    let all = headers.get_all(COOKIE).into_iter().flat_map(pairs);
    all.filter_map(scoped_cookie)
        .map(|(scope, value)| (scope, parse_id(value)))
}

fn scoped_cookie(pair: &[u8]) -> Option<(Scope, &[u8])> {
    let rest = pair
        .trim_ascii_start()
        .strip_prefix(COOKIE_NAME.as_bytes())?;
    let (digits, rest) = rest.strip_prefix(b"-")?.split_at_checked(16)?;
    let scope = u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
    Some((Scope(scope), value_of(rest, "")?))
}

fn parse_id(value: &[u8]) -> Option<RequestId> {
    str::from_utf8(value).ok()?.parse().ok()
}

/// The values of [`COOKIE_NAME`] in one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cookies {
    /// Whether a non-empty one was sent.
    pub named: bool,
    /// Those that are UUIDs, in order, at most [`COOKIES_MAX`].
    pub ids: Vec<RequestId>,
}

impl Cookies {
    /// Reads all `cookie` headers; HTTP/2 clients may send one for each pair (RFC 9113 8.2.3).
    pub fn read(headers: &HeaderMap) -> Self {
        let mut found = Self {
            named: false,
            ids: Vec::new(),
        };
        let values = headers.get_all(COOKIE).into_iter().flat_map(pairs);
        for value in values.filter_map(our_cookie).filter(|v| !v.is_empty()) {
            found.named = true;
            if let Some(id) = parse_id(value)
                && found.ids.len() < COOKIES_MAX
            {
                found.ids.push(id);
            }
        }
        found
    }
}

/// The value of one `name=value` pair if the name is ours; RFC 6265 allows quotes around it.
pub fn our_cookie(pair: &[u8]) -> Option<&[u8]> {
    value_of(pair, COOKIE_NAME)
}

/// The token of a link.
pub fn token(headers: &HeaderMap) -> Option<&str> {
    let mut pairs = headers.get_all(COOKIE).into_iter().flat_map(pairs);
    str::from_utf8(pairs.find_map(|pair| value_of(pair, TOKEN_COOKIE))?).ok()
}

/// Removes each `set-cookie` that could set or clear the token of a link.
pub fn drop_set_token(headers: &mut HeaderMap) {
    // A browser sends a cookie with an empty name as its bare value, so `=NAME=VALUE` counts too.
    let sets_token = |value: &HeaderValue| {
        let bytes = value.as_bytes().trim_ascii_start();
        value_of(bytes.strip_prefix(b"=").unwrap_or(bytes), TOKEN_COOKIE).is_some()
    };
    if headers.get_all(SET_COOKIE).iter().any(sets_token) {
        let kept = headers
            .get_all(SET_COOKIE)
            .iter()
            .filter(|value| !sets_token(value))
            .cloned()
            .collect();
        replace(headers, &SET_COOKIE, kept);
    }
}

fn value_of<'a>(pair: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let value = pair.trim_ascii().strip_prefix(name.as_bytes())?;
    let value = value.trim_ascii_start().strip_prefix(b"=")?.trim_ascii();
    Some(
        value
            .strip_prefix(b"\"")
            .and_then(|inner| inner.strip_suffix(b"\""))
            .unwrap_or(value),
    )
}

/// Removes Pontoon's cookies from the `cookie` headers; the others keep their order (C-FWD-2).
pub fn drop_ours(headers: &mut HeaderMap) {
    drop_named(headers, &[COOKIE_NAME, TOKEN_COOKIE]);
}

/// As [`drop_ours`], but keeps [`COOKIE_NAME`].
pub fn drop_token(headers: &mut HeaderMap) {
    drop_named(headers, &[TOKEN_COOKIE]);
}

fn drop_named(headers: &mut HeaderMap, names: &[&str]) {
    let is_named = |pair: &[u8]| {
        scoped_cookie(pair).is_some() || names.iter().any(|name| value_of(pair, name).is_some())
    };
    let ours = |value: &HeaderValue| pairs(value).any(is_named);
    if !headers.get_all(COOKIE).iter().any(ours) {
        return;
    }
    let kept: Vec<HeaderValue> = headers
        .get_all(COOKIE)
        .iter()
        .filter_map(|value| {
            let pairs: Vec<&[u8]> = pairs(value)
                .map(<[u8]>::trim_ascii)
                .filter(|pair| !pair.is_empty() && !is_named(pair))
                .collect();
            if pairs.is_empty() {
                return None;
            }
            HeaderValue::from_bytes(&pairs.join(&b"; "[..])).ok()
        })
        .collect();
    replace(headers, &COOKIE, kept);
}

fn replace(headers: &mut HeaderMap, name: &HeaderName, values: Vec<HeaderValue>) {
    headers.remove(name);
    for value in values {
        headers.append(name, value);
    }
}

fn pairs(value: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    value.as_bytes().split(|&b| b == b';')
}
