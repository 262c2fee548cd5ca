//! Exchanges the recent calls of functions that have failures in pings, and sums them over all nodes.

use super::attribution::{self, Attribution, Suspect};
use super::streak::{self, Streak};
use super::{Counts, REPORTED_MAX, State, Traffic};
use crate::workers::Model;
use pontoon_net::clock;
use pontoon_proto::connect::printable;
use pontoon_proto::id::{FunctionId, WorkerId};
use pontoon_proto::peer as pb;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Failures are over once a call has succeeded, and none has failed for this long.
const RECOVERED_AFTER: Duration = Duration::from_secs(60);

/// The calls of the last five to six minutes of a function, or of one of its models.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    /// All that have ended.
    pub calls: u64,
    /// Those that have failed.
    pub failed: u64,
    /// Those of the failures that may be their client's fault.
    pub doubtful: u64,
    /// Those that were cancelled after a stall, at a worker that has produced output since.
    pub excused: u64,
    /// The cause of the last failure at some node.
    pub cause: String,
    /// At some node, no call has succeeded since the last certain failure, or that was within a minute.
    pub is_ongoing: bool,
    /// Three calls have failed over a minute without a success, and the node of the last one has not recovered since.
    pub has_streak: bool,
    /// Set if all failures that count are a worker's 500s or gRPC errors for one user.
    pub suspect: Option<Suspect>,
}

impl Failures {
    /// The failures that count for findings.
    pub fn counted(&self) -> u64 {
        self.failed.saturating_sub(self.excused)
    }

    /// Those of them that are not doubtful.
    pub fn certain(&self) -> u64 {
        self.counted().saturating_sub(self.doubtful)
    }

    /// Removes the failures of a part of the calls.
    pub fn subtract(&mut self, part: &Self) {
        self.failed = self.failed.saturating_sub(part.failed);
        self.doubtful = self.doubtful.saturating_sub(part.doubtful);
        self.excused = self.excused.saturating_sub(part.excused);
        self.has_streak &= self.certain() > 0;
    }

    fn add(&mut self, other: &Self) {
        self.calls = self.calls.saturating_add(other.calls);
        self.failed = self.failed.saturating_add(other.failed);
        self.doubtful = self.doubtful.saturating_add(other.doubtful);
        self.excused = self.excused.saturating_add(other.excused);
        self.is_ongoing |= other.is_ongoing;
        self.has_streak |= other.has_streak;
        if other.failed > 0 {
            self.cause.clone_from(&other.cause);
        }
    }
}

/// The sums of the other nodes' last reports.
pub(super) type Elsewhere = BTreeMap<(FunctionId, Model), Reported>;

#[derive(Debug, Default)]
pub(super) struct Reported {
    failures: Failures,
    pub(super) streak: Streak,
    pub(super) attribution: Attribution,
}

/// One node's latest successes and failures of a function or model.
#[derive(Debug, Default)]
pub(super) struct Latest {
    /// The cause of the last failure.
    pub(super) cause: String,
    streak: Streak,
    failed_at: Option<Instant>,
    /// The last failure that has continued a long streak.
    streak_at: Option<Instant>,
}

impl Latest {
    pub(super) fn succeed(&mut self, now: Instant) {
        self.streak.succeed(now);
    }

    /// Records a failure that is not doubtful.
    pub(super) fn fail(&mut self, elsewhere: Option<&Streak>, now: Instant) {
        if !self.is_ongoing(now) {
            self.streak_at = None;
        }
        self.failed_at = Some(now);
        self.streak.fail(now);
        let mut all = elsewhere.cloned().unwrap_or_default();
        all.merge(&self.streak);
        if all.is_long(now) {
            self.streak_at = Some(now);
        }
    }

    fn is_ongoing(&self, now: Instant) -> bool {
        let has_succeeded = self.streak.failures.is_empty();
        self.failed_at
            .is_some_and(|at| !has_succeeded || now < at + RECOVERED_AFTER)
    }
}

impl Counts {
    fn failures(&self, minute: u64, now: Instant) -> Failures {
        let recent = self.history.recent(minute);
        let latest = &self.latest;
        let excused = self.stalls.excused(minute);
        let is_ongoing = recent.failed > recent.doubtful + excused && latest.is_ongoing(now);
        Failures {
            calls: recent.calls,
            failed: recent.failed,
            doubtful: recent.doubtful,
            excused,
            cause: latest.cause.clone(),
            is_ongoing,
            has_streak: is_ongoing && latest.streak_at.is_some_and(|at| now < at + streak::WINDOW),
            suspect: None,
        }
    }

