//! Tells an OAuth client, such as one for MCP, which issuer it needs a token from (RFC 9728, C-MCP-1).

use crate::call::rewrite::{cors, request_head};
use crate::call::{Call, local};
use bytes::Bytes;
use http::header::WWW_AUTHENTICATE;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use pontoon_proto::key;
use pontoon_raft::catalog::command::Trust;
use pontoon_scheduler::SessionService;

const WELL_KNOWN: &str = "/.well-known/oauth-protected-resource";

/// The metadata of a resource, if an unauthenticated call asks for it.
pub(super) fn metadata<J: SessionService>(call: &Call<'_, J>) -> Option<Response<Bytes>> {
    let path = call.parts.uri.path().strip_prefix(WELL_KNOWN)?;
    let has_key = call
        .head
        .credential
        .is_ok_and(|credential| credential.starts_with(key::PREFIX));
    if call.parts.method != Method::GET || has_key || !(path.is_empty() || path.starts_with('/')) {
        return None;
    }
    let catalog = call.cx.catalog.state();
    let resource = catalog.resource_at(request_head::authority(call.parts).ok()?.as_str(), path)?;
    let mut document = serde_json::json!({
        "resource": resource.url,
        "authorization_servers": resource.issuers,
        "bearer_methods_supported": ["header"],
    });
    if !resource.scopes.is_empty() {
        document["scopes_supported"] = resource.scopes.into();
    }
    Some(local::with_body(
        StatusCode::OK,
        "application/json",
        document.to_string().into(),
    ))
}

/// Sets the challenge of a 401, or of the 403 for a token that lacks scopes of a trust (RFC 6750 3.1). It names the metadata if the
/// call's path belongs to a resource.
pub(in crate::call) fn challenge<J: SessionService>(
    call: &Call<'_, J>,
    lacks_scopes_of: Option<&Trust>,
    headers: &mut HeaderMap,
) {
    let catalog = call.cx.catalog.state();
    let resource = request_head::authority(call.parts)
        .ok()
        .and_then(|authority| catalog.resource_above(authority.as_str(), call.parts.uri.path()));
    let scopes = match (lacks_scopes_of, &resource) {
        (Some(trust), _) => Vec::from_iter(trust.scopes()).join(" "),
        (None, Some(resource)) => resource.scopes.join(" "),
        (None, None) => return,
    };
    let parameters = [
        lacks_scopes_of.map(|_| "error=\"insufficient_scope\"".to_owned()),
        resource.map(|resource| {
            format!(
                "resource_metadata=\"{}{WELL_KNOWN}{}\"",
                resource.origin, resource.path
            )
        }),
        (!scopes.is_empty()).then(|| format!("scope=\"{scopes}\"")),
    ];
    let parameters = Vec::from_iter(parameters.into_iter().flatten()).join(", ");
    if let Ok(challenge) = HeaderValue::try_from(format!("Bearer {parameters}")) {
        headers.insert(WWW_AUTHENTICATE, challenge);
        cors::expose_name(headers, WWW_AUTHENTICATE.as_str());
    }
}
