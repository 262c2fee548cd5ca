//! Follows the processes that have a worker's listening sockets, and decides whose exit is a restart (C-RSM-7f).

use super::detected::Detected;
use super::identity::{Identity, Layout, Platform, Sockets, processes};
use super::{grpc_health, protocol};
use pontoon_net::clock;
use pontoon_net::platform::{ExitWatch, parent};
use pontoon_net::socket::simulated;
use pontoon_proto::connect::WorkerProtocol;
use std::iter;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The number of times that a new worker's processes are recounted, and the delay before each recount.
const FORK_RECOUNTS: u32 = 4;
const FORK_RECOUNT_DELAY: Duration = Duration::from_millis(50);

/// How long two children must hold the listener together before the server counts as having several. A reload overlaps the old child
/// with the new one, in gunicorn for up to 30 s.
const OVERLAP_MAX: Duration = Duration::from_secs(60);

/// Follows the processes that have one worker's listening sockets.
#[derive(Default)]
pub(crate) struct Owners {
    pids: Vec<u32>,
    /// The listeners that they have. Any other one on the port belongs to a second server.
    own: Sockets,
    layout: Layout,
    /// All listeners on the port at the last count.
    sockets: Sockets,
    /// The parent that has started several of them, and may start more.
    starter: Option<u32>,
    /// The parent of the only child, which starts its successor.
    parent_of_child: Option<u32>,
    /// Since when the only child has had a sibling.
    overlaps_since: Option<Instant>,
    /// Whether the server supports gRPC, once that has mattered.
    is_grpc: Option<bool>,
    exits: Vec<ExitWatch>,
    /// No exit has been reported since they last changed.
    is_watching: bool,
}

impl Owners {
    /// Counts them again after a health check, which has found these `sockets`. Invisible ones are sought only at the first.
    pub(crate) async fn update(&mut self, worker: &Detected, sockets: Option<Sockets>) {
        let sockets = sockets.unwrap_or_default();
        let mut pids = Vec::new();
        if !sockets.is_empty() && (worker.identity == Identity::Port || !self.pids.is_empty()) {
            let known = Vec::from_iter(self.pids.iter().copied().chain(self.starter));
            pids = processes::owners(&sockets, &known);
        }
        let has_responded = worker.has_responded() || pontoon_net::host::is_simulated();
        let was_unknown = self.layout == Layout::Unknown;
        match self.layout {
            Layout::Unknown if !pids.is_empty() && (has_responded || self.pids.is_empty()) => {
                // A server that forks per connection is back to one process soon after the check's connection closes.
                for _ in 0..FORK_RECOUNTS {
                    if pids.len() > 1 {
                        sleep(FORK_RECOUNT_DELAY).await;
                        pids = processes::owners(&sockets, &pids);
                    }
                }
                if has_responded {
                    self.layout = first_layout(worker, &pids).await;
                    self.parent_of_child = self.layout.main_process().and_then(parent);
                }
            }
            Layout::Single(only) if pids.contains(&only) => pids = vec![only],
            Layout::OnlyChild(child) if let Some(parent) = self.parent_of_child => {
                let children = processes::children_among(parent, &pids);
                let is_several = self.has_outlasted_a_reload(children.len(), clock::now());
                if !pids.contains(&child) {
                    self.layout = Layout::OnlyChild(children.first().copied().unwrap_or(child));
                } else if is_several {
                    self.layout = Layout::Parent(parent);
                }
            }
            _ => {}
        }
        let has_changed = (&pids, &sockets) != (&self.pids, &self.sockets);
        if has_changed {
            self.replace(pids, sockets);
        }
        if (has_changed || was_unknown)
            && self.own.len() > 1
            && processes::listen_separately(&worker.target.sockets_by_address(), &self.pids)
            && self.is_grpc(worker).await
        {
            self.layout = Layout::Separate;
        }
    }

    /// The identity that follows `before`, after an update.
    pub(crate) fn identity(&self, before: &Identity, platform: Platform) -> Identity {
        let sockets = self.sockets.clone();
        match before {
            // A successor that overlaps the worker would otherwise take its place unnoticed.
            Identity::ProcessIds(_) => before.clone(),
            _ if sockets.is_empty() => Identity::Port,
            _ if platform != Platform::Linux => Identity::ProcessIds(sockets),
            _ if self.pids.is_empty() => Identity::Listeners(sockets),
            _ => Identity::Processes {
                sockets,
                owners: self.pids.clone(),
                own: self.own.clone(),
                layout: self.layout,
            },
        }
    }

