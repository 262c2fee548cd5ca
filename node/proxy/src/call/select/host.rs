//! Reads the function from a request's host, `<id>.<domain>` or `<name>.<domain>`, for clients that can't set headers.

use crate::call::rewrite::request_head;
use http::header::HOST;
use http::uri::Authority;
use http::{HeaderValue, request};
use pontoon_proto::head::FUNCTION_ID;
use pontoon_proto::id::FunctionId;
use pontoon_proto::protocols::Protocols;

/// Marks a request whose `function-id` comes from its host.
#[derive(Clone, Copy, Debug)]
struct FromHost;

/// Copies the function that a request's host names into the usual header, unless the request names a function itself.
pub(crate) fn read(request: &mut request::Parts, domain: &str) {
    let protocols = Protocols::read(&request.headers);
    if request.headers.contains_key(FUNCTION_ID) || protocols.get(FUNCTION_ID).is_some() {
        return;
    }
    if let Some(label) = label(request, domain)
        && let Ok(value) = HeaderValue::from_str(&label)
    {
        request.headers.insert(FUNCTION_ID, value);
        request.extensions.insert(FromHost);
    }
}

/// Whether [`read`] has set the request's `function-id`.
pub(crate) fn names_function(request: &request::Parts) -> bool {
    request.extensions.get::<FromHost>().is_some()
}

/// The label before the domain, in lower case.
pub(crate) fn label(request: &request::Parts, domain: &str) -> Option<String> {
    let authority = request_head::authority(request).ok()?;
    label_of(authority.host(), domain).map(str::to_ascii_lowercase)
}

/// The function that the request's host belongs to, if that is not `called` (C-FUN-3). A cache in front of the node may
/// ignore a final dot, and may use either the target's authority or `host`.
pub(crate) fn other_function(
    request: &request::Parts,
    domain: &str,
    called: FunctionId,
) -> Option<FunctionId> {
    let header = request
        .headers
        .get(HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let id = |authority: &Authority| {
        label_of(authority.host().trim_end_matches('.'), domain)?
            .parse()
            .ok()
    };
    let authorities = request.uri.authority().into_iter().chain(&header);
    authorities.filter_map(id).find(|id| *id != called)
}

fn label_of<'a>(host: &'a str, domain: &str) -> Option<&'a str> {
    let (label, rest) = host.split_once('.')?;
    (!label.is_empty() && rest.eq_ignore_ascii_case(domain)).then_some(label)
}
