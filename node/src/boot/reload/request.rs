//! Handles `pontoon node reload` up to the point of no return. Until then the node serves as usual, and a failure changes nothing.

use super::launch::Successor;
use super::{Lineage, are_consecutive};
use crate::boot::parts::Parts;
use crate::boot::retired::RETIRED_MAX;
use crate::boot::{facts, options};
use bytes::BytesMut;
use pontoon_admin::Socket;
use pontoon_net::socket::UnixStream;
use pontoon_net::tls::reload::reload_now;
use pontoon_net::{clock, duration, messages};
use pontoon_proto::reload::{self as pb, Reply, reply::Result as Outcome};
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The longest life of a retired process.
const RETIRED_FOR: Duration = Duration::from_secs(24 * 3_600);

/// How long the command may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an obstacle may take to pass. The reload of another node is over in that time, and so is the news of it.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time in which the other nodes learn of a reload by their pings, and the longest wait for leaderships and relays to move.
const ANNOUNCED_AFTER: Duration = Duration::from_millis(1_500);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A reload that has passed its checks.
pub(in crate::boot) struct Handover {
    pub(super) successor: Successor,
    /// The command's connection.
    pub(super) command: Option<OwnedFd>,
    /// The longest time for which a retired process may stay.
    pub(super) deadline: Duration,
}

/// Serves the commands, one at a time, until this process must hand over.
pub(in crate::boot) async fn serve(socket: &Socket, parts: &Parts, lineage: &Lineage) -> Handover {
    loop {
        let mut command = socket.accept_trusted().await;
        let request = timeout(
            REQUEST_TIMEOUT,
            messages::next::<pb::Request>(&mut command, &mut BytesMut::new(), 1 << 10),
        )
        .await;
        let Ok(Ok(Some(request))) = request else {
            continue;
        };
        let deadline = request
            .deadline_ms
            .map(|ms| Duration::from_millis(ms).min(RETIRED_FOR));
        match prepare(parts, lineage, deadline).await {
            Ok(successor) => {
                return Handover {
                    successor,
                    command: command.into_std().ok().map(OwnedFd::from),
                    deadline: deadline.unwrap_or(RETIRED_FOR),
                };
            }
            Err(reply) => respond(&mut command, &advise(reply)).await,
        }
    }
}

pub(super) async fn respond(command: &mut UnixStream, reply: &Reply) {
    match reply.result() {
        Outcome::Reloaded | Outcome::Unchanged => tracing::info!("reload: {}", reply.text),
        _ => tracing::warn!("reload: {}", reply.text),
    }
    let _or_interrupted = messages::send(command, reply).await;
}

/// Adds the state of the node to the cause of a failure before the handover.
fn advise(reply: Reply) -> Reply {
    let advice = match reply.result() {
        Outcome::Unchanged | Outcome::Reloaded => return reply,
        Outcome::NeedsRestart => {
            "The node serves as before. Restart it instead, for example with `systemctl restart pontoon`."
        }
        Outcome::Failed | Outcome::NotNow | Outcome::Invalid => "The node serves as before.",
    };
    Reply {
        text: format!("{}\n{advice}", reply.text),
        ..reply
    }
}

/// Returns a successor that has passed its check, once the cluster is ready for the handover. The error is the command's result.
async fn prepare(
    parts: &Parts,
    lineage: &Lineage,
    deadline: Option<Duration>,
) -> Result<Successor, Reply> {
    reread_certificates(parts).await?;
    let has_same_settings = options::load(&lineage.options, None)
        .is_ok_and(|loaded| loaded.settings == lineage.settings);
    if has_same_settings && !lineage.binary.is_replaced() {
        let mut text = format!(
            "Neither {} nor {} has changed, so the node has only reread its certificates.",
            lineage.binary.path.display(),
            lineage.options.config.display()
        );
        if let Some(deadline) = deadline.filter(|deadline| parts.retired.shorten(*deadline) > 0) {
            text += &format!(
                " Its retired processes end within {}.",
                duration::show(deadline.as_millis() as u64)
            );
        }
        return Err(Reply::new(Outcome::Unchanged, text));
    }
    if lineage.parent.is_first_process() {
        // Without this, the parent could not see the exit of a later process.
        pontoon_net::platform::adopt_orphans().map_err(|error| {
            let text = format!("this system doesn't support a reload, because a process can't adopt orphans: {error}");
            Reply::new(Outcome::NeedsRestart, text)
        })?;
    }
    let gives_up = clock::now() + OBSTACLE_TIMEOUT;
    while let Some(obstacle) = obstacle(parts) {
        if clock::now() >= gives_up || !parts.drain.is_in_service() {
            return Err(Reply::new(Outcome::NotNow, obstacle));
        }
        sleep(POLL_INTERVAL).await;
    }
    check_fallback(parts, lineage).await?;
    let successor = Successor::check(lineage, &parts.sockets, false).await?;
    if !parts
        .retired
        .releases()
        .into_iter()
        .all(|release| are_consecutive(release, successor.checked.release))
    {
        deadline.map(|deadline| parts.retired.shorten(deadline));
        let text = "a retired process is too old for the new release: end it with `pontoon node reload --deadline DURATION`, and then reload again";
        return Err(Reply::new(Outcome::NotNow, text));
    }
    let count = parts.retired.releases().len();
    if !parts.retired.make_room().await && deadline.is_none() || count >= 2 * RETIRED_MAX {
        deadline.map(|deadline| parts.retired.shorten(deadline));
        let text = format!(
            "{count} retired processes still have streams or pinned connections, as `pontoon node show {}` lists: wait for them, or end them with `pontoon node reload --deadline DURATION`",
            parts.config.name
        );
        return Err(Reply::new(Outcome::NotNow, text));
    }
    announce(parts).await?;
    Ok(successor)
}

