//! Applies the node's memory budget to calls: rejects new ones, and aborts stalled ones (C-MEM-2, C-MEM-3).

use super::Call;
use super::exchange::Exchange;
use super::in_flight::InFlight;
use super::stop::{CallError, Reason};
use crate::telemetry::counters::Counters;
use http::request;
use pontoon_auth::Caller;
use pontoon_net::memory::Holder;
use pontoon_proto::fault::Fault;
use pontoon_scheduler::SessionService;
use std::sync::Arc;
use std::time::Duration;

const REJECTED: &str =
    "your calls hold too much of the node's memory: read their responses, or send fewer at once";

pub(super) const ABORTED: &str = "the node is out of memory, and your calls hold the most: read their responses, or send fewer at once";

/// The shortest interval between two passes over all calls.
const PASS_INTERVAL: Duration = Duration::from_millis(10);

/// The memory of a request's headers.
pub(super) fn header_bytes(request: &request::Parts) -> usize {
    const ENTRY: usize = 100;
    let target = request
        .uri
        .path_and_query()
        .map_or(0, |target| target.as_str().len());
    request.headers.iter().fold(target, |sum, (name, value)| {
        sum + ENTRY + name.as_str().len() + value.len()
    })
}

/// Moves a call's memory to its user, and rejects the call if that user holds too much.
pub(super) fn admit<J: SessionService>(
    call: &Call<'_, J>,
    exchange: &Exchange,
    caller: &Caller,
) -> Result<(), CallError> {
    let holder = if caller.is_stranger() {
        Holder::Anonymous
    } else {
        Holder::User(caller.user_id())
    };
    exchange.account.assign(holder);
    let counters = &call.cx.counters;
    // An absorbed call may keep or end a session, and a reload must not reject a call that the node has accepted.
    if counters.memory.admits(holder) || call.is_absorbed() || call.is_passed_on() {
        return Ok(());
    }
    counters.note_memory_user(Some(caller));
    Err(CallError::because(
        Fault::RateExceeded,
        Reason::Public(REJECTED),
    ))
}

/// Aborts calls whenever the budget is exceeded. It never returns.
pub async fn enforce_memory_budget(counters: Arc<Counters>, calls: Arc<InFlight>) {
    loop {
        counters.memory.exceeded().await;
        if let Some(caller) = calls.evict(&counters.memory) {
            counters.note_memory_user(caller.as_ref());
        }
        tokio::time::sleep(PASS_INTERVAL).await;
    }
}
