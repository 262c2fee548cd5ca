//! Outlier detection for the workers of one version (C-EJE): ejects those whose calls keep failing, makes those with stalled
//! calls the last choice, and readmits both by a trial call. It reads no clock.
//!
//! ```text
//! good ── five consecutive failures ──▶ ejected ── 10 s, doubling ──▶ one trial call ── success ──▶ good
//!   │                                      ▲──────────── failure ───────────┘
//!   └── a stalled call ──▶ last choice ── output, or a canary ──▶ good
//!                              └── 5 minutes ──▶ one trial call
//! ```

use super::fleet::Policy;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::id::WorkerId;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tokio::time::Instant;

/// The number of consecutive failures that eject a worker.
pub(super) const FAILURES: u32 = 5;

/// The durations of a worker's consecutive ejections.
const EJECTED_FOR: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));

/// The time from the last stalled call to a trial call.
const STALL_TRIAL_AFTER: Duration = Duration::from_secs(300);

/// The pause after a trial call that has not readmitted its worker. A worker that is due gets the next call, so without a
/// pause a hung one would get every call of a client with a short timeout.
const TRIAL_PAUSE: Duration = Duration::from_secs(10);

/// A trial whose call has not begun after this time is repeated. The open of its session may have gone to another worker.
const TRIAL_BEGINS_WITHIN: Duration = Duration::from_secs(5);

/// A trial call that has neither failed nor stalled for this long passes. A WebSocket may last for hours.
const TRIAL_PASSES_AFTER: Duration = Duration::from_secs(30);

/// A worker's eligibility for new calls and sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthState {
    /// The next call should go there, to find out whether it has recovered.
    Trial,
    /// It gets its normal share of calls.
    #[default]
    Good,
    /// It gets work only if no other worker in its region has a free slot.
    LastChoice,
    /// It gets only the work that no other worker may serve.
    Ejected,
}

/// The way in which a call has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallFailure {
    Status(u16),
    Grpc(u8),
    /// The worker has reset the stream.
    Reset,
    Lost,
    Stall,
}

impl CallFailure {
    /// The failure that a response is, if any: 500, 502 to 504, UNKNOWN, INTERNAL, UNAVAILABLE or DATA_LOSS.
    pub(crate) fn of(status: u16, grpc_status: Option<u8>) -> Option<Self> {
        match (status, grpc_status) {
            (500 | 502..=504, _) => Some(Self::Status(status)),
            (_, Some(code @ (2 | 13..=15))) => Some(Self::Grpc(code)),
            _ => None,
        }
    }
}

impl fmt::Display for CallFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "status {status}"),
            Self::Grpc(code) => write!(f, "gRPC status {code}"),
            Self::Reset => f.write_str("a stream reset"),
            Self::Lost => f.write_str("a lost connection"),
            Self::Stall => f.write_str("a stall"),
        }
    }
}

/// The workers of one version that are not known to be good.
#[derive(Debug, Default)]
pub(super) struct Ejections(BTreeMap<WorkerId, Record>);

#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    /// The consecutive failures.
    pub(super) failures: Option<Failures>,
    ejection: Option<Ejection>,
    pub(super) stall: Option<Stall>,
    trial: Option<Trial>,
    /// The end of the last trial call.
    trial_ended: Option<Instant>,
    /// Its `/health` fails, and its version ejects workers.
    pub(super) is_unhealthy: bool,
    /// It is not ready, so it is neither among the version's workers nor among the ejected ones.
    is_absent: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Failures {
    pub(super) count: u32,
    pub(super) last: CallFailure,
    pub(super) at: Instant,
    /// If set, only output resets the count, because a hung server still sends status 200.
    include_stall: bool,
}

#[derive(Clone, Copy, Debug)]
struct Ejection {
    until: Instant,
    /// The number of trials that have failed.
    repeats: u32,
}

/// The calls that have stalled since the last output.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    pub(super) calls: u32,
    pub(super) last: Instant,
    /// The start of the first one's wait.
    pub(super) silent_since: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Trial {
    since: Instant,
    has_call: bool,
}

/// A call that has stalled.
#[derive(Clone, Copy, Debug)]
pub(super) struct StalledCall {
    pub(super) worker: WorkerId,
    pub(super) silent_since: Instant,
    pub(super) is_trial: bool,
}

