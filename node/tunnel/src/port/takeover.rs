//! Hands a worker to a restarted sidecar (H-21).
//!
//! A new sidecar says hello with a random worker id and the identity of its worker's process. If the directory has that process
//! under an unreachable or dormant worker id, the sidecar is redirected to that id. Its second hello takes over, and the welcome has the
//! bindings that its predecessor had in memory.
//!
//! While that predecessor is reachable, a sidecar with its name stands by: it is rejected, and retries. Otherwise two users could
//! get one slot of the process.
//!
//! A stateless worker has no bindings. If the directory does not respond, it attaches under its own id instead (C-ANY-13).

use super::directories::{Directories, NoResponse};
use super::hello::{AcceptedHello, Rejection, read_directory, standby, unavailable};
use crate::timeouts;
use pontoon_net::clock;
use pontoon_proto::id::WorkerId;
use pontoon_proto::worker::refused::Reason;
use pontoon_proto::worker::{HeldSession, Inherited, Succession};
use pontoon_raft::directory::command::DrainReason;
use pontoon_raft::directory::worker::Worker;
use std::time::Duration;
use tokio::time::sleep;

/// How long a hello waits for another sidecar of the same process to become unreachable: the timeout of a control stream or
/// of a node, and a commit. After that the sidecar stands by, or serves the process as a separate worker.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(6);

/// How often the replica is checked meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const DRAINED: &str = "an operator has drained this worker, and its home group did not respond";

/// The worker id that a sidecar should take over instead of attaching under its own.
pub(super) async fn predecessor(
    directories: &dyn Directories,
    hello: &AcceptedHello,
) -> Result<Option<WorkerId>, Rejection> {
    let (Some(process), Succession::Seeking) = (hello.process, hello.succession) else {
        return Ok(None);
    };
    let deadline = clock::now() + PREDECESSOR_WAIT;
    let mut directory = if hello.grant.stateless {
        match directories
            .read(hello.region, timeouts::STATELESS_TAKEOVER)
            .await
        {
            Ok(directory) => directory,
            Err(NoResponse) if is_drained(directories, hello) => return Err(unavailable(DRAINED)),
            Err(NoResponse) => return Ok(None),
        }
    } else {
        read_directory(directories, hello.region).await?
    };
    let mut candidates: Vec<WorkerId> = directory
        .workers_of_process(process, hello.grant.version)
        .collect();
    loop {
        candidates.retain(|id| directory.worker_or_dormant(*id).is_some());
        // Another hello of this sidecar may have been accepted meanwhile.
        if candidates.is_empty() || directory.worker(hello.worker).is_some() {
            return Ok(None);
        }
        let unreachable = candidates
            .iter()
            .copied()
            .filter(|id| directory.is_unreachable(*id) || directory.is_dormant(*id));
        let found = unreachable.max_by_key(|id| directory.sessions_of(*id).count());
        if found.is_some() || clock::now() >= deadline {
            return Ok(found);
        }
        sleep(POLL_INTERVAL).await;
        directory = directories.replica(hello.region).unwrap_or(directory);
    }
}

/// The rejection of a stateless worker's takeover that the directory has not confirmed. Its sidecar returns with a new id.
pub(super) fn unconfirmed(directories: &dyn Directories, hello: &AcceptedHello) -> Rejection {
    if is_drained(directories, hello) {
        return unavailable(DRAINED);
    }
    Rejection::new(
        Reason::WorkerId,
        "the worker's home group did not confirm the takeover".to_owned(),
    )
}

/// Whether an operator has drained the worker's process. A new id would end that drain.
fn is_drained(directories: &dyn Directories, hello: &AcceptedHello) -> bool {
    let (Some(process), Some(replica)) = (hello.process, directories.replica(hello.region)) else {
        return false;
    };
    let is_drained = |worker: &Worker| worker.draining.contains(&DrainReason::Operator);
    let mut workers = replica.workers_of_process(process, hello.grant.version);
    workers.any(|id| replica.worker(id).is_some_and(is_drained))
}

/// Rejects a sidecar that must stand by. The directory also decides between two that start together.
pub(super) fn reject_duplicate_sidecar(
    directories: &dyn Directories,
    hello: &AcceptedHello,
) -> Result<(), Rejection> {
    let twin = || {
        let process = hello.process.filter(|_| !hello.grant.stateless)?;
        let replica = directories
            .replica(hello.region)
            .filter(|replica| replica.worker(hello.worker).is_none())?;
        replica
            .twin(process, hello.grant.version, &hello.name)
            .filter(|_| hello.held.is_empty())
    };
    twin().map_or(Ok(()), |_| Err(standby()))
}

/// The bindings for the welcome of a sidecar whose takeover has been committed; `None` for other sidecars.
pub(super) async fn inherited(
    directories: &dyn Directories,
    hello: &AcceptedHello,
) -> Result<Option<Inherited>, Rejection> {
    if hello.succession != Succession::TakingOver {
        return Ok(None);
    }
    let generation = directories.generation(hello.region);
    let directory = read_directory(directories, hello.region).await?;
    let sessions = directory.sessions_of(hello.worker).filter_map(|session| {
        let binding = session.binding()?;
        Some(HeldSession {
            request_id: session.id.to_bytes().to_vec().into(),
            generation,
            binding_index: binding.index,
            slot: binding.slot,
        })
    });
    Ok(Some(Inherited {
        sessions: sessions.collect(),
        last_binding_index: directory.last_binding_index(),
    }))
}
