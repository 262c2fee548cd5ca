//! Counts the calls, failures and latencies of each function and model, as its callers experience them, for `/metrics`, `cluster health`
//! and the console.
//!
//! Each node counts its own calls in memory. Pings carry the recent [`failures`] to the other nodes, and the console requests their
//! [`history`]. [`attribution`] and [`stalls`] find the failures that say little about the workers. [`render`] writes the metrics.

mod attribution;
mod failures;
mod history;
mod render;
mod stalls;
mod streak;

pub use attribution::Suspect;
pub use failures::Failures;
pub use history::MINUTES;
pub use render::function_labels;

use crate::finished::Finished;
use crate::outcome::Outcome;
use crate::recent_calls::RecentCalls;
use crate::usage::DailyUsage;
use crate::workers::Model;
use attribution::{Attribution, Callers};
use failures::{Elsewhere, Latest, Reported};
use history::{Count, History};
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::clock;
use pontoon_net::metrics::Histogram;
use pontoon_proto::id::FunctionId;
use pontoon_proto::peer as pb;
use stalls::CancelledStalls;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of functions that are counted separately: up to 6 KB of memory each, and 1 KB in each scrape. A function
/// leaves after an hour without calls.
const FUNCTIONS_MAX: usize = 2_000;

/// The maximum number of them with histograms of their own, which take 10 KB in each scrape.
const HISTOGRAMS_MAX: usize = 200;

/// The maximum number of models that are counted separately, of all functions. Each is as large as a function.
const MODELS_MAX: usize = 1_000;

/// The maximum number of functions, and of models, in one message to another node.
pub(crate) const REPORTED_MAX: usize = 100;

impl Finished {
    fn count(&self) -> Count {
        match (self.outcome.is_failure(), self.is_doubtful) {
            (false, _) => Count::NotFailed,
            (true, true) => Count::Doubtful,
            (true, false) => Count::Failed,
        }
    }
}

/// The counts of one node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    state: Arc<Mutex<State>>,
    /// The totals that outlast the process.
    pub daily: DailyUsage,
    /// The most recent calls themselves.
    pub recent: RecentCalls,
}

#[derive(Debug, Default)]
struct State {
    functions: BTreeMap<FunctionId, Box<Counts>>,
    /// They have no histograms.
    models: BTreeMap<(FunctionId, Arc<str>), Box<Counts>>,
    /// Calls beyond [`FUNCTIONS_MAX`], and failures before the function was known.
    other_calls: [u64; Outcome::LABELS.len()],
    /// Calls of functions without histograms of their own.
    other_histograms: Arc<Histograms>,
    total: History,
    /// The failures before the function was known.
    early: Counts,
    /// The minute in which idle functions were last removed.
    minute: u64,
    elsewhere: Elsewhere,
    /// The callers of the functions and models that have left for lack of calls.
    idle: BTreeMap<(FunctionId, Model), Callers>,
}

#[derive(Debug, Default)]
struct Counts {
    calls: [u64; Outcome::LABELS.len()],
    /// As in [`Finished`]. A function has those of the calls without a model of their own.
    tokens: [u64; 4],
    histograms: Option<Arc<Histograms>>,
    history: History,
    latest: Latest,
    attribution: Attribution,
    stalls: CancelledStalls,
}

impl Counts {
    fn new(callers: Option<Callers>) -> Box<Self> {
        let mut counts = Box::<Self>::default();
        counts.attribution.callers = callers.unwrap_or_default();
        counts
    }

    fn add_tokens(&mut self, tokens: [u64; 4]) {
        for (count, more) in self.tokens.iter_mut().zip(tokens) {
            *count = count.saturating_add(more);
        }
    }

    fn record(&mut self, minute: u64, call: &Finished, elsewhere: Option<&Reported>) {
        self.calls[call.outcome.index()] += 1;
        self.history
            .record(minute, call.count(), call.first_data.or(call.first_byte));
        if let Some(user) = call.user {
            self.attribution.call(user);
        }
        if call.outcome.is_failure() {
            (*call.reason).clone_into(&mut self.latest.cause);
            self.attribute(minute, call);
        }
        if call.was_served() {
            self.latest.succeed(call.ended_at);
            if let Some((user, worker)) = call.user.zip(call.worker) {
                let elsewhere = elsewhere.map(|all| &all.attribution);
                self.attribution
                    .succeed(user, worker, elsewhere, call.ended_at);
            }
        } else if call.count() == Count::Failed {
            self.latest
                .fail(elsewhere.map(|all| &all.streak), call.ended_at);
        }
    }

    fn attribute(&mut self, minute: u64, call: &Finished) {
        let now = call.ended_at;
        match (call.user.zip(call.worker), &call.recovery) {
            (_, Some(recovery)) if self.stalls.record(minute, recovery, now) => {}
            (Some((user, worker)), _) if call.may_be_of_request => {
                self.attribution.fail(user, &call.user_name, worker, now);
            }
            _ => self.attribution.fail_otherwise(now),
        }
    }
}

#[derive(Debug, Default)]
struct Histograms {
    duration: Histogram,
    first_byte: Histogram,
    queued: Histogram,
}

