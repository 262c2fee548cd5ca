//! Resumes a session by its id: looks it up, checks the caller's access, and joins it. [`plan`] decides whether the call must
//! wait for the directory's confirmation.
//!
//! A binding is written once, so the local replica never names a wrong worker, and a session that it knows needs no read. "Not
//! found" must be certain, because a client discards its id on it: it takes a tombstone or a linearizable read.

use super::SessionHandle as _;
use super::Sessions;
use super::joined::JoinedSession;
use super::service::Relation;
use crate::admission::CallRequest;
use pontoon_net::{clock, tasks};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::EnvelopeKey;
use pontoon_raft::group::{Group, Quorum};
use pontoon_raft::machine::Machine as _;
use pontoon_tunnel::{Purpose, Target, timeouts};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// The longest wait for an `Enter`. The resume then continues without it: the leader may have just died.
const ENTER_WAIT_MAX: Duration = Duration::from_millis(200);

/// The allowance for disks and scheduling in that wait.
const ENTER_OVERHEAD: Duration = Duration::from_millis(20);

/// The facts on which a resume depends.
#[derive(Clone, Copy, Debug)]
struct Facts {
    /// The directory already has this node in the session, for another connection.
    entered: bool,
    /// A quorum has confirmed a recent heartbeat, so the replica is not far behind.
    has_quorum: bool,
    /// The worker is reached through a node near it.
    remote: bool,
    /// The slot can't be reassigned before an `Enter` commits.
    slot_protected: bool,
    /// The duration of the last confirmed heartbeat, which takes the same path as an `Enter`.
    heartbeat: Option<Duration>,
}

/// The ways to resume. All but the first also propose an `Enter`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resume {
    /// Only a tunnel is needed.
    AlreadyEntered,
    /// Wait until the sidecar or the directory confirms the session.
    ConfirmAtSidecar,
    /// Send the call without waiting for the `Enter`; the sidecar validates it.
    Speculative(Purpose),
    /// Send the call without waiting for the `Enter`.
    Immediate,
    /// Wait this long for the `Enter`. If it is late, the sidecar validates the resume.
    AwaitEnter(Duration),
}

fn plan(facts: Facts) -> Resume {
    match facts {
        Facts { entered: true, .. } => Resume::AlreadyEntered,
        Facts {
            has_quorum: false, ..
        } => Resume::ConfirmAtSidecar,
        Facts { remote: true, .. } if facts.slot_protected => Resume::Speculative(Purpose::Normal),
        Facts { remote: true, .. } => Resume::Speculative(Purpose::Revalidate),
        Facts {
            slot_protected: true,
            ..
        } => Resume::Immediate,
        Facts { heartbeat, .. } => {
            let expected = 2 * heartbeat.unwrap_or(ENTER_WAIT_MAX) + ENTER_OVERHEAD;
            Resume::AwaitEnter(expected.min(ENTER_WAIT_MAX))
        }
    }
}

/// A session that the caller may join, as the replica shows it.
struct Known {
    target: Target,
    version: VersionId,
    envelope_key: Option<EnvelopeKey>,
    has_quorum: bool,
    slot_protected: bool,
}

/// Returns when the local replica shows a session's worker.
async fn await_binding(group: &Group<Directory>, id: RequestId) {
    let mut applied = group.changed();
    while pontoon_tunnel::binding(&group.state(), id).is_none() && applied.changed().await.is_ok() {
    }
}

