//! Drains the sidecar after SIGTERM (K-ATT-3), and lets a worker that has closed its port finish its calls (K-HLT-1).
//!
//! A draining sidecar accepts no new work, and exits when the rest has finished. If its worker is the version's only
//! ready one, that would reject all calls for as long as one stream lasts. So such a worker keeps serving while calls
//! are in flight, and drains as soon as it is idle.

use crate::incarnation::WorkerIncarnation;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::{clock, random};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, sleep_until};

/// How long a draining sidecar must have no session before it exits, so that a session that was bound just before the
/// nodes learned of the drain still gets its tunnel.
const IDLE_BEFORE_EXIT: Duration = Duration::from_secs(2);

const CHECK_EVERY: Duration = Duration::from_millis(100);

/// In this last part of `--drain-timeout` even the only worker accepts no new work. Calls can wait that long for its
/// successor.
const LAST_PHASE: Duration = Duration::from_secs(20);

/// The range of the random time for which a draining worker must be the only one before it serves again. Of two that drain
/// together, one is then likely to see the other return first.
const UNDRAIN_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));

/// Waits for the drain to begin and then to end: no sessions are left, or the timeout has passed. If a successor could take over,
/// only sessions with a client connection count.
pub(crate) async fn run(incarnation: &Arc<WorkerIncarnation>, drain: &mut Draining) {
    drain.reached(Stage::Draining).await;
    let deadline = incarnation.drain_deadline();
    let keeps_sessions = expects_successor(incarnation);
    incarnation
        .drains
        .send_modify(|drains| drains.sidecar = true);
    let mut quiet = clock::now();
    let mut undrain_at = None;
    let mut was_draining = None;
    loop {
        let now = clock::now();
        let mut is_needed = now + LAST_PHASE < deadline
            && !incarnation.saves.is_enabled()
            && is_needed(incarnation, keeps_sessions);
        if was_draining == Some(true) {
            let delay = || {
                UNDRAIN_DELAY.0
                    + UNDRAIN_DELAY
                        .1
                        .saturating_sub(UNDRAIN_DELAY.0)
                        .mul_f64(random::fraction())
            };
            undrain_at = is_needed.then(|| undrain_at.unwrap_or_else(|| now + delay()));
            is_needed = undrain_at.take_if(|at| *at <= now).is_some();
        }
        if was_draining.replace(!is_needed) != Some(!is_needed) {
            set_draining(incarnation, !is_needed, keeps_sessions);
        }
        if incarnation.saves.is_enabled() {
            // Their users move to other workers, with their state.
            incarnation.saves.is_stopping.cancel();
            let ids = Vec::from_iter(incarnation.lock().held.keys().copied());
            ids.into_iter()
                .for_each(|id| drop(incarnation.end(id, "worker_lost")));
        }
        let connected = incarnation.contact().connected_sessions;
        if is_needed || connected.map_or_else(|| incarnation.sessions() > 0, |count| count > 0) {
            quiet = now;
        }
        if now - quiet >= IDLE_BEFORE_EXIT {
            return;
        }
        if now >= deadline {
            let sessions = incarnation.sessions();
            tracing::warn!(
                sessions,
                "the drain timeout has expired: aborting the remaining sessions"
            );
            return;
        }
        tokio::select! {
            () = drain.reached(Stage::Stopped) => break set_draining(incarnation, true, keeps_sessions),
            () = sleep(CHECK_EVERY) => {}
        }
    }
}

/// Whether the sessions are left to the next sidecar.
fn expects_successor(incarnation: &WorkerIncarnation) -> bool {
    incarnation.contact().restartable
        && crate::survival::obstacle(&incarnation.settings, &incarnation.worker.identity).is_none()
}

/// Forwards the open tunnels of a worker that is reported as dead. Nodes close those without a call.
pub(crate) async fn finish_calls(incarnation: Arc<WorkerIncarnation>, mut drain: Draining) {
    tokio::select! {
        biased;
        () = incarnation.tunnels_closed() => {}
        () = drain.reached(Stage::Stopped) => {}
        () = sleep_until(incarnation.drain_deadline()) => {
            tracing::warn!(worker = %incarnation.id, "the drain timeout has expired: aborting the calls of the stopped worker");
        }
    }
    incarnation.end_all().await;
}

/// Whether the worker is its version's only one, has work in flight, and can take more without losing it at the exit.
fn is_needed(incarnation: &WorkerIncarnation, keeps_sessions: bool) -> bool {
    if incarnation.settings.on_drain.is_some() || incarnation.drains.borrow().operator {
        return false;
    }
    let (only, is_stateless) = {
        let contact = incarnation.contact();
        (contact.only_worker, contact.is_stateless)
    };
    match only {
        Some(_) if is_stateless => incarnation.callers.lock().credits.active() > 0,
        Some(only) => keeps_sessions && only.has_clients,
        None => false,
    }
}

fn set_draining(incarnation: &WorkerIncarnation, is_draining: bool, keeps_sessions: bool) {
    if is_draining {
        tracing::info!(
            sessions = incarnation.sessions(),
            "draining: no new sessions; a second signal ends the remaining ones"
        );
    } else {
        tracing::info!(
            "stopping: no other worker is ready, so this one serves until no call is in flight; a second signal ends it now"
        );
    }
    incarnation.status.send_modify(|status| {
        (status.draining, status.keeps_sessions) = (is_draining, keeps_sessions)
    });
}