impl Record {
    pub(super) fn health_state(&self, now: Instant) -> HealthState {
        let waits = |ejection: Ejection| now < ejection.until || self.trial.is_some();
        if self.is_unhealthy || self.ejection.is_some_and(waits) {
            return HealthState::Ejected;
        }
        let must_wait =
            self.trial.is_some() || self.trial_ended.is_some_and(|at| now < at + TRIAL_PAUSE);
        match self.stall {
            Some(stall) if now < stall.last + STALL_TRIAL_AFTER || must_wait => {
                HealthState::LastChoice
            }
            None if self.ejection.is_none() => HealthState::Good,
            None if must_wait => HealthState::Ejected,
            _ => HealthState::Trial,
        }
    }

    pub(super) fn is_ejected(&self) -> bool {
        self.is_unhealthy || self.ejection.is_some()
    }

    fn needs_output(&self) -> bool {
        self.failures.is_some_and(|failures| failures.include_stall)
    }

    fn end_trial(&mut self, now: Instant) {
        self.trial = None;
        self.trial_ended = Some(now);
    }

    fn reset(&mut self) {
        self.failures = None;
        self.ejection = None;
        self.trial = None;
    }

    fn is_empty(&self) -> bool {
        self.failures.is_none() && self.stall.is_none() && !self.is_ejected()
    }
}