/// Fails unless this binary could start again with its own settings.
async fn check_fallback(parts: &Parts, lineage: &Lineage) -> Result<(), Reply> {
    options::load(&lineage.options, Some(&lineage.settings))
        .map_err(|error| still_needed(&error.0))?;
    if !parts.cluster.is_disk_writable().await {
        let text = format!(
            "no new process can start, because the disk of {} is full or has failed: free at least 64 MiB, and retry",
            parts.config.data_dir.display()
        );
        return Err(Reply::new(Outcome::NotNow, text));
    }
    Ok(())
}

fn still_needed(problem: &str) -> Reply {
    Reply::new(
        Outcome::Invalid,
        format!(
            "{problem}\nThe running node uses that file. If you have changed its path, keep the old file until a reload has succeeded."
        ),
    )
}

async fn reread_certificates(parts: &Parts) -> Result<(), Reply> {
    let mut problem = None;
    if let Some(tls) = parts.peers.tls() {
        problem = reload_now(tls).await;
    }
    if let Some(frontend) = &parts.clients.frontend {
        problem = problem.or(reload_now(frontend).await);
    }
    problem.map_or(Ok(()), |problem| Err(still_needed(&problem.0)))
}

/// The reason why this node can't pause now, and what to do.
fn obstacle(parts: &Parts) -> Option<String> {
    let name = &parts.config.name;
    if !parts.drain.is_in_service() {
        return Some(format!(
            "{name} is drained or stopping: restart it instead, or run `pontoon node undrain {name}` first"
        ));
    }
    if !facts::ready(parts, parts.drain.stages().listener())() {
        return Some(format!(
            "{name} is not ready: fix what `pontoon cluster health` lists, or restart it instead"
        ));
    }
    let catalog = parts.cluster.catalog().state();
    let mut of_regions = parts
        .cluster
        .regions()
        .into_iter()
        .filter_map(|(number, group)| {
            quorum_obstacle(
                parts,
                &group,
                &catalog
                    .region(number)
                    .filter(|region| !region.is_removed)?
                    .name,
            )
        });
    quorum_obstacle(parts, parts.cluster.catalog(), "catalog").or_else(|| of_regions.next())
}

fn quorum_obstacle<M: Machine>(parts: &Parts, group: &Group<M>, name: &str) -> Option<String> {
    let voters = group.status().voters;
    let own = parts.cluster.at().node;
    let reloading = voters
        .iter()
        .filter(|node| {
            parts
                .peers
                .state(**node)
                .is_some_and(|state| state.reloading)
        })
        .count();
    let cause = if !group.connected() {
        "has no quorum"
    } else if voters.len() >= 3
        && voters.contains(&own)
        && parts.peers.failure_tolerance(group) <= reloading as i32
    {
        "would lose its quorum without this node"
    } else {
        return None;
    };
    Some(format!(
        "the group {name} {cause}: fix what `pontoon cluster health` lists, and retry"
    ))
}

/// Tells the other nodes of the reload, and waits until none depends on this one.
async fn announce(parts: &Parts) -> Result<(), Reply> {
    let mut announcement = Announcement(Some(parts));
    parts.reloading.store(true, Ordering::Release);
    parts.cluster.set_leaving(true);
    let began = clock::now();
    let has_peers = parts
        .peers
        .known()
        .into_iter()
        .any(|node| node != parts.cluster.at().node && parts.peers.answers(node));
    let leads_others = || {
        let catalog = parts.cluster.catalog();
        catalog.leads() && catalog.status().voters.len() > 1
            || parts
                .cluster
                .regions()
                .iter()
                .any(|(_, group)| group.leads() && group.status().voters.len() > 1)
    };
    while has_peers
        && began.elapsed() < ANNOUNCE_TIMEOUT
        && (began.elapsed() < ANNOUNCED_AFTER || leads_others() || parts.drain.work().relays > 0)
    {
        sleep(POLL_INTERVAL).await;
    }
    if let Some(obstacle) = obstacle(parts) {
        return Err(Reply::new(Outcome::NotNow, obstacle));
    }
    announcement.0.take();
    Ok(())
}

/// Withdraws an announcement when it is dropped.
struct Announcement<'a>(Option<&'a Parts>);

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        if let Some(parts) = self.0 {
            parts.reloading.store(false, Ordering::Release);
            parts.cluster.set_leaving(!parts.drain.is_serving());
        }
    }
}
