//! `CallRequest`, the authorized facts by which a call gets a worker: its caller, function, eligible versions and deadline. It
//! is the input of admission, of opening a session, and of the balancer.

use super::{WaitLimits, route};
use pontoon_auth::SessionScope;
use pontoon_health::{Budget, Model};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, TenantId, VersionId, WorkerId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::Version;
use pontoon_raft::directory::command::{Credential, Name, Owner};
use pontoon_tunnel::CallKind;
use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A call's request for a worker. All of it was checked against the catalog.
#[derive(Clone, Debug)]
pub struct CallRequest {
    /// The caller's account.
    pub tenant: TenantId,
    /// The caller, as the owner of private sessions.
    pub owner: Owner,
    /// The caller's credential, for the log line at the end of a new session.
    pub credential: Credential,
    /// The sessions that its credential may use.
    pub reach: SessionScope,
    /// Whether any of `versions` has private sessions.
    pub private: bool,
    /// The caller's address, as far as load balancers report it.
    pub client: IpAddr,
    /// The function called.
    pub function: FunctionId,
    /// The versions that it may run on: the named one, otherwise all active ones.
    pub versions: Arc<[Arc<Version>]>,
    /// The call names its version, so weights don't apply.
    pub named: bool,
    /// Its credential also covers versions that are not in `versions`.
    pub may_run_any: bool,
    /// The reconnect window that the client requested, already capped.
    pub window: Option<Duration>,
    /// The end of the wait for a worker: min(`grpc-timeout`, the version's `wait`).
    pub deadline: Instant,
    /// Extends `deadline` while the call waits for busy workers.
    pub wait_limits: WaitLimits,
    /// The kind of the call.
    pub kind: CallKind,
    /// When its headers arrived.
    pub began: Instant,
    /// Calls with the same value share one session at a time, whose id has this prefix.
    pub shared: Option<[u8; 6]>,
    /// The call gets or creates the session of this name.
    pub name: Option<Arc<Name>>,
    /// A stateless call that takes no slot (C-API-4).
    pub unslotted: bool,
    /// The workers that can serve a stateless call.
    pub eligible: Eligible,
    /// Its model, for health and metrics.
    pub model: Model,
    /// The workers that this open has found still releasing a session (K-END-1d).
    pub releasing: Vec<WorkerId>,
    /// It has passed its limits in a process that a reload has replaced, so it is not charged again.
    pub is_admitted: bool,
    /// Set if its user has limits.
    pub budget: Option<Arc<Budget>>,
}

/// The workers that can serve a stateless call.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Eligible {
    /// All workers of its version.
    #[default]
    All,
    /// Those that have this model (C-MOD-1).
    WithModel(Arc<str>),
    /// Those that have its stored object, sorted; all that have its model once none of them takes calls (C-OBJ-1).
    Only(Arc<[WorkerId]>),
    /// The one that is asked for an object, or that the call has chosen (C-ANY-12).
    Exactly(WorkerId),
}

impl CallRequest {
    /// Whether the call may run on this version.
    pub fn allows(&self, version: VersionId) -> bool {
        self.versions.iter().any(|allowed| allowed.id == version)
    }

    /// Whether other calls may find its session without knowing the id.
    pub fn is_shared(&self) -> bool {
        self.shared.is_some() || self.name.is_some()
    }

    /// The same request for other versions.
    pub fn with_versions(&self, versions: Arc<[Arc<Version>]>) -> Self {
        Self {
            versions,
            ..self.clone()
        }
    }

    /// Whether its function's weights apply.
    pub(crate) fn is_weighted(&self, catalog: &Catalog) -> bool {
        !self.named && !catalog.weights(self.function).is_empty()
    }

    /// The same request without the versions that a weight of 0 excludes.
    pub(crate) fn with_weight(&self, catalog: &Catalog) -> Result<Cow<'_, Self>, Fault> {
        if !self.is_weighted(catalog) {
            return Ok(Cow::Borrowed(self));
        }
        let weighted = route::with_weight(catalog, self.function, &self.versions);
        if weighted.is_empty() {
            return Err(Fault::FunctionNotFound);
        }
        Ok(Cow::Owned(self.with_versions(weighted)))
    }

    /// The latest time at which it may get a worker.
    pub fn latest_deadline(&self) -> Instant {
        self.deadline.max(self.wait_limits.queue_deadline)
    }

    /// The time until the deadline.
    pub fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(clock::now())
    }
}
