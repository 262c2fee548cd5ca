//! Resumes sessions whose directory has no quorum, by having their sidecars confirm them.
//!
//! A sidecar knows which session owns each of its slots, from the order of bindings. So a returning client still reaches its
//! worker, and the directory is updated after the first heartbeat that succeeds again. Sessions with a connection are then
//! entered immediately. Those whose clients came and left during the outage ([`UnreportedJoins`]) are entered and left, which
//! restarts their reconnect windows. Opens, ends and "not found" responses need a quorum.

use super::Sessions;
use super::enter::CONCURRENCY;
use super::local::{LeaveDetails, LocalSession};
use futures::{StreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RegionId, RequestId, VersionId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Command;
use pontoon_raft::group::{Group, Quorum};
use pontoon_tunnel::{Purpose, Target, Tunnel, TunnelRequest, timeouts};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;

/// The delay before retrying a sidecar that did not confirm a session. Nodes report to it in each ping whether they have a quorum.
const ASK_AGAIN: Duration = Duration::from_millis(250);

/// Whether this node may rely on a sidecar's confirmation, given the ages of its last confirmed heartbeats with the catalog and
/// the session's directory. A process that has had none since its start may not know that a key was revoked long ago.
fn is_informed(catalog: Option<Duration>, home: Option<Duration>, at_most: Duration) -> bool {
    [catalog, home]
        .iter()
        .all(|age| age.is_some_and(|age| age < at_most))
}

/// A client's join and leave that the directory has not recorded.
struct UnreportedJoin {
    version: VersionId,
    window_ms: Option<u64>,
    /// The sequence numbers of its `Enter` and its leave.
    seqs: (u64, u64),
    departure: LeaveDetails,
}

/// The last unreported visit of each session: about 150 bytes per session that was resumed during an outage.
#[derive(Default)]
pub(super) struct UnreportedJoins(Mutex<BTreeMap<RequestId, UnreportedJoin>>);

impl UnreportedJoins {
    /// Whether a region has unreported visits.
    pub(super) fn has(&self, region: RegionId) -> bool {
        self.lock().keys().any(|id| id.region() == Some(region))
    }

    fn take(&self, region: RegionId) -> Vec<(RequestId, UnreportedJoin)> {
        let mut visits = self.lock();
        let here = visits.extract_if(.., |id, _| id.region() == Some(region));
        here.collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<RequestId, UnreportedJoin>> {
        self.0.lock()
    }
}

impl Sessions {
    /// Waits until either the sidecar confirms a session, which yields a tunnel, or the directory completes `enter`.
    ///
    /// # Errors
    ///
    /// Returns the error of `enter`. Late in an outage it fails faster than a distant sidecar can dial, so a dial in flight
    /// gets more time.
    pub(super) async fn confirm(
        &self,
        group: &Group<Directory>,
        target: &Target,
        request: TunnelRequest,
        enter: impl Future<Output = Result<(), Fault>>,
    ) -> Result<Option<Tunnel>, Fault> {
        let port = self.port();
        let worker = target.worker();
        let mut enter = pin!(enter);
        loop {
            let mut attempt = pin!(self.ask_sidecar(group, target, request));
            tokio::select! {
                tunnel = &mut attempt => if tunnel.is_some() {
                    return Ok(tunnel);
                },
                entered = &mut enter => {
                    if entered == Err(Fault::DirectoryUnavailable) && port.can_reach(worker) {
                        let within = port.dial_timeout(worker, timeouts::OUTAGE_TUNNEL);
                        if let Ok(Some(tunnel)) = timeout(within, attempt).await {
                            return Ok(Some(tunnel));
                        }
                    }
                    return entered.map(|()| None);
                }
            }
            if let Ok(entered) = timeout(ASK_AGAIN, &mut enter).await {
                return entered.map(|()| None);
            }
        }
    }

    /// Requests a tunnel from the session's sidecar once; `None` if it does not confirm the session, or must not be asked.
    async fn ask_sidecar(
        &self,
        group: &Group<Directory>,
        target: &Target,
        request: TunnelRequest,
    ) -> Option<Tunnel> {
        if !self.may_ask_sidecar(group, target) {
            return None;
        }
        let request = request.returning(Purpose::NoQuorum);
        match self.0.upstream.tunnel(target, request).await {
            Ok(tunnel) => {
                tracing::info!(session = %target.id, worker = %target.binding.worker, "resumed a session whose directory has no quorum: its sidecar has confirmed it");
                Some(tunnel)
            }
            Err(error) => {
                tracing::debug!(session = %target.id, %error, "a sidecar has not confirmed a session");
                None
            }
        }
    }

    fn may_ask_sidecar(&self, group: &Group<Directory>, target: &Target) -> bool {
        let catalog = self.0.cluster.catalog().heartbeat_age();
        let state = group.state();
        // Like `Enter`, this ignores an expired hold: the session lives until a log entry ends it.
        let lives = state
            .session(target.id)
            .is_some_and(|session| session.binding() == Some(target.binding));
        group.quorum() != Quorum::Fresh
            && is_informed(catalog, group.heartbeat_age(), self.0.without_quorum)
            && lives
    }

    /// Records the leave of a session's last connection here, if the directory has no quorum and never recorded the `Enter`.
    /// Returns false if the leave should be proposed as usual.
    pub(super) fn visited(&self, local: &LocalSession, seq: u64, departure: LeaveDetails) -> bool {
        let id = local.target.id;
        let group = self.0.cluster.region(local.target.region);
        let silent = group.is_some_and(|group| !group.connected());
        if !silent || local.is_entered(self.0.cluster.at()) {
            return false;
        }
        let visit = UnreportedJoin {
            version: local.version,
            window_ms: local.window_ms(),
            seqs: (local.enter_seq, seq),
            // The reconnect window starts when the group's clock runs again.
            departure: LeaveDetails {
                since_break: departure.since_break.map(|_| Duration::ZERO),
                ..departure
            },
        };
        self.0.unreported_joins.lock().insert(id, visit);
        true
    }

    /// After a quorum is restored, reports this node's current sessions and the visits during the outage.
    pub(super) async fn recovered(&self, region: RegionId, group: &Group<Directory>) {
        let at = self.0.cluster.at();
        let mut carried = self.0.locals.all();
        carried.retain(|local| local.target.region == region && !local.is_entered(at));
        let visits = self.0.unreported_joins.take(region);
        if !carried.is_empty() || !visits.is_empty() {
            let here = carried.len();
            let left = visits.len();
            tracing::info!(group = %group.id(), here, left, "quorum restored; reporting sessions resumed during the outage");
        }
        // Current connections go first, so that an earlier visit of the same client has no effect.
        self.reenter(carried).await;
        let told =
            stream::iter(visits).for_each_concurrent(CONCURRENCY, |(id, visit)| async move {
                let enter = Command::Enter {
                    id,
                    at,
                    seq: visit.seqs.0,
                    window_ms: visit.window_ms,
                };
                let leave = self.leave_command(id, visit.version, visit.seqs.1, visit.departure);
                let mut told = group.propose(enter, timeouts::GROUP).await;
                if told.is_ok() {
                    told = group.propose(leave, timeouts::GROUP).await;
                }
                if told.is_err() {
                    // The next reconciliation retries it, unless a later visit has replaced it.
                    self.0.unreported_joins.lock().entry(id).or_insert(visit);
                }
            });
        told.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_node_confirms_nothing() {
        let lately = Duration::from_secs(30);
        let ago = Duration::from_secs(601);
        let at_most = Duration::from_secs(600);
        assert!(is_informed(Some(lately), Some(lately), at_most));
        for (catalog, home) in [
            (None, Some(lately)),
            (Some(lately), None),
            (Some(ago), Some(lately)),
            (Some(lately), Some(ago)),
        ] {
            assert!(!is_informed(catalog, home, at_most));
        }
        assert!(!is_informed(Some(lately), Some(lately), Duration::ZERO));
    }
}