impl Sessions {
    pub(super) async fn join(
        &self,
        id: RequestId,
        request: &CallRequest,
    ) -> Result<JoinedSession, Fault> {
        let group = self.home(id, request.deadline).await?;
        let known = match self.known(&group, id, request)? {
            Some(known) => known,
            None => {
                // The replica may lag (C-RSM-4). A new session usually appears in it before the read returns.
                tokio::select! {
                    biased;
                    () = await_binding(&group, id) => {}
                    latest = Box::pin(self.read_for(&group, id, request.deadline)) => drop(latest?),
                }
                let known = self.known(&group, id, request)?;
                known.ok_or(Fault::SessionNotFound)?
            }
        };
        let target = &known.target;
        let upstream = &self.0.upstream;
        self.0.leaves.forget(id);
        // From here on, an error or a cancellation drops `joined`, which leaves the session again.
        let (joined, first) =
            JoinedSession::new(self, *target, known.version, known.envelope_key, request);
        joined.local.mark_resumed();
        // The first connection may be cancelled before its `Enter` commits, so each one proposes until one has.
        let seq = first.or_else(|| {
            self.0
                .locals
                .next_enter_seq(id)
                .filter(|_| !joined.is_entered())
        });
        let plan = plan(Facts {
            entered: seq.is_none(),
            has_quorum: known.has_quorum,
            remote: upstream.is_remote(target),
            slot_protected: known.slot_protected,
            heartbeat: group.heartbeat_round_trip(),
        });
        if seq.is_some() {
            // The `Enter` carries the window, and shows that the client knows the id.
            joined.local.is_identified.store(true, Ordering::Relaxed);
            joined.local.extend_window(request.window);
        }
        if group.state().dormant_worker_of(id).is_some() {
            // The visit restarts the reconnect window, as during the grace period.
            if let Some(seq) = seq {
                Box::pin(self.enter(&group, id, seq, request.window, request.deadline)).await?;
            }
            return Err(Fault::NoWorkerInTime);
        }
        let seq = seq.unwrap_or_default();
        let normal = joined.request(request.kind, request.deadline);
        let tunnel = |tunnel| joined.tunnel(tunnel, request.deadline);
        let next = match plan {
            Resume::AlreadyEntered => {
                joined
                    .stream(request.kind, Purpose::Normal, request.deadline)
                    .await?;
                return Ok(joined);
            }
            Resume::ConfirmAtSidecar => {
                // No other order may be sent yet: it could revive an ended session that the sidecar has forgotten.
                let enter = self.enter(&group, id, seq, request.window, request.deadline);
                match Box::pin(self.confirm(&group, target, normal, enter)).await? {
                    Some(confirmed) => Ok(confirmed),
                    None => tunnel(normal).await,
                }
            }
            Resume::Speculative(purpose) => {
                self.spawn_enter(&group, id, seq, request);
                tunnel(normal.returning(purpose)).await
            }
            Resume::Immediate => {
                self.spawn_enter(&group, id, seq, request);
                tunnel(normal).await
            }
            Resume::AwaitEnter(wait) => {
                let mut misses = group.misses();
                let entering = self.spawn_enter(&group, id, seq, request);
                let entered = async {
                    tokio::select! {
                        biased;
                        entered = entering => entered.unwrap_or(Err(Fault::DirectoryUnavailable)).map(|()| true),
                        // The leader is unreachable, and an election takes longer than the wait.
                        _ = misses.changed() => Ok(false),
                        () = sleep(wait) => Ok(false),
                    }
                };
                // A rejected `Enter` cancels the dial.
                let dial = async { Ok(tunnel(normal).await) };
                match tokio::try_join!(dial, entered)? {
                    (dialed, true) => dialed,
                    (_unvalidated, false) => tunnel(normal.returning(Purpose::Revalidate)).await,
                }
            }
        };
        match next {
            Ok(tunnel) => Ok(joined.with_tunnel(tunnel)),
            Err(error) => {
                // The `Enter` may not have committed, so the sidecar validates the resume.
                Box::pin(joined.redial(error, request.kind, Purpose::Revalidate, request.deadline))
                    .await?;
                Ok(joined)
            }
        }
    }

    /// Joins a session for a connection that an earlier process of this node had in it. It needs neither a tunnel nor an access check.
    ///
    /// # Errors
    ///
    /// `SessionNotFound` if it has ended, after closing its tunnels. `DirectoryUnavailable` if that is unknown.
    pub async fn rejoin(
        &self,
        id: RequestId,
        request: &CallRequest,
    ) -> Result<JoinedSession, Fault> {
        let group = self.home(id, request.deadline).await?;
        let mut state = group.state();
        if pontoon_tunnel::binding(&state, id).is_none() {
            state = self.read_latest(&group, request.deadline).await?;
        }
        let Some((session, binding)) = state.session(id).zip(pontoon_tunnel::binding(&state, id))
        else {
            self.close_ended(id, state.ended(id));
            return Err(Fault::SessionNotFound);
        };
        let target = Target {
            id,
            region: state.region(),
            generation: group.generation(),
            binding,
        };
        self.0.leaves.forget(id);
        let (joined, first) = JoinedSession::new(
            self,
            target,
            session.version,
            state.envelope_key(id),
            request,
        );
        joined.local.extend_window(request.window);
        if let Some(seq) = first {
            self.spawn_enter(&group, id, seq, request);
        }
        Ok(joined)
    }

