//! Exchanges reports of failing, ejected and stalled workers between nodes in pings, and merges them for operators and for the
//! worker's sidecar.
//!
//! Each node ejects based on its own calls. From other nodes it applies only a failing `/health`, and the canaries and
//! output that clear a stall.

use super::losses::Losses;
use super::model::{HUNG_AFTER, ModelHealth};
use super::rejected::RejectedSidecars;
use super::state::{FAILURES, SHOWN_FOR};
use super::table::Model;
use crate::outcome::CallFailure;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::connect::{TEXT_MAX, printable, printable_name};
use pontoon_proto::id::{NodeId, WorkerId};
use pontoon_proto::peer::WorkerReport;
use pontoon_proto::worker::{Failing, Stall};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of workers in one ping: about 60 KB, and the names of their models.
const REPORTED_MAX: usize = 1_000;

/// The maximum number of models that a problem names.
const MODELS_MAX: usize = 3;

/// The number of stalled calls, ended or in flight, from which a worker is reported. One may just be a long response.
const STALLS_SHOWN_FROM: u32 = 3;

/// The reason to warn about a worker (O-WRN-1c).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// A node has ejected it.
    Ejected,
    /// Stateless calls in flight get no output, or its health path times out.
    SlowOrHung,
    /// Several calls have ended without output.
    Stalled,
    /// It fails, or rejects calls for lack of its key.
    Failing,
}

/// The means of a worker's sidecar to restart it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Supervision {
    /// It runs the worker's command.
    pub runs_command: bool,
    /// It has `--canary`.
    pub has_canary: bool,
}

/// The fate of a worker that does not recover (K-HLT-4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restart {
    /// Its sidecar restarts it unless a canary passes.
    UnlessCanaryPasses,
    /// Its sidecar restarts it once it has no sessions and calls.
    WhenIdle,
    /// Nothing restarts it, because its sidecar lacks a command or a canary.
    Unsupervised,
    /// Nothing restarts it, because its version has `--eject off`.
    EjectionOff,
}

/// The observations of one worker, by one node or merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    /// A node has ejected it.
    pub is_ejected: bool,
    pub(super) is_unhealthy: bool,
    /// Its server wants a key that the calls lack.
    pub is_unauthorized: bool,
    /// The number of consecutive failures and the last one, if they are enough for an ejection.
    pub(super) failures: Option<(u32, String)>,
    /// The time of the last failure, if there are enough that overload doesn't explain.
    pub(super) failed: Option<Instant>,
    /// Its version has `--eject off`.
    pub(super) never_ejects: bool,
    pub(super) supervision: Supervision,
    /// Some of the models that are affected.
    pub(super) models: BTreeSet<String>,
    /// The number of calls that have stalled since its last output.
    pub stalled_calls: u32,
    /// Those of them that are in flight, once calls have waited for [`HUNG_AFTER`].
    pub(super) stalled_in_flight: u32,
    /// Those that have recently ended.
    pub(super) stalled_ended: u32,
    /// The time of the last stalled call, and when output stopped.
    pub(super) stall: Option<(Instant, Instant)>,
    /// Since when its health path has timed out without any output, if that is unusually long.
    pub(super) unresponsive: Option<Instant>,
    pub(super) output: Option<Instant>,
    pub(super) canary_passed: Option<Instant>,
}

impl Problem {
    pub(super) fn of(health: &ModelHealth, is_ejected: bool) -> Self {
        let state = health.state();
        let stall = state.stall();
        let has_recovered = stall.is_none() && health.has_recovered();
        let failures = state
            .failures()
            .filter(|all| all.count >= FAILURES && all.at.elapsed() < SHOWN_FOR)
            // Output at another node excuses stalls, although it doesn't end an ejection.
            .filter(|all| is_ejected || all.last != CallFailure::Stall || !has_recovered);
        let model = health
            .model
            .as_deref()
            .filter(|_| failures.is_some() || stall.is_some());
        Self {
            is_ejected: is_ejected && failures.is_some(),
            failures: failures.map(|all| (all.count, all.last.to_string())),
            failed: state
                .failures()
                .and_then(|all| all.doubted_since.and(Some(all.at))),
            models: model.map(str::to_owned).into_iter().collect(),
            stalled_calls: stall.map_or(0, |stall| stall.calls),
            stalled_in_flight: stall.map_or(0, |_| health.stalled_in_flight()),
            stalled_ended: stall.map_or(0, |stall| stall.ended(clock::now())),
            stall: stall.map(|stall| (stall.last, stall.silent_since)),
            ..Self::default()
        }
    }

    /// For how long it has produced no output, if calls have stalled.
    pub fn silence(&self) -> Option<Duration> {
        self.stall.map(|(_, since)| since.elapsed())
    }

    /// Whether the worker is slow or hung, if it is stateless. `others_wait` if calls wait for one of its slots.
    pub fn is_hung(&self, others_wait: bool) -> bool {
        let calls_min = if others_wait { 1 } else { STALLS_SHOWN_FROM };
        self.unresponsive.is_some()
            || self.stalled_in_flight >= calls_min && self.silence() >= Some(HUNG_AFTER)
    }

