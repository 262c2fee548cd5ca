//! The state of one worker at one node: its credits and its calls. It reads no clock.

use super::queue::User;
use pontoon_proto::id::{NodeId, RegionId, WorkerId};
use pontoon_proto::worker::Grant;
use pontoon_raft::catalog::ModelList;
use std::time::Duration;
use tokio::time::Instant;

/// The number of round trips for which this node keeps a credit for its own waiting calls while other nodes wait. Each
/// handover leaves the slot idle for one round trip.
const KEPT_TRIPS: u32 = 15;

/// The maximum time for which such a credit is kept.
const KEPT_MAX: Duration = Duration::from_millis(1500);

/// How long a worker counts as having a free slot while its first credit stream is dialed.
const FIRST_GRANT_WITHIN: Duration = Duration::from_secs(2);

/// The number of idle credits that a sidecar grants in advance, if it has that many free slots.
const AHEAD: u32 = 8;

/// A worker, as the directories know it.
#[derive(Clone, Copy, Debug)]
pub(super) struct WorkerInfo {
    pub(super) region: RegionId,
    pub(super) slots: u32,
    /// It takes new calls.
    pub(super) open: bool,
    /// The round-trip time from this node to the nodes that the worker is attached to.
    pub(super) node_round_trip: Duration,
    /// The round-trip time from those nodes to its sidecar.
    pub(super) round_trip: Duration,
    /// The `--spare-after` of its sidecar.
    pub(super) spare_after: Option<Duration>,
}

/// The id and the clock of a lease on a worker's credits.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseId {
    pub(super) id: u64,
    /// The start of its clock.
    pub(super) epoch: Instant,
}

impl LeaseId {
    /// The clock's value, in milliseconds.
    pub(super) fn clock(self, now: Instant) -> u64 {
        (now - self.epoch).as_millis() as u64
    }
}

/// The permission for one call at a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Credit {
    pub(super) worker: WorkerId,
    stream: u64,
    /// The end of the lease when the credit was taken.
    valid_until: Option<Instant>,
    /// The time at which this node received it.
    since: Instant,
    /// The user against whose limit it counts.
    pub(super) user: Option<User>,
    /// Set if the call has a prompt.
    pub(super) conversation: Option<super::conversations::Begun>,
}

impl Credit {
    /// Whether it is valid even without later renewals, given the number of the open credit stream.
    pub(super) fn is_unexpired(&self, stream: u64, now: Instant) -> bool {
        self.stream == stream && self.valid_until.is_none_or(|until| now < until)
    }
}

#[derive(Debug)]
pub(super) struct Worker {
    pub(super) known: WorkerInfo,
    /// It only supports HTTP/1.1. Known from its first credit stream on.
    pub(super) is_http1: bool,
    /// Its last report of models, copied from the catalog.
    pub(super) models: Option<ModelList>,
    /// The hash of the model of its last call from any node.
    pub(super) last_model: Option<u32>,
    /// The hash of this node's last model, until it has been reported to the sidecar.
    pub(super) unreported_model: Option<u32>,
    /// When this node began to dial a credit stream for it.
    pub(super) linked: Option<Instant>,
    /// The number of the current credit stream. The credits of earlier ones are invalid.
    number: u64,
    /// Calls of this node that began under earlier credit streams. Their credits return to the sidecar when they end.
    pub(super) carried_over: u32,
    pub(super) stream: Stream,
}

/// The state of the current credit stream.
#[derive(Debug, Default)]
pub(super) struct Stream {
    has_grant: bool,
    /// Credits without a call.
    pub(super) idle: u32,
    /// The time at which this node received the next idle credit.
    idle_since: Option<Instant>,
    /// Calls of this node in flight.
    pub(super) active: u32,
    /// Calls of other nodes in flight, according to the last grant.
    elsewhere: u32,
    /// When a grant last showed fewer of them.
    freed: Option<Instant>,
    /// The end of the lease; `None` before the first grant.
    valid_until: Option<Instant>,
    /// Credits for which other nodes wait.
    pub(super) wanted: u32,
    /// Credits that were returned since the last report.
    pub(super) returned: u32,
    /// The number of waiting calls that the sidecar assumes.
    pub(super) reported_waiting: u32,
    /// The calls that wait for this worker, and the start of their wait, unless its credits have changed since they were counted.
    pub(super) demand: Option<(u32, Instant)>,
    /// Another node that has idle credits.
    pub(super) idle_at: Option<NodeId>,
    /// The worker gets no calls until this time.
    pub(super) avoided_until: Option<Instant>,
}

impl Worker {
    pub(super) fn new(known: WorkerInfo) -> Self {
        Self {
            known,
            is_http1: false,
            models: None,
            last_model: None,
            unreported_model: None,
            linked: None,
            number: 0,
            carried_over: 0,
            stream: Stream::default(),
        }
    }

    /// Begins another credit stream, and returns its number.
    pub(super) fn next_stream(&mut self) -> u64 {
        self.carried_over += std::mem::take(&mut self.stream).active;
        self.number += 1;
        self.number
    }

    pub(super) fn is_current(&self, credit: Credit) -> bool {
        self.number == credit.stream
    }

    pub(super) fn has_lease(&self, now: Instant) -> bool {
        self.stream.valid_until.is_none_or(|until| now < until)
    }

    pub(super) fn is_shunned(&self, now: Instant) -> bool {
        self.stream.avoided_until.is_some_and(|until| now < until)
    }

