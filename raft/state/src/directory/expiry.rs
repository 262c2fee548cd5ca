//! A directory's timed cleanup: expires sessions and tombstones, ends the boot epochs of restarted or lost nodes, and sweeps
//! their records, a limited amount per tick.
//!
//! All pending work is in one index, ordered by deadline. Work that is too large for one step (a lost node with 100,000
//! sessions) has deadline 0, so each following tick continues it, at most [`super::TOUCHES_MAX`] sessions at a time.

use super::command::{Binding, Effect, EndReason, Reply};
use super::due::{Due, EndedBoots};
use super::index::Dependent;
use super::session::{State, TOMBSTONE};
use super::worker::LOST_MEMORY;
use super::{Directory, Step, Tombstone};
use std::sync::Arc;

use pontoon_proto::id::{NodeBoot, NodeId, RequestId, WorkerId};

impl Step<'_> {
    /// Processes due work, earliest first, up to the step's touch limit.
    pub(super) fn tick(&mut self) -> Reply {
        while let Some(due) = self.state.indexes.first_due(self.now()) {
            if !self.spend() {
                break;
            }
            match due {
                Due::Queue(version) => self.serve(version),
                Due::Node(node) => self.sweep_node(node),
                Due::Worker(worker) => self.worker_due(worker),
                Due::Session(id) => self.session_due(id),
                Due::Tombstone(id) => self.state.drop_tombstone(id),
                Due::Lost(id) => self.state.drop_lost(id),
                Due::Leaving(id) => self.end_takeable(id),
                Due::Awaited(id) => self.state.set_awaited(id, crate::machine::Clock(0)),
                Due::Restart(id) => self.restart_due(id),
                Due::MaxAge(id) => self.end_too_old(id),
                Due::Save(id) => self.save_due(id),
            }
        }
        Reply::Done
    }

    fn session_due(&mut self, id: RequestId) {
        let Some(session) = self.state.sessions.get(&id) else {
            return;
        };
        let version = session.version;
        let reason = match &session.state {
            State::Queued(waiting) | State::Next(waiting, _) => {
                if self.state.boot_over(waiting.at) {
                    EndReason::NodeLost
                } else {
                    EndReason::TimedOut
                }
            }
            State::Bound(binding)
            | State::Held(binding, _)
            | State::BoundAgain(binding, _)
            | State::Left(binding, _) => {
                if self.state.indexes.is_lost(binding.worker) {
                    EndReason::WorkerLost
                } else if self.pause_window(id) {
                    return;
                } else if self.keep(id) {
                    return self.serve(version);
                } else {
                    EndReason::Expired
                }
            }
        };
        self.finish(id, reason);
        self.serve(version);
    }

    fn end_too_old(&mut self, id: RequestId) {
        if let Some(version) = self.state.sessions.get(&id).map(|session| session.version) {
            let is_live = self.state.session(id).is_some();
            self.finish(
                id,
                if is_live {
                    EndReason::MaxAge
                } else {
                    EndReason::WorkerLost
                },
            );
            self.serve(version);
        }
    }

    /// Ends the preemptible sessions of a draining worker, so that it can exit.
    fn end_takeable(&mut self, worker: WorkerId) {
        while let Some((place, id)) = self.state.indexes.first_yielding(worker)
            && place.is_takeable()
        {
            self.finish(id, EndReason::Expired);
            if !self.spend() {
                return;
            }
        }
    }

    /// Handles a node's announcement of its boot epoch.
    pub(super) fn node_up(&mut self, at: NodeBoot) -> Reply {
        if self.state.boot_over(at) {
            return Reply::Stale;
        }
        self.retire_before(at);
        Reply::Done
    }

    /// Ends all earlier boot epochs of a node. Any command from a newer epoch implies that, even without `NodeUp`.
    pub(super) fn retire_before(&mut self, at: NodeBoot) {
        self.retire(NodeBoot {
            boot: at.boot.saturating_sub(1),
            ..at
        });
    }

    /// Ends a boot epoch and all earlier ones. Their records are ignored from now on, and ticks sweep them.
    pub(super) fn retire(&mut self, at: NodeBoot) {
        let boots = self
            .state
            .ended_boots
            .get(&at.node)
            .copied()
            .unwrap_or_default();
        if boots.ended(at) {
            return;
        }
        let boots = EndedBoots {
            through: at.boot,
            ended_at: self.now(),
            sweeping: self.state.indexes.dependents.first(at).is_some(),
        };
        self.state.put_ended_boots(at.node, boots);
        self.effects.push(Effect::BootOver { at });
    }

    fn sweep_node(&mut self, node: NodeId) {
        let Some(boots) = self.state.ended_boots.get(&node).copied() else {
            return;
        };
        let over = NodeBoot {
            node,
            boot: boots.through,
        };
        while let Some(dependent) = self.state.indexes.dependents.first(over) {
            if !self.spend() {
                return;
            }
            match dependent {
                Dependent::Attached(id) => {
                    let settled = self
                        .state
                        .workers
                        .get(&id)
                        .and_then(|one| self.state.settled(one));
                    if let Some(worker) = settled {
                        self.state.put_worker(worker);
                    }
                }
                Dependent::Waiting(id) => self.finish(id, EndReason::NodeLost),
                Dependent::Entered(id) => {
                    if let Some(session) = self.settled_session(id) {
                        self.put_session(session);
                    }
                }
            }
        }
        self.state.put_ended_boots(
            node,
            EndedBoots {
                sweeping: false,
                ..boots
            },
        );
    }

    /// Ends a session, frees its slot and leaves a tombstone. The caller must serve the queue.
    pub(super) fn finish(&mut self, id: RequestId, reason: EndReason) {
        let is_dormant = reason == EndReason::Expired && self.state.dormant_worker_of(id).is_some();
        let reason = if is_dormant {
            EndReason::WorkerLost
        } else {
            reason
        };
        self.keep_name(id, reason);
        self.begin_save(id, reason);
        let name = self.state.name_of(id).cloned();
        let account = self
            .state
            .sessions
            .get(&id)
            .and_then(|session| self.state.account(session));
        if let Some(session) = self.state.drop_session(id) {
            let binding = session.binding();
            let worker = binding.and_then(|binding| self.state.workers.get(&binding.worker));
            self.effects.push(Effect::Ended {
                id,
                reason,
                binding,
                lasted_ms: self.now().0.saturating_sub(session.opened.0),
                name,
                account: account.map(Arc::new),
                worker: worker.map(|worker| worker.names()),
                cause: worker.and_then(|worker| self.end_cause(worker, reason)),
            });
            self.write_tombstone(id, reason, binding);
            if let Some(binding) = binding {
                self.spend_process(binding.worker);
            }
            if let Some(turn) = session.turn() {
                self.pass_turn(session.version, session.tenant, turn);
            }
        }
    }

    /// Writes a tombstone for an id.
    pub(super) fn write_tombstone(
        &mut self,
        id: RequestId,
        reason: EndReason,
        binding: Option<Binding>,
    ) {
        let until = self.now().after(TOMBSTONE);
        self.state.put_tombstone(
            id,
            Tombstone {
                reason,
                until,
                binding,
            },
        );
    }
}

impl Directory {
    /// Rejects a lost worker's id for `LOST_MEMORY`.
    pub(super) fn remember_lost(&mut self, id: WorkerId) {
        let until = self.clock.after(LOST_MEMORY);
        self.put_lost(id, until);
    }
}