    /// The reason to warn about the worker, if any. `is_hung` as in [`Self::is_hung`].
    pub fn trouble(&self, is_hung: bool) -> Option<Trouble> {
        if self.is_ejected {
            Some(Trouble::Ejected)
        } else if is_hung {
            Some(Trouble::SlowOrHung)
        } else if self.stalled_ended >= STALLS_SHOWN_FROM {
            Some(Trouble::Stalled)
        } else {
            (self.is_unhealthy || self.is_unauthorized || self.failures.is_some())
                .then_some(Trouble::Failing)
        }
    }

    /// Whether it has stalls or failures that a restart may cure.
    pub(super) fn may_need_restart(&self) -> bool {
        self.stall.is_some() || self.failed.is_some() || self.is_unhealthy
    }

    /// `None` if nothing suggests that it needs a restart.
    pub fn restart(&self) -> Option<Restart> {
        let Supervision {
            runs_command,
            has_canary,
        } = self.supervision;
        let restart = if self.never_ejects && self.stall.is_none() {
            Restart::EjectionOff
        } else if runs_command && has_canary {
            Restart::UnlessCanaryPasses
        } else if runs_command && self.is_unhealthy && !self.never_ejects {
            Restart::WhenIdle
        } else {
            Restart::Unsupervised
        };
        self.may_need_restart().then_some(restart)
    }

    /// The models whose calls have failed, if those failures are its only reason.
    pub fn models_with_failed_calls(&self) -> Vec<Model> {
        if self.failures.is_none() || self.is_unauthorized || self.is_unhealthy {
            return Vec::new();
        }
        let models = self.models.iter().map(|name| Some(name.as_str().into()));
        models
            .chain(self.models.is_empty().then_some(None))
            .collect()
    }

    /// Whether it may concern a model's calls.
    pub fn concerns(&self, model: &str) -> bool {
        !(1..MODELS_MAX).contains(&self.models.len())
            || model.is_empty()
            || self.unresponsive.is_some()
            || self.models.contains(model)
    }

    /// Whether it is only a stall whose calls have ended long ago.
    pub fn is_outdated(&self) -> bool {
        self.stalled_in_flight.max(self.stalled_ended) == 0
            && self
                .stall
                .is_some_and(|(last, _)| last.elapsed() >= SHOWN_FOR)
            && self.trouble(self.unresponsive.is_some()).is_none()
    }

    /// Whether there is anything to show to an operator.
    pub fn is_shown(&self) -> bool {
        self.is_ejected
            || self.is_unhealthy
            || self.is_unauthorized
            || self.failures.is_some()
            || self.stall.is_some()
            || self.unresponsive.is_some()
    }

    pub(super) fn merge(mut self, other: &Self) -> Self {
        let room = MODELS_MAX.saturating_sub(self.models.len());
        self.models.extend(other.models.iter().take(room).cloned());
        self.is_ejected |= other.is_ejected;
        self.is_unhealthy |= other.is_unhealthy;
        self.is_unauthorized |= other.is_unauthorized;
        self.failures = self.failures.max(other.failures.clone());
        self.failed = self.failed.max(other.failed);
        self.never_ejects |= other.never_ejects;
        self.supervision.runs_command |= other.supervision.runs_command;
        self.supervision.has_canary |= other.supervision.has_canary;
        self.stalled_calls = self.stalled_calls.saturating_add(other.stalled_calls);
        self.stalled_in_flight = self
            .stalled_in_flight
            .saturating_add(other.stalled_in_flight);
        self.stalled_ended = self.stalled_ended.saturating_add(other.stalled_ended);
        self.stall = match (self.stall, other.stall) {
            (Some(one), Some(other)) => Some((one.0.max(other.0), one.1.min(other.1))),
            (one, other) => one.or(other),
        };
        self.unresponsive = self.unresponsive.max(other.unresponsive);
        self.output = self.output.max(other.output);
        self.canary_passed = self.canary_passed.max(other.canary_passed);
        self
    }

    fn to_message(&self, worker: WorkerId) -> WorkerReport {
        let (failures, last_failure) = self.failures.clone().unwrap_or_default();
        WorkerReport {
            unresponsive_ms: self.unresponsive.map(age),
            worker: worker.to_bytes().to_vec().into(),
            ejected: self.is_ejected,
            unhealthy: self.is_unhealthy,
            unauthorized: self.is_unauthorized,
            failures,
            last_failure,
            failed_ms: self.failed.map(age),
            never_ejects: self.never_ejects,
            runs_command: self.supervision.runs_command,
            has_canary: self.supervision.has_canary,
            models: self.models.iter().cloned().collect(),
            stalled_calls: self.stalled_calls,
            stalled_ms: self.stall.map_or(0, |(last, _)| age(last)),
            silent_ms: self.stall.map_or(0, |(_, since)| age(since)),
            output_ms: self.output.map(age),
            canary_passed_ms: self.canary_passed.map(age),
            stalled_in_flight: Some(self.stalled_in_flight),
            stalled_ended: self.stalled_ended,
        }
    }

