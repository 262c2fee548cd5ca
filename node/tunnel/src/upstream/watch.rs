//! Watches the directories: closes the tunnels of ended sessions and evicted workers, and notifies their sidecars. Also runs
//! the periodic sweeps of parked tunnels, idle links and worker keys.
//!
//! Effects, the events of committed commands, are only hints. After a lag, after a snapshot and every [`RECONCILE_INTERVAL`],
//! this node's state is compared with the replica.

use super::Upstream;
use crate::port::binding;
use crate::port::sidecars::end_session;
use crate::timeouts;
use crate::tunnel::Target;
use crate::tunnel::close::CloseReason;
use pontoon_net::tasks;
use pontoon_proto::id::RegionId;
use pontoon_proto::worker::{Refused, node_message, refused};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Binding, Effect, EndReason};
use pontoon_raft::wakes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinHandle;

const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);

/// How often new regions are picked up and the pool is swept.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// How often the keys of workers are checked.
const KEY_INTERVAL: Duration = Duration::from_secs(2);

/// Watches every region until the node stops.
pub(super) async fn run(upstream: Arc<Upstream>) {
    let Upstream { port, pool, .. } = &*upstream;
    let mut watched: BTreeMap<RegionId, JoinHandle<()>> = BTreeMap::new();
    let mut sweep = wakes::ticks(SWEEP_INTERVAL);
    loop {
        tokio::select! {
            () = port.stop.cancelled() => break,
            _ = sweep.tick() => {}
        }
        pool.sweep(super::pool::PARKED_FOR);
        upstream.dials.sweep();
        port.dial_queue.sweep();
        // Its reads and writes would use up the cooperative budget of this task, and the last links would starve.
        tokio::task::coop::unconstrained(async { port.sweep_links() }).await;
        port.tickets.resumes.leave_avoided_relays(&*port.nodes);
        watched.retain(|_, task| !task.is_finished());
        for region in port.directories.regions() {
            watched.entry(region).or_insert_with(|| {
                let watch = watch_region(Arc::clone(&upstream), region);
                tasks::spawn(tasks::Kind::Worker, "region-watch", watch)
            });
        }
    }
    if port.is_retired() {
        pool.sweep(Duration::ZERO);
        port.close_all_links();
    } else {
        pool.end_all(None, CloseReason::NodeStopping);
    }
}

async fn watch_region(upstream: Arc<Upstream>, region: RegionId) {
    let port = &upstream.port;
    let (Some(mut effects), Some(mut restored)) = (
        port.directories.effects(region),
        port.directories.restored(region),
    ) else {
        return;
    };
    let mut reconcile = wakes::ticks(RECONCILE_INTERVAL);
    let mut keys = wakes::ticks(KEY_INTERVAL);
    loop {
        tokio::select! {
            () = port.stop.cancelled() => return,
            effect = effects.recv() => match effect {
                Ok(effect) => {
                    apply(&upstream, region, effect);
                    continue;
                }
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            },
            // A snapshot or a replay has no effects (H-17).
            changed = restored.changed() => if changed.is_err() {
                return;
            },
            _ = reconcile.tick() => {}
            _ = keys.tick() => {
                port.drain_invalid_keys(region);
                for worker in port.cut_off_workers(region) {
                    upstream.end_worker(worker, CloseReason::KeyRevoked);
                    port.close_links(worker);
                }
                continue;
            }
        }
        close_ended(&upstream, region).await;
        port.detach_orphans(region);
        port.check_deserted(region);
    }
}

fn apply(upstream: &Upstream, region: RegionId, effect: Effect) {
    let port = &upstream.port;
    match effect {
        Effect::BootOver { .. } => port.check_deserted(region),
        // A control stream that stays open ends at its next check.
        Effect::WorkerEvicted { worker } => {
            let reason = CloseReason::SessionEnded(Some(EndReason::Operator));
            upstream.end_worker(worker, reason);
            let refused = Refused {
                reason: refused::Reason::WorkerId.into(),
                text: "an operator evicted this worker".to_owned(),
                ..Refused::default()
            };
            port.sidecars
                .send(worker, node_message::Message::Refused(refused));
        }
        Effect::Ended {
            id,
            reason,
            binding,
            ..
        } => {
            upstream.end(id, Some(reason));
            if let Some(Binding { worker, index, .. }) = binding
                && port.sidecars.is_attached(worker)
            {
                let generation = port.directories.generation(region);
                port.sidecars
                    .send(worker, end_session(id, index, Some(reason), generation));
            }
        }
        _ => {}
    }
}

/// Closes the tunnels of sessions that have ended. The replica may lag, so a linearizable read decides.
async fn close_ended(upstream: &Upstream, region: RegionId) {
    let directories = &upstream.port.directories;
    let Some(replica) = directories.replica(region) else {
        return;
    };
    let is_unbound = |directory: &Directory, target: &Target| {
        binding(directory, target.id) != Some(target.binding)
    };
    let mut suspects = upstream.pool.targets();
    suspects.retain(|target| target.region == region && is_unbound(&replica, target));
    // The loss of the directory never aborts a live stream.
    if !suspects.is_empty()
        && let Ok(directory) = directories.read(region, timeouts::SIDECAR_GROUP).await
    {
        for target in suspects.iter().filter(|one| is_unbound(&directory, one)) {
            upstream.end(target.id, directory.ended(target.id));
        }
    }
}
