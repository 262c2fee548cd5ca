//! Serves one call, from the client's request headers to the last byte of the worker's response.
//!
//! [`serve`] lets [`local`] respond to requests that need no worker. For all others it builds a [`Call`], which never changes, and
//! the [`pipeline`] takes that through its steps. Start there.
//!
//! [`connection`] is the state that a client connection keeps between its calls. Only [`exchange`] knows HTTP's versions.
//! After a reload, the old process has to [`hand_off`] its requests.

mod absences;
mod acquire;
mod authenticate;
mod body;
mod budget;
mod cached_auth;
mod connection;
mod context;
pub(crate) mod exchange;
mod fault;
mod forward;
pub(crate) mod forwarded_head;
mod gates;
mod grpc_services;
mod hand_off;
mod in_flight;
mod last_resort;
mod limits;
mod local;
mod memory;
mod models;
mod origin;
mod pipeline;
mod progress;
mod reload_steps;
mod retry;
pub(crate) mod rewrite;
mod select;
mod stop;
#[cfg(test)]
mod tests;
pub(crate) mod user;
pub(crate) mod wasted_calls;

pub use absences::Absences;
pub use body::buffer_budget::BufferBudget;
pub(crate) use connection::Connection;
pub use connection::StrictPins;
pub(crate) use connection::{Due, SessionHold};
pub use context::{CatalogReplica, Context};
pub use in_flight::InFlight;
pub(crate) use in_flight::{Claim, EndedBy, Phase};
pub use limits::Limits;
pub use local::install::Installer;
pub use memory::enforce_memory_budget;
pub use models::cache::LookupCache;
pub(crate) use origin::Origin;
pub use reload_steps::ReloadSteps;
pub use rewrite::headers::CookiePolicy;

use crate::telemetry::access_log::AccessLog;
use exchange::body::Source;
use exchange::responder::Responder;
use exchange::upgrade::Upgrade;
use exchange::{End, Exchange};
use forwarded_head::Arrival;
use grpc_services::StandardMethod;
use http::{Method, Request};
use in_flight::Registration;
use pontoon_auth::Caller;
use pontoon_health::Ending;
use pontoon_llm::Route;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::memory::Holder;
use pontoon_net::{clock, random, tasks};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::KEEPALIVE;
use pontoon_proto::head::{Dialect, Head};
use pontoon_proto::id::VersionId;
use pontoon_proto::{cookies, key};
use pontoon_scheduler::SessionService;
use progress::Progress;
use rewrite::request_head::CredentialSource;
use select::host;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// A request that may need a worker, and everything that its headers alone say about it.
struct Call<'a, J: SessionService> {
    cx: &'a Arc<Context<J>>,
    connection: &'a Arc<Connection<J::Handle>>,
    registration: &'a Registration<'a>,
    parts: &'a http::request::Parts,
    head: Head<'a>,
    /// The source of the credential in `head`.
    credential: CredentialSource,
    /// A key or session token outside of the usual headers, unless those have one (C-KEY-7).
    last_resort: Option<&'a str>,
    route: Route<'a>,
    origin: Origin,
    arrived_at: Instant,
    upgrade: Result<Option<Box<Upgrade>>, Fault>,
    /// It is a health check with a credential, which may select a function.
    is_probe: bool,
}

