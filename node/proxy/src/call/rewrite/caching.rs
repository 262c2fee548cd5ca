//! Keeps the responses of authenticated requests out of shared caches (C-RSP-4). Pure.
//!
//! A shared cache does not reuse the response to a request with `authorization`, unless the response allows it (RFC 9111 3.5). It
//! knows none of Pontoon's other credentials.

use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderName, HeaderValue};
use pontoon_net::text::split_unquoted;

/// The directives that allow a shared cache to reuse an authenticated response.
const SHARED: [&str; 3] = ["public", "s-maxage", "must-revalidate"];

/// Makes a response private, unless its worker allows shared caches to reuse it for other users.
pub(crate) fn keep_private_unless_shared(headers: &mut HeaderMap) {
    if !directives(headers).any(|directive| SHARED.iter().any(|name| has_name(directive, name))) {
        keep_private(headers);
    }
}

/// Makes a response private. The directives for the client's own cache stay.
pub(crate) fn keep_private(headers: &mut HeaderMap) {
    let overrides = headers
        .keys()
        .filter(|name| overrides_cache_control(name.as_str()));
    for name in overrides.cloned().collect::<Vec<HeaderName>>() {
        headers.remove(name);
    }
    let is_shared =
        |directive: &&[u8]| has_name(directive, "public") || has_name(directive, "s-maxage");
    let is_private = |directive: &[u8]| {
        directive.eq_ignore_ascii_case(b"private") || directive.eq_ignore_ascii_case(b"no-store")
    };
    let has_private = directives(headers).any(is_private);
    if directives(headers).any(|directive| is_shared(&directive)) {
        let kept: Vec<&[u8]> = directives(headers)
            .filter(|directive| !is_shared(directive))
            .collect();
        let kept = HeaderValue::from_bytes(&kept.join(&b", "[..]))
            .ok()
            .filter(|kept| !kept.is_empty());
        super::headers::put(headers, &CACHE_CONTROL, kept);
    }
    if !has_private {
        headers.append(CACHE_CONTROL, HeaderValue::from_static("private"));
    }
}

/// Whether some shared caches obey this header instead of `cache-control`: those of RFC 9213, Fastly's, Akamai's and nginx's.
fn overrides_cache_control(name: &str) -> bool {
    name.ends_with("-cache-control")
        || matches!(
            name,
            "surrogate-control" | "edge-control" | "x-accel-expires"
        )
}

fn directives(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(CACHE_CONTROL).into_iter();
    lines.flat_map(|line| split_unquoted(line.as_bytes(), b','))
}

fn has_name(directive: &[u8], name: &str) -> bool {
    let own = directive.split(|byte| *byte == b'=').next();
    own.is_some_and(|own| own.eq_ignore_ascii_case(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_rsp_2_c_rsp_4_private_responses_keep_only_the_browsers_directives() {
        // The worker's value; the result of `keep_private`; whether the worker has allowed sharing.
        for (before, after, is_shared) in [
            (None, "private", false),
            (Some("max-age=60"), "max-age=60, private", false),
            (Some("Private"), "Private", false),
            (Some("no-store"), "no-store", false),
            (
                Some("private=\"set-cookie\""),
                "private=\"set-cookie\", private",
                false,
            ),
            (
                Some("no-cache=\"a, private, public\""),
                "no-cache=\"a, private, public\", private",
                false,
            ),
            (Some("PUBLIC"), "private", true),
            (
                Some("public, max-age=60, s-maxage=600"),
                "max-age=60, private",
                true,
            ),
            (Some("must-revalidate"), "must-revalidate, private", true),
        ] {
            let mut original = HeaderMap::new();
            original.extend(before.map(|value| (CACHE_CONTROL, HeaderValue::from_static(value))));
            original.insert("cdn-cache-control", HeaderValue::from_static("max-age=600"));
            let mut private = original.clone();
            let mut unless_shared = original.clone();
            keep_private(&mut private);
            keep_private_unless_shared(&mut unless_shared);
            let all: Vec<_> = private
                .values()
                .map(|value| value.to_str().unwrap())
                .collect();
            assert_eq!(all.join(", "), after);
            assert_eq!(unless_shared, if is_shared { original } else { private });
        }
    }
}