impl State {
    fn add_function(&mut self, id: FunctionId) {
        if self.functions.len() < FUNCTIONS_MAX {
            let with_histograms = self
                .functions
                .values()
                .filter(|one| one.histograms.is_some())
                .count();
            let mut counts = Counts::new(self.idle.remove(&(id, None)));
            counts.histograms = (with_histograms < HISTOGRAMS_MAX).then(Arc::default);
            self.functions.insert(id, counts);
        }
    }

    /// Advances to a minute, and removes the functions and models that have had no call for an hour.
    fn advance(&mut self, minute: u64) {
        self.minute = minute;
        self.total.expire(minute);
        let mut keep = |key, counts: &mut Counts| {
            let has_calls = counts.history.expire(minute);
            if !has_calls && self.idle.len() < FUNCTIONS_MAX + MODELS_MAX {
                self.idle.insert(key, counts.attribution.callers);
            }
            has_calls
        };
        self.functions
            .retain(|id, counts| keep((*id, None), counts));
        self.models
            .retain(|(id, name), counts| keep((*id, Some(name.clone())), counts));
    }
}

impl Traffic {
    /// Counts a finished call.
    pub fn record(&self, call: &Finished) {
        let has_failed = call.outcome.is_failure();
        if call.function.is_none() && !has_failed {
            return;
        }
        let state = &mut *self.lock();
        if let Some(id) = call.function.filter(|id| !state.functions.contains_key(id)) {
            state.add_function(id);
        }
        state.total.record(
            state.minute,
            call.count(),
            call.first_data.or(call.first_byte),
        );
        let elsewhere = |model: &Model| {
            let id = call.function.filter(|_| !state.elsewhere.is_empty())?;
            state.elsewhere.get(&(id, model.clone()))
        };
        if call.function.is_none() {
            state.early.record(state.minute, call, None);
        } else if call.was_served() {
            state.early.latest.succeed(call.ended_at);
        }
        let mut tokens = call.tokens;
        if let Some(key) = call.function.zip(call.model.clone())
            && (state.models.len() < MODELS_MAX || state.models.contains_key(&key))
        {
            let counts = state.models.entry(key).or_insert_with_key(|(id, _)| {
                Counts::new(state.idle.remove(&(*id, call.model.clone())))
            });
            counts.record(state.minute, call, elsewhere(&call.model));
            counts.add_tokens(std::mem::take(&mut tokens));
        }
        let histograms = match call.function.and_then(|id| state.functions.get_mut(&id)) {
            Some(counts) => {
                counts.record(state.minute, call, elsewhere(&None));
                counts.add_tokens(tokens);
                counts.histograms.as_ref()
            }
            None => {
                state.other_calls[call.outcome.index()] += 1;
                None
            }
        };
        let histograms = histograms.unwrap_or(&state.other_histograms);
        histograms.duration.observe(call.duration);
        call.first_byte
            .inspect(|time| histograms.first_byte.observe(*time));
        call.queued.inspect(|time| histograms.queued.observe(*time));
    }

    /// This node's calls of the last hour.
    pub fn history(&self, request: &pb::TrafficRequest) -> pb::TrafficReply {
        let state = self.lock();
        let functions = request.functions.iter().take(REPORTED_MAX).map(|id| {
            let counts = FunctionId::from_slice(id).and_then(|id| state.functions.get(&id));
            counts
                .map(|counts| counts.history.to_proto())
                .unwrap_or_default()
        });
        pb::TrafficReply {
            since_unix_ms: self.recent.started_unix_ms,
            total: Some(state.total.to_proto()),
            functions: functions.collect(),
        }
    }

    /// Locks the state, and advances it to the current minute.
    fn lock(&self) -> MutexGuard<'_, State> {
        let minute = clock::unix_seconds() / 60;
        let mut state = self.state.lock();
        // Another thread may have read the clock later and locked first.
        if minute != state.minute && minute + 1 != state.minute {
            state.advance(minute);
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_raft::catalog::Catalog;
    use std::time::Duration;

    pub(super) fn call(function: u128, outcome: Outcome) -> Finished {
        let time = Duration::from_millis(2);
        Finished {
            function: Some(FunctionId(uuid::Uuid::from_u128(function))),
            model: Some("qwen".into()),
            reason: if outcome.is_failure() {
                "no worker"
            } else {
                ""
            }
            .into(),
            duration: time,
            first_byte: Some(time),
            ..Finished::new(outcome)
        }
    }

    #[test]
    fn label_values_are_bounded_and_no_call_is_lost() {
        let traffic = Traffic::default();
        for function in 0..FUNCTIONS_MAX + 7 {
            traffic.record(&call(function as u128, Outcome::Succeeded));
        }
        let mut page = String::new();
        traffic.render(&Catalog::new(), &mut page);
        for (metric, series) in [
            (
                "pontoon_function_calls_total{",
                (FUNCTIONS_MAX + 1) * Outcome::LABELS.len(),
            ),
            (
                "pontoon_function_call_duration_seconds_count{",
                HISTOGRAMS_MAX + 1,
            ),
        ] {
            let samples = page.lines().filter(|line| line.starts_with(metric));
            let values: Vec<usize> = samples
                .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
                .collect();
            assert_eq!(
                (values.len(), values.iter().sum()),
                (series, FUNCTIONS_MAX + 7),
                "{metric}"
            );
        }
    }
}
