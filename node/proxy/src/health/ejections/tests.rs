//! Tests of outlier detection: when failing or stalled workers are ejected, and when trial calls readmit them.

use super::*;
use HealthState::{Ejected, Good, LastChoice, Trial};

const SECOND: Duration = Duration::from_secs(1);

fn id(number: u8) -> WorkerId {
    WorkerId::from_random([number; 16])
}

struct Version {
    all: Ejections,
    policy: Policy,
    now: Instant,
}

impl Version {
    fn new(ready: usize) -> Self {
        Self {
            all: Ejections::default(),
            policy: Policy {
                ready,
                ejects: true,
                counts_stalls: false,
            },
            now: pontoon_net::clock::now(),
        }
    }

    fn health_state(&self, worker: u8) -> HealthState {
        self.all
            .get(id(worker))
            .map_or(Good, |record| record.health_state(self.now))
    }

    /// Sends a call there, and returns whether it is the trial.
    fn call(&mut self, worker: u8) -> bool {
        self.all.choose(id(worker), self.now);
        self.all.begin(id(worker), self.now)
    }

    fn fail(&mut self, worker: u8, calls: u32) {
        for _ in 0..calls {
            let failure = (CallFailure::Status(500), self.call(worker));
            let policy = self.policy;
            self.all
                .fail(id(worker), failure, || Some(policy), self.now);
        }
    }

    fn succeed(&mut self, worker: u8) {
        let is_trial = self.call(worker);
        self.all.succeed(id(worker), is_trial, self.now);
    }

    fn stall(&mut self, workers: &[u8]) {
        let silent_since = self.now - 20 * SECOND;
        let call = |worker: &u8| StalledCall {
            worker: id(*worker),
            silent_since,
            is_trial: self.call(*worker),
        };
        let calls: Vec<_> = workers.iter().map(call).collect();
        self.all.stall(&calls, self.policy, self.now);
    }
}

#[test]
fn c_eje_1_only_server_errors_are_failures() {
    let statuses = (100..600).filter(|status| CallFailure::of(*status, None).is_some());
    assert_eq!(statuses.collect::<Vec<_>>(), [500, 502, 503, 504]);
    let codes = (0..=16).filter(|code| CallFailure::of(200, Some(*code)).is_some());
    assert_eq!(codes.collect::<Vec<_>>(), [2, 13, 14, 15]);
}

#[test]
fn c_eje_1_ejection_doubles_with_each_failed_trial_until_one_succeeds() {
    let mut version = Version::new(2);
    version.fail(1, 4);
    version.succeed(1);
    version.fail(1, 4);
    assert_eq!(version.health_state(1), Good);
    for seconds in [10, 20, 40, 80, 160, 300, 300] {
        version.fail(1, 1);
        version.now += (seconds - 1) * SECOND;
        // Calls of its sessions continue, and decide nothing.
        version.succeed(1);
        version.fail(1, 1);
        assert_eq!(version.health_state(1), Ejected);
        version.now += SECOND;
        assert_eq!(version.health_state(1), Trial);
    }
    assert!(version.call(1) && !version.call(1));
    assert_eq!(version.health_state(1), Ejected);
    version.all.cancel_trial(id(1), version.now);
    assert_eq!(version.health_state(1), Ejected);
    version.now += TRIAL_PAUSE;
    version.succeed(1);
    assert!(version.all.get(id(1)).is_none());
}

#[test]
fn c_eje_1_trial_is_repeated_without_a_call_and_passed_by_a_long_one() {
    let mut version = Version::new(2);
    version.fail(1, 5);
    version.now += 10 * SECOND;
    version.all.choose(id(1), version.now);
    version.now += TRIAL_BEGINS_WITHIN;
    version.all.refresh(id(1), Some(true), false, version.now);
    assert!(version.health_state(1) == Trial && version.call(1));
    version.now += TRIAL_PASSES_AFTER;
    version.all.refresh(id(1), Some(true), false, version.now);
    assert_eq!(version.health_state(1), Good);
}

#[test]
fn c_eje_1_call_of_an_existing_session_is_the_trial_once_that_is_due() {
    let mut version = Version::new(2);
    version.fail(1, 5);
    assert!(!version.all.begin(id(1), version.now + 9 * SECOND));
    version.now += 10 * SECOND;
    assert!(version.all.begin(id(1), version.now));
    assert!(!version.all.begin(id(1), version.now));
    version.all.succeed(id(1), true, version.now);
    assert!(version.all.get(id(1)).is_none());
}