    /// Its attribution, with the stalls that are not excused.
    fn evidence(&self) -> Attribution {
        let mut all = self.attribution.clone();
        let stall = self.stalls.last_unexcused();
        stall.inspect(|at| all.fail_otherwise(*at));
        all
    }
}

impl State {
    /// The attribution of a function's or model's failures at all nodes.
    fn evidence(&self, key: &(FunctionId, Model)) -> Attribution {
        let own = match key {
            (id, None) => self.functions.get(id),
            (id, Some(name)) => self.models.get(&(*id, name.clone())),
        };
        let mut all = own.map(|counts| counts.evidence()).unwrap_or_default();
        if let Some(elsewhere) = self.elsewhere.get(key) {
            all.merge(&elsewhere.attribution);
        }
        all
    }

    /// This node's counts of the functions and models that have recent failures at any node.
    fn failing(&self, now: Instant) -> impl Iterator<Item = ((FunctionId, Model), &Counts)> {
        let functions = self
            .functions
            .iter()
            .map(|(id, counts)| ((*id, None), &**counts));
        let models = self.models.iter();
        let models = models.map(|((id, name), counts)| ((*id, Some(name.clone())), &**counts));
        functions.chain(models).filter(move |(key, counts)| {
            let has_failures =
                |all: &Reported| all.failures.failed > 0 || all.attribution.has_run(now);
            counts.history.recent(self.minute).failed > 0
                || counts.attribution.has_run(now)
                || self.elsewhere.get(key).is_some_and(has_failures)
        })
    }
}

impl Traffic {
    /// This node's report: the functions with recent failures, each with its models that have any.
    pub(crate) fn own_failures(&self) -> Vec<pb::RecentCalls> {
        let state = self.lock();
        let now = clock::now();
        let reports = state.failing(now).map(|((id, model), counts)| {
            let own = Reported {
                failures: counts.failures(state.minute, now),
                streak: counts.latest.streak.clone(),
                attribution: counts.evidence(),
            };
            to_message(id, &model, own, now)
        });
        let mut reports = Vec::from_iter(reports);
        reports.sort_by_key(|report| Reverse(report.failed));
        let (mut functions, models): (Vec<_>, Vec<_>) =
            reports.into_iter().partition(|one| one.model.is_empty());
        functions.truncate(REPORTED_MAX);
        for model in models.into_iter().take(REPORTED_MAX) {
            if let Some(function) = functions
                .iter_mut()
                .find(|one| one.function == model.function)
            {
                function.models.push(model);
            }
        }
        functions
    }

    /// Replaces the reports of other nodes with those of the latest round of pings.
    pub(crate) fn set_failures_elsewhere(&self, functions: &[pb::RecentCalls]) {
        let now = clock::now();
        let mut elsewhere = Elsewhere::new();
        for report in functions
            .iter()
            .flat_map(|function| function.models.iter().chain([function]))
        {
            let Some(id) = FunctionId::from_slice(&report.function) else {
                continue;
            };
            let model = (!report.model.is_empty()).then(|| report.model.as_str().into());
            let all = elsewhere.entry((id, model)).or_default();
            let one = from_message(report, now);
            all.failures.add(&one.failures);
            all.streak.merge(&one.streak);
            all.attribution.merge(&one.attribution);
        }
        let state = &mut *self.state.lock();
        for ((id, model), all) in &elsewhere {
            let own = match model {
                None => state.functions.get_mut(id),
                Some(name) => state.models.get_mut(&(*id, name.clone())),
            };
            if let Some(counts) = own {
                counts.attribution.review(Some(&all.attribution));
            }
        }
        state.elsewhere = elsewhere;
    }

    /// The recent calls at all nodes of the functions and models that have failures.
    pub fn failures(&self) -> BTreeMap<(FunctionId, Model), Failures> {
        let state = self.lock();
        let now = clock::now();
        let elsewhere = state.elsewhere.iter();
        let mut sums =
            BTreeMap::from_iter(elsewhere.map(|(key, all)| (key.clone(), all.failures.clone())));
        for (key, counts) in state.failing(now) {
            sums.entry(key)
                .or_default()
                .add(&counts.failures(state.minute, now));
        }
        sums.retain(|_, sum| sum.failed > 0);
        for (key, sum) in &mut sums {
            sum.suspect = state.evidence(key).suspect(attribution::RECENT_FOR, now);
            sum.has_streak &= sum.excused == 0 || sum.certain() >= streak::FAILURES_MIN as u64;
        }
        sums
    }

    /// The user who has had all failures of a function or model for as long as a worker's are shown, if this worker has returned some.
    pub fn suspect_at(&self, worker: WorkerId, key: &(FunctionId, Model)) -> Option<Suspect> {
        let all = self.lock().evidence(key);
        all.suspect(attribution::KEPT_FOR, clock::now())
            .filter(|_| all.has_failed_at(worker))
    }

