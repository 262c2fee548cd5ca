//! The scheduler's six properties, as functions of a pool's records (C-SCH-1 to C-SCH-6).
//!
//! Workers don't know exactly what a node has counted, so each check uses the bound that favors the product: a worker
//! [may have failed](Analysis::may_have_failed), or [has failed](Analysis::has_failed) for certain.

use super::plan::{Kind, MODELS, Plan, Shape};
use super::records::{Call, End, Outcome, Records, Run, worker_name};
use pontoon_sim::{millis, secs};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The interval at which a waiting call's situation is sampled.
const STEP: Duration = millis(250);

/// The time in which a node learns what a worker has done, and the reverse.
const LAG: Duration = millis(750);

/// The limit of C-SCH-1 with its round trips.
const WASTE_MAX: Duration = millis(3_500);

/// The time from the start of a worker's process until all nodes route to it.
const STARTUP: Duration = secs(15);

const FAILURES: usize = 5;
const STALLS_AFTER: Duration = secs(20);
const TRIAL_AFTER: Duration = secs(10);

/// A worker, a model and a node.
type Unit = (usize, usize, usize);

/// The name of each check that has failed, with its first finding.
pub(super) fn findings(plan: &Plan, records: &Records) -> Vec<(&'static str, String)> {
    let analysis = Analysis::new(plan, records);
    let results = [
        ("no waste", analysis.waste()),
        ("spare", analysis.early_spare()),
        ("no harm", analysis.harm()),
        ("few failures", analysis.needless_failure()),
        ("turns", analysis.starvation()),
        ("patience", analysis.impatience()),
        ("honesty", analysis.dishonesty()),
    ];
    let failed = results.into_iter();
    failed
        .filter_map(|(check, finding)| Some((check, finding?)))
        .collect()
}

struct Analysis<'a> {
    plan: &'a Plan,
    records: &'a Records,
    /// The runs of each call.
    of_call: BTreeMap<usize, Vec<&'a Run>>,
    of_unit: BTreeMap<Unit, Vec<&'a Run>>,
}

fn samples(interval: Range<Duration>) -> impl Iterator<Item = Duration> + Clone {
    std::iter::successors(Some(interval.start), |at| Some(*at + STEP))
        .take_while(move |at| *at < interval.end)
}

fn widened(interval: &Range<Duration>, by: Duration) -> Range<Duration> {
    interval.start.saturating_sub(by)..interval.end + by
}

/// The longest time within an interval for which a condition holds without a break.
fn longest(interval: Range<Duration>, holds: impl Fn(Duration) -> bool) -> Duration {
    let streaks = samples(interval).scan(Duration::ZERO, |streak, at| {
        *streak = if holds(at) {
            *streak + STEP
        } else {
            Duration::ZERO
        };
        Some(*streak)
    });
    streaks.max().unwrap_or_default()
}

impl Run {
    /// The times of data that certainly counts as output.
    fn output(&self) -> impl Iterator<Item = Duration> {
        let success = self.data.last().filter(|_| self.end == End::Succeeded);
        let later = self
            .data
            .iter()
            .filter(|at| **at > self.time.start + secs(1) + LAG);
        later.chain(success).copied()
    }

    /// The time without data before it was aborted.
    fn last_silence(&self) -> Duration {
        match self.end {
            End::Aborted => {
                self.time.end
                    - *self
                        .data
                        .last()
                        .unwrap_or(&self.time.start)
                        .min(&self.time.end)
            }
            End::Succeeded | End::Failed => Duration::ZERO,
        }
    }
}

/// Facts that the checks share.
impl<'a> Analysis<'a> {
    fn new(plan: &'a Plan, records: &'a Records) -> Self {
        let mut of_call = BTreeMap::<_, Vec<_>>::new();
        let mut of_unit = BTreeMap::<_, Vec<_>>::new();
        for run in &records.runs {
            let client = records.calls[run.call].client;
            of_call.entry(run.call).or_default().push(run);
            of_unit
                .entry((run.worker, client.model, client.node))
                .or_default()
                .push(run);
        }
        Self {
            plan,
            records,
            of_call,
            of_unit,
        }
    }

