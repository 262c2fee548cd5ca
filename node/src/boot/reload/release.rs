//! Ends a process's part as the node: pauses its calls, takes its snapshot, and stops everything that its successor takes over.

use super::request::Handover;
use super::retirement::Retiring;
use super::{Lineage, release_number};
use crate::boot::listeners::{CLIENT, CLIENT_TLS};
use crate::boot::parts::{Parts, Servers};
use crate::boot::stops::Stops;
use crate::boot::{drain, key_uses};
use pontoon_net::channel::{Channel, Outbox};
use pontoon_net::{clock, traces};
use pontoon_proto::reload::{self as pb, id_bytes};
use pontoon_proxy::Retirement;
use std::io;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The longest wait for speculative calls and cancelled opens.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest wait for admin calls in flight. Clients wait meanwhile.
const ADMIN_TIMEOUT: Duration = Duration::from_millis(300);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The caller then drops the runtime, which ends the remaining tasks. `first_boot` is the boot epoch at this process's start.
pub(in crate::boot) async fn release(
    parts: Parts,
    servers: Servers,
    handover: Handover,
    (lineage, stops): (Lineage, Stops),
    first_boot: u64,
    stop: &CancellationToken,
) -> io::Result<Retiring> {
    tracing::info!(
        pid = handover.successor.pid(),
        build = handover.successor.checked.build,
        "reload: handing over to a new process"
    );
    let (channel, far_end) = Channel::pair()?;
    let retirement = Retirement::begin(servers.active.clone());
    servers.operators.cancel();
    let began = clock::now();
    while !retirement.is_settled() && began.elapsed() < SETTLE_TIMEOUT
        || !servers.admin.is_finished() && began.elapsed() < ADMIN_TIMEOUT
    {
        sleep(POLL_INTERVAL).await;
    }
    key_uses::flush(&parts.cluster, &parts.counters.key_uses).await;
    parts.retired.freeze().await;

    let reports = Outbox::default();
    parts.port.retire(reports.clone());
    let mut snapshot = pb::Snapshot {
        workers: drain::sidecars_only_here(&parts.cluster, &parts.port)
            .into_iter()
            .map(|id| id_bytes(id.to_bytes()))
            .collect(),
        ..pb::Snapshot::default()
    };
    let mut channels = parts.retired.snapshot(handover.deadline, &mut snapshot)?;
    channels.push(far_end);
    let process = pb::Process {
        pid: std::process::id(),
        release: release_number(),
        build: crate::version::text().to_owned(),
        is_parent: lineage.parent.is_first_process(),
        first_boot,
        last_boot: parts.cluster.at().boot,
        left_ms: handover.deadline.as_millis() as u64,
        ..pb::Process::default()
    };
    retirement.snapshot(process, &reports, &mut snapshot);
    let taken_at = clock::now();
    snapshot.leases = parts.balancer.retire();
    parts.retired.clear();

    // First, so that the ends of the control streams are not committed.
    parts.cluster.stop().await;
    super::records::add(&parts, &mut snapshot);
    stop.cancel();
    // An old address would get the connections of a wider new one. Only clients can't just dial again.
    let unused = &handover.successor.checked.unused;
    parts.sockets.retain(|name| {
        [CLIENT, CLIENT_TLS].contains(&name) || !unused.iter().any(|unused| unused == name)
    });
    parts.activity.traffic.daily.retire().await;
    parts.activity.budgets.retire().await;
    traces::stop().await;
    Ok(Retiring {
        parts,
        active: servers.active,
        retirement,
        handover,
        lineage,
        stops,
        snapshot,
        taken_at,
        channels,
        channel: channel.socket()?,
        reports,
    })
}