    fn from_message(report: &WorkerReport) -> Self {
        let ago = |ms| clock::now().checked_sub(Duration::from_millis(ms));
        Self {
            is_ejected: report.ejected,
            is_unhealthy: report.unhealthy,
            is_unauthorized: report.unauthorized,
            failures: (report.failures > 0)
                .then(|| (report.failures, printable(&report.last_failure))),
            failed: report.failed_ms.and_then(ago),
            never_ejects: report.never_ejects,
            supervision: Supervision {
                runs_command: report.runs_command,
                has_canary: report.has_canary,
            },
            models: report
                .models
                .iter()
                .take(MODELS_MAX)
                .map(|name| printable_name(name, TEXT_MAX))
                .collect(),
            stalled_calls: report.stalled_calls,
            stalled_in_flight: report.stalled_in_flight.unwrap_or_default(),
            stalled_ended: report.stalled_ended,
            stall: ago(report.stalled_ms)
                .zip(ago(report.silent_ms))
                .filter(|_| report.stalled_calls > 0),
            unresponsive: report.unresponsive_ms.and_then(ago),
            output: report.output_ms.and_then(ago),
            canary_passed: report.canary_passed_ms.and_then(ago),
        }
    }
}

fn age(at: Instant) -> u64 {
    at.elapsed().as_millis() as u64
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failures = self.failures.as_ref();
        let reasons = [
            self.is_unhealthy
                .then(|| "GET /health returns 503".to_owned()),
            self.is_unauthorized
                .then(|| "it responds with 401".to_owned()),
            self.unresponsive.map(|since| {
                format!(
                    "its health path has timed out for {} s",
                    since.elapsed().as_secs()
                )
            }),
            self.silence()
                .map(|time| format!("no output for {} s", time.as_secs())),
            failures
                .map(|(count, last)| format!("{count} consecutive failures, the last with {last}")),
        ];
        f.write_str(&reasons.into_iter().flatten().collect::<Vec<_>>().join("; "))?;
        if !self.models.is_empty() {
            let models: Vec<&str> = self.models.iter().map(String::as_str).collect();
            write!(f, ", for model {}", models.join(", "))?;
        }
        Ok(())
    }
}

type ByWorker = BTreeMap<WorkerId, Problem>;

/// The latest report of each node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    by_node: Arc<Mutex<ByNode>>,
    /// The workers that have left without a drain.
    pub losses: Losses,
    /// The sidecars that this node has rejected for an expired key or an old build.
    pub rejected: RejectedSidecars,
}

#[derive(Debug, Default)]
struct ByNode {
    own: ByWorker,
    others: BTreeMap<NodeId, ByWorker>,
}

impl Reports {
    /// The problem of a worker at any node.
    pub fn problem(&self, worker: WorkerId) -> Option<Problem> {
        Some(self.merged(worker)).filter(Problem::is_shown)
    }

    pub(super) fn doubts(&self, worker: WorkerId) -> (Option<Stall>, Option<Failing>) {
        let problem = self.merged(worker);
        let output_ms = problem.output.map(age);
        let stall = problem.stall.map(|(last, _)| Stall {
            stalled_ms: age(last),
            output_ms,
        });
        let failing = Failing {
            failed_ms: problem.failed.map(age),
            output_ms,
        };
        let is_failing = problem.failed.is_some() || problem.is_unhealthy;
        (
            stall,
            (is_failing && !problem.never_ejects).then_some(failing),
        )
    }

    fn merged(&self, worker: WorkerId) -> Problem {
        let state = self.by_node.lock();
        let reports = state.others.values().chain([&state.own]);
        reports
            .filter_map(|all| all.get(&worker))
            .fold(Problem::default(), Problem::merge)
    }

    /// The reports of the other nodes, merged.
    pub(super) fn elsewhere(&self) -> ByWorker {
        let mut merged = ByWorker::new();
        for (worker, problem) in self.by_node.lock().others.values().flatten() {
            let before = merged.remove(worker).unwrap_or_default();
            merged.insert(*worker, before.merge(problem));
        }
        merged
    }

    /// Replaces this node's report, and returns the previous one.
    pub(super) fn publish(&self, own: ByWorker) -> ByWorker {
        std::mem::replace(&mut self.by_node.lock().own, own)
    }

    /// This node's report, for a ping.
    pub fn own(&self) -> Vec<WorkerReport> {
        let state = self.by_node.lock();
        let own = state.own.iter().take(REPORTED_MAX);
        own.map(|(worker, problem)| problem.to_message(*worker))
            .collect()
    }

    /// Replaces the report of another node. One that does not respond has none.
    pub fn receive(&self, node: NodeId, reports: &[WorkerReport]) {
        let read = |one: &WorkerReport| {
            Some((
                WorkerId::from_slice(&one.worker)?,
                Problem::from_message(one),
            ))
        };
        let reports = reports.iter().take(REPORTED_MAX).filter_map(read).collect();
        self.by_node.lock().others.insert(node, reports);
    }

    /// Forgets the nodes that were removed from the cluster.
    pub fn retain(&self, nodes: &[NodeId]) {
        self.by_node
            .lock()
            .others
            .retain(|node, _| nodes.contains(node));
    }
}
