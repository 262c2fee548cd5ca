//! The checks that `pontoon-chaos run` applies to the recorded history of a run, one per file. This file has their result type,
//! and builders of example histories for their tests.
//!
//! Each check is a pure function. Its tests include a history that it must reject, because a check that has never failed
//! proves nothing.

mod balance;
mod begun;
mod capacity;
mod crowded;
mod elections;
mod gap;
mod held_no_longer;
mod idle;
mod isolated;
mod linear;
mod logged;
mod not_found;
mod not_lost;
mod not_resurrected;
mod one_worker;
mod remembered;
mod resources;
mod spared;
mod stall;
mod told;
mod vacuous;

pub use balance::balance;
pub use begun::begun;
pub use capacity::capacity;
pub use crowded::crowded;
pub use elections::elections;
pub use gap::{Gaps, gap, gaps};
pub use held_no_longer::held_no_longer;
pub use idle::idle;
pub use isolated::isolated;
pub use linear::linear;
pub use logged::logged;
pub use not_found::not_found;
pub use not_lost::not_lost;
pub use not_resurrected::not_resurrected;
pub use one_worker::one_worker;
pub use remembered::remembered;
pub use resources::{Resources, peak, resources};
pub use spared::spared;
pub use stall::{stall, stalls};
pub use told::told;
pub use vacuous::{Kills, vacuous};

/// The result of a check: its measurements, or a description of the violation.
pub type Verdict = Result<String, String>;

/// Fails with the first of these findings, and the number of the others.
fn reject(wrong: &[String]) -> Result<(), String> {
    match wrong {
        [] => Ok(()),
        [one] => Err(one.clone()),
        [first, rest @ ..] => Err(format!("{first} (and {} more)", rest.len())),
    }
}

#[cfg(test)]
pub(crate) mod example {
    //! Histories for the tests of checks.

    use crate::history::{History, InjectedFault, Kind, Op, Outcome, Served};

    pub(crate) fn op(session: &str, kind: Kind, start: u64, outcome: Outcome) -> Op {
        Op {
            client: 1,
            session: session.to_owned(),
            kind,
            node: "a-1".to_owned(),
            start,
            end: start + 10,
            least: 0,
            most: 100,
            outcome,
            served: None,
        }
    }

    /// A stateless call. `times` are when it was sent, started by its worker, and completed. `concurrent` is the number of
    /// calls at the worker when it started.
    pub(crate) fn served(id: &str, worker: &str, times: (u64, u64, u64), concurrent: u32) -> Op {
        let (start, begun, end) = times;
        let served = Served {
            worker: worker.to_owned(),
            fullest: Vec::new(),
            concurrent,
            took: end - begun,
        };
        Op {
            end,
            served: Some(served),
            ..op(id, Kind::Open, start, ok(worker, 1))
        }
    }

    pub(crate) fn ok(worker: &str, sum: i64) -> Outcome {
        Outcome::Ok {
            worker: worker.to_owned(),
            sum,
        }
    }

    pub(crate) fn failed(code: i32) -> Outcome {
        Outcome::Failed {
            code,
            text: "so".to_owned(),
        }
    }

    pub(crate) fn history(ops: Vec<Op>) -> History {
        History {
            ops,
            faults: vec![InjectedFault {
                at: 100,
                until: 200,
                what: "kill".to_owned(),
                evidence: "seen".to_owned(),
            }],
            lost: Vec::new(),
            away: Vec::new(),
            outages: Vec::new(),
            begun: Default::default(),
            window: 1_000_000,
        }
    }
}
