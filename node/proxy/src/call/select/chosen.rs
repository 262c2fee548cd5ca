//! Resolves `x-pontoon-worker`, with which the owner of a function sends a stateless call to one of its workers (C-ANY-12).

use super::admit::CallSettings;
use crate::call::Call;
use crate::call::stop::{CallError, Reason};
use http::HeaderMap;
use pontoon_auth::Caller;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::WORKER;
use pontoon_proto::id::WorkerId;
use pontoon_raft::catalog::command::Version;
use pontoon_scheduler::SessionService;
use std::sync::Arc;

/// The maximum number of candidates in the error for an ambiguous name.
const CANDIDATES_MAX: usize = 8;

/// The call's worker, and its version.
pub(super) fn find<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    terms: &CallSettings,
) -> Result<(Arc<Version>, WorkerId), CallError> {
    let balancer = &call.cx.balancer;
    let catalog = call.cx.catalog.state();
    let is_unlimited = caller
        .key()
        .is_some_and(|key| catalog.key(key).is_none_or(|key| key.allow.is_empty()));
    if !is_unlimited || caller.tenant != terms.function.tenant {
        let reason = "x-pontoon-worker needs a key of the function's own tenant, without --allow";
        return Err(CallError::because(
            Fault::NotAuthorized,
            Reason::Public(reason),
        ));
    }
    let mut found = Vec::new();
    for version in terms.versions.iter() {
        let workers = balancer.workers_named(version.id, name(&call.parts.headers));
        found.extend(workers.into_iter().map(|worker| (version.clone(), worker)));
    }
    Err(match &found[..] {
        [(version, worker)] if catalog.stateless(version.id) => {
            return Ok((version.clone(), *worker));
        }
        [_] => CallError::with_detail(
            Fault::NotSupported,
            "x-pontoon-worker needs a stateless version",
        ),
        [] => {
            let detail = "x-pontoon-worker must be the id, name or host of one of its workers: see `pontoon worker list`";
            CallError::with_detail(Fault::FunctionNotFound, detail)
        }
        several => {
            let ids = several.iter().take(CANDIDATES_MAX);
            let ids = Vec::from_iter(ids.map(|(_, id)| balancer.describe_worker(*id))).join(", ");
            let detail = format!("x-pontoon-worker matches several workers; use an id: {ids}");
            CallError::with_detail(Fault::FunctionNotFound, detail)
        }
    })
}

/// The header's value; empty unless there is exactly one.
pub(in crate::call) fn name(headers: &HeaderMap) -> &str {
    let mut values = headers.get_all(WORKER).iter();
    let name = values.next().filter(|_| values.next().is_none());
    name.and_then(|value| str::from_utf8(value.as_bytes().trim_ascii()).ok())
        .unwrap_or_default()
}
