//! Takes a call through its steps, in the order of the contract's errors (C-KEY-1).
//!
//! | step | result |
//! | --- | --- |
//! | classify, in [`super::serve`] | the [`Call`], with its headers and its route |
//! | [`authenticate`] | the caller |
//! | [`select`] | the function and its terms; it may need the [`body`] first |
//! | narrow, in [`models`] | the versions and workers that have the model or the stored object |
//! | [`acquire`] | a session or a slot, and a stream to the worker |
//! | [`forward`] | the outcome |
//!
//! Any step may end the call with a [`Stop`] instead.

use super::authenticate::{Identity, authenticate};
use super::body::{self, Body};
use super::exchange::Exchange;
use super::forward::{self, Prepared};
use super::in_flight::{Phase, Registration};
use super::local::{function_health, mint};
use super::progress::Progress;
use super::select::{self, Selected, Versions};
use super::stop::Stop;
use super::{Call, acquire, memory, models};
use futures::FutureExt as _;
use pontoon_health::Ending;
use pontoon_net::clock;
use pontoon_net::drain::{Draining, Stage};
use pontoon_proto::fault::Fault;
use pontoon_scheduler::{Eligible, SessionService};
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::task::Poll;

/// `None` if the successor of this process must serve the call.
pub(super) async fn run<J: SessionService>(
    call: &Call<'_, J>,
    exchange: &mut Exchange,
    draining: &mut Draining,
    progress: &mut Progress<'_>,
) -> Option<Ending> {
    let mut prepared = {
        let prepared = {
            let prepare = pin!(prepare(call, exchange, progress));
            tokio::select! {
                biased;
                result = AssertUnwindSafe(prepare).catch_unwind() => result.unwrap_or(Err(Fault::Internal.into())),
                () = draining.reached(Stage::Stopped) => Err(Fault::Draining.into()),
            }
        };
        match prepared {
            Ok(prepared) => prepared,
            Err(stop) => return progress.stop(call, exchange, stop),
        }
    };
    if prepared.others.is_empty() {
        return forward::run(call, exchange, draining, progress, &mut prepared).await;
    }
    let identity = Identity {
        caller: prepared.caller.clone(),
        source: prepared.source,
        cached: None,
    };
    let others = Box::pin(models::change_others(
        call,
        identity,
        std::mem::take(&mut prepared.others),
        exchange,
    ));
    tokio::select! {
        biased;
        ending = Box::pin(forward::run(call, exchange, draining, progress, &mut prepared)) => ending,
        never = others => match never {},
    }
}

/// Runs the steps before forwarding. They are repeated only if the call's versions, their models or its chosen worker change while it waits.
async fn prepare<J: SessionService>(
    call: &Call<'_, J>,
    exchange: &mut Exchange,
    progress: &mut Progress<'_>,
) -> Result<Box<Prepared<J::Handle>>, Stop> {
    call.upgrade.as_ref().map_err(|fault| *fault)?;
    let mut body = Body::unread(exchange);
    if call.is_probe {
        unless_left(
            call.registration,
            exchange,
            Box::pin(function_health::check(call, &body, progress)).as_mut(),
        )
        .await?;
    }
    let mut versions = Versions::Any;
    let mut waiting_since = call.admitted_at();
    let mut is_first_pass = true;
    loop {
        let mut identity = unless_left(
            call.registration,
            exchange,
            pin!(authenticate(call, progress)),
        )
        .await?;
        if std::mem::take(&mut is_first_pass) {
            memory::admit(call, exchange, &identity.caller)?;
        }
        if !identity.caller.is_stranger() {
            exchange.admit(&call.connection.streams);
        }
        let mut selected = unless_left(
            call.registration,
            exchange,
            pin!(select::select(call, &identity, &body, versions, progress)),
        )
        .await?;
        if let Selected::NeedsBody(limits) = selected {
            call.registration.set_caller(&identity.caller, None);
            body = Box::pin(body::read(call, exchange, &identity.caller, limits)).await?;
            progress.log.model = body.model().cloned();
            // The key may have been revoked during the upload, or the function changed.
            identity = unless_left(
                call.registration,
                exchange,
                pin!(authenticate(call, progress)),
            )
            .await?;
            selected = unless_left(
                call.registration,
                exchange,
                pin!(select::select(call, &identity, &body, versions, progress)),
            )
            .await?;
        }
        let mut selection = match selected {
            Selected::Function(selection) => selection,
            Selected::Mint => {
                return Err(Box::pin(mint::respond(
                    call,
                    exchange,
                    &identity.caller,
                    progress.log,
                ))
                .await);
            }
            Selected::NeedsBody(_) => return Err(Fault::Internal.into()),
        };

        let narrowed = unless_left(
            call.registration,
            exchange,
            pin!(models::narrow(call, &identity, &selection, &body)),
        )
        .await?;
        selection.terms.versions = narrowed.versions.clone();

        // Neither an upload nor a lookup counts as waiting for a worker.
        let is_late = body.fields().is_some() || narrowed.eligible != Eligible::All;
        let since = *waiting_since.get_or_insert_with(|| {
            if is_late {
                clock::now()
            } else {
                call.arrived_at
            }
        });
        // The end of a session can't be cancelled, and its repetition would fail.
        let is_release = call.head.absorb && call.parts.method == http::Method::DELETE;
        let acquired = unless(
            || !is_release && call.registration.has_reached(Phase::Paused),
            exchange,
            pin!(acquire::acquire(
                call, &identity, &selection, &narrowed, &body, since, progress
            )),
        )
        .await;
        let acquired = match acquired {
            Ok(Some(acquired)) => acquired,
            // Another worker has the chosen name by now, or the lists of models have become known.
            Ok(None) => continue,
            // Its versions have become inactive, and the function may have another.
            Err(Stop::Reject(error))
                if error.fault == Fault::FunctionNotFound && versions == Versions::Any =>
            {
                versions = Versions::Active;
                continue;
            }
            Err(stop) => return Err(stop),
        };
        let mut prepared = Box::new(Prepared::new(
            acquired, identity, selection, narrowed, &body,
        ));
        let version = prepared.located.version;
        if !prepared
            .terms
            .versions
            .iter()
            .any(|known| known.id == version)
        {
            // A replica has lagged. The catalog knows the session's version by now (H-7).
            let terms = select::for_version(
                call,
                &prepared.caller,
                &prepared.terms,
                prepared.is_openai_only,
                version,
            );
            let terms = unless_left(call.registration, exchange, Box::pin(terms).as_mut()).await?;
            prepared.terms = terms;
        }
        progress.use_json_errors_if(prepared.terms.interfaces.is_openai(version));
        return Ok(prepared);
    }
}

/// Runs a step, and drops it if the client leaves or a reload pauses this process.
fn unless_left<T>(
    registration: &Registration<'_>,
    exchange: &mut Exchange,
    step: Pin<&mut impl Future<Output = Result<T, Stop>>>,
) -> impl Future<Output = Result<T, Stop>> {
    unless(|| registration.has_reached(Phase::Paused), exchange, step)
}

fn unless<T>(
    is_paused: impl Fn() -> bool,
    exchange: &mut Exchange,
    mut step: Pin<&mut impl Future<Output = Result<T, Stop>>>,
) -> impl Future<Output = Result<T, Stop>> {
    poll_fn(move |cx| {
        if is_paused() {
            return Poll::Ready(Err(Stop::Paused));
        }
        match step.as_mut().poll(cx) {
            Poll::Pending => exchange.poll_waiting(cx).map(|_| Err(Stop::Left)),
            ready => ready,
        }
    })
}
