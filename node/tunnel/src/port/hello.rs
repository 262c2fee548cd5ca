//! Validates a sidecar's hello, the first message of its control stream. Builds the command that attaches its worker in the
//! directory, and turns the reply into an acceptance or a rejection.

use super::directories::{Directories, Grant, NoResponse, is_bound};
use super::links::Minimum;
use super::sidecars::StreamId;
use crate::timeouts;
use crate::tunnel::WorkerRef;
use pontoon_health::Supervision;
use pontoon_health::floor;
use pontoon_health::floor::{MIN_SIDECAR, UPGRADE_SIDECAR};
use pontoon_proto::connect::ROUND_TRIP_MAX;
use pontoon_proto::connect::{SPARES_MAX, printable};
use pontoon_proto::id::{RegionId, RequestId, VersionId, WorkerId};
use pontoon_proto::sentences::{MALFORMED_SESSION, NO_REGION};
use pontoon_proto::worker::refused::{Detail, Reason};
use pontoon_proto::worker::{Hello, Succession};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{AttachRefusal, ProcessId, Recycling, Reply, SidecarHost};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of slots of a worker (K-SLOT-1).
const SLOTS_MAX: u32 = 16_384;

/// The longest worker name that the directory keeps, in bytes.
const NAME_MAX: usize = 128;

/// The reason why a sidecar is rejected.
#[derive(Clone, Debug)]
pub(super) struct Rejection {
    pub(super) reason: Reason,
    pub(super) detail: Detail,
    /// The message for its operator.
    pub(super) text: String,
    /// It must wait until another sidecar of its worker has exited.
    pub(super) is_standby: bool,
}

impl Rejection {
    pub(super) fn new(reason: Reason, text: String) -> Self {
        Self {
            reason,
            detail: Detail::Unspecified,
            text,
            is_standby: false,
        }
    }
}

/// A valid hello.
#[derive(Clone)]
pub(super) struct AcceptedHello {
    pub(super) worker: WorkerId,
    pub(super) region: RegionId,
    pub(super) name: String,
    pub(super) host: SidecarHost,
    /// The address of the worker's server on that host.
    pub(super) server: Option<String>,
    /// The smaller of the version's slots and `slots_max`.
    pub(super) slots: u32,
    /// The sidecar's own limit.
    pub(super) slots_max: u32,
    pub(super) spare_after_ms: Option<u64>,
    pub(super) idle_links: Minimum,
    pub(super) grant: Grant,
    pub(super) recycling: Recycling,
    pub(super) supervision: Supervision,
    /// Identifies the sidecar's process, if that restores and saves sessions.
    pub(super) saver: Option<u64>,
    /// An operator has drained its predecessor with `--recycle`.
    pub(super) is_drained: bool,
    /// Whether the worker passed its health check.
    pub(super) serving: bool,
    /// Its sidecar reports that it serves only after the first attempt to read its models.
    pub(super) awaits_models: bool,
    /// The sessions that it holds, each with the generation and the index of its binding.
    pub(super) held: BTreeMap<RequestId, (u64, u64)>,
    /// The newest generation and binding index that it knows.
    pub(super) fence: (u64, u64),
    pub(super) stream: StreamId,
    /// The sidecar's streams that this one does not replace.
    pub(super) live_streams: Vec<u64>,
    /// A first estimate of the round trip.
    pub(super) handshake: Duration,
    /// The worker's process, if another sidecar may take it over.
    pub(super) process: Option<ProcessId>,
    pub(super) succession: Succession,
}

impl AcceptedHello {
    pub(super) fn worker_ref(&self) -> WorkerRef {
        WorkerRef {
            worker: self.worker,
            region: self.region,
        }
    }

    /// Applies the version's current number of slots.
    pub(super) fn refresh_slots(&mut self, directories: &dyn Directories) {
        if let Some(slots) = directories.slots(self.grant.version) {
            self.slots = slots.clamp(1, self.slots_max);
        }
    }
}

/// Translates the directory's reply to an attach.
pub(super) fn attach_result(
    reply: Result<Reply, NoResponse>,
    version: VersionId,
) -> Result<(), Rejection> {
    match reply {
        Ok(Reply::Attached | Reply::Done) => Ok(()),
        Ok(Reply::AttachRefused(AttachRefusal::Lost)) => Err(lost(version)),
        Ok(Reply::AttachRefused(AttachRefusal::Replaced)) => Err(replaced()),
        Ok(Reply::AttachRefused(AttachRefusal::Changed)) => Err(changed()),
        Ok(Reply::AttachRefused(AttachRefusal::Key)) => Err(invalid_key()),
        Ok(Reply::AttachRefused(AttachRefusal::Twin)) => Err(standby()),
        Ok(other) => {
            tracing::debug!(?other, "the directory did not accept a worker's attach");
            Err(unavailable("the node is still starting"))
        }
        Err(NoResponse) => Err(unavailable("the worker's home group did not respond")),
    }
}