    /// Looks a session up in the local replica; `None` if the replica can't tell.
    fn known(
        &self,
        group: &Group<Directory>,
        id: RequestId,
        request: &CallRequest,
    ) -> Result<Option<Known>, Fault> {
        let state = group.state();
        match Relation::of(&state, id, request) {
            Relation::Usable => {}
            Relation::Unknown if state.ended(id).is_none() => return Ok(None),
            _ => return Err(Fault::SessionNotFound),
        }
        // No client learns the id of a queued session, so a replica that shows one is behind.
        let Some((session, binding)) = state
            .session(id)
            .and_then(|session| Some((session, session.binding()?)))
        else {
            return Ok(None);
        };
        let region = id.region().ok_or(Fault::SessionNotFound)?;
        let committed_by = state.clock().after(ENTER_WAIT_MAX + Quorum::FRESH_FOR);
        let protect = self.0.cluster.catalog().state().protect(session.version);
        Ok(Some(Known {
            target: Target {
                id,
                region,
                generation: group.generation(),
                binding,
            },
            version: session.version,
            envelope_key: state.envelope_key(id),
            has_quorum: group.quorum() == Quorum::Fresh,
            slot_protected: state.is_safe(session, protect, committed_by),
        }))
    }

    /// Proposes the `Enter` in a task that outlives the call. If the session has ended, that task closes it here.
    fn spawn_enter(
        &self,
        group: &Group<Directory>,
        id: RequestId,
        seq: u64,
        request: &CallRequest,
    ) -> JoinHandle<Result<(), Fault>> {
        let sessions = self.clone();
        let group = group.clone();
        let window = request.window;
        // The connection stays in the session after its call's deadline.
        let deadline = request.deadline.max(clock::now() + timeouts::GROUP);
        tasks::spawn(tasks::Kind::Worker, "session enter", async move {
            let entered = sessions.enter(&group, id, seq, window, deadline).await;
            if let Err(fault) = entered {
                tracing::info!(session = %id, fault = fault.row().label, "the directory did not register this node for a resumed session");
            }
            entered
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_combination_of_facts_has_its_plan() {
        use Resume::*;
        let ms = Duration::from_millis;
        const ANY: &[bool] = &[false, true];
        const YES: &[bool] = &[true];
        const NO: &[bool] = &[false];
        // entered, has_quorum, remote, slot_protected
        let table = [
            ([YES, ANY, ANY, ANY], AlreadyEntered),
            ([NO, NO, ANY, ANY], ConfirmAtSidecar),
            ([NO, YES, YES, YES], Speculative(Purpose::Normal)),
            ([NO, YES, YES, NO], Speculative(Purpose::Revalidate)),
            ([NO, YES, NO, YES], Immediate),
            ([NO, YES, NO, NO], AwaitEnter(ms(30))),
        ];
        for bits in 0..16 {
            let values = [1, 2, 4, 8].map(|bit| bits & bit != 0);
            let [entered, has_quorum, remote, slot_protected] = values;
            let facts = Facts {
                entered,
                has_quorum,
                remote,
                slot_protected,
                heartbeat: Some(ms(5)),
            };
            let matches = |row: &[&[bool]; 4]| {
                row.iter()
                    .zip(&values)
                    .all(|(column, value)| column.contains(value))
            };
            let rows = table.iter().filter(|(row, _)| matches(row));
            let expected: Vec<_> = rows.map(|(_, plan)| *plan).collect();
            assert_eq!(expected, [plan(facts)], "{facts:?}");
        }
    }

    #[test]
    fn the_wait_for_an_enter_is_limited() {
        for heartbeat in [None, Some(Duration::from_millis(150))] {
            let facts = Facts {
                entered: false,
                has_quorum: true,
                remote: false,
                slot_protected: false,
                heartbeat,
            };
            assert_eq!(plan(facts), Resume::AwaitEnter(ENTER_WAIT_MAX));
        }
    }
}