    /// Whether a call with a credit could be sent.
    pub(super) fn is_connected(&self, now: Instant) -> bool {
        self.stream.has_grant && self.has_lease(now) && !self.is_shunned(now)
    }

    pub(super) fn has_credit(&self, now: Instant) -> bool {
        self.stream.idle > 0 && self.is_connected(now)
    }

    /// Whether a slot is free, regardless of which node has its credit.
    pub(super) fn has_free_slot(&self, now: Instant) -> bool {
        if self.is_connected(now) {
            self.stream.idle > 0 || self.calls() < self.known.slots
        } else {
            self.awaits_first_grant(now)
        }
    }

    pub(super) fn awaits_first_grant(&self, now: Instant) -> bool {
        self.linked.is_some_and(|at| now < at + FIRST_GRANT_WITHIN)
    }

    /// Whether it is connected, or about to be.
    pub(super) fn is_present(&self, now: Instant) -> bool {
        self.is_connected(now) || self.awaits_first_grant(now)
    }

    pub(super) fn is_spare(&self) -> bool {
        self.known.spare_after.is_some()
    }

    pub(super) fn has_local_calls(&self) -> bool {
        self.stream.active + self.carried_over > 0
    }

    /// The calls in flight, of all nodes.
    pub(super) fn calls(&self) -> u32 {
        (self.stream.active + self.carried_over).saturating_add(self.stream.elsewhere)
    }

    /// Whether this node has all its credits, and no other wants one. Its sidecar then has no use for the number of waiting
    /// calls: it can only grant a credit that this node returns, and that report has the number.
    pub(super) fn is_uncontested(&self) -> bool {
        let held = self
            .stream
            .idle
            .saturating_add(self.stream.active + self.carried_over);
        held >= self.known.slots && self.stream.wanted == 0
    }

    /// Whether the sidecar itself needs the number of calls: to know if there are any (K-ATT-3), or to grant more credits in advance.
    pub(super) fn needs_load(&self) -> bool {
        let free = self.known.slots.saturating_sub(self.calls());
        self.stream.active <= 1 || self.stream.idle < (free / 4).max(free.min(AHEAD))
    }

    /// Whether another node has freed a slot `since` then, or this node has to return a credit.
    pub(super) fn has_credit_in_transfer(&self, since: Instant, now: Instant) -> bool {
        let stream = &self.stream;
        (stream.freed >= Some(since) && self.has_free_slot(now))
            || (stream.wanted > 0 && stream.active > 0)
            || stream.returned > 0
    }

    /// The round trip to its sidecar.
    pub(super) fn round_trip(&self) -> Duration {
        self.known.node_round_trip + self.known.round_trip
    }

    /// Returns whether the grant may change the choice of a waiting call. Most grants only renew the lease.
    pub(super) fn apply(
        &mut self,
        grant: &Grant,
        valid_until: Option<Instant>,
        now: Instant,
    ) -> bool {
        let affects_choice = grant.credits > 0
            || grant.active_elsewhere != self.stream.elsewhere
            || grant.model.is_some()
            || !self.is_connected(now);
        let stream = &mut self.stream;
        if affects_choice || grant.wanted != stream.wanted {
            stream.demand = None;
        }
        if grant.credits > 0 {
            stream.idle = stream.idle.saturating_add(grant.credits);
            stream.idle_since = Some(now);
            stream.reported_waiting = stream.reported_waiting.saturating_sub(grant.credits);
        }
        stream.has_grant = true;
        stream.valid_until = valid_until;
        self.linked = None;
        stream.wanted = grant.wanted;
        if grant.active_elsewhere < stream.elsewhere {
            stream.freed = Some(now);
        }
        stream.elsewhere = grant.active_elsewhere;
        self.last_model = self.unreported_model.or(grant.model).or(self.last_model);
        stream.idle_at = u32::try_from(grant.idle_at)
            .ok()
            .filter(|id| *id != 0)
            .map(NodeId);
        affects_choice
    }

    /// Takes an idle credit.
    pub(super) fn take(&mut self, worker: WorkerId, now: Instant) -> Credit {
        self.stream.demand = None;
        self.stream.idle -= 1;
        self.stream.active += 1;
        Credit {
            worker,
            stream: self.number,
            valid_until: self.stream.valid_until,
            since: self.stream.idle_since.unwrap_or(now),
            user: None,
            conversation: None,
        }
    }

    /// Releases the credit of a call that has ended. Returns whether the sidecar needs a report immediately.
    pub(super) fn give_back(&mut self, credit: Credit, has_waiting: bool, now: Instant) -> bool {
        self.stream.demand = None;
        if !self.is_current(credit) {
            self.carried_over = self.carried_over.saturating_sub(1);
            return true;
        }
        let is_kept =
            has_waiting && now < credit.since + (self.round_trip() * KEPT_TRIPS).min(KEPT_MAX);
        self.stream.active = self.stream.active.saturating_sub(1);
        self.stream.idle = self.stream.idle.saturating_add(1);
        self.stream.idle_since = Some(credit.since);
        let is_wanted = self.stream.wanted > 0;
        if is_wanted && !is_kept {
            self.return_idle(1);
        }
        is_wanted
    }

    /// Returns at most this many idle credits with the next report.
    pub(super) fn return_idle(&mut self, most: u32) {
        let stream = &mut self.stream;
        let count = stream.idle.min(most);
        stream.demand.take_if(|_| count > 0);
        stream.idle -= count;
        stream.wanted = stream.wanted.saturating_sub(count);
        stream.returned = stream.returned.saturating_add(count);
    }
}