/// A region's directory by a linearizable read.
pub(super) async fn read_directory(
    directories: &dyn Directories,
    region: RegionId,
) -> Result<Arc<Directory>, Rejection> {
    let directory = directories.read(region, timeouts::SIDECAR_GROUP).await;
    directory.map_err(|_| unavailable("the worker's home group did not respond"))
}

pub(super) fn lost(version: VersionId) -> Rejection {
    let text = format!(
        "this worker id was declared lost, and its sessions have ended. If it was unreachable for longer than its version's \
         --grace, raise that: `pontoon version set {version} --grace DURATION`"
    );
    Rejection::new(Reason::WorkerId, text)
}

pub(super) fn region_removed() -> Rejection {
    let text = "this worker's region was removed from the cluster, and its sessions have ended: restart the sidecar with another --region";
    Rejection::new(Reason::WorkerId, text.to_owned())
}

pub(super) fn replaced() -> Rejection {
    let text = "another sidecar has taken over this worker: run only one for each worker";
    Rejection::new(Reason::Replaced, text.to_owned())
}

pub(super) fn invalid_key() -> Rejection {
    let text = "the worker key is unknown, revoked, expired or not a worker key";
    Rejection::new(Reason::Key, text.to_owned())
}

pub(super) fn changed() -> Rejection {
    let text = "this worker id is registered with a different slot count or version";
    Rejection::new(Reason::WorkerId, text.to_owned())
}

pub(super) fn standby() -> Rejection {
    let text =
        "another sidecar serves this worker process; this one takes over when that one exits";
    Rejection {
        is_standby: true,
        ..unavailable(text)
    }
}

pub(super) fn malformed(text: &str) -> Rejection {
    Rejection::new(Reason::Malformed, text.to_owned())
}

pub(super) fn unavailable(text: &str) -> Rejection {
    Rejection::new(Reason::Unavailable, text.to_owned())
}

/// Rejects a sidecar whose catalog incarnation the local replica lacks. A final rejection ends its sessions, so only a node with the
/// quorums to serve it may send one. Any other may be left over from before a restore (H-42).
async fn other_incarnation(
    directories: &dyn Directories,
    node: &str,
    region: RegionId,
    theirs: &[u8],
) -> Rejection {
    let home = directories.read(region, timeouts::SIDECAR_GROUP);
    match tokio::join!(directories.read_incarnation(), home) {
        (Ok(Some(own)), Ok(_)) if own != theirs => Rejection::new(
            Reason::WorkerId,
            format!(
                "node {node} belongs to another incarnation of the cluster than this worker id; one of them is from before a restore"
            ),
        ),
        (Ok(_), Ok(_)) => unavailable("this node does not know the cluster's incarnation yet"),
        _ => unavailable(&format!(
            "node {node} has no quorum, and does not know this worker's incarnation of the cluster: stop it if it is from before a restore"
        )),
    }
}

/// A sidecar's text, as operators see it.
pub(super) fn shown(text: &str) -> String {
    pontoon_proto::connect::printable_name(text, NAME_MAX)
}

/// The sessions that the sidecar holds and the directory does not bind to it, by a linearizable read. Rejects a lost
/// worker id.
pub(super) async fn stale_sessions(
    directories: &dyn Directories,
    hello: &AcceptedHello,
) -> Result<BTreeSet<RequestId>, Rejection> {
    if hello.held.is_empty() {
        return Ok(BTreeSet::new());
    }
    let generation = directories.generation(hello.region);
    let directory = read_directory(directories, hello.region).await?;
    if directory.worker_lost(hello.worker) {
        return Err(lost(hello.grant.version));
    }
    let stale = |(id, (bound_by, index)): (&RequestId, &(u64, u64))| {
        // This generation knows nothing of a later one's bindings (H-23).
        let knows = *bound_by <= generation;
        (knows && !is_bound(&directory, *id, hello.worker, *index)).then_some(*id)
    };
    let stale = BTreeSet::from_iter(hello.held.iter().filter_map(stale));
    if directory.is_dormant(hello.worker) && !stale.is_empty() {
        let worker = hello.worker;
        let ended = stale.len();
        tracing::warn!(%worker, ended, "a worker has returned after its grace period, and sessions have ended meanwhile; raise --grace to make their calls wait instead");
    }
    Ok(stale)
}