    fn replace(&mut self, pids: Vec<u32>, sockets: Sockets) {
        self.own = if sockets.len() > 1 {
            let held = |pid: &u32| processes::sockets_among(*pid, &sockets);
            pids.iter().flat_map(held).collect()
        } else {
            sockets.clone()
        };
        if let [.., one, other] = pids[..]
            && parent(one) == parent(other)
        {
            // Process 1 also starts or adopts unrelated servers.
            self.starter = parent(one).filter(|pid| *pid != 1);
        }
        if !pontoon_net::host::is_simulated() {
            self.exits = pids.iter().copied().filter_map(ExitWatch::new).collect();
        }
        self.is_watching = true;
        self.pids = pids;
        self.sockets = sockets;
    }

    /// Records how many children hold the listener. Returns whether two have for [`OVERLAP_MAX`].
    fn has_outlasted_a_reload(&mut self, children: usize, now: Instant) -> bool {
        self.overlaps_since = (children > 1).then(|| self.overlaps_since.unwrap_or(now));
        self.overlaps_since
            .is_some_and(|since| now - since >= OVERLAP_MAX)
    }

    async fn is_grpc(&mut self, worker: &Detected) -> bool {
        if self.is_grpc.is_none() && worker.protocol() == WorkerProtocol::Http2 {
            self.is_grpc = Some(grpc_health::is_grpc(&worker.target).await);
        }
        self.is_grpc == Some(true)
    }

    /// Returns when one of them has exited, once for each update that has changed them. Cancel safe.
    pub(crate) async fn exited(&mut self) {
        match (simulated::network(), self.pids.first()) {
            (Some(network), Some(pid)) if self.is_watching => network.exited(*pid).await,
            _ if self.exits.is_empty() => std::future::pending().await,
            _ => {
                let exits = self.exits.iter().map(|watch| Box::pin(watch.exited()));
                let _first = futures::future::select_all(exits).await;
            }
        }
        self.is_watching = false;
        self.exits.clear();
    }
}

/// The layout of a server that has responded; `Unknown` if it is too busy to show that.
async fn first_layout(worker: &Detected, pids: &[u32]) -> Layout {
    if let [only] = pids {
        return Layout::Single(*only);
    }
    let is_root = |pid: &&u32| parent(**pid).is_none_or(|parent| !pids.contains(&parent));
    let [&root] = Vec::from_iter(pids.iter().filter(is_root))[..] else {
        return Layout::Siblings;
    };
    let only_child = |pid: &u32| match processes::children_among(*pid, pids)[..] {
        [child] => Some(child),
        _ => None,
    };
    // There is more than one under a reloader, or with socket activation.
    let only_children = Vec::from_iter(iter::successors(only_child(&root), only_child));
    if only_children.is_empty() {
        return Layout::Parent(root);
    }
    let Ok(acceptors) = protocol::find_acceptors(&worker.target, worker.protocol(), pids).await
    else {
        return Layout::Unknown;
    };
    let child = |acceptor: &u32| {
        iter::successors(Some(*acceptor), |pid| parent(*pid))
            .find(|pid| only_children.contains(pid))
    };
    match Vec::from_iter(acceptors.iter().map(child))[..] {
        [Some(child), ref others @ ..] if others.iter().all(|other| *other == Some(child)) => {
            Layout::OnlyChild(child)
        }
        _ => Layout::Parent(root),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_follows_the_listeners_only_on_linux() {
        let found = |sockets: &[u64], pids: &[u32]| Owners {
            sockets: sockets.iter().copied().collect(),
            pids: pids.to_vec(),
            ..Owners::default()
        };
        let visible = found(&[1], &[7]).identity(&Identity::Port, Platform::Linux);
        assert_eq!(visible.owners(), [7]);
        for (platform, expected) in [
            (Platform::Linux, Identity::Listeners([1, 2].into())),
            (Platform::MacOs, Identity::ProcessIds([1].into())),
            (Platform::Windows, Identity::ProcessIds([1].into())),
        ] {
            let first = found(&[1], &[]).identity(&Identity::Port, platform);
            assert_eq!(found(&[1, 2], &[]).identity(&first, platform), expected);
            let remote = found(&[], &[]).identity(&Identity::Port, platform);
            assert_eq!(remote, Identity::Port);
        }
    }

    #[test]
    fn c_rsm_7f_only_a_whole_minute_with_two_children_makes_them_several() {
        let start = clock::now();
        let mut owners = Owners::default();
        for (second, children, expected) in [
            (0, 1, false),
            (10, 2, false),
            (69, 3, false),
            (71, 1, false),
            (73, 2, false),
            (132, 2, false),
            (133, 2, true),
        ] {
            let now = start + Duration::from_secs(second);
            let found = owners.has_outlasted_a_reload(children, now);
            assert_eq!(found, expected, "after {second} s");
        }
    }
}
