//! The health of one worker for one model at this node, as a state machine (C-EJE). It reads no clock.
//!
//! ```text
//! Trusted ── a stall ──▶ Suspect ── five failures ──▶ Failed
//!    └──────────────────── five failures ───────────────▲
//! ```
//!
//! Output leads back to `Trusted` from any state. The other two states get trial calls, so that there can be some.

use crate::outcome::CallFailure;
use pontoon_proto::backoff::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// The number of failures in a row after which a worker has failed.
pub(super) const FAILURES: u32 = 5;

/// How long failures are shown after the last one. A worker without calls can't show that it has recovered.
pub(super) const SHOWN_FOR: Duration = Duration::from_secs(600);

/// The time until a trial, by the number of trials that have failed.
const TRIAL_AFTER: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));

/// A trial whose call has not begun after this time is due again. Its session may have opened on another worker.
const TRIAL_BEGINS_WITHIN: Duration = Duration::from_secs(5);

/// A trial call that has lasted this long without waiting for its worker counts as a success. A download may take hours.
const TRIAL_PASSES_AFTER: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Trusted {
        failures: Option<Failures>,
    },
    Suspect {
        failures: Option<Failures>,
        stall: Stall,
        trial: Trial,
    },
    Failed {
        failures: Failures,
        stall: Option<Stall>,
        trial: Trial,
        since: Instant,
    },
}

/// The failures since the last success or output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Failures {
    pub(super) count: u32,
    pub(super) last: CallFailure,
    pub(super) at: Instant,
    /// Only output ends such a run, because a hung server still responds to a `GET`.
    has_stall: bool,
    /// The number of those that overload doesn't explain, since a canary last passed.
    unexplained: u32,
    /// The time at which that number reached [`FAILURES`], which puts the worker in doubt (K-HLT-4).
    pub(super) doubted_since: Option<Instant>,
}

/// The calls that have stalled since the last output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stall {
    pub(super) calls: u32,
    pub(super) last: Instant,
    /// The start of the first one's wait.
    pub(super) silent_since: Instant,
    /// The number of those that have recently ended, and the time of the last.
    ended: Option<(u32, Instant)>,
}

impl Stall {
    /// The number of stalled calls that have ended, if the last one did within [`SHOWN_FOR`].
    pub(super) fn ended(self, now: Instant) -> u32 {
        let recent = self.ended.filter(|(_, at)| now < *at + SHOWN_FOR);
        recent.map_or(0, |(count, _)| count)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trial {
    /// The number of trials that have failed.
    pub(super) failed: u32,
    phase: Phase,
}

/// The state of a trial, and the time at which it is or was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Due(Instant),
    Chosen(Instant),
    Begun(Instant),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The worker was chosen for a call or a new session. That is its trial, if one is due.
    Chosen,
    /// A call was sent.
    Begun,
    Output,
    /// A call that `began` then has ended.
    Ended {
        began: Instant,
        result: CallResult,
    },
    /// A call has stalled.
    Stalled {
        silent_since: Instant,
    },
    /// A stalled call has ended without output.
    StallEnded,
    /// A canary has passed at this time, or another node has seen output.
    WorkedAt(Instant),
    /// A second has passed.
    Tick {
        has_waiting_calls: bool,
    },
}

/// The result of a call, apart from its output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallResult {
    Success,
    Failure(CallFailure),
    /// It was cancelled, or the worker has rejected it.
    None,
}

impl Trial {
    fn after(failed: u32, now: Instant) -> Self {
        let phase = Phase::Due(now + TRIAL_AFTER.delay(failed));
        Self { failed, phase }
    }

    pub(super) fn is_due(self, now: Instant) -> bool {
        matches!(self.phase, Phase::Due(at) if at <= now)
    }

    fn step(self, event: Event, has_stall: bool, now: Instant) -> Self {
        let phase = match (self.phase, event) {
            (Phase::Due(at), Event::Chosen) if at <= now => Phase::Chosen(now),
            (Phase::Chosen(_), Event::Begun) => Phase::Begun(now),
            (Phase::Chosen(at), Event::Tick { .. }) if at + TRIAL_BEGINS_WITHIN <= now => {
                Phase::Due(now)
            }
            (Phase::Begun(at), Event::Ended { began, result }) if at <= began => match result {
                CallResult::Failure(_) => return Self::after(self.failed.saturating_add(1), now),
                // Without a pause, a hung worker would get every call of a client with a short timeout.
                CallResult::Success | CallResult::None if has_stall => {
                    Phase::Due(now + TRIAL_AFTER.delay(0))
                }
                CallResult::Success | CallResult::None => Phase::Due(at + TRIAL_AFTER.delay(0)),
            },
            (phase, _) => phase,
        };
        Self { phase, ..self }
    }

