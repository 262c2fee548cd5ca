//! Gets a session or a slot for a call, and a stream to its worker.
//!
//! [`request`] builds the lookup. [`wanted`] decides which session is meant, and [`locate`] finds or opens it, unless the call is
//! [`stateless`]. A session may be [`named`], or on an [`inactive`] version. A [`keepalive`] keeps it for a client that makes no calls.
//! The [`jar`] has a client's cookies, and a [`sent_id`] ends those and its pin.

pub(super) mod inactive;
mod jar;
mod keepalive;
pub(super) mod locate;
mod named;
pub(super) mod request;
mod sent_id;
mod stateless;
pub(super) mod wanted;

use super::Call;
use super::authenticate::Identity;
use super::body::Body;
use super::grpc_services::StandardMethod;
use super::local::session_end;
use super::models::{EligibleWorkers, resolve};
use super::progress::Progress;
use super::rewrite::headers;
use super::rewrite::request_head::CredentialSource;
use super::select::admit::CallSettings;
use super::select::interface;
use super::select::selection::Selection;
use super::stop::{CallError, Reason, Stop};
use crate::telemetry::access_log::AccessLog;
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Response, Version};
use keepalive::Keepalive;
use locate::{Backend, Located, Lookup};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Dialect;
use pontoon_proto::head::{KEEPALIVE, NO_QUORUM, SESSION_SHARED, Wanted};
use pontoon_scheduler::{CallRequest, Eligible, SessionHandle, SessionService};
use pontoon_tunnel::{CallKind, timeouts};
use tokio::time::Instant;

/// A call's claim on a worker.
pub(super) struct Acquired<M: SessionHandle> {
    pub(super) located: Located<M>,
    pub(super) request: CallRequest,
    /// The session that it has asked for.
    pub(super) wanted: Wanted,
}

/// `None` if the call must be routed again, because its workers have changed. Its wait for a worker counts from `since`.
pub(super) async fn acquire<J: SessionService>(
    call: &Call<'_, J>,
    identity: &Identity,
    selection: &Selection,
    narrowed: &EligibleWorkers,
    body: &Body,
    since: Instant,
    progress: &mut Progress<'_>,
) -> Result<Option<Acquired<J::Handle>>, Stop> {
    let terms = &selection.terms;
    let mut lookup = request::lookup(call, &identity.caller, terms, since)?;
    lookup.is_signed_in = identity.source == CredentialSource::Cookie && !call.head.absorb;
    progress.wants(lookup.head.session);
    progress.log.budget.clone_from(&lookup.request.budget);
    if call.upgrade().is_some()
        && call.route.is_responses()
        && terms.interfaces.any_openai()
        && !identity.caller.manages(terms.function.tenant)
        && lookup
            .request
            .budget
            .as_ref()
            .is_some_and(|budget| budget.limit.tokens.is_some())
    {
        let reason = "you have a token limit, and the tokens of a WebSocket can't be counted: send a POST instead";
        return Err(CallError::because(Fault::NotAuthorized, Reason::Public(reason)).into());
    }
    apply(call, &mut lookup.request, terms, narrowed, body);
    log_model(call, progress.log, &lookup.request, terms, narrowed, body);
    let is_stateless = lookup.choose_stateless(&call.parts.headers);
    if call.is_absorbed() {
        return Err(Box::pin(absorb(call, &mut lookup, terms, is_stateless, progress)).await);
    }
    // A library's stream would keep a session from idling, or let one of many stateless workers disable the connection (C-HLT-3).
    if call.is_background_stream() && (is_stateless || !lookup.has_id_or_pin()) {
        let reason = "this stream would last indefinitely; set a deadline, or use Health/Check";
        return Err(CallError::because(Fault::NotSupported, Reason::Public(reason)).into());
    }
    progress.log.admitted_at = Some(since);
    let request = &mut lookup.request;
    let located = if !is_stateless {
        if request.name.is_some() && call.parts.headers.contains_key(KEEPALIVE) {
            Box::pin(lookup.check_name(&call.parts.headers)).await?;
        }
        // The pin ends before a concurrent call can use it, or else as soon as its open has completed.
        lookup.end_pin();
        let located = lookup.locate().await;
        lookup.end_pin();
        progress.cookies =
            lookup.cookie_update(call.parts, located.as_ref().ok().map(|one| one.version));
        located
    } else if request.unslotted && request.kind == CallKind::Grpc {
        Box::pin(stateless::assign_or_queue(call, request, body))
            .await
            .map_err(CallError::from)
    } else if let Some(worker) = selection.chosen {
        match Box::pin(stateless::assign_chosen(call, request, body, worker)).await {
            Some(located) => located.map_err(CallError::from),
            None => return Ok(None),
        }
    } else if let (Eligible::WithModel(name), None) = (&request.eligible, &request.model) {
        match Box::pin(stateless::assign_unlisted(call, request, body, name)).await {
            Some(located) => located.map_err(CallError::from),
            None => return Ok(None),
        }
    } else {
        stateless::assign(call, request, body)
            .await
            .map_err(CallError::from)
    };
    let located = located.map_err(|error| explain_timeout(error, &lookup))?;
    progress.located(located.id, located.version);
    if let Backend::Stateless(assignment) = &located.backend {
        progress.log.is_stateless = true;
        progress.log.remembered = assignment.has_remembered_worker();
    }
    Ok(Some(Acquired {
        located,
        request: lookup.request,
        wanted: lookup.head.session,
    }))
}