#[test]
fn c_eje_2_at_most_half_of_the_workers_are_ejected() {
    for ready in 1..=5 {
        let mut version = Version::new(ready.into());
        (0..ready).for_each(|worker| version.fail(worker, 9));
        let ejected = |version: &Version| {
            (0..ready)
                .filter(|one| version.health_state(*one) == Ejected)
                .count()
        };
        assert_eq!(ejected(&version), usize::from(ready / 2));
        version.all.limit(Policy {
            ready: 2,
            ..version.policy
        });
        assert_eq!(ejected(&version), usize::from(ready > 1));
        version.all.limit(Policy {
            ejects: false,
            ..version.policy
        });
        assert_eq!(ejected(&version), 0);
    }
}

#[test]
fn c_eje_2_worker_that_gets_no_trial_makes_room_for_a_failing_one() {
    let mut version = Version::new(2);
    version.fail(1, 5);
    version.now += 10 * SECOND;
    version.fail(2, 5);
    assert_eq!([1, 2].map(|one| version.health_state(one)), [Good, Ejected]);
    version.now += 10 * SECOND;
    version.succeed(2);
    version.fail(1, 1);
    assert_eq!([1, 2].map(|one| version.health_state(one)), [Ejected, Good]);
}

#[test]
fn c_eje_2_hung_worker_makes_no_room_for_the_only_other_one() {
    let mut version = Version::new(2);
    version.policy.counts_stalls = true;
    version.stall(&[1; 5]);
    version.now += 10 * SECOND;
    version.fail(2, 5);
    assert_eq!(
        [1, 2].map(|one| version.health_state(one)),
        [LastChoice, Good]
    );
}

#[test]
fn c_eje_3_trial_without_output_is_repeated_only_after_a_pause() {
    let endings: [fn(&mut Version); 3] = [
        |version| version.fail(1, 1),
        |version| version.succeed(1),
        |version| {
            assert!(version.call(1));
            version.all.cancel_trial(id(1), version.now);
        },
    ];
    let mut version = Version::new(2);
    version.stall(&[1]);
    version.now += STALL_TRIAL_AFTER;
    for end in endings {
        assert_eq!(version.health_state(1), Trial);
        end(&mut version);
        assert_eq!(version.health_state(1), LastChoice);
        version.now += TRIAL_PAUSE;
    }
}

#[test]
fn k_hlt_3_unhealthy_worker_gets_no_trial_and_takes_the_place_of_a_failing_one() {
    let mut version = Version::new(2);
    version.fail(2, 5);
    version.all.refresh(id(1), Some(true), true, version.now);
    version.all.limit(version.policy);
    version.now += 3_600 * SECOND;
    assert!(!version.call(1));
    assert_eq!([1, 2].map(|one| version.health_state(one)), [Ejected, Good]);
    version.all.refresh(id(1), Some(true), false, version.now);
    assert_eq!(version.health_state(1), Good);
}

#[test]
fn c_eje_3_stall_ends_only_with_output_or_a_later_canary() {
    let mut version = Version::new(2);
    version.stall(&[1; 9]);
    version.succeed(1);
    version.all.clear_stall(id(1), version.now - SECOND);
    version.now += STALL_TRIAL_AFTER - SECOND;
    assert_eq!(version.health_state(1), LastChoice);
    version.now += SECOND;
    assert_eq!(version.health_state(1), Trial);
    version.stall(&[1]);
    assert_eq!(version.health_state(1), LastChoice);
    version.all.clear_stall(id(1), version.now + SECOND);
    assert_eq!(version.health_state(1), Good);
    version.stall(&[1]);
    version.all.output(id(1));
    assert!(version.all.get(id(1)).is_none());
}

#[test]
fn c_eje_3_stalls_eject_an_llm_server_only_while_another_has_none() {
    let mut version = Version::new(2);
    version.policy.counts_stalls = true;
    version.stall(&[1, 1, 1, 1, 1, 2]);
    assert_eq!([1, 2].map(|one| version.health_state(one)), [LastChoice; 2]);
    version.all.output(id(2));
    version.stall(&[1; 4]);
    version.succeed(1);
    version.fail(1, 1);
    assert_eq!(version.health_state(1), Ejected);
    version.now += 10 * SECOND;
    version.succeed(1);
    assert_eq!(
        version.health_state(1),
        LastChoice,
        "a status 200 passes no trial"
    );
    version.stall(&[1]);
    version.now += 19 * SECOND;
    assert_eq!(version.health_state(1), Ejected);
    version.all.output(id(1));
    assert!(version.all.get(id(1)).is_none());
}