impl Ejections {
    pub(super) fn get(&self, id: WorkerId) -> Option<&Record> {
        self.0.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (WorkerId, &Record)> {
        self.0.iter().map(|(id, record)| (*id, record))
    }

    /// The worker was chosen for a call or a session. That is its trial, if one is due.
    pub(super) fn choose(&mut self, id: WorkerId, now: Instant) {
        if let Some(record) = self.0.get_mut(&id) {
            let is_due = match record.health_state(now) {
                HealthState::Trial => true,
                HealthState::LastChoice => record.ejection.is_some(),
                HealthState::Good | HealthState::Ejected => false,
            };
            if is_due {
                record.trial = Some(Trial {
                    since: now,
                    has_call: false,
                });
            }
        }
    }

    /// A call is sent to the worker. Returns whether it is the trial call.
    ///
    /// After an ejection, a call of an existing session may be the trial, because no new work may come for a long time.
    pub(super) fn begin(&mut self, id: WorkerId, now: Instant) -> bool {
        let is_due = |record: &Record| {
            record.ejection.is_some() && record.health_state(now) == HealthState::Trial
        };
        if self.0.get(&id).is_some_and(is_due) {
            self.choose(id, now);
        }
        let trial = self.0.get_mut(&id).and_then(|record| record.trial.as_mut());
        trial.is_some_and(|trial| !std::mem::replace(&mut trial.has_call, true))
    }

    /// The trial call has ended without a verdict. Another one is due after [`TRIAL_PAUSE`].
    pub(super) fn cancel_trial(&mut self, id: WorkerId, now: Instant) {
        self.update(id, |record| record.end_trial(now));
    }

    /// A call has ended without a failure. While the worker is ejected, only the trial call counts.
    pub(super) fn succeed(&mut self, id: WorkerId, is_trial: bool, now: Instant) {
        self.update(id, |record| {
            if !record.needs_output() && (is_trial || record.ejection.is_none()) {
                record.failures = None;
                record.ejection = None;
            }
            if is_trial {
                record.end_trial(now);
            }
        });
    }

    /// A call has failed. `policy` is only read if that may eject the worker.
    pub(super) fn fail(
        &mut self,
        id: WorkerId,
        (failure, is_trial): (CallFailure, bool),
        policy: impl FnOnce() -> Option<Policy>,
        now: Instant,
    ) {
        let record = self.0.entry(id).or_default();
        let count = record
            .failures
            .map_or(1, |before| before.count.saturating_add(1));
        record.failures = Some(Failures {
            count,
            last: failure,
            at: now,
            include_stall: record.needs_output() || failure == CallFailure::Stall,
        });
        if is_trial {
            record.end_trial(now);
        }
        let previous = record.ejection;
        let repeats = match previous {
            Some(ejection) if is_trial => ejection.repeats.saturating_add(1),
            None if count >= FAILURES && policy().is_some_and(|one| self.make_room(one, now)) => 0,
            _ => return,
        };
        let until = now + EJECTED_FOR.delay(repeats);
        self.update(id, |record| {
            record.ejection = Some(Ejection { until, repeats });
        });
    }

    /// Returns whether one more worker may be ejected. At the limit, it lifts an ejection whose trial is due, because a remote
    /// worker, or one with a rare model, may get no trial call for days.
    fn make_room(&mut self, policy: Policy, now: Instant) -> bool {
        if !policy.ejects {
            return false;
        }
        let is_due = |record: &&mut Record| {
            record.ejection.is_some()
                && !record.is_absent
                && record.health_state(now) == HealthState::Trial
        };
        if self.ejected() == policy.ready / 2
            && let Some(record) = self.0.values_mut().find(is_due)
        {
            record.ejection = None;
        }
        self.ejected() < policy.ready / 2
    }

    /// Records the calls that have stalled together. If all workers stall, the calls are probably just slow.
    pub(super) fn stall(&mut self, calls: &[StalledCall], policy: Policy, now: Instant) {
        for call in calls {
            let record = self.0.entry(call.worker).or_default();
            let (before, silent_since) = record.stall.map_or((0, call.silent_since), |stall| {
                (stall.calls, stall.silent_since)
            });
            record.stall = Some(Stall {
                calls: before.saturating_add(1),
                last: now,
                silent_since,
            });
        }
        let stalled = self
            .0
            .values()
            .filter(|record| record.stall.is_some() && !record.is_absent);
        let counts = policy.counts_stalls && stalled.count() < policy.ready;
        for call in calls {
            if counts {
                self.fail(
                    call.worker,
                    (CallFailure::Stall, call.is_trial),
                    || Some(policy),
                    now,
                );
            } else if call.is_trial {
                self.cancel_trial(call.worker, now);
            }
        }
    }

    /// The worker has produced output.
    pub(super) fn output(&mut self, id: WorkerId) {
        self.update(id, |record| {
            record.stall = None;
            if record.needs_output() {
                record.reset();
            }
        });
    }

    /// Clears a stall that precedes `at`, the time of a passed canary or of output at another node.
    pub(super) fn clear_stall(&mut self, id: WorkerId, at: Instant) {
        self.update(id, |record| {
            record.stall = record.stall.filter(|stall| stall.last >= at)
        });
    }

    /// Applies a worker's current state, and the timeouts of its trial. `is_ready` is `None` if the worker is gone.
    pub(super) fn refresh(
        &mut self,
        id: WorkerId,
        is_ready: Option<bool>,
        is_unhealthy: bool,
        now: Instant,
    ) {
        let Some(is_ready) = is_ready else {
            self.0.remove(&id);
            return;
        };
        self.0.entry(id).or_default();
        self.update(id, |record| {
            record.is_absent = !is_ready;
            record.is_unhealthy = is_unhealthy;
            let Some(Trial { since, has_call }) = record.trial else {
                return;
            };
            if !has_call && now >= since + TRIAL_BEGINS_WITHIN {
                record.trial = None;
            } else if has_call && now >= since + TRIAL_PASSES_AFTER {
                record.end_trial(now);
                if !record.needs_output() {
                    record.reset();
                }
            }
        });
    }

    /// Lifts ejections for failures until at most half of the workers are ejected, starting with the fewest failed
    /// trials. Clients can't cause a failing `/health`, so that always ejects.
    pub(super) fn limit(&mut self, policy: Policy) {
        let most = if policy.ejects { policy.ready / 2 } else { 0 };
        while self.ejected() > most {
            let records = self
                .0
                .values_mut()
                .filter(|one| !one.is_unhealthy && !one.is_absent);
            let ejected = records.filter(|record| record.ejection.is_some());
            let Some(record) = ejected.min_by_key(|record| record.ejection.map(|one| one.repeats))
            else {
                return;
            };
            record.ejection = None;
            record.trial = None;
        }
    }

    fn ejected(&self) -> usize {
        let records = self.0.values();
        records
            .filter(|record| record.is_ejected() && !record.is_absent)
            .count()
    }

    fn update(&mut self, id: WorkerId, change: impl FnOnce(&mut Record)) {
        if let Some(record) = self.0.get_mut(&id) {
            change(record);
            if record.is_empty() {
                self.0.remove(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests;