    /// Delays the next trial, because the worker is still busy with other calls.
    fn postponed(self, now: Instant) -> Self {
        match self.phase {
            Phase::Due(at) => Self {
                phase: Phase::Due(at.max(now + TRIAL_AFTER.delay(0))),
                ..self
            },
            Phase::Chosen(_) | Phase::Begun(_) => self,
        }
    }
}

impl State {
    /// The state of a worker about which nothing is known.
    pub(super) const NEW: Self = Self::Trusted { failures: None };

    pub(super) fn step(self, event: Event, now: Instant) -> Self {
        let event = match (event, self.trial().map(|trial| trial.phase)) {
            (
                Event::Tick {
                    has_waiting_calls: false,
                },
                Some(Phase::Begun(began)),
            ) if began + TRIAL_PASSES_AFTER <= now => Event::Ended {
                began,
                result: CallResult::Success,
            },
            _ => event,
        };
        let failures = next_failures(self.failures(), event, now);
        let stall = next_stall(self.stall(), event, now);
        let trial = self.trial().map_or(Trial::after(0, now), |trial| {
            trial.step(event, stall.is_some(), now)
        });
        match (self, failures.filter(|run| run.count >= FAILURES), stall) {
            (Self::Failed { since, .. }, Some(failures), _) => Self::Failed {
                failures,
                stall,
                trial,
                since,
            },
            (_, Some(failures), _) => Self::Failed {
                failures,
                stall,
                trial: Trial::after(trial.failed, now),
                since: now,
            },
            (_, None, Some(stall)) => {
                let has_calls = matches!(
                    event,
                    Event::Stalled { .. }
                        | Event::Tick {
                            has_waiting_calls: true
                        }
                );
                let trial = if has_calls {
                    trial.postponed(now)
                } else {
                    trial
                };
                Self::Suspect {
                    failures,
                    stall,
                    trial,
                }
            }
            (_, None, None) => Self::Trusted { failures },
        }
    }

    pub(super) fn failures(self) -> Option<Failures> {
        match self {
            Self::Trusted { failures } | Self::Suspect { failures, .. } => failures,
            Self::Failed { failures, .. } => Some(failures),
        }
    }

    pub(super) fn stall(self) -> Option<Stall> {
        match self {
            Self::Trusted { .. } => None,
            Self::Suspect { stall, .. } => Some(stall),
            Self::Failed { stall, .. } => stall,
        }
    }

    pub(super) fn trial(self) -> Option<Trial> {
        match self {
            Self::Trusted { .. } => None,
            Self::Suspect { trial, .. } | Self::Failed { trial, .. } => Some(trial),
        }
    }
}

fn next_failures(run: Option<Failures>, event: Event, now: Instant) -> Option<Failures> {
    match event {
        Event::Output => None,
        Event::Ended {
            result: CallResult::Success,
            ..
        } => run.filter(|run| run.has_stall),
        Event::Ended {
            result: CallResult::Failure(last),
            ..
        } => {
            let unexplained = run
                .map_or(0, |run| run.unexplained)
                .saturating_add((!last.may_be_overload()).into());
            Some(Failures {
                count: run.map_or(1, |run| run.count.saturating_add(1)),
                last,
                at: now,
                has_stall: last == CallFailure::Stall || run.is_some_and(|run| run.has_stall),
                unexplained,
                doubted_since: run
                    .and_then(|run| run.doubted_since)
                    .or((unexplained >= FAILURES).then_some(now)),
            })
        }
        Event::WorkedAt(at) => run.map(|run| match run.doubted_since {
            Some(since) if since <= at => Failures {
                unexplained: 0,
                doubted_since: None,
                ..run
            },
            _ => run,
        }),
        _ => run,
    }
}

fn next_stall(stall: Option<Stall>, event: Event, now: Instant) -> Option<Stall> {
    match event {
        Event::Output => None,
        Event::WorkedAt(at) => stall.filter(|stall| stall.last >= at),
        Event::Stalled { silent_since } => Some(Stall {
            calls: stall.map_or(1, |stall| stall.calls.saturating_add(1)),
            last: now,
            silent_since: stall.map_or(silent_since, |stall| stall.silent_since),
            ended: stall.and_then(|stall| stall.ended),
        }),
        Event::StallEnded => stall.map(|stall| Stall {
            ended: Some((stall.ended(now).saturating_add(1), now)),
            ..stall
        }),
        _ => stall,
    }
}

#[cfg(test)]
mod tests;