    /// This node's recent failures that no function has, among all its calls. They need no success to end, because clients may
    /// have moved to another node.
    pub fn early_failures(&self) -> Failures {
        let state = self.lock();
        let now = clock::now();
        let failed_at = state.early.latest.failed_at;
        Failures {
            calls: state.total.recent(state.minute).calls,
            is_ongoing: failed_at.is_some_and(|at| now < at + RECOVERED_AFTER),
            ..state.early.failures(state.minute, now)
        }
    }
}

fn to_message(
    id: FunctionId,
    model: &Model,
    Reported {
        failures,
        streak,
        attribution,
    }: Reported,
    now: Instant,
) -> pb::RecentCalls {
    let age = |at: &Instant| (now - *at).as_millis() as u64;
    pb::RecentCalls {
        attribution: Some(attribution.to_message(now)),
        excused: failures.excused,
        function: id.to_bytes().to_vec().into(),
        model: model.as_deref().unwrap_or_default().to_owned(),
        calls: failures.calls,
        failed: failures.failed,
        doubtful: failures.doubtful,
        cause: failures.cause,
        has_recovered: !failures.is_ongoing,
        has_streak: failures.has_streak,
        succeeded_ms: streak.succeeded.as_ref().map(age),
        failed_ms: streak
            .failures
            .iter()
            .filter_map(|at| age(at).try_into().ok())
            .collect(),
        models: Vec::new(),
    }
}

fn from_message(report: &pb::RecentCalls, now: Instant) -> Reported {
    let ago = |ms: u64| now.checked_sub(Duration::from_millis(ms));
    let failures = Failures {
        calls: report.calls,
        failed: report.failed,
        doubtful: report.doubtful,
        excused: report.excused,
        suspect: None,
        cause: printable(&report.cause),
        is_ongoing: !report.has_recovered,
        has_streak: report.has_streak,
    };
    let ages = report.failed_ms.iter().take(streak::KEPT_MAX);
    let streak = Streak {
        succeeded: report.succeeded_ms.and_then(ago),
        failures: ages.filter_map(|ms| ago(u64::from(*ms))).collect(),
    };
    let attribution = report
        .attribution
        .as_ref()
        .map(|message| Attribution::from_message(message, now));
    Reported {
        failures,
        streak,
        attribution: attribution.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::call;
    use super::*;
    use crate::outcome::Outcome;
    use tokio::time::advance;

    /// Two rounds of pings: the first names the functions, and the second brings their successes.
    fn exchange([one, other]: &[Traffic; 2]) {
        for _ in 0..2 {
            one.set_failures_elsewhere(&other.own_failures());
            other.set_failures_elsewhere(&one.own_failures());
        }
    }

    #[test]
    fn c_sch_6_calls_of_functions_and_models_with_failures_are_summed_over_all_nodes() {
        let nodes = [(); 2].map(|()| Traffic::default());
        for (node, function, outcome) in [
            (0, 1, Outcome::Unavailable),
            (0, 1, Outcome::Abandoned),
            (1, 1, Outcome::Succeeded),
            (1, 2, Outcome::ClientError),
        ] {
            nodes[node].record(&call(function, outcome));
        }
        exchange(&nodes);
        let failures = Failures {
            calls: 3,
            failed: 2,
            cause: "no worker".to_owned(),
            is_ongoing: true,
            ..Failures::default()
        };
        let id = FunctionId(uuid::Uuid::from_u128(1));
        let expected = [None, Some("qwen".into())].map(|model| ((id, model), failures.clone()));
        for node in nodes {
            assert_eq!(node.failures(), expected.clone().into());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn o_wrn_3_streak_spans_nodes_and_ends_a_minute_after_its_last_failure() {
        let nodes = [(); 2].map(|()| Traffic::default());
        for (pause, node, outcome, has_streak) in [
            (0, 0, Outcome::Unavailable, false),
            (40, 1, Outcome::Succeeded, false),
            (10, 0, Outcome::Unavailable, false),
            (40, 1, Outcome::Unavailable, false),
            (40, 0, Outcome::Unavailable, true),
            (10, 0, Outcome::Succeeded, true),
            (50, 1, Outcome::Succeeded, false),
            (1, 0, Outcome::Unavailable, false),
        ] {
            advance(Duration::from_secs(pause)).await;
            nodes[node].record(&call(1, outcome));
            exchange(&nodes);
            for node in &nodes {
                let sums = Vec::from_iter(node.failures().into_values().map(|one| one.has_streak));
                assert_eq!(sums, [has_streak; 2], "{pause} s before {outcome:?}");
            }
        }
    }
}
