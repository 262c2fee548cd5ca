//! In a retired process, forwards a request that no worker has seen to the active process, which serves and counts it.

use super::connection::Connection;
use super::context::Context;
use super::exchange::Exchange;
use super::fault;
use super::forwarded_head::{self, Arrival};
use super::in_flight::{Claim, EndedBy};
use super::memory;
use http::request;
use pontoon_net::clock;
use pontoon_net::memory::Holder;
use pontoon_proto::fault::Fault;
use pontoon_scheduler::SessionService;
use std::pin::pin;

/// Returns whether the client has left before the response.
pub(super) async fn run<J: SessionService>(
    cx: &Context<J>,
    connection: &Connection<J::Handle>,
    parts: &request::Parts,
    arrival: Arrival,
    exchange: &mut Exchange,
) -> bool {
    // The pause must not use up the time that the call may wait for a worker.
    let paused_at = clock::now();
    let registration = cx
        .in_flight
        .register(connection.number, Some(&exchange.account));
    if exchange.account.usage().holder == Holder::Anonymous {
        exchange
            .account
            .assign(Holder::Connection(connection.number));
    }
    registration.set_claim(Claim::Forwarded);
    exchange.admit(&connection.streams);
    let forward = async {
        tokio::select! {
            biased;
            () = cx.reload.await_turn(arrival.at) => {}
            () = exchange.client_leaves() => return Ok(true),
        }
        let is_upgrade = exchange.switches();
        let request =
            forwarded_head::encode(parts, is_upgrade, arrival, paused_at).ok_or(Fault::Internal)?;
        let active = connection.active().await.ok_or(Fault::Draining)?;
        exchange
            .hand_off(active, request, is_upgrade, connection.forwarding_gate())
            .await
    };
    let ended = registration.unless_ended(pin!(forward)).await;
    match ended {
        Ok(Ok(has_left)) => return has_left,
        Ok(Err(fault)) => exchange.answer(fault::render_early(fault, parts, None), None),
        Err(EndedBy::Memory) => {
            exchange.evict(memory::ABORTED);
            if !exchange.is_answered() {
                let error = fault::render_early(Fault::WorkerLost, parts, Some(memory::ABORTED));
                exchange.answer(error, None);
            }
        }
        Err(_silent) => drop(exchange.interrupt()),
    }
    false
}