    fn calls(&self) -> impl Iterator<Item = (usize, &'a Call)> + Clone {
        self.records.calls.iter().enumerate()
    }

    fn runs(&self, unit: Unit) -> impl Iterator<Item = &'a Run> + Clone {
        self.of_unit.get(&unit).into_iter().flatten().copied()
    }

    fn first_run(&self, call: usize) -> Option<&'a Run> {
        Some(self.of_call.get(&call)?[0])
    }

    /// The time in which a call had no worker.
    fn wait(&self, call: usize) -> Range<Duration> {
        let time = &self.records.calls[call].time;
        time.start..self.first_run(call).map_or(time.end, |run| run.time.start)
    }

    fn workers(&self, model: usize) -> impl Iterator<Item = usize> + Clone {
        (0..self.plan.workers.len())
            .filter(move |worker| self.plan.workers[*worker].models.contains(&model))
    }

    /// Whether a worker certainly takes calls.
    fn is_up(&self, worker: usize, at: Duration) -> bool {
        let outage = self
            .records
            .outage
            .as_ref()
            .filter(|(down, _)| *down == worker);
        outage.is_none_or(|(_, time)| at < time.start || at >= time.end + STARTUP)
    }

    /// The time in which a run's call holds a slot.
    fn occupancy(&self, run: &Run) -> Range<Duration> {
        match self.plan.kind {
            Kind::Sessions => {
                run.time.start..run.time.end.max(self.records.calls[run.call].held_until)
            }
            Kind::Models | Kind::Stateless => run.time.clone(),
        }
    }

    /// The calls that hold a slot, or did within `lag`.
    fn holders(&self, at: Duration, lag: Duration) -> impl Iterator<Item = &'a Run> {
        let runs = self.records.runs.iter();
        runs.filter(move |run| run.is_first && widened(&self.occupancy(run), lag).contains(&at))
    }

    fn has_free_slot(&self, worker: usize, at: Duration) -> bool {
        let held = self.holders(at, STEP).filter(|run| run.worker == worker);
        self.is_up(worker, at) && held.count() < self.plan.slots
    }

    /// Nodes learn of each other's calls a second or two later.
    fn may_be_limited(&self, user: usize, at: Duration) -> bool {
        let lag = if self.plan.nodes > 1 { secs(3) } else { STEP };
        let held = || {
            self.holders(at, lag)
                .filter(|run| self.records.calls[run.call].client.user == user)
        };
        self.plan
            .per_user
            .is_some_and(|limit| held().count() >= limit)
    }

    /// Whether a node may have counted five failures since the last output.
    fn may_have_failed(&self, unit: Unit, at: Duration) -> bool {
        let output = self
            .runs(unit)
            .flat_map(Run::output)
            .filter(|time| *time + LAG < at)
            .max();
        let since = output.unwrap_or_default().saturating_sub(LAG);
        let may_be_failure = |run: &&Run| {
            let is_killed = !self.is_up(run.worker, run.time.end);
            run.is_first
                && (run.end == End::Failed
                    || is_killed
                    || run.last_silence() + secs(2) >= STALLS_AFTER)
        };
        let failures = self.runs(unit).filter(may_be_failure);
        failures
            .filter(|run| (since..at + LAG).contains(&run.time.end))
            .count()
            >= FAILURES
    }

    /// Whether a node has certainly counted five failures since the last data.
    fn has_failed(&self, unit: Unit, at: Duration) -> bool {
        let data = self.runs(unit).flat_map(|run| {
            run.data
                .iter()
                .chain([&run.time.end].into_iter().filter(|_| !run.data.is_empty()))
        });
        let since = data
            .filter(|time| **time < at + LAG)
            .max()
            .map_or(Duration::ZERO, |time| *time + LAG);
        let is_failure = |run: &&Run| {
            let has_stalled = run.last_silence().min(run.time.end.saturating_sub(since))
                >= STALLS_AFTER + secs(2);
            let is_seen = self.records.calls[run.call].outcome != Outcome::Cancelled;
            run.is_first && (run.end == End::Failed && is_seen || has_stalled)
        };
        let failures = self.runs(unit).filter(is_failure);
        failures
            .filter(|run| run.time.end > since && run.time.end + LAG < at)
            .count()
            >= FAILURES
    }

    fn may_have_failed_at_any_node(&self, worker: usize, model: usize, at: Duration) -> bool {
        (0..self.plan.nodes).any(|node| self.may_have_failed((worker, model, node), at))
    }

    /// A worker that a call could have used for this long without a break, within an interval.
    fn unused_worker(
        &self,
        call: &Call,
        interval: Range<Duration>,
        duration: Duration,
    ) -> Option<usize> {
        let client = call.client;
        if interval.end.saturating_sub(interval.start) < duration {
            return None;
        }
        self.workers(client.model).find(|worker| {
            let is_usable = |at| {
                self.has_free_slot(*worker, at)
                    && !self.may_be_limited(client.user, at)
                    && !self.may_have_failed_at_any_node(*worker, client.model, at)
            };
            longest(interval.clone(), is_usable) >= duration
        })
    }
}

