//! Conformance test for C-LSN-2: the memory of nodes and sidecars stays flat while they forward large bodies.

use super::caller::h2;
use super::target::{CheckResult, HttpVersion, Target, full_size, run};
use crate::support::cluster::Cluster;
use crate::support::process::{descendants, send};
use crate::{ensure, same};
use bytes::Bytes;
use rustix::process::Signal;
use std::path::Path;
use std::time::Duration;

/// The limit on a process's growth while it forwards a body. Covers 1 MiB windows, socket buffers and allocator caches, with a
/// margin.
const GROWS_MAX: u64 = 64 << 20;

/// A process's resident memory, in bytes (proc(5)).
fn resident(pid: u32) -> u64 {
    let path = format!("/proc/{pid}/status");
    let text = std::fs::read_to_string(Path::new(&path)).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let number = line.and_then(|line| line.split_whitespace().next());
    number
        .and_then(|number| number.parse::<u64>().ok())
        .unwrap_or(0)
        * 1024
}

/// The pids of the processes on the data path: the nodes, and the sidecar of the suite's worker.
fn carriers(cluster: &Cluster) -> Vec<u32> {
    let ready = cluster.ready();
    let nodes = ready.nodes.iter().map(|node| node.pid);
    let own = descendants(std::process::id());
    let sidecars = own.into_iter().map(|life| life.pid).filter(|pid| {
        let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let here = ready
            .nodes
            .iter()
            .any(|node| command.contains(&node.worker));
        here && command.contains("sidecar") && command.contains("conformance")
    });
    nodes.chain(sidecars).collect()
}

async fn streamed(target: &Target, mib: u64, framed: bool, pids: &[u32]) -> CheckResult {
    let before: Vec<u64> = pids.iter().map(|pid| resident(*pid)).collect();
    let conn = h2::Conn::open(&target.address).await?;
    let call = target.ask("POST", "/endless").with("x-echo-digest", "1");
    let mut open = conn
        .begin(&if framed { call.grpc() } else { call }, false)
        .await?;
    if framed {
        // One gRPC message of this length.
        let mut prefix = vec![0];
        prefix.extend_from_slice(&((mib << 20) as u32).to_be_bytes());
        h2::send(&mut open.out, prefix).await.map_err(h2::said)?;
    }
    let piece = Bytes::from(vec![b'm'; 1 << 20]);
    let mut most = before.clone();
    for sent in 0..mib {
        h2::send(&mut open.out, piece.clone())
            .await
            .map_err(h2::said)?;
        if sent % 16 == 0 {
            for (most, pid) in most.iter_mut().zip(pids) {
                *most = (*most).max(resident(*pid));
            }
        }
    }
    open.out.send_data(Bytes::new(), true).map_err(h2::said)?;
    let seen = h2::receive(open.answer).await?.report()?;
    same!(
        seen.0["length"],
        (mib << 20) + if framed { 5 } else { 0 },
        "what arrived"
    );
    for ((pid, before), most) in pids.iter().zip(&before).zip(&most) {
        let grown = most.saturating_sub(*before);
        ensure!(
            grown < GROWS_MAX,
            "process {pid} grew by {} MiB",
            grown >> 20
        );
    }
    Ok(())
}

#[test]
fn c_lsn_2_memory_stays_flat_during_a_large_unary_call_and_a_long_stream() {
    let target = Target::undisturbed(HttpVersion::H2);
    let pids = target
        .world
        .own
        .as_ref()
        .map_or_else(Vec::new, |own| carriers(own.cluster));
    assert!(
        target.world.own.is_none() || pids.len() >= 4,
        "nodes and a sidecar: {pids:?}"
    );
    // Each is at least twice `GROWS_MAX`.
    let (unary, stream) = if full_size() { (256, 2048) } else { (128, 256) };
    let crossed = run(within_bound(async {
        streamed(&target, unary, true, &pids).await?;
        streamed(&target, stream, false, &pids).await
    }));
    if let Some(own) = &target.world.own {
        own.cluster.dev().signal(Signal::TERM);
        pids.iter().for_each(|pid| send(*pid, Signal::TERM));
    }
    if let Err(wrong) = crossed {
        panic!("C-LSN-2: {wrong}");
    }
}

/// Applies a timeout that allows for 2 GiB on a slow machine.
async fn within_bound(crossing: impl Future<Output = CheckResult>) -> CheckResult {
    let bound = Duration::from_secs(300);
    let crossed = tokio::time::timeout(bound, crossing).await;
    crossed.unwrap_or_else(|_| Err(format!("not across within {bound:?}")))
}
