//! Adds a finished call to the node's counters, its function's traffic, and its user's daily usage.

use super::AccessLog;
use crate::telemetry::counters::Counters;
use http::request;
use pontoon_auth::Holder;
use pontoon_health::{Ending, Finished, Interruption, UsageGroup as Group, UsageTotals as Totals};
use pontoon_proto::head::{ABSORB, KEEPALIVE};
use pontoon_proto::peer::CallResult;

/// Adds a call to the counters. Unless it `is_keepalive`, it is also added to the traffic and the recent calls.
pub(super) fn count(counters: &Counters, call: Finished, is_keepalive: bool) {
    counters.bytes_up.add_many(call.bytes.0);
    counters.bytes_down.add_many(call.bytes.1);
    match call.interruption {
        Some(Interruption::Fault(fault)) => counters.fault(fault),
        Some(Interruption::Cancelled) => counters.calls_cancelled.add(),
        Some(Interruption::Broken) => counters.calls_broken.add(),
        None => {}
    }
    if is_keepalive {
        return;
    }
    counters.traffic.record(&call);
    // The node's own responses, such as those to health checks, are not listed.
    if call.function.is_some() || matches!(call.interruption, Some(Interruption::Fault(_))) {
        counters.traffic.recent.record(call);
    }
}

impl AccessLog {
    pub(super) fn add_to_usage(&self, ending: &Ending, call: &Finished, counters: &Counters) {
        match call.result() {
            CallResult::Rejected => self.add_rejection(counters, call),
            _ if matches!(ending, Ending::Here) => {}
            _ => self.add_usage(counters, call),
        }
    }

    fn add_rejection(&self, counters: &Counters, call: &Finished) {
        let (tenant, key, subject) = match (&self.caller, self.holder.as_deref()) {
            (Some(caller), _) => (caller.tenant, caller.billed_key(), caller.subject()),
            (
                None,
                Some(Holder {
                    tenant: Some(tenant),
                    key,
                    subject,
                }),
            ) => (*tenant, *key, &**subject),
            (None, _) => return,
        };
        let group = Group::new(tenant, key, call.function, call.model.clone());
        let totals = Totals {
            rejections: 1,
            ..Totals::default()
        };
        counters.traffic.daily.add(&group, subject, &totals);
    }

    fn add_usage(&self, counters: &Counters, call: &Finished) {
        let Some((caller, function)) = self
            .caller
            .as_ref()
            .zip(call.function)
            .filter(|_| !self.is_cheap)
        else {
            return;
        };
        let slot_time = self
            .admitted_at
            .zip(self.queued)
            .filter(|_| self.is_stateless);
        let slot_time = slot_time
            .map(|(at, queued)| call.duration.saturating_sub(at - self.started_at + queued));
        let totals = Totals {
            calls: 1,
            rejections: 0,
            failures: call.outcome.is_failure().into(),
            slot_us: slot_time.unwrap_or_default().as_micros() as u64,
            tokens: call.tokens,
            estimated: self.estimated_tokens,
        };
        let model = call
            .model
            .clone()
            .or_else(|| self.model.clone().filter(|_| self.is_model_function));
        let group = Group::new(caller.tenant, caller.billed_key(), function, model);
        counters
            .traffic
            .daily
            .add(&group, caller.subject(), &totals);
    }
}

/// Whether `pontoon connect` has sent a request by itself. Only one that opens a session stands for a user's call.
pub(super) fn is_keepalive(request: &request::Parts) -> bool {
    request.headers.contains_key(KEEPALIVE) && request.headers.contains_key(ABSORB)
}
