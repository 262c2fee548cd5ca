//! Charges a limited user's budget for a call's tokens, and tells the client what is left (C-USR).

use super::exchange::attempt::Metering;
use super::exchange::{End, Exchange};
use super::in_flight::Registration;
use super::rewrite::cors;
use crate::telemetry::access_log::AccessLog;
use http::{HeaderMap, HeaderValue};
use pontoon_health::{Allowance, Budget, Ending};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use std::time::Duration;

/// The names of OpenAI's headers for a limit, its rest and its reset.
const OF_CALLS: [&str; 3] = [
    "x-ratelimit-limit-requests",
    "x-ratelimit-remaining-requests",
    "x-ratelimit-reset-requests",
];
const OF_TOKENS: [&str; 3] = [
    "x-ratelimit-limit-tokens",
    "x-ratelimit-remaining-tokens",
    "x-ratelimit-reset-tokens",
];

/// Charges the tokens of a call that has ended, once.
pub(super) fn charge(
    registration: &Registration<'_>,
    exchange: &mut Exchange,
    ending: &Ending,
    log: &mut AccessLog,
) {
    let metering = exchange.attempt.handling.metering;
    let Some(budget) = log.budget.take().filter(|_| metering.is_some()) else {
        return;
    };
    let facts = exchange.facts();
    let is_error = match ending {
        _ if facts.error_event.is_some() || exchange.attempt.has_error_status => true,
        Ending::Forwarded(End::Whole(_) | End::Cancelled) => false,
        // The worker's end may only follow the client's.
        _ => !facts.is_client_gone,
    };
    let reported = exchange.report().and_then(|report| report.tokens);
    if reported.is_none() && !is_error {
        let [input, output] = exchange.estimated_tokens();
        let is_stopped = !matches!(ending, Ending::Forwarded(End::Whole(_)));
        let is_input_free = is_stopped && metering == Some(Metering::LaterTurn);
        log.estimated_tokens = output + if is_input_free { 0 } else { input };
    }
    let tokens = reported.map_or(log.estimated_tokens, |tokens| {
        tokens
            .input
            .saturating_sub(tokens.cached)
            .saturating_add(tokens.output)
    });
    if !registration.report(|report| report.budget_tokens = tokens) {
        budget.add_tokens(tokens);
    }
}

/// Adds the headers that describe a user's limits.
pub(super) fn describe(headers: &mut HeaderMap, budget: &Budget) {
    for (names, allowance) in [(OF_CALLS, budget.calls()), (OF_TOKENS, budget.tokens())] {
        let Some(Allowance {
            limit,
            remaining,
            reset,
        }) = allowance
        else {
            continue;
        };
        let reset = HeaderValue::try_from(period(reset, "")).ok();
        for (name, value) in names
            .into_iter()
            .zip([limit.into(), remaining.into()].into_iter().chain(reset))
        {
            headers.insert(name, value);
            cors::expose_name(headers, name);
        }
    }
}

/// Says which of its limits a user has reached, and when it resets.
pub(super) fn explain(fault: Fault, budget: &Budget) -> Option<String> {
    let wait = Duration::from_secs(fault.row().retry_after?.into());
    match fault {
        Fault::UserRateReached { .. } => Some(format!(
            "your limit is {} calls a minute; retry in {}",
            budget.limit.rate?,
            period(wait, " ")
        )),
        Fault::NoTokensLeft { .. } => Some(format!(
            "you have used your {} tokens for {}; the budget resets at 00:00 UTC, in {}",
            budget.limit.tokens?,
            clock::date(clock::unix_seconds()),
            period(wait, " ")
        )),
        _ => None,
    }
}

/// Writes a time as OpenAI does, such as `7h5m0s`, rounded up to a second.
fn period(time: Duration, separator: &str) -> String {
    let seconds = time.as_millis().div_ceil(1_000);
    match (seconds / 3_600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds}s"),
        (0, minutes, seconds) => format!("{minutes}m{separator}{seconds}s"),
        (hours, minutes, seconds) => format!("{hours}h{separator}{minutes}m{separator}{seconds}s"),
    }
}
