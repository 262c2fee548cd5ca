//! Decides whether the failures of a function or model are all one user's (O-WRN-6). Pure: times are arguments.
//!
//! Each node collects evidence from its own calls, and the evidence of all nodes merges into one.

use super::streak::WINDOW;
use pontoon_proto::connect::{TEXT_MAX, printable_name};
use pontoon_proto::id::WorkerId;
use pontoon_proto::peer as pb;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The longest time for which a failure is among a row's recent calls.
pub(super) const RECENT_FOR: Duration = Duration::from_secs(360);

/// How long a worker's failures are shown.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(600);

/// The maximum number of workers in a [`Run`].
const WORKERS_MAX: usize = 16;

const SUCCESSES_MAX: usize = 8;

/// A hash of a user's tenant, and of the subject or key.
pub(crate) type UserId = u64;

/// Up to two users who have called.
pub(super) type Callers = [Option<UserId>; 2];

/// The user whose calls have had all failures.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspect {
    /// The subject, or else the key.
    pub name: String,
    /// Another user has called since the nodes started.
    pub has_other_users: bool,
    /// Another user has recently succeeded on a worker that has failed this one.
    pub is_contrasted: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Attribution {
    run: Option<Run>,
    /// The latest failure outside the run.
    other_failure: Option<Instant>,
    pub(super) callers: Callers,
    /// The latest success that contrasts with a user's failures, and that user.
    contrast: Option<(Instant, UserId)>,
    /// The latest at this node for some pairs of a user and a worker, newest first.
    successes: [Option<Success>; SUCCESSES_MAX],
}

#[derive(Clone, Copy, Debug)]
struct Success {
    user: UserId,
    worker: WorkerId,
    at: Instant,
}

/// The latest errors that workers have returned to one user.
#[derive(Clone, Debug)]
struct Run {
    user: UserId,
    name: String,
    first: Instant,
    last: Instant,
    workers: BTreeSet<WorkerId>,
}

impl Attribution {
    pub(super) fn call(&mut self, user: UserId) {
        if !self.callers.contains(&Some(user)) {
            self.callers = [Some(user), self.callers[0]];
        }
    }

    /// Records a worker's 500 or gRPC error.
    pub(super) fn fail(&mut self, user: UserId, name: &str, worker: WorkerId, now: Instant) {
        self.add_run(Run {
            user,
            name: name.to_owned(),
            first: now,
            last: now,
            workers: [worker].into(),
        });
    }

    /// Records a failure that no user can be blamed for.
    pub(super) fn fail_otherwise(&mut self, at: Instant) {
        self.other_failure = self.other_failure.max(Some(at));
    }

    pub(super) fn succeed(
        &mut self,
        user: UserId,
        worker: WorkerId,
        elsewhere: Option<&Self>,
        now: Instant,
    ) {
        let is_same =
            |one: &Option<Success>| one.is_some_and(|one| (one.user, one.worker) == (user, worker));
        let index = self
            .successes
            .iter()
            .position(is_same)
            .unwrap_or(SUCCESSES_MAX - 1);
        self.successes[..=index].rotate_right(1);
        self.successes[0] = Some(Success {
            user,
            worker,
            at: now,
        });
        self.review(elsewhere);
    }

    /// Compares the latest successes with the known failures. Those of another node may be reported after a success.
    pub(super) fn review(&mut self, elsewhere: Option<&Self>) {
        let runs = [
            self.run.as_ref(),
            elsewhere.and_then(|all| all.run.as_ref()),
        ];
        for run in runs.into_iter().flatten() {
            let mut successes = self
                .successes
                .iter()
                .flatten()
                .take_while(|one| one.at < run.last + KEPT_FOR);
            let found =
                successes.find(|one| one.user != run.user && run.workers.contains(&one.worker));
            self.contrast = self.contrast.max(found.map(|one| (one.at, run.user)));
        }
    }

    pub(super) fn has_run(&self, now: Instant) -> bool {
        let run = self.run.as_ref();
        run.is_some_and(|run| now < run.last + KEPT_FOR)
    }

    fn add_run(&mut self, new: Run) {
        let Some(known) = self.run.take() else {
            self.run = Some(new);
            return;
        };
        let (earlier, mut later) = if known.last <= new.last {
            (known, new)
        } else {
            (new, known)
        };
        if earlier.user != later.user {
            self.fail_otherwise(earlier.last);
        } else if later.first < earlier.last + WINDOW {
            later.first = later.first.min(earlier.first);
            let room = WORKERS_MAX.saturating_sub(later.workers.len());
            later.workers.extend(earlier.workers.iter().take(room));
        }
        self.run = Some(later);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        other.run.iter().for_each(|run| self.add_run(run.clone()));
        self.other_failure = self.other_failure.max(other.other_failure);
        self.contrast = self.contrast.max(other.contrast);
        let callers = other.callers.iter().flatten();
        callers.for_each(|user| self.call(*user));
    }

