//! The record of a simulation's calls and sessions, and the black-box checks at the end of the run, which compare what clients
//! have seen with what workers have received.

use super::world::World;
use pontoon_proto::head::REQUEST_ID;
use pontoon_proto::id::RequestId;
use pontoon_raft::directory::command::EndReason;
use pontoon_raft::machine::Clock;
use pontoon_sim::millis;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::Code;

/// The request header with the unique number of a call.
pub(super) const CALL_HEADER: &str = "x-call";

/// A node may report an end this much earlier than [`super::replicas`] sees it: a new process is not watched immediately.
const WATCH_DELAY: Duration = millis(1000);

/// A time in which a worker has certainly had a call or a session. It is empty unless `from` is before `until`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Served {
    /// The client received the first response.
    pub(super) from: Duration,
    /// The client sent the last message that got a response.
    pub(super) until: Duration,
}

/// A call as its client has seen it.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) number: u64,
    /// The session that it has named or opened.
    pub(super) session: Option<RequestId>,
    pub(super) start: Duration,
    pub(super) end: Duration,
    pub(super) served: Option<Served>,
    pub(super) code: Code,
}

/// A session whose id a client has received.
#[derive(Debug, Default)]
pub(super) struct Session {
    /// The time for which it keeps its slot after a disconnect. `None` if a waiting call may preempt it.
    pub(super) window: Option<Duration>,
    pub(super) is_absorbed: bool,
    /// The start of the last call that the directory has recorded. The window can't begin earlier.
    pub(super) entered: Duration,
    pub(super) is_delete_sent: bool,
    /// The first time that a client was notified of its end.
    pub(super) ended: Option<Duration>,
}

/// The first observation of a session's end in a replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct End {
    pub(super) index: u64,
    pub(super) at: Duration,
    pub(super) reason: EndReason,
}

/// The observations of all clients.
#[derive(Default)]
pub(super) struct History {
    pub(super) calls: Vec<Call>,
    pub(super) sessions: BTreeMap<RequestId, Session>,
}

/// The faults that excuse an outcome.
#[derive(Default)]
pub(super) struct Excuses {
    /// The time of the first fault after the workers have started. Runs with only link faults have none.
    pub(super) first_fault: Option<Duration>,
    pub(super) clock_jumps: Vec<Duration>,
}

impl Excuses {
    fn is_faultless(&self, at: Duration) -> bool {
        self.first_fault.is_none_or(|first| at < first)
    }
}

/// The calls that one worker has received, in order.
pub(super) struct Deliveries {
    pub(super) worker: String,
    pub(super) slots: usize,
    pub(super) is_stateless: bool,
    pub(super) calls: Vec<Delivery>,
}

/// A call as its worker has received it.
pub(super) struct Delivery {
    /// `None` for the calls of other checks.
    pub(super) number: Option<u64>,
    pub(super) session: String,
    /// The number of restarts of the worker before it.
    pub(super) process: usize,
}

impl History {
    /// `ends` has the sessions to check, with their ends. A recovery may have lost the others.
    pub(super) fn check(
        &self,
        world: &World,
        deliveries: &[Deliveries],
        ends: &BTreeMap<RequestId, Option<End>>,
        excuses: &Excuses,
    ) {
        let workers = check_deliveries(world, deliveries);
        self.check_slots(world, deliveries, &workers);
        for (id, session) in &self.sessions {
            let Some(&end) = ends.get(id) else { continue };
            if let Some(end) = end {
                check_end(world, *id, session, end, excuses);
            }
            let calls = self.calls.iter().filter(|call| call.session == Some(*id));
            calls.for_each(|call| check_call(world, *id, session, end, call));
        }
        for call in &self.calls {
            let is_aborted = workers.contains_key(&call.number) && call.code != Code::Ok;
            if is_aborted && excuses.is_faultless(call.end) {
                world.fail(
                    "call-finished",
                    format!("aborted without an excuse: {call:?}"),
                );
            }
        }
    }