/// Limits a request to the workers that can serve it, and decides whether it takes a slot.
fn apply<J: SessionService>(
    call: &Call<'_, J>,
    request: &mut CallRequest,
    terms: &CallSettings,
    narrowed: &EligibleWorkers,
    body: &Body,
) {
    // A stored object or a chosen worker has one version, so the weights don't apply.
    request.named |= matches!(narrowed.eligible, Eligible::Only(_) | Eligible::Exactly(_));
    if request.kind == CallKind::Plain && prefers_http2(call, body) {
        request.kind = CallKind::Duplex;
    }
    request.unslotted = match request.kind {
        CallKind::Upgrade => false,
        CallKind::Grpc => StandardMethod::of(call.parts.uri.path()).is_some(),
        CallKind::Plain | CallKind::Duplex => {
            narrowed.pull.is_some()
                || call.is_probe && !body.exists
                || (call.route.is_unslotted(body.exists)
                    || body.fields().is_some_and(|fields| fields.change.is_unload))
                    && terms.interfaces.all(interface::is_openai)
                    && (!body.exists || body.fields().is_some())
        }
    };
    if request.unslotted {
        // Such a call always dials.
        request.deadline = request.deadline.max(request.began + timeouts::FIRST_TUNNEL);
    }
    if narrowed.eligible != Eligible::All
        && let Some(name) = narrowed.model.as_ref().or(body.model())
    {
        request.model = resolve::known_name(&call.cx.catalog.state(), &terms.versions, name);
    }
    request.eligible = narrowed.eligible.clone();
}

/// Whether a call that is not gRPC may need HTTP/2 (K-CON-15): gRPC-Web becomes gRPC, and the others may stream in both directions.
fn prefers_http2<J: SessionService>(call: &Call<'_, J>, body: &Body) -> bool {
    const CONNECT_STREAM: &[u8] = b"application/connect+";
    let headers = &call.parts.headers;
    let is_connect_stream = |content_type: &HeaderValue| {
        let start = content_type.as_bytes().get(..CONNECT_STREAM.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(CONNECT_STREAM))
    };
    call.head.dialect == Dialect::GrpcWeb
        || body.exists
            && (headers.get(CONTENT_TYPE).is_some_and(is_connect_stream)
                || call.parts.version == Version::HTTP_2 && !headers.contains_key(CONTENT_LENGTH))
}

fn log_model<J: SessionService>(
    call: &Call<'_, J>,
    log: &mut AccessLog,
    request: &CallRequest,
    terms: &CallSettings,
    narrowed: &EligibleWorkers,
    body: &Body,
) {
    log.is_cheap = request.unslotted;
    log.model = request
        .model
        .as_ref()
        .or(narrowed.model.as_ref())
        .or(body.model())
        .cloned();
    log.is_model_known = request.model.is_some();
    log.is_model_function = body.model().is_some_and(|name| {
        let catalog = call.cx.catalog.state();
        let mut names = catalog
            .aliases(terms.function.id)
            .iter()
            .chain([&terms.function.name]);
        names.any(|own| **own == **name)
    });
}

/// Opens, finds or ends a session without a call to its worker (C-ABS). The response has the session's id and cookie.
async fn absorb<J: SessionService>(
    call: &Call<'_, J>,
    lookup: &mut Lookup<'_, J>,
    terms: &CallSettings,
    is_stateless: bool,
    progress: &mut Progress<'_>,
) -> Stop {
    let keepalive = Keepalive::of(call.parts);
    // Only one that may need a slot counts as a call of its function.
    let may_open = !is_stateless
        && !matches!(lookup.head.session, Wanted::Named(_))
        && keepalive.is_none_or(|kind| kind == Keepalive::Open);
    progress.log.admitted_at = may_open.then_some(lookup.request.began);
    if session_end::is_requested(call.parts) {
        lookup.name_pinned_session();
    }
    let absorbed = match keepalive {
        _ if is_stateless => return Fault::NoSessions.into(),
        Some(keepalive) => lookup.keep_alive(keepalive).await,
        None => lookup.absorb(&call.parts.method).await,
    };
    progress.cookies = lookup.cookie_update(call.parts, None);
    let mut response = Response::new(Bytes::new());
    let headers = response.headers_mut();
    match absorbed {
        Ok(Some(id)) => {
            headers::for_client(headers, id);
            progress.set_cookies(call, headers, Some(id));
        }
        Ok(None) if session_end::is_requested(call.parts) => return Stop::SessionEnded,
        Ok(None) => {}
        Err(error) => return explain_timeout(error, lookup).into(),
    }
    for (name, is_set) in [
        (NO_QUORUM, !call.cx.catalog.is_connected()),
        (
            SESSION_SHARED,
            wanted::is_selected_by_credential(lookup.caller, terms),
        ),
    ] {
        if is_set {
            headers.insert(name, HeaderValue::from_static("true"));
        }
    }
    Stop::Respond(Box::new(response))
}

/// Adds the reason why a call without a session has timed out in its queue.
fn explain_timeout<J: SessionService>(mut error: CallError, lookup: &Lookup<'_, J>) -> CallError {
    let catalog = lookup.cx.catalog.state();
    let has_sessions = lookup
        .request
        .versions
        .iter()
        .any(|one| !catalog.stateless(one.id));
    let is_resume = lookup.head.session != Wanted::Any && has_sessions;
    let sessions = &lookup.cx.sessions;
    if error.fault != Fault::NoWorkerInTime {
        return error;
    }
    if sessions.awaits_save(&lookup.request) {
        error.reason = Reason::Public("the save of this name's previous session has not finished");
    } else if error
        .session
        .or_else(|| sessions.shared(&lookup.request))
        .is_some_and(|id| sessions.is_restoring(id))
    {
        error.reason = Reason::Public("the restore of this session has not finished");
    } else if error.session.is_none() && !is_resume {
        error.reason = Reason::Timeout(lookup.cx.balancer.explain(&lookup.request));
    }
    error
}