/// The properties. Each returns its first violation.
impl Analysis<'_> {
    fn waste(&self) -> Option<String> {
        self.calls().find_map(|(index, call)| {
            let wait = self.wait(index);
            let worker = self.unused_worker(call, wait.clone(), WASTE_MAX)?;
            Some(format!("call {index} waited during {wait:?} while worker {worker} had a free slot: {call:?}"))
        })
    }

    /// In a pool without faults, failures or stalls, a spare gets no stateless call before its delay.
    fn early_spare(&self) -> Option<String> {
        let mut shapes = self.plan.users.iter().flat_map(|user| &user.shapes);
        if self.plan.kind == Kind::Sessions
            || self.plan.fault.is_some()
            || shapes.any(|shape| matches!(shape, Shape::Bad | Shape::Silent))
        {
            return None;
        }
        self.calls().find_map(|(index, call)| {
            let run = self.first_run(index)?;
            let is_early =
                run.time.start < call.time.start + self.plan.workers[run.worker].spare_after?;
            (is_early && self.workers(call.client.model).count() > 1)
                .then(|| format!("{call:?} has reached a spare at {:?}", run.time.start))
        })
    }

    fn harm(&self) -> Option<String> {
        let ends = self.records.session_ends.iter();
        let mut preempted =
            ends.filter(|end| end.reason == "preempted" && self.plan.per_user.is_none());
        preempted.find_map(|end| {
            let around = widened(&(end.at..end.at), 2 * LAG);
            let is_used = self.records.runs.iter().any(|run| {
                run.worker == end.worker && run.is_first && around.contains(&run.time.start)
            });
            let is_abandoned = |(index, call): (usize, &Call)| {
                self.first_run(index).is_none()
                    && call.outcome != Outcome::Succeeded
                    && around.contains(&call.time.end)
            };
            if !is_used && !self.calls().any(is_abandoned) && self.is_up(end.worker, around.end) {
                return Some(format!("no call has used the slot after {end:?}"));
            }
            let region = |worker: usize| &self.plan.workers[worker].region;
            let other = self.workers(0).find(|worker| {
                let is_unused = |at| {
                    self.is_up(*worker, at)
                        && self.sessions(*worker, at) < self.plan.slots
                        && !self.may_have_failed_at_any_node(*worker, 0, at)
                };
                region(*worker) == region(end.worker) && samples(around.clone()).all(is_unused)
            })?;
            Some(format!("worker {other} had an unused slot at {end:?}"))
        })
    }

    /// The number of a worker's sessions, with or without a client, within [`LAG`] of a time.
    fn sessions(&self, worker: usize, at: Duration) -> usize {
        let has_ended = |run: &Run| {
            self.records
                .session_ends
                .iter()
                .any(|end| end.session == run.session && end.at + LAG < at)
        };
        let runs = self.records.runs.iter();
        runs.filter(|run| {
            run.worker == worker && run.is_first && run.time.start < at + LAG && !has_ended(run)
        })
        .count()
    }

    fn needless_failure(&self) -> Option<String> {
        let is_lost = |(index, call): &(usize, &Call)| {
            call.outcome == Outcome::Lost && self.first_run(*index).is_none()
        };
        // One request may be in the worker's socket, unread, when it is killed.
        let killed_at = self.records.outage.as_ref().map(|(_, time)| time.start);
        let lost = self.calls().filter(is_lost);
        let in_transit = lost
            .clone()
            .find(|(_, call)| killed_at.is_some_and(|at| call.time.contains(&at)));
        let mut needless =
            lost.filter(|(index, _)| in_transit.is_none_or(|(other, _)| other != *index));
        if let Some((index, call)) = needless.next() {
            return Some(format!(
                "call {index} has failed without reaching a worker: {call:?}"
            ));
        }
        self.of_unit
            .iter()
            .find_map(|(&unit @ (worker, model, node), runs)| {
                let firsts: Vec<&Run> = runs.iter().copied().filter(|run| run.is_first).collect();
                let is_avoidable = |at| {
                    let mut others = self
                        .workers(model)
                        .filter(|other| *other != worker)
                        .peekable();
                    others.peek().is_some()
                        && others.all(|other| {
                            self.is_up(other, at) && !self.may_have_failed((other, model, node), at)
                        })
                };
                let [before, run] = *firsts.array_windows().find(|[before, run]| {
                    let has_failed = before.end == End::Failed
                        && self.records.calls[before.call].outcome != Outcome::Cancelled
                        || before.last_silence() >= STALLS_AFTER + secs(2);
                    let pause_began = if has_failed {
                        before.time.end
                    } else {
                        before.time.start
                    };
                    let is_early =
                        run.time.start + LAG < before.time.end.max(pause_began + TRIAL_AFTER);
                    is_early
                        && [before, run].iter().all(|run| {
                            self.is_up(worker, run.time.start)
                                && self.has_failed(unit, run.time.start)
                                && is_avoidable(run.time.start)
                        })
                })?;
                Some(format!(
                    "a failed worker has got {run:?} too soon after {before:?}"
                ))
            })
    }

    fn starvation(&self) -> Option<String> {
        self.calls().find_map(|(index, call)| {
            let wait = self.wait(index);
            let client = call.client;
            let has_failures = |at| {
                self.workers(client.model).any(|worker| {
                    !self.is_up(worker, at)
                        || self.may_have_failed_at_any_node(worker, client.model, at)
                })
            };
            // Nodes may judge a failed worker differently, but that explains no wait for a user's limit.
            let is_limited =
                matches!(&call.outcome, Outcome::TimedOut(reason) if reason == "per-user limit");
            if wait.end - wait.start < secs(5)
                || !is_limited && samples(wait.clone()).any(has_failures)
            {
                return None;
            }
            let served = self.calls().filter(|(other, _)| {
                self.first_run(*other)
                    .is_some_and(|run| wait.contains(&run.time.start))
            });
            let served = served
                .map(|(_, other)| other)
                .filter(|other| other.client.model == client.model);
            if served
                .clone()
                .any(|other| (other.client.user, other.client.node) == (client.user, client.node))
            {
                return None;
            }
            let slots = self.workers(client.model).count() * self.plan.slots;
            (0..self.plan.users.len()).find_map(|user| {
                // Other users may overtake a call that waits for its own user's limit.
                let (competes, most) = match self.plan.per_user {
                    Some(limit) => (user == client.user, 10 * limit),
                    None => (user != client.user, 3 * slots),
                };
                let later = served
                    .clone()
                    .filter(|other| other.client.user == user && other.time.start > wait.start)
                    .count();
                (competes && later > most).then(|| {
                    format!(
                        "{later} later calls of user {user} have overtaken call {index}: {call:?}"
                    )
                })
            })
        })
    }

    fn impatience(&self) -> Option<String> {
        self.calls().find_map(|(index, call)| {
            let was_absent = |worker| {
                let outage = self.records.outage.as_ref();
                outage.is_some_and(|(down, time)| {
                    *down == worker
                        && time.start + STARTUP < call.time.end
                        && call.time.end < time.end
                })
            };
            let is_wrong = match &call.outcome {
                Outcome::Rejected(_) => true,
                Outcome::TimedOut(reason) => {
                    self.workers(call.client.model).all(was_absent) && reason != "no worker"
                }
                _ => false,
            };
            is_wrong.then(|| format!("call {index} did not wait for its model: {call:?}"))
        })
    }

    fn dishonesty(&self) -> Option<String> {
        let busy = Outcome::TimedOut("all slots busy".to_owned());
        let wrong_reason = self.calls().filter(|(_, call)| call.outcome == busy).find_map(|(index, call)| {
            let end = call.time.end;
            let last = end.saturating_sub(WASTE_MAX)..end + LAG;
            let worker = self.workers(call.client.model).find(|worker| samples(last.clone()).all(|at| self.has_free_slot(*worker, at)))?;
            Some(format!("call {index} got \"all slots busy\" beside a free one of worker {worker}: {call:?}"))
        });
        wrong_reason.or_else(|| {
            self.records
                .health
                .iter()
                .find_map(|report| self.wrong_in_report(report.at, &report.text))
        })
    }

    fn wrong_in_report(&self, at: Duration, text: &str) -> Option<String> {
        let recent = at.saturating_sub(secs(25))..at.saturating_sub(secs(3));
        for (model, name) in MODELS.iter().enumerate().take(self.plan.models) {
            let ended = self.calls().map(|(_, call)| call).filter(|call| {
                call.client.model == model
                    && recent.contains(&call.time.end)
                    && call.outcome != Outcome::Cancelled
            });
            let name = if self.plan.kind == Kind::Models {
                name
            } else {
                "function pool"
            };
            let keeps_failing = ended.clone().count() >= 2 * FAILURES
                && ended.clone().all(|call| call.outcome != Outcome::Succeeded);
            if keeps_failing && !text.contains(name) {
                return Some(format!(
                    "all calls of {name} have failed during {recent:?}, and health says: {text}"
                ));
            }
        }
        (0..self.plan.workers.len()).find_map(|worker| {
            let line = text
                .lines()
                .find(|line| line.contains(&format!("worker {} ", worker_name(worker))))?;
            let models = &self.plan.workers[worker].models;
            let lately = samples(at.saturating_sub(secs(4))..at + STEP);
            let may_have_failed = |at| {
                models
                    .iter()
                    .any(|model| self.may_have_failed_at_any_node(worker, *model, at))
            };
            let has_output = |model: &usize, node| {
                let mut output = self.runs((worker, *model, node)).flat_map(Run::output);
                output.any(|time| {
                    (at.saturating_sub(secs(15))..at.saturating_sub(secs(3))).contains(&time)
                })
            };
            let is_working = models
                .iter()
                .all(|model| (0..self.plan.nodes).all(|node| has_output(model, node)));
            let is_wrong = line.contains("is ejected") && !lately.clone().any(may_have_failed)
                || line.contains("no output") && is_working;
            (is_wrong && self.is_up(worker, at))
                .then(|| format!("at {at:?}, health says of a working worker: {line}"))
        })
    }
}
