//! Keeps a session in use while its client's node can't reach the directory, but still reaches the worker (C-RSM-11).
//!
//! ```text
//! node without a quorum ──tunnel──▶ sidecar ──control stream──▶ node with a quorum ──Enter──▶ directory
//! ```
//!
//! The last node enters the session as a proxy for the first. When the reports stop, it leaves as if the connection had broken.

use super::Sessions;
use super::local::LocalSession;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_raft::wakes;
use pontoon_tunnel::Target;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often both parts run.
const INTERVAL: Duration = Duration::from_secs(1);

impl Sessions {
    /// Never returns.
    pub(super) async fn run_proxy(self) {
        let mut ticks = wakes::ticks(INTERVAL);
        let mut proxied = BTreeMap::new();
        loop {
            ticks.tick().await;
            self.report_clients();
            let mut before = std::mem::take(&mut proxied);
            let mut entering = Vec::new();
            for (worker, id) in self.port().in_use.sessions() {
                let known = before.remove(&id).or_else(|| proxied.remove(&id));
                let local = known.or_else(|| {
                    self.join_as_proxy(worker, id)
                        .inspect(|local| entering.push(Arc::clone(local)))
                });
                proxied.extend(local.map(|local| (id, local)));
            }
            if !entering.is_empty() {
                let sessions = self.clone();
                tasks::spawn(Kind::Worker, "proxy enter", async move {
                    sessions.reenter(entering).await
                });
            }
            for local in before.into_values() {
                if let Some((seq, departure)) = self
                    .0
                    .locals
                    .leave_as_proxy(&local)
                    .filter(|_| !local.is_ended())
                {
                    self.leave(&local, seq, departure);
                }
            }
        }
    }

    /// Tells the sidecars which sessions have a client here, if their directories can't know that.
    fn report_clients(&self) {
        for (region, _) in self
            .0
            .cluster
            .regions()
            .into_iter()
            .filter(|(_, group)| !group.connected())
        {
            for local in self.0.locals.all() {
                if local.target.region == region && local.has_clients() {
                    self.0.upstream.report_in_use(local.target.id);
                }
            }
        }
    }

    /// `None` if the session is not this worker's, or needs no proxy because one of its nodes responds.
    fn join_as_proxy(&self, worker: WorkerId, id: RequestId) -> Option<Arc<LocalSession>> {
        let region = id.region()?;
        let group = self
            .0
            .cluster
            .region(region)
            .filter(|group| group.connected())?;
        let state = group.state();
        let session = state.session(id)?;
        let binding = session
            .binding()
            .filter(|binding| binding.worker == worker)?;
        let here = self.0.cluster.at().node;
        if state
            .entered(session)
            .any(|at| at.node != here && self.port().nodes.responds(at.node))
        {
            return None;
        }
        tracing::info!(session = %id, "a session's client is at a node without a quorum; keeping it in use");
        let target = Target {
            id,
            region,
            generation: group.generation(),
            binding,
        };
        Some(self.0.locals.join_as_proxy(target, session.version))
    }
}
