//! Checks that each session is linearizable: some order of its operations, each taking effect between its start and its end,
//! explains all responses.
//!
//! The search is that of Wing and Gong (Journal of Parallel and Distributed Computing 17, 1993), with Lowe's cache of visited
//! states (Concurrency and Computation 29, 2017). Each message of an operation with an unknown outcome may arrive at any time
//! after its start, or never: a paused process forwards what it had received when it resumes.

use super::{Verdict, reject};
use crate::history::{History, Kind, Op, Outcome, STREAM_MESSAGES};
use std::collections::{BTreeMap, HashSet};

/// Maximum number of states that are visited for one session. A history without concurrency needs one per operation.
const TRIED_MAX: usize = 200_000;

/// Prefixes of the error messages that guarantee that the worker has not seen the call.
const UNDONE: [&str; 4] = [
    "session directory unavailable",
    "failed to establish link to worker",
    "exceeded rate limit",
    "node is draining",
];

/// The number of a worker in one session.
type Worker = u32;

/// An effect on the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    /// The first call; this worker responded with this sum.
    Open(Worker, i64),
    /// A call adds this amount; this worker responded with this sum.
    Add(i64, Worker, i64),
    /// A message without a response adds 1.
    Perhaps,
    /// A client receives NOT_FOUND.
    NotFound,
    /// The session ends.
    End,
}

/// An operation with the time in which it takes effect.
#[derive(Clone, Copy, Debug)]
struct Step {
    start: u64,
    /// `None` means at any later time, or never.
    end: Option<u64>,
    act: Act,
}

/// The state of a session between two steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    over: bool,
    worker: Option<Worker>,
    sum: i64,
}

impl State {
    /// The possible states after `act`; empty if `act` is impossible in this state.
    fn after(self, act: Act) -> Vec<State> {
        let fits = |worker| self.worker.is_none_or(|known| known == worker);
        let told = |worker, sum| {
            vec![State {
                worker: Some(worker),
                sum,
                ..self
            }]
        };
        match act {
            Act::End => vec![State { over: true, ..self }],
            Act::NotFound if self.over => vec![self],
            _ if self.over => Vec::new(),
            Act::Open(worker, sum)
                if self.sum == 0 && (1..=STREAM_MESSAGES as i64).contains(&sum) && fits(worker) =>
            {
                told(worker, sum)
            }
            Act::Add(more, worker, sum) if self.sum + more == sum && fits(worker) => {
                told(worker, sum)
            }
            Act::Perhaps => vec![State {
                sum: self.sum + 1,
                ..self
            }],
            Act::NotFound | Act::Open(..) | Act::Add(..) => Vec::new(),
        }
    }
}

/// Checks that the operations of each session are linearizable.
pub fn linear(history: &History) -> Verdict {
    let mut wrong = Vec::new();
    let mut steps = 0;
    for (session, ops) in history.sessions() {
        let mut session_steps = steps_of(history, &ops);
        session_steps.sort_by_key(|step| step.start);
        steps += session_steps.len();
        if let Err(why) = search(&session_steps) {
            wrong.push(format!("{session}: {why}"));
        }
    }
    reject(&wrong)?;
    Ok(format!("{steps} steps have an order"))
}

/// The steps of one session: its operations, and an optional end if its worker was lost or its window has passed.
fn steps_of(history: &History, ops: &[&Op]) -> Vec<Step> {
    let mut workers = BTreeMap::new();
    let mut steps: Vec<Step> = Vec::with_capacity(ops.len() + 2);
    let mut number = |name: &str| {
        let next = workers.len() as Worker;
        *workers.entry(name.to_owned()).or_insert(next)
    };
    for op in ops {
        let adds = op.kind.increment();
        let known = match &op.outcome {
            _ if op.not_found() => Some(Act::NotFound),
            Outcome::Ok { .. } if op.kind == Kind::Release => Some(Act::End),
            Outcome::Ok { worker, sum } if op.kind == Kind::Open => {
                Some(Act::Open(number(worker), *sum))
            }
            Outcome::Ok { worker, sum } => Some(Act::Add(adds, number(worker), *sum)),
            Outcome::Failed { text, .. } if UNDONE.iter().any(|u| text.starts_with(u)) => continue,
            Outcome::Failed { .. } | Outcome::Unknown { .. } => None,
        };
        let (act, times) = match (known, op.kind) {
            (Some(known), _) => (known, 1),
            (None, Kind::Release) => (Act::End, 1),
            (None, _) => (Act::Perhaps, adds),
        };
        let step = Step {
            start: op.start,
            end: known.map(|_| op.end),
            act,
        };
        steps.extend((0..times).map(|_| step));
    }
    let expires = history.expires(ops.iter().copied());
    let ends = history.worker_lost_at(ops).into_iter().chain(expires);
    steps.extend(ends.map(|start| Step {
        start,
        end: None,
        act: Act::End,
    }));
    steps
}

