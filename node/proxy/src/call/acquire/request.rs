//! Builds a call's request for a worker, and the lookup of its session.

use super::jar::Jar;
use super::locate::Lookup;
use super::wanted;
use crate::call::Call;
use crate::call::connection::pin::Key;
use crate::call::rewrite::{forwarded, request_head};
use crate::call::select::admit::{self, CallSettings};
use crate::call::select::browser;
use http::header::ORIGIN;
use pontoon_auth::{Caller, SessionScope};
use pontoon_health::is_grpc_probe;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Dialect, Head, Wanted};
use pontoon_scheduler::{CallRequest, Eligible, SessionService, WaitLimits};
use pontoon_tunnel::CallKind;
use std::sync::Arc;
use tokio::time::Instant;

/// Validates the rest of the request, so that no session is opened for an invalid one, and finds out which session it asks for.
pub(super) fn lookup<'a, J: SessionService>(
    call: &Call<'a, J>,
    caller: &'a Caller,
    terms: &CallSettings,
    began: Instant,
) -> Result<Lookup<'a, J>, Fault> {
    let catalog = call.cx.catalog.state();
    let version = call.version(caller)?;
    call.head.poll_seconds?;
    request_head::authority(call.parts).map_err(|_| Fault::NotSupported)?;
    let mut head = Head {
        cookies: call.head.cookies.clone(),
        ..call.head
    };
    let jar = Jar::read(&call.parts.headers, caller, terms.function.id, &catalog);
    if head.session == Wanted::Cookie && head.cookies.is_empty() && jar.own.is_none() {
        head.session = Wanted::Any;
    }
    let name = wanted::choose(&mut head, call.parts, caller, terms, &catalog)?;
    let is_routed = name.is_some()
        || terms
            .interfaces
            .iter()
            .any(|one| one.session_header.is_some());
    // All visitors of a website have the same key, and must not share a session.
    let may_share = head.session == Wanted::Any
        && !is_routed
        && !head.absorb
        && !call.parts.headers.contains_key(ORIGIN);
    let shared = may_share
        .then(|| caller.shares(terms.function.id, version))
        .flatten();
    if shared.is_some() && !admit::live_in_one_region(&catalog, &terms.versions) {
        return Err(Fault::SeveralRegions);
    }
    let kind = match head.dialect {
        _ if call.upgrade().is_some() => CallKind::Upgrade,
        Dialect::Grpc => CallKind::Grpc,
        Dialect::GrpcWeb | Dialect::Plain => CallKind::Plain,
    };
    let budget = terms.has_user_limits.then(|| {
        call.cx
            .budgets
            .of(&catalog, caller.tenant, caller.owner, caller.subject())
    });
    let sent_id = match call.head.session {
        Wanted::Named(id) if head.session == call.head.session => Some(id),
        _ => None,
    };
    let path = call.parts.uri.path();
    let request = CallRequest {
        reach: if sent_id.is_some() && caller.may_mint() {
            SessionScope::Minter
        } else {
            caller.reach()
        },
        private: admit::any_private(&terms.versions),
        named: version.is_some(),
        shared,
        name,
        budget: budget.flatten().map(Arc::new),
        ..for_slot(call, caller, terms, kind, began)
    };
    Ok(Lookup {
        cx: call.cx,
        connection: call.connection,
        registration: call.registration,
        caller,
        key: Key {
            function: request.function,
            version,
            tenant: request.tenant,
            owner: request.owner,
            reach: caller.reach(),
            forwarded_for: forwarded::hash(&call.parts.headers),
        },
        pins: terms.pins && !head.absorb && kind != CallKind::Upgrade && !request.is_shared(),
        is_navigation: head.session == Wanted::Cookie && browser::is_navigation(call.parts),
        is_signed_in: false,
        is_check: is_grpc_probe(path) || path == "/health" || path.starts_with("/v2/health/"),
        sent_id,
        jar,
        head,
        request,
    })
}

/// Builds a request for a slot at any worker, without a session.
pub(in crate::call) fn for_slot<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    terms: &CallSettings,
    kind: CallKind,
    began: Instant,
) -> CallRequest {
    let wait_limits = WaitLimits {
        wait: terms.wait,
        queue_deadline: began
            + terms
                .timeout
                .map_or(terms.queue, |timeout| timeout.min(terms.queue)),
    };
    let mut deadline = began + terms.wait;
    // It has waited in another process, whose workers this one may not know yet.
    if call.admitted_at().is_some() {
        deadline = wait_limits.extended(deadline, clock::now());
    }
    CallRequest {
        tenant: caller.tenant,
        owner: caller.owner,
        credential: caller.recorded(),
        reach: caller.reach(),
        private: false,
        client: call.origin.peer.ip(),
        function: terms.function.id,
        versions: terms.versions.clone(),
        named: false,
        may_run_any: caller.may_run_any(),
        window: terms.window,
        deadline,
        wait_limits,
        began,
        kind,
        shared: None,
        name: None,
        unslotted: false,
        eligible: Eligible::All,
        model: None,
        releasing: Vec::new(),
        is_admitted: call.admitted_at().is_some(),
        budget: None,
    }
}