impl<J: SessionService> Call<'_, J> {
    fn upgrade(&self) -> Option<&Upgrade> {
        self.upgrade.as_ref().ok()?.as_deref()
    }

    fn is_websocket(&self) -> bool {
        self.upgrade().is_some_and(Upgrade::is_websocket)
    }

    /// Whether it only opens, finds or ends a session, and reaches no worker (C-ABS).
    fn is_absorbed(&self) -> bool {
        self.head.absorb && matches!(self.parts.method, Method::POST | Method::DELETE)
    }

    /// Whether it is a stream that a gRPC library may have opened by itself (C-HLT-3). Those have no deadline.
    fn is_background_stream(&self) -> bool {
        self.head.dialect == Dialect::Grpc
            && self.head.timeout.is_none()
            && StandardMethod::of(self.parts.uri.path()) == Some(StandardMethod::Background)
    }

    /// The version that the call names. The headers of a caller without a credential choose none (C-PUB-3).
    fn version(&self, caller: &Caller) -> Result<Option<VersionId>, Fault> {
        if caller.is_stranger() {
            Ok(None)
        } else {
            self.head.version
        }
    }

    /// The text of the credential from this source.
    fn secret(&self, source: CredentialSource) -> Option<&str> {
        match source {
            CredentialSource::Usual => self.head.credential.ok(),
            CredentialSource::LastResort => self.last_resort,
            CredentialSource::Cookie => cookies::token(&self.parts.headers),
            CredentialSource::None => None,
        }
    }

    /// Whether it has arrived before a reload, at a process that has retired since.
    fn is_passed_on(&self) -> bool {
        self.parts
            .extensions
            .get::<Arrival>()
            .is_some_and(|arrival| !arrival.is_new)
    }

    /// When it passed its limits, if that was in a process that a reload has replaced.
    fn admitted_at(&self) -> Option<Instant> {
        self.parts.extensions.get::<Arrival>()?.admitted_at
    }
}