/// Searches for a valid order. `steps` must be sorted by start time.
fn search(steps: &[Step]) -> Result<(), String> {
    let done = vec![0u64; steps.len().div_ceil(64)];
    let mut tried = HashSet::new();
    let mut open = vec![(done, State::default())];
    let mut furthest = 0;
    while let Some((done, state)) = open.pop() {
        let is_done = |at: usize| done[at / 64] & (1 << (at % 64)) != 0;
        let missing = steps.iter().enumerate().filter(|(at, _)| !is_done(*at));
        // The next step must start before any remaining step ends.
        let Some(bound) = missing.clone().filter_map(|(_, step)| step.end).min() else {
            return Ok(());
        };
        furthest = furthest.max(bound);
        let mut unknown = Vec::new();
        let mut next = Vec::new();
        for (at, step) in missing.take_while(|(_, step)| step.start <= bound) {
            if step.end.is_none() {
                // Among optional steps with the same effect, it is enough to try the earliest.
                if unknown.contains(&step.act) {
                    continue;
                }
                unknown.push(step.act);
            }
            for state in state.after(step.act) {
                let mut done = done.clone();
                done[at / 64] |= 1 << (at % 64);
                next.push((step.end.is_some(), (done, state)));
            }
        }
        // Steps with a known outcome are tried first: the last one pushed is the next one popped.
        next.sort_by_key(|(sure, _)| *sure);
        for (_, next) in next {
            if tried.insert(next.clone()) {
                open.push(next);
            }
        }
        if tried.len() > TRIED_MAX {
            return Err(format!("more than {TRIED_MAX} orders: not decided"));
        }
    }
    Err(format!("nothing fits before {furthest} us"))
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;
    use crate::history::LostWorker;
    use proptest::prelude::*;
    use stateright::semantics::{ConsistencyTester as _, LinearizabilityTester, SequentialSpec};

    fn unknown() -> Outcome {
        Outcome::Unknown {
            why: "it broke".to_owned(),
        }
    }

    #[test]
    fn only_linearizable_histories_pass() {
        let open = op("s", Kind::Open, 0, ok("w/1", 1));
        let call = |start, sum| op("s", Kind::Call, start, ok("w/1", sum));
        let broken = op("s", Kind::Call, 100, unknown());
        let stream = op("s", Kind::Stream, 100, unknown());
        let refused = op("s", Kind::Call, 100, failed(14));
        let good = [
            vec![open.clone(), call(100, 2), call(200, 3)],
            // An operation with an unknown outcome may take effect immediately, later, or never.
            vec![open.clone(), broken.clone(), call(200, 3)],
            vec![open.clone(), broken.clone(), call(200, 2), call(300, 4)],
            vec![open.clone(), broken.clone(), call(200, 2), call(300, 3)],
            // Its messages need not arrive together.
            vec![open.clone(), stream.clone(), call(200, 4), call(300, 7)],
            // Overlapping operations may take effect in either order.
            vec![open.clone(), call(100, 3), call(105, 2)],
        ];
        for ops in good {
            let verdict = linear(&history(ops.clone()));
            assert!(verdict.is_ok(), "{verdict:?}: {ops:?}");
        }
        let mut undone = refused;
        undone.outcome = Outcome::Failed {
            code: 14,
            text: "session directory unavailable: no quorum".to_owned(),
        };
        let bad = [
            vec![open.clone(), call(100, 3)],
            vec![open.clone(), call(100, 3), call(200, 2)],
            vec![open.clone(), broken, call(200, 4)],
            vec![open.clone(), stream, call(200, 4), call(300, 9)],
            vec![open.clone(), undone, call(200, 3)],
            vec![open.clone(), op("s", Kind::Call, 100, ok("w/2", 2))],
            vec![open, op("s", Kind::Call, 100, failed(5)), call(200, 2)],
        ];
        for ops in bad {
            assert!(linear(&history(ops.clone())).is_err(), "{ops:?}");
        }
    }

    #[test]
    fn session_end_needs_a_cause_and_is_permanent() {
        let open = op("s", Kind::Open, 0, ok("w/1", 1));
        let gone = op("s", Kind::Resume, 500, failed(5));
        let mut history = history(vec![open.clone(), gone.clone()]);
        assert!(linear(&history).is_err());
        history.lost = vec![LostWorker {
            worker: "w/1".to_owned(),
            from: 505,
            until: u64::MAX,
        }];
        assert!(linear(&history).is_ok(), "within the operation");
        history.lost[0].from = 511;
        assert!(linear(&history).is_err(), "after it");
        history.window = 400;
        assert!(linear(&history).is_ok(), "the window was over");
        let release = op("s", Kind::Release, 600, unknown());
        let alive = op("s", Kind::Resume, 700, ok("w/1", 2));
        history.ops = vec![open.clone(), release.clone(), alive.clone()];
        assert!(linear(&history).is_ok(), "the release may never have come");
        let gone = op("s", Kind::Resume, 650, failed(5));
        history.ops = vec![open, release, gone, alive];
        assert!(linear(&history).is_err(), "it was over");
    }

    /// The session model for stateright. Operations with an unknown outcome are calls without a return.
    #[derive(Clone)]
    struct Spec(State);

    #[derive(Clone, Debug, PartialEq)]
    enum Ret {
        Sum(Worker, i64),
        NotFound,
        Ended,
    }

    impl SequentialSpec for Spec {
        type Op = Kind;
        type Ret = Ret;

        fn invoke(&mut self, kind: &Kind) -> Ret {
            match (kind, self.0.over) {
                (Kind::Release, _) => {
                    self.0.over = true;
                    Ret::Ended
                }
                (_, true) => Ret::NotFound,
                (_, false) => {
                    self.0.sum += 1;
                    Ret::Sum(0, self.0.sum)
                }
            }
        }
    }

    /// A small history of (kind, start, duration, result).
    fn small() -> impl Strategy<Value = Vec<(Kind, u64, u64, i64)>> {
        let kind = prop_oneof![4 => Just(Kind::Call), 1 => Just(Kind::Release)];
        proptest::collection::vec((kind, 0u64..12, 1u64..6, -1i64..5), 1..7)
    }

    proptest! {
            #![proptest_config(ProptestConfig::with_cases(2_000))]
            /// A result of -1 is an unknown outcome, 0 is NOT_FOUND, and any other is a sum.
            #[test]
            fn search_agrees_with_stateright_on_small_histories(ops in small()) {
                let mut steps = Vec::new();
                // (time, 0 for a return and 1 for a call, thread): at equal times, returns sort before calls.
                let mut events = Vec::new();
                for (thread, (kind, start, length, said)) in ops.iter().enumerate() {
                    let end = (start + length) * 2;
    let start = start * 2;
                    let known = match (kind, said) {
                        (_, -1) => None,
                        (Kind::Release, _) => Some((Act::End, Ret::Ended)),
                        (_, 0) => Some((Act::NotFound, Ret::NotFound)),
                        (_, sum) => Some((Act::Add(1, 0, *sum), Ret::Sum(0, *sum))),
                    };
                    let unknown = if *kind == Kind::Release { Act::End } else { Act::Perhaps };
                    let act = known.as_ref().map_or(unknown, |(act, _)| *act);
                    steps.push(Step { start: start + 1, end: known.as_ref().map(|_| end), act });
                    events.push((start + 1, 1, thread, None));
                    if let Some((_, ret)) = known {
                        events.push((end, 0, thread, Some(ret)));
                    }
                }
                events.sort_by_key(|event| (event.0, event.1, event.2));
                steps.sort_by_key(|step| step.start);
                let mut tester = LinearizabilityTester::new(Spec(State::default()));
                for (_, _, thread, ret) in events {
                    match ret {
                        None => { tester.on_invoke(thread, ops[thread].0).unwrap(); }
                        Some(ret) => { tester.on_return(thread, ret).unwrap(); }
                    }
                }
                prop_assert_eq!(search(&steps).is_ok(), tester.is_consistent());
            }
        }
}