    /// Checks that no worker has had more concurrent sessions or stateless calls than slots.
    fn check_slots(
        &self,
        world: &World,
        deliveries: &[Deliveries],
        workers: &BTreeMap<u64, usize>,
    ) {
        for (index, Deliveries { worker, slots, .. }) in deliveries.iter().enumerate() {
            let mut users: BTreeMap<String, Served> = BTreeMap::new();
            for call in self
                .calls
                .iter()
                .filter(|call| workers.get(&call.number) == Some(&index))
            {
                let Some(served) = call.served else { continue };
                let name = call
                    .session
                    .map_or_else(|| format!("call {}", call.number), |id| id.to_string());
                let all = users.entry(name).or_insert(served);
                all.from = all.from.min(served.from);
                all.until = all.until.max(served.until);
            }
            for at in users.values().map(|served| served.from) {
                let concurrent = users
                    .iter()
                    .filter(|(_, served)| (served.from..served.until).contains(&at));
                let concurrent: Vec<&String> = concurrent.map(|(name, _)| name).collect();
                world.count_if(concurrent.len() == *slots, "times that a worker was full");
                if concurrent.len() > *slots {
                    return world.fail(
                        "slots",
                        format!("{worker} has {slots} slots, and had {concurrent:?} at {at:?}"),
                    );
                }
            }
        }
    }
}

/// Checks that each call has run at most once, and each session in one process. Returns the worker of each call.
fn check_deliveries(world: &World, deliveries: &[Deliveries]) -> BTreeMap<u64, usize> {
    let mut workers = BTreeMap::new();
    let mut processes = BTreeMap::new();
    for (index, received) in deliveries.iter().enumerate() {
        for call in &received.calls {
            if let Some(number) = call.number
                && workers.insert(number, index).is_some()
            {
                world.fail("call-once", format!("call {number} has run twice"));
            }
            let process = (&received.worker, call.process);
            if !received.is_stateless
                && let Some(other) = processes.insert(&call.session, process)
                && other != process
            {
                let reason = format!(
                    "{REQUEST_ID} {} has reached {other:?} and {process:?}",
                    call.session
                );
                world.fail("one-worker", reason);
            }
        }
    }
    workers
}

/// Checks the reason for which a directory has ended an acknowledged session.
fn check_end(world: &World, id: RequestId, session: &Session, end: End, excuses: &Excuses) {
    let is_valid = match end.reason {
        EndReason::Released => session.is_delete_sent,
        EndReason::WorkerLost => !excuses.is_faultless(end.at),
        EndReason::Expired | EndReason::Preempted => true,
        EndReason::Cancelled
        | EndReason::NoLink
        | EndReason::TimedOut
        | EndReason::NodeLost
        | EndReason::QueueFull
        | EndReason::MaxAge
        | EndReason::RestoreFailed
        | EndReason::Discarded
        | EndReason::Operator => false,
    };
    if !is_valid {
        world.fail(
            "acknowledged",
            format!("{id} has ended without a valid reason: {end:?}"),
        );
    }
    world.count_if(end.reason == EndReason::WorkerLost, "H-22");
    if let (EndReason::Expired | EndReason::Preempted, Some(window)) = (end.reason, session.window)
    {
        world.count("windows checked");
        world.count_if(session.is_absorbed, "H-32");
        // Each jump may advance the directory's clock by one step.
        let jumps = excuses
            .clock_jumps
            .iter()
            .filter(|at| **at <= end.at)
            .count();
        if end.at + Clock::STEP_MAX * jumps as u32 + millis(1) < session.entered + window {
            world.fail(
                "early-expiry",
                format!("{id} has ended within its window: {session:?}, {end:?}"),
            );
        }
    }
}

