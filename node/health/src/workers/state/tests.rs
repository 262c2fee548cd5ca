//! Tests of the health state machine, on examples and on generated sequences of events.

use super::*;
use pontoon_net::clock;
use proptest::prelude::*;

const SECOND: Duration = Duration::from_secs(1);
const FAILURE: CallResult = CallResult::Failure(CallFailure::Status(500));
const STALL: CallResult = CallResult::Failure(CallFailure::Stall);

struct Worker {
    state: State,
    now: Instant,
}

impl Worker {
    fn new() -> Self {
        Self {
            state: State::NEW,
            now: clock::now(),
        }
    }

    fn step(&mut self, event: Event) {
        self.state = self.state.step(event, self.now);
    }

    fn call(&mut self, result: CallResult) {
        let began = self.now;
        for event in [Event::Chosen, Event::Begun, Event::Ended { began, result }] {
            self.step(event);
        }
    }

    fn is_due(&self) -> bool {
        self.state
            .trial()
            .is_some_and(|trial| trial.is_due(self.now))
    }

    /// Lets time pass until a trial is due, and returns the seconds.
    fn await_trial(&mut self) -> usize {
        (0..1_000)
            .take_while(|_| {
                let waits = !self.is_due();
                if waits {
                    self.now += SECOND;
                    self.step(Event::Tick {
                        has_waiting_calls: false,
                    });
                }
                waits
            })
            .count()
    }
}

/// Proves C-EJE-1c.
#[test]
fn c_eje_1_only_a_failed_trial_doubles_the_pause() {
    let mut worker = Worker::new();
    (0..FAILURES).for_each(|_| worker.call(FAILURE));
    let verdicts = [
        FAILURE,
        CallResult::None,
        FAILURE,
        FAILURE,
        FAILURE,
        FAILURE,
        FAILURE,
        CallResult::Success,
    ];
    let pauses = verdicts.map(|result| {
        let pause = worker.await_trial();
        worker.call(result);
        pause
    });
    assert_eq!(pauses, [10, 20, 10, 40, 80, 160, 300, 300]);
    assert_eq!(worker.state, State::NEW);
}

#[test]
fn c_eje_1_cancelled_trial_counts_from_its_start_unless_the_worker_has_stalled() {
    for (has_stall, pause) in [(false, 3), (true, 10)] {
        let mut worker = Worker::new();
        (0..FAILURES).for_each(|_| worker.call(FAILURE));
        if has_stall {
            worker.step(Event::Stalled {
                silent_since: worker.now,
            });
        }
        worker.await_trial();
        let began = worker.now;
        worker.step(Event::Chosen);
        worker.step(Event::Begun);
        worker.now += 7 * SECOND;
        worker.step(Event::Ended {
            began,
            result: CallResult::None,
        });
        assert_eq!(worker.await_trial(), pause);
    }
}

/// Proves C-EJE-3b.
#[test]
fn c_eje_3_suspect_gets_no_trial_while_it_has_calls() {
    let mut worker = Worker::new();
    worker.step(Event::Stalled {
        silent_since: worker.now,
    });
    for _ in 0..100 {
        worker.now += SECOND;
        worker.step(Event::Tick {
            has_waiting_calls: true,
        });
        assert!(matches!(worker.state, State::Suspect { .. }) && !worker.is_due());
    }
    assert_eq!(worker.await_trial(), 10);
}

#[test]
fn c_eje_1_trial_that_never_begins_is_repeated_and_a_long_one_passes() {
    let mut worker = Worker::new();
    (0..FAILURES).for_each(|_| worker.call(FAILURE));
    worker.await_trial();
    worker.step(Event::Chosen);
    assert_eq!(worker.await_trial(), 5);
    worker.step(Event::Chosen);
    worker.step(Event::Begun);
    worker.now += TRIAL_PASSES_AFTER;
    worker.step(Event::Tick {
        has_waiting_calls: true,
    });
    assert!(matches!(worker.state, State::Failed { .. }) && !worker.is_due());
    worker.step(Event::Tick {
        has_waiting_calls: false,
    });
    assert_eq!(worker.state, State::NEW);
}

proptest! {
    #[test]
    fn c_eje_1_c_eje_3_state_follows_the_failures_and_stalls_since_the_last_output(
        steps in prop::collection::vec((0..12u8, 0..4u32), 0..400),
    ) {
        let mut worker = Worker::new();
        let mut failures = Vec::new();
        let mut is_stalled = false;
        // The start of the trial call that is in flight.
        let mut trial = None;
        let mut pause_began = None;
        for (kind, seconds) in steps {
            worker.now += SECOND * seconds;
            let now = worker.now;
            match kind {
                0 => {
                    worker.step(Event::Output);
                    failures.clear();
                    is_stalled = false;
                }
                1 => {
                    worker.step(Event::Stalled { silent_since: now });
                    is_stalled = true;
                }
                2 => {
                    worker.step(Event::WorkedAt(now + SECOND));
                    is_stalled = false;
                }
                3 => worker.step(Event::Tick { has_waiting_calls: true }),
                4 | 5 if worker.is_due() => {
                    prop_assert!(trial.is_none(), "two trials at a time");
                    prop_assert!(pause_began.is_none_or(|end| now >= end + 10 * SECOND));
                    worker.step(Event::Chosen);
                    worker.step(Event::Begun);
                    trial = Some(now);
                }
                _ => {
                    let result = [FAILURE, FAILURE, STALL, CallResult::None, FAILURE, CallResult::Success][usize::from(kind % 6)];
                    let pauses = is_stalled || matches!(result, CallResult::Failure(_));
                    pause_began = trial.map(|began| if pauses { now } else { began }).or(pause_began);
                    worker.step(Event::Ended { began: trial.take().unwrap_or(now), result });
                    match result {
                        CallResult::Failure(failure) => failures.push(failure),
                        CallResult::Success if !failures.contains(&CallFailure::Stall) => failures.clear(),
                        CallResult::Success | CallResult::None => {}
                    }
                }
            }
            let has_failed = failures.len() >= FAILURES as usize;
            prop_assert_eq!(matches!(worker.state, State::Failed { .. }), has_failed);
            prop_assert_eq!(matches!(worker.state, State::Suspect { .. }), is_stalled && !has_failed);
            if worker.state.trial().is_none() {
                trial = None;
                pause_began = None;
            }
        }
    }
}
