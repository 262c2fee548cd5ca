//! Keeps a sidecar with `--recycle` attached while it saves, so that the names of its sessions keep waiting (K-SAV-3).
//!
//! No worker runs then, and the last one's id is dead. So the sidecar attaches under another id, as a worker that takes no sessions.

use crate::control::attach::{Attachment, DetachReason};
use crate::control::selector::NodeSelector;
use crate::control::status::WorkerStatus;
use crate::incarnation::{Origin, WorkerIncarnation};
use crate::saves::Saves;
use crate::worker::detected::Detected;
use crate::{Counters, timeouts};
use futures::FutureExt as _;
use pontoon_net::clock;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// How long the next run waits until a node has the results. Otherwise the next worker's control streams report them.
const REPORT_WITHIN: Duration = Duration::from_secs(5);

/// The pause before the sidecar attaches again after a rejection.
const REJECTION_PAUSE: Duration = Duration::from_secs(1);

/// Runs `stop`, which ends the processes of the last run, and then waits for the saves. `is_drained` follows an operator's
/// drain of the machine.
pub(crate) async fn stop_and_save(
    saves: &Arc<Saves>,
    counters: &Arc<Counters>,
    is_drained: &mut bool,
    selector: impl Fn() -> NodeSelector,
    stop: impl Future<Output = ()>,
) {
    let mut work = pin!(async {
        stop.await;
        saves.release(|_| true);
        saves.finished().await;
        let reported = clock::within(REPORT_WITHIN, saves.reported());
        saves.out_of_time.run_until_cancelled(reported).await;
    });
    loop {
        let incarnation = Arc::new(WorkerIncarnation::new(
            Arc::clone(&saves.settings),
            Arc::clone(counters),
            Arc::clone(saves),
            WorkerStatus::default(),
            Detected::new(&saves.settings.worker),
            None,
            Origin::BetweenRuns,
        ));
        incarnation
            .drains
            .send_modify(|drains| drains.operator = *is_drained);
        // A rejection must not end the saves, so it counts as one after an earlier attachment.
        let attachment = Attachment::new(selector(), watch::Sender::new(0), true);
        let mut attach = pin!(attachment.run(&incarnation).fuse());
        let _ends_its_links = incarnation.ended.clone().drop_guard();
        tokio::select! {
            () = &mut work => {
                incarnation.status.send_modify(|status| status.is_leaving = true);
                incarnation.report_death("the sidecar has finished its saves");
                clock::within(timeouts::REPORT_DEATH, attach).await;
                *is_drained = incarnation.drains.borrow().operator;
                return;
            }
            reason = &mut attach => if let DetachReason::Spent(cause) | DetachReason::Rejected(_, cause) = reason {
                tracing::info!(cause, "attaching again while sessions are being saved");
            },
        }
        tokio::select! {
            () = &mut work => return,
            () = sleep(REJECTION_PAUSE) => {}
        }
    }
}