/// Checks a hello against the catalog and the grant of its worker key. `node` is this node's name.
pub(super) async fn accept_hello(
    directories: &dyn Directories,
    node: &str,
    hello: Hello,
    grant: Grant,
) -> Result<AcceptedHello, Rejection> {
    if !floor::is_served(&hello.build) {
        return Err(malformed(&format!(
            "this sidecar is version {}, and nodes of {} need {MIN_SIDECAR} or later: {UPGRADE_SIDECAR}",
            shown(&hello.build),
            env!("CARGO_PKG_VERSION")
        )));
    }
    let worker = WorkerId::from_slice(&hello.worker_id)
        .ok_or_else(|| malformed("worker_id must have 16 bytes"))?;
    // A sidecar that names no version runs the one that its key is for.
    let version = if hello.version_id.is_empty() {
        grant.version
    } else {
        VersionId::from_slice(&hello.version_id)
            .ok_or_else(|| malformed("version_id must have 16 bytes"))?
    };
    if version != grant.version {
        return Err(Rejection::new(
            Reason::Key,
            format!("the worker key is not for version {version}"),
        ));
    }
    if grant.stateless && !hello.stateless {
        return Err(malformed(&format!(
            "version {version} is stateless: its sidecars must run without --recycle"
        )));
    }
    if grant.is_saved != (hello.saver != 0) {
        let rule = if grant.is_saved {
            "has --saved: its sidecars need --restore and --save, which 0.10.0 has added"
        } else {
            "has no --saved: its sidecars must run without --restore and --save"
        };
        return Err(malformed(&format!("version {version} {rule}")));
    }
    let region = match directories.region(&hello.region).await {
        Ok(Some(region)) => region,
        Ok(None) => {
            let name = printable(&hello.region);
            let text = format!(
                "{NO_REGION} {name:?}: set --region to one that `pontoon region list` shows"
            );
            return Err(Rejection {
                detail: Detail::RegionUnknown,
                ..malformed(&text)
            });
        }
        Err(NoResponse) => return Err(unavailable("the catalog did not respond")),
    };

    let incarnation = directories.incarnation();
    let known = |replica: Arc<Directory>| replica.may_reattach(worker, grant.key);
    if !grant.key_valid
        && (directories.is_cut_off(grant.key) || !directories.replica(region).is_some_and(known))
    {
        let Rejection { reason, text, .. } = invalid_key();
        let detail = if grant.key_expired {
            ": the key has expired"
        } else {
            ""
        };
        return Err(Rejection::new(reason, text + detail));
    }
    if !hello.incarnation.is_empty() && incarnation.is_none_or(|own| own != hello.incarnation[..]) {
        return Err(other_incarnation(directories, node, region, &hello.incarnation).await);
    }
    // This must be the last validation: see `Detail::CheckPassed`.
    let mut held = BTreeMap::new();
    for session in &hello.held {
        let id = RequestId::from_slice(&session.request_id).ok_or_else(|| Rejection {
            detail: Detail::CheckPassed,
            ..malformed(MALFORMED_SESSION)
        })?;
        held.insert(id, (session.generation, session.binding_index));
    }
    let slots_max = match hello.slots {
        0 => SLOTS_MAX,
        slots => slots.min(SLOTS_MAX),
    };
    let awaits_models = hello.awaits_models && directories.models(grant.version).is_some();
    Ok(AcceptedHello {
        worker,
        region,
        name: shown(&hello.name),
        host: SidecarHost {
            name: shown(&hello.host),
            address: String::new(),
            build: shown(&hello.build),
        },
        server: (!hello.server.is_empty()).then(|| shown(&hello.server)),
        slots: grant.slots.clamp(1, slots_max),
        slots_max,
        spare_after_ms: hello.spare_after_ms,
        idle_links: if hello.idle_links_by_slots {
            Minimum::BySlots
        } else {
            Minimum::Fixed(hello.idle_links.min(SPARES_MAX))
        },
        grant,
        recycling: if hello.recycles {
            Recycling::On
        } else {
            Recycling::Off
        },
        saver: (hello.saver != 0).then_some(hello.saver),
        is_drained: hello.is_drained,
        supervision: Supervision {
            runs_command: hello.runs_command,
            has_canary: hello.has_canary,
        },
        serving: !hello.not_serving && !awaits_models,
        awaits_models,
        fence: (hello.fence_generation, hello.fence_index),
        held,
        stream: StreamId {
            instance: hello.instance,
            number: hello.stream,
        },
        handshake: Duration::from_micros(hello.handshake_us).min(ROUND_TRIP_MAX),
        process: hello.process[..].try_into().ok().map(ProcessId),
        succession: hello.succession(),
        live_streams: hello.live_streams,
    })
}