/// Checks a call of an acknowledged session against the session's end.
fn check_call(world: &World, id: RequestId, session: &Session, end: Option<End>, call: &Call) {
    if call.code == Code::NotFound && end.is_none_or(|end| call.end + WATCH_DELAY < end.at) {
        world.fail(
            "not-found",
            format!("{id} was live, and was not found: {call:?}"),
        );
    }
    if session.ended.is_some_and(|ended| ended <= call.start) {
        world.count("calls after an end");
        if call.served.is_some() {
            world.fail(
                "no-return",
                format!("{id} was served after its end: {session:?}, {call:?}"),
            );
        }
    }
    let is_preempted =
        end.is_some_and(|end| end.reason == EndReason::Preempted && end.at < call.end);
    world.count_if(is_preempted && call.code == Code::Ok, "H-36");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world::failed_check;
    use pontoon_proto::id::RegionId;
    use pontoon_sim::secs;

    /// Everything that [`History::check`] reads.
    struct Run {
        history: History,
        deliveries: Deliveries,
        ends: BTreeMap<RequestId, Option<End>>,
    }

    fn id(number: u8) -> RequestId {
        RequestId::mint(RegionId(1), [number; 16])
    }

    /// Two sessions use a worker's only slot in turn, without a fault. The first one is deleted at 5 s.
    fn valid_run() -> Run {
        let call = |number, session, start| Call {
            number,
            session: Some(id(session)),
            start: secs(start),
            end: secs(start + 1),
            served: Some(Served {
                from: secs(start),
                until: secs(start + 1),
            }),
            code: Code::Ok,
        };
        let calls = vec![call(1, 1, 1), call(2, 1, 3), call(3, 2, 6)];
        let delivery = |call: &Call| Delivery {
            number: Some(call.number),
            session: call.session.unwrap().to_string(),
            process: 0,
        };
        let deleted = Session {
            window: Some(secs(10)),
            is_delete_sent: true,
            ended: Some(secs(5)),
            ..Session::default()
        };
        let end = End {
            index: 1,
            at: secs(5),
            reason: EndReason::Released,
        };
        Run {
            deliveries: Deliveries {
                worker: "w1".to_owned(),
                slots: 1,
                is_stateless: false,
                calls: calls.iter().map(delivery).collect(),
            },
            history: History {
                calls,
                sessions: [(id(1), deleted), (id(2), Session::default())].into(),
            },
            ends: [(id(1), Some(end)), (id(2), None)].into(),
        }
    }

    fn failed_check_after(change: impl FnOnce(&mut Run)) -> Option<String> {
        let mut run = valid_run();
        change(&mut run);
        failed_check(async |world| {
            let excuses = Excuses::default();
            run.history
                .check(world, &[run.deliveries], &run.ends, &excuses);
        })
    }

    fn end_first_session(run: &mut Run, reason: EndReason) {
        run.ends.get_mut(&id(1)).unwrap().as_mut().unwrap().reason = reason;
    }

    #[test]
    fn valid_history_passes() {
        assert_eq!(failed_check_after(|_| {}), None);
    }

    #[test]
    fn each_check_rejects_its_history() {
        type Change = fn(&mut Run);
        let table: [(&str, Change); 10] = [
            ("call-once", |run| run.deliveries.calls[1].number = Some(1)),
            ("one-worker", |run| run.deliveries.calls[1].process = 1),
            ("slots", |run| {
                run.history.calls[2].served = run.history.calls[1].served;
            }),
            ("acknowledged", |run| {
                end_first_session(run, EndReason::NodeLost)
            }),
            ("acknowledged", |run| {
                end_first_session(run, EndReason::WorkerLost)
            }),
            ("acknowledged", |run| {
                run.history.sessions.get_mut(&id(1)).unwrap().is_delete_sent = false;
            }),
            ("early-expiry", |run| {
                end_first_session(run, EndReason::Expired)
            }),
            ("not-found", |run| {
                run.history.calls[2].code = Code::NotFound
            }),
            ("no-return", |run| {
                run.history.sessions.get_mut(&id(1)).unwrap().ended = Some(secs(2));
            }),
            ("call-finished", |run| {
                run.history.calls[2].code = Code::Unavailable
            }),
        ];
        for (check, change) in table {
            assert_eq!(failed_check_after(change).as_deref(), Some(check));
        }
    }
}
