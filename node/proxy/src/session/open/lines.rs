//! Local wait queues (*lines*) for new sessions (*opens*) that no directory's queue can hold: their user is at the per-user
//! limit, or only workers that they avoid have free slots.
//!
//! They take turns as in a directory's queue (C-QUE-1). Each waits for the lock of its user, then of its tenant, then of its version,
//! and these locks are fair. Only the holders poll the replicas.

use super::Sessions;
use super::placement::Placement;
use crate::admission::CallRequest;
use crate::peer::Counted;
use crate::tunnel::CallKind;
use parking_lot::Mutex;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{TenantId, VersionId};
use pontoon_raft::directory::command::Owner;
use pontoon_raft::directory::queue::{QUEUE_MAX, QUEUE_TENANT_MAX};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout_at};

/// How often a version's first waiting open polls for a free slot.
const SLOT_POLL: Duration = Duration::from_millis(20);

/// How often a user's first waiting open checks the per-user limit, and how often any open polls for the session that it
/// shares.
const LIMIT_POLL: Duration = Duration::from_millis(100);

/// A user with fewer waiting opens is admitted to full lines, so that another user's flood doesn't lock it out.
const LIGHT_USER: u32 = QUEUE_TENANT_MAX / 10;

/// gRPC calls have their own lines, because they avoid other workers.
type Key = (VersionId, bool, Option<TenantId>, Option<Owner>);

/// The lines that have members.
#[derive(Default)]
pub(in crate::session) struct Lines(Mutex<BTreeMap<Key, Arc<Line>>>);

#[derive(Default)]
struct Line {
    turn: tokio::sync::Mutex<()>,
    /// The members that have had their turn, and whose opens the replicas don't show yet.
    claims: AtomicU32,
}

/// An open in the lines of its version, its tenant and its user.
pub(super) struct Member<'a> {
    all: &'a Lines,
    keys: [Key; 3],
    lines: Vec<Arc<Line>>,
    has_claim: bool,
}

/// The result of the wait for an attempt. The member must be kept until the directory has replied.
type Turn<'a> = (Placement, Option<Member<'a>>);

fn keys(request: &CallRequest) -> Option<[Key; 3]> {
    let version = request.versions.first()?.id;
    let is_grpc = request.kind == CallKind::Grpc;
    let tenant = Some(request.tenant);
    let owner = Some(request.owner);
    Some(
        [(None, None), (tenant, None), (tenant, owner)]
            .map(|(tenant, owner)| (version, is_grpc, tenant, owner)),
    )
}

impl Lines {
    /// `None` if the lines are full. A [`LIGHT_USER`] is admitted even then, up to twice the limits.
    fn join(&self, keys: [Key; 3]) -> Option<Member<'_>> {
        let mut all = self.0.lock();
        let [version, tenant, user] = keys.map(|key| {
            all.get(&key)
                .map_or(0, |line| Arc::strong_count(line) as u32 - 1)
        });
        let factor = if user < LIGHT_USER { 2 } else { 1 };
        (version < QUEUE_MAX * factor && tenant < QUEUE_TENANT_MAX * factor).then(|| Member {
            all: self,
            keys,
            lines: keys
                .iter()
                .map(|key| Arc::clone(all.entry(*key).or_default()))
                .collect(),
            has_claim: false,
        })
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        for (key, line) in self.keys.iter().zip(self.lines.drain(..)) {
            line.claims
                .fetch_sub(self.has_claim.into(), Ordering::Relaxed);
            if Arc::strong_count(&line) == 2 {
                all.remove(key);
            }
        }
    }
}

impl Sessions {
    /// Waits until an open may make its next attempt; `None` if another call has opened the session that it shares.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` at the deadline, `RateExceeded` if too many wait, and those of [`Self::place`].
    pub(super) async fn await_turn(
        &self,
        request: &CallRequest,
    ) -> Result<Option<Turn<'_>>, Fault> {
        let keys = keys(request).ok_or(Fault::FunctionNotFound)?;
        let has_line = self.0.lines.0.lock().contains_key(&keys[0]);
        if !has_line
            && let Some(allowed) = self.within_user_limit(request, 0)
            && let Some(placement) = self.place(&allowed, 0)?
        {
            return Ok(Some((placement, None)));
        }
        let mut member = self
            .0
            .lines
            .join(keys)
            .ok_or_else(|| self.0.limiter.reject_full_queue())?;
        let shared = async {
            while self.find_shared(request).is_none() {
                sleep(LIMIT_POLL).await;
            }
        };
        let placed = tokio::select! {
            biased;
            placed = Box::pin(timeout_at(request.deadline, self.wait_in_lines(request, &member))) => placed,
            () = shared, if request.is_shared() => return Ok(None),
        };
        let placement = placed.unwrap_or(Err(Fault::NoWorkerInTime))?;
        member.has_claim = true;
        Ok(Some((placement, Some(member))))
    }

    /// Returns with a claim in each line.
    async fn wait_in_lines(
        &self,
        request: &CallRequest,
        member: &Member<'_>,
    ) -> Result<Placement, Fault> {
        let [version, tenant, user] = &member.lines[..] else {
            return Err(Fault::Internal);
        };
        let id = member.keys[0].0;
        // More workers would not help the calls that wait for their user's limit.
        let count = || {
            self.0
                .limiter
                .usage
                .count([Some(Counted::Waiting(id)), None, None])
        };
        let unlimited = self
            .0
            .cluster
            .catalog()
            .state()
            .per_user(id)
            .is_none()
            .then(count);
        let allowed = || self.within_user_limit(request, user.claims.load(Ordering::Relaxed));
        let _of_user = user.turn.lock().await;
        loop {
            while allowed().is_none() {
                sleep(LIMIT_POLL).await;
            }
            let _limited = unlimited.is_none().then(count);
            let _turns = (tenant.turn.lock().await, version.turn.lock().await);
            while let Some(allowed) = allowed() {
                if let Some(placement) =
                    self.place(&allowed, version.claims.load(Ordering::Relaxed))?
                {
                    for line in &member.lines {
                        line.claims.fetch_add(1, Ordering::Relaxed);
                    }
                    return Ok(placement);
                }
                sleep(SLOT_POLL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_que_1_full_lines_reject_the_flooder_and_admit_a_colleague() {
        let lines = Lines::default();
        let version = VersionId::from_random([1; 16]);
        let tenant = Some(TenantId::from_random([2; 16]));
        let join = |owner| {
            let keys = [
                (None, None),
                (tenant, None),
                (tenant, Some(Owner([owner; 16]))),
            ];
            lines.join(keys.map(|(tenant, owner)| (version, false, tenant, owner)))
        };
        let flood: Vec<_> = (0..2 * QUEUE_TENANT_MAX).filter_map(|_| join(1)).collect();
        let burst: Vec<_> = (0..6).filter_map(|_| join(2)).collect();
        assert_eq!((flood.len(), burst.len()), (QUEUE_TENANT_MAX as usize, 6));
    }
}