    /// The user who has had all failures `within` this time.
    pub(super) fn suspect(&self, within: Duration, now: Instant) -> Option<Suspect> {
        let run = self.run.as_ref().filter(|run| now < run.last + within)?;
        let is_alone = self
            .other_failure
            .is_none_or(|at| now >= at + within || run.last >= at + RECENT_FOR);
        is_alone.then(|| Suspect {
            name: run.name.clone(),
            has_other_users: self.callers.iter().flatten().any(|user| *user != run.user),
            is_contrasted: self
                .contrast
                .is_some_and(|(at, user)| user == run.user && at >= run.first && now < at + WINDOW),
        })
    }

    pub(super) fn has_failed_at(&self, worker: WorkerId) -> bool {
        self.run.iter().any(|run| run.workers.contains(&worker))
    }

    pub(super) fn to_message(&self, now: Instant) -> pb::Attribution {
        let age = |at: Instant| (now - at).as_millis() as u64;
        let run = self.run.as_ref().filter(|_| self.has_run(now));
        let workers = run.iter().flat_map(|run| &run.workers);
        pb::Attribution {
            user: run.map(|run| run.user),
            name: run.map(|run| run.name.clone()).unwrap_or_default(),
            first_ms: run.map_or(0, |run| age(run.first)),
            last_ms: run.map_or(0, |run| age(run.last)),
            workers: workers.map(|id| id.to_bytes().to_vec().into()).collect(),
            other_failure_ms: self.other_failure.map(age),
            callers: self.callers.into_iter().flatten().collect(),
            contrast_ms: self.contrast.map(|(at, _)| age(at)),
            contrasted_user: self.contrast.map_or(0, |(_, user)| user),
        }
    }

    pub(super) fn from_message(message: &pb::Attribution, now: Instant) -> Self {
        let ago = |ms: u64| now.checked_sub(Duration::from_millis(ms));
        let run = |user| {
            let last = ago(message.last_ms)?;
            let workers = message.workers.iter().take(WORKERS_MAX);
            Some(Run {
                user,
                name: printable_name(&message.name, TEXT_MAX),
                first: ago(message.first_ms).unwrap_or(last),
                last,
                workers: workers.filter_map(|id| WorkerId::from_slice(id)).collect(),
            })
        };
        let contrast = message.contrast_ms.and_then(ago);
        Self {
            run: message.user.and_then(run),
            other_failure: message.other_failure_ms.and_then(ago),
            callers: [0, 1].map(|index| message.callers.get(index).copied()),
            contrast: contrast.map(|at| (at, message.contrasted_user)),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::clock;
    use proptest::prelude::*;

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Result {
        Success,
        WorkerError,
        Timeout,
    }

    proptest! {
        #[test]
        fn o_wrn_6_evidence_of_two_nodes_names_the_only_user_with_failures(
            calls in prop::collection::vec((0..2_usize, 0..3_u64, 0..2_u8, prop_oneof![
                6 => Just(Result::Success),
                4 => Just(Result::WorkerError),
                1 => Just(Result::Timeout),
            ]), 0..10),
        ) {
            let mut nodes = [Attribution::default(), Attribution::default()];
            let mut now = clock::now();
            for (node, user, worker, result) in calls.iter().copied() {
                now += Duration::from_secs(5);
                let worker = WorkerId::from_random([worker; 16]);
                nodes[node].call(user);
                match result {
                    Result::Success => nodes[node].succeed(user, worker, None, now),
                    Result::WorkerError => nodes[node].fail(user, &user.to_string(), worker, now),
                    Result::Timeout => nodes[node].fail_otherwise(now),
                }
            }
            // The nodes hear of each other's failures only afterwards.
            for node in 0..2 {
                let other = Attribution::from_message(&nodes[1 - node].to_message(now), now);
                nodes[node].review(Some(&other));
            }
            let failed = || calls.iter().enumerate().filter(|(_, call)| call.3 != Result::Success);
            let user = failed().next().map(|(_, call)| call.1);
            let user = user.filter(|user| {
                failed().all(|(_, call)| (call.1, call.3) == (*user, Result::WorkerError))
            });
            let expected = user.map(|user| Suspect {
                name: user.to_string(),
                has_other_users: calls.iter().any(|call| call.1 != user),
                is_contrasted: calls.iter().skip_while(|call| call.3 == Result::Success).any(|call| {
                    call.1 != user && failed().any(|(_, failure)| failure.2 == call.2)
                }),
            });
            let mut all = Attribution::from_message(&nodes[0].to_message(now), now);
            all.merge(&nodes[1]);
            prop_assert_eq!(all.suspect(RECENT_FOR, now), expected);
        }
    }

    #[test]
    fn o_wrn_6_an_old_success_of_another_user_excuses_nothing() {
        let worker = WorkerId::from_random([1; 16]);
        let start = clock::now();
        let mut all = Attribution::default();
        all.fail(1, "dave", worker, start);
        all.succeed(2, worker, None, start);
        for (minute, is_contrasted) in [(1, true), (4, true), (5, false)] {
            let now = start + Duration::from_secs(60 * minute);
            all.fail(1, "dave", worker, now);
            let suspect = all.suspect(RECENT_FOR, now).unwrap();
            assert_eq!(suspect.is_contrasted, is_contrasted);
        }
    }
}