/// Serves one call of a connection.
///
/// Every call in flight keeps the returned future, so a test limits its size. An `async fn` would store each of its arguments
/// twice. The steps are pinned where they are created, to avoid copying them.
pub(crate) fn serve<J: SessionService>(
    cx: Arc<Context<J>>,
    connection: Arc<Connection<J::Handle>>,
    mut draining: Draining,
    request: Request<Source>,
    responder: Responder,
) -> Pin<Box<impl Future<Output = ()> + Send + 'static>> {
    let (mut parts, body) = request.into_parts();
    if let Some(domain) = &cx.function_domain {
        host::read(&mut parts, domain);
    }
    local::session_end::translate(&mut parts);
    let arrived_at = parts
        .extensions
        .get::<Arrival>()
        .map_or_else(clock::now, |arrival| arrival.at);
    let mut log = AccessLog::start(connection.number, &parts, arrived_at);
    let open = connection.begin_call();
    let gauge = cx.counters.calls.enter();
    tasks::boxed(|| async move {
        let account = cx.counters.memory.open(memory::header_bytes(&parts));
        let mut exchange = Exchange::new(body, responder, account);
        let is_retired = cx.in_flight.has_reached(Phase::Retired);
        let is_unhealthy = || cx.is_unhealthy();
        let is_serving = |draining: &Draining, cx: &Context<J>| {
            draining.stage() == Stage::Serving && !cx.is_unhealthy()
        };
        let is_probe = local::probe::has_credential(&parts) && is_serving(&draining, &cx);
        let mut carried = None;
        // `None` if the active process must serve the call.
        let ending = if is_retired {
            None
        } else if local::watches_health(&parts) {
            if cx.counters.memory.admits(Holder::Anonymous) {
                Box::pin(local::watch_health(
                    &mut exchange,
                    &mut draining,
                    &cx.reload.leaving,
                    is_unhealthy,
                ))
                .await;
            } else {
                exchange.answer(fault::render_early(Fault::RateExceeded, &parts, None), None);
            }
            Some(Ending::Here)
        } else if !is_probe
            && let Some((response, trailers)) = local::answer(
                &parts,
                cx.commit,
                || is_serving(&draining, &cx),
                || cx.catalog.is_withdrawn(),
            )
        {
            exchange.answer(response, trailers);
            Some(Ending::Here)
        } else if let Some(installer) = local::install::requested(&cx, &parts) {
            let response = Box::pin(local::install::respond(&cx, installer, &parts)).await;
            exchange.answer(response, None);
            Some(Ending::Here)
        } else {
            let registration = cx
                .in_flight
                .register(connection.number, Some(&exchange.account));
            let last_resort;
            let call = {
                let mut head = Head::read(&parts.headers);
                let upgrade = Upgrade::wanted(&parts, exchange.switches(), random::bytes)
                    .map(|upgrade| upgrade.map(Box::new));
                let is_websocket = matches!(&upgrade, Ok(Some(upgrade)) if upgrade.is_websocket());
                last_resort = match head.credential {
                    Ok(credential) if credential.starts_with(key::PREFIX) => None,
                    _ => last_resort::find(&parts, is_websocket),
                };
                let mut credential = CredentialSource::Usual;
                if let (Err(_), Some(secret)) = (head.credential, &last_resort) {
                    head.credential = Ok(secret);
                    credential = CredentialSource::LastResort;
                }
                cx.counters.ignored(head.ignored);
                if !(head.absorb && parts.headers.contains_key(KEEPALIVE)) {
                    connection.has_calls.store(true, Ordering::Relaxed);
                }
                Call {
                    cx: &cx,
                    connection: &connection,
                    registration: &registration,
                    parts: &parts,
                    route: Route::of(&parts, head.dialect),
                    head,
                    credential,
                    origin: cx.origin(connection.origin, &parts.headers),
                    arrived_at,
                    upgrade,
                    last_resort: last_resort.as_deref(),
                    is_probe,
                }
            };
            if call.is_passed_on() {
                registration.set_passed_on();
            }
            let mut progress = Progress::begin(&call, &mut log);
            let ending = {
                let run = pin!(pipeline::run(
                    &call,
                    &mut exchange,
                    &mut draining,
                    &mut progress
                ));
                registration.unless_ended(run).await
            };
            let ending = ending.unwrap_or_else(|cause| {
                Some(match cause {
                    EndedBy::Operator => progress.abort(&call, &mut exchange),
                    EndedBy::Memory => progress.evict(&call, &mut exchange),
                    EndedBy::Silence => progress.interrupt(&call, &mut exchange),
                })
            });
            if let Some(ending) = &ending {
                progress.count_for_throttling(&connection.wasted_calls, ending);
                budget::charge(&registration, &mut exchange, ending, progress.log);
            }
            drop(call);
            carried = registration.finish();
            ending
        };
        // A reset after the response has begun is ordinary use.
        let mut is_abandoned = match &ending {
            Some(Ending::LeftEarly) => true,
            Some(Ending::Forwarded(End::Cancelled)) => !exchange.is_answered(),
            _ => false,
        };
        if let Some(ending) = ending {
            log.facts = exchange.facts();
            log.first_data_at = exchange.first_data_at;
            log.worker = exchange.worker().cloned();
            log.is_carried = carried.is_some();
            let report = exchange.report();
            let summary = log.finish(
                &parts,
                &cx.counters,
                &cx.log_limiter,
                &ending,
                exchange.bytes(),
                report,
            );
            if let Some(mut carried) = carried {
                carried.report.summary = summary.map(|summary| *summary);
            }
        } else {
            drop(carried);
            let earlier = parts.extensions.get::<Arrival>();
            let arrival = Arrival {
                at: arrived_at,
                admitted_at: log
                    .admitted_at
                    .or(earlier.and_then(|arrival| arrival.admitted_at)),
                is_new: is_retired && earlier.is_none_or(|arrival| arrival.is_new),
            };
            is_abandoned = Box::pin(hand_off::run(
                &cx,
                &connection,
                &parts,
                arrival,
                &mut exchange,
            ))
            .await;
        }
        if exchange.has_unfinished_response() {
            Box::pin(finish_response(
                &cx.in_flight,
                connection.number,
                &mut exchange,
                &mut draining,
            ))
            .await;
        }
        exchange.finish();
        open.end(is_abandoned, cx.limits.resets_max);
        drop(gauge);
    })
}

/// Forwards the last bytes of a failed worker, unless the node stops or needs their memory.
async fn finish_response(
    calls: &InFlight,
    connection: u64,
    exchange: &mut Exchange,
    draining: &mut Draining,
) {
    let account = exchange.account.clone();
    let is_evicted = {
        let mut finish = pin!(async {
            tokio::select! {
                biased;
                () = exchange.finish_response() => {}
                () = draining.reached(Stage::Stopped) => {}
            }
        });
        loop {
            let registration = calls.register(connection, Some(&account));
            registration.set_claim(Claim::Forwarded);
            match registration.unless_ended(finish.as_mut()).await {
                Ok(()) => break false,
                Err(EndedBy::Memory) => break true,
                // A client that is silent for a while still gets them.
                Err(_) => {}
            }
        }
    };
    if is_evicted {
        exchange.evict(memory::ABORTED);
    }
}
