//! Finds the public key that a request without a credential runs as (C-PUB-1).

use super::link;
use crate::call::Call;
use crate::call::last_resort;
use crate::call::select::allow;
use pontoon_auth::Caller;
use pontoon_net::clock;
use pontoon_proto::cookies;
use pontoon_scheduler::SessionService;

/// `None` unless the request is for the function whose id is in its host, matches a public key, and has no secret of Pontoon.
pub(super) fn caller<J: SessionService>(call: &Call<'_, J>) -> Option<Caller> {
    let function = call.head.function.ok()?;
    let catalog = call.cx.catalog.state();
    let key = catalog
        .public_keys(function)
        .find(|key| allow::matches(&key.allow, call.parts))?;
    let is_stranger = link::function_of_host(call) == Some(function)
        && cookies::token(&call.parts.headers).is_none()
        && !last_resort::has_any_secret(call.parts);
    Caller::stranger(key, clock::unix_seconds()).filter(|_| is_stranger)
}
