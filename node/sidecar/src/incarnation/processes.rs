//! Ends the sessions whose state was in a process that has exited (C-RSM-7e, C-RSM-7f).

use super::{State, WORKER_LOST, WorkerIncarnation, process_record};
use crate::worker::identity::{Identity, Layout, Observation, Platform, Verdict, processes};
use pontoon_net::tasks;
use pontoon_proto::id::RequestId;
use std::sync::Arc;

impl WorkerIncarnation {
    /// The worker's identity as of the last health check.
    pub(crate) fn identity(&self) -> Arc<Identity> {
        Arc::clone(&self.lock().identity)
    }

    /// Whether an open session is in `process`. The first call for a session puts it there.
    pub(crate) fn settle(&self, id: RequestId, process: u32) -> bool {
        let mut state = self.lock();
        state.held.get_mut(&id).is_some_and(|held| {
            let first = || {
                self.attributed.notify_one();
                process
            };
            *held.process.get_or_insert_with(first) == process
        })
    }

    /// Records a session's tunnel to the server's only child, if it has one. Returns whether the session has had one before.
    pub(crate) fn continues_in_child(&self, id: RequestId) -> bool {
        let state = self.lock();
        let Layout::OnlyChild(child) = state.identity.layout() else {
            return false;
        };
        let is_new = state
            .held
            .get(&id)
            .is_some_and(|held| held.process.is_none());
        drop(state);
        if is_new {
            self.settle(id, child);
        }
        !is_new
    }

    /// Cancels `child_exited` at the exit of the server's only child, if it has one. A health check would be too late, because it
    /// may wait for the next child.
    pub(crate) fn watch_only_child(self: &Arc<Self>) {
        let layout @ Layout::OnlyChild(child) = self.identity().layout() else {
            return;
        };
        let incarnation = Arc::clone(self);
        tasks::spawn(tasks::Kind::Worker, "sidecar-only-child", async move {
            let exited = processes::exited(child);
            if incarnation
                .ended
                .run_until_cancelled(exited)
                .await
                .is_some()
                && incarnation.identity().layout() == layout
                && incarnation.has_state_in(layout)
            {
                incarnation.child_exited.cancel();
            }
        });
    }

    /// Whether the exit of a layout's main process is a restart. A server may replace its only child while that has no session.
    fn has_state_in(&self, layout: Layout) -> bool {
        let is_idle = self.lock().slots.sessions().next().is_none() && self.saves.len() == 0;
        !(self.contact().is_stateless || is_idle && matches!(layout, Layout::OnlyChild(_)))
    }

    /// Takes the identity from a health check. Returns the cause of death if that shows a restart, which matters only with sessions.
    pub(crate) fn follow_processes(self: &Arc<Self>, identity: &Identity) -> Option<String> {
        let before = self.identity();
        if *before == *identity {
            return None;
        }
        let owners = identity.owners();
        if let Verdict::Exited(pid) = before.judge(Platform::current(), Observation::Owners(owners))
            && self.has_state_in(before.layout())
        {
            return Some(format!("the worker's process {pid} has exited"));
        }
        self.lock().identity = Arc::new(identity.clone());
        if identity.layout() != before.layout() {
            match (before.layout(), identity.layout()) {
                (Layout::OnlyChild(_), Layout::OnlyChild(pid)) => {
                    tracing::info!(pid, "the worker has replaced its only child")
                }
                (Layout::OnlyChild(_), Layout::Parent(_)) => {
                    self.lock()
                        .held
                        .values_mut()
                        .for_each(|held| held.process = None);
                    self.attributed.notify_one();
                }
                _ => {}
            }
            self.watch_only_child();
        }
        let is_lost = |_, process: Option<u32>| process.is_some_and(|pid| !owners.contains(&pid));
        let sessions = self.lose(&mut self.lock(), is_lost);
        if sessions > 0 {
            tracing::info!(
                sessions,
                "a process of the worker has exited, and its sessions with it"
            );
        }
        None
    }

    /// Keeps each inherited session in the process that has its state, and ends those that need one but have none (K-ATT-8d).
    pub(super) fn inherit_processes(self: &Arc<Self>, state: &mut State) {
        if state.identity.owners().is_empty() {
            return;
        }
        let saved = process_record::load(&self.settings, state.identity.owners());
        for (id, ..) in state.slots.sessions() {
            if let Some(&Some(process)) = saved.get(&id) {
                state.held.entry(id).or_default().process = Some(process);
            }
        }
        let layout = state.identity.layout();
        let sessions = self.lose(state, |id, process| {
            // The layout doesn't show an only child while the server is busy, or reloads.
            process.is_none() && (layout.needs_record() || saved.contains_key(&id))
        });
        if sessions > 0 {
            tracing::warn!(
                sessions,
                "ending the sessions whose process has exited, or is not recorded in the state directory"
            );
        }
    }

    /// Ends the sessions whose process `is_lost`, and reports them to the nodes. Returns their number.
    fn lose(
        self: &Arc<Self>,
        state: &mut State,
        is_lost: impl Fn(RequestId, Option<u32>) -> bool,
    ) -> usize {
        let process = |id: &RequestId| state.held.get(id)?.process;
        let all = state.slots.sessions();
        let lost = all.filter(|(id, ..)| is_lost(*id, process(id)));
        let lost = Vec::from_iter(lost.map(|(id, _, fence)| (id, fence.index)));
        // That includes the sessions that have ended, and are not saved yet.
        self.saves
            .lose(|id, ended_in| is_lost(id, ended_in.or_else(|| process(&id))));
        for (id, _) in &lost {
            let slot = state.slots.end(*id);
            self.let_go(state, *id, slot, WORKER_LOST);
        }
        self.status.send_if_modified(|status| {
            status.lost.extend(&lost);
            !lost.is_empty()
        });
        lost.len()
    }
}
