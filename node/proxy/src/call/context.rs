//! `Context`, the dependencies that all calls of a node share, such as the catalog, credential validators and sessions. The
//! catalog, the sessions and the balancer are traits, which tests implement without a cluster.

use super::absences::Absences;
use super::body::buffer_budget::BufferBudget;
use super::in_flight::{InFlight, Phase};
use super::limits::Limits;
use super::models::cache::LookupCache;
use super::origin::Origin;
use super::reload_steps::ReloadSteps;
use super::rewrite::forwarded;
use super::rewrite::headers::CookiePolicy;
use crate::proxies::Proxies;
use crate::telemetry::counters::Counters;
use crate::telemetry::log_limiter::LogLimiter;
use futures::future::BoxFuture;
use http::HeaderMap;
use pontoon_auth::Authority;
use pontoon_auth::LinkBase;
use pontoon_auth::Tokens;
use pontoon_net::tls::Tls;
use pontoon_proto::fault::Fault;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::Command;
use pontoon_scheduler::{Balance, SessionService};
use std::sync::Arc;

/// The state that all calls of a node share.
pub struct Context<J: SessionService> {
    /// This node's replica of the catalog.
    pub catalog: Arc<dyn CatalogReplica>,
    /// The node's own certificate, if it uses TLS.
    pub tls: Option<Tls>,
    /// Verifies the tokens of identity providers.
    pub tokens: Tokens,
    /// The external authority that validates all other credentials, if one is configured.
    pub authority: Option<Authority>,
    /// Opens and resumes sessions.
    pub sessions: J,
    /// Admits stateless calls.
    pub balancer: Arc<dyn Balance>,
    /// The calls that an operator can end.
    pub in_flight: Arc<InFlight>,
    /// The pins that a call with their session's id ends.
    pub strict_pins: Arc<super::StrictPins>,
    /// What the limited users have spent.
    pub budgets: pontoon_health::Budgets,
    /// The steps of a reload that calls wait for.
    pub reload: ReloadSteps,
    /// The periods whose connections should move to another region.
    pub absences: Arc<Absences>,
    /// Set with `clients.installer`.
    pub installer: Option<super::Installer>,
    /// Finds the workers of stored objects.
    pub lookup_cache: LookupCache,
    /// The node's counters.
    pub counters: Arc<Counters>,
    /// Limits the log rate of calls that got no session.
    pub log_limiter: Arc<LogLimiter>,
    /// The limits of connections and streams.
    pub limits: Limits,
    /// This node's region, by name.
    pub region: String,
    /// The commit of this build, if it is known.
    pub commit: Option<&'static str>,
    /// The attributes of session cookies.
    pub cookies: CookiePolicy,
    /// The load balancers whose forwarding headers are trusted.
    pub balancers: Proxies,
    /// The domain below which hosts name functions.
    pub function_domain: Option<String>,
    /// The base URL of browser links; set if `function_domain` is.
    pub link_base: Option<LinkBase>,
    /// The hash of the configuration's admin token. The browser links that it has minted are signed with it.
    pub bootstrap: Option<[u8; 32]>,
    /// The memory of buffered request bodies.
    pub buffers: Arc<BufferBudget>,
    /// Whether workers receive the client's address (C-FWD-9).
    pub forwards_address: bool,
}

impl<J: SessionService> Context<J> {
    /// Whether the node is far enough from its limit of connections to keep idle ones for their strict pins.
    pub(crate) fn has_spare_connections(&self) -> bool {
        (self.counters.connections.get() as usize) < self.limits.connections_max / 4 * 3
    }

    /// Whether clients should use another node: this one's replicas are stale, or its certificate has expired.
    pub(super) fn is_unhealthy(&self) -> bool {
        // A retired process's replicas and certificate are no longer those of the node.
        !self.in_flight.has_reached(Phase::Retired)
            && (self.catalog.stale().is_some() || self.tls.as_ref().is_some_and(Tls::has_expired))
    }

    /// Runs a lookup in this node's replica. `FunctionNotFound` is confirmed by a linearizable read (H-7).
    pub(crate) async fn in_catalog<T>(
        &self,
        lookup: impl Fn(&Catalog) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let replica = &self.catalog;
        match lookup(&replica.state()) {
            Err(Fault::FunctionNotFound) => {}
            found => return found,
        }
        lookup(&*replica.read().await.ok_or(Fault::DirectoryUnavailable)?)
    }

    /// The origin of a call: the connection's peer, or the client that a trusted load balancer reports.
    pub(super) fn origin(&self, peer: Origin, headers: &HeaderMap) -> Origin {
        if self.balancers.include(peer.peer.ip()) {
            forwarded::origin(headers, peer, &self.balancers)
        } else {
            peer
        }
    }
}

/// This node's replica of the catalog.
pub trait CatalogReplica: Send + Sync + 'static {
    /// The replica's current state, which may lag behind the leader.
    fn state(&self) -> Arc<Catalog>;

    /// The reason why the replica must not accept credentials at present, if any: it may lack a revocation, or its format is
    /// too old.
    fn stale(&self) -> Option<&'static str>;

    /// Whether clients should prefer other regions, because this node has no quorum and they probably have one (O-DNS-1).
    fn is_withdrawn(&self) -> bool;

    /// Whether DNS still leads here nevertheless, because no other region seems to have a quorum either (O-DNS-1d).
    fn is_failing_open(&self) -> bool;

    /// Whether a quorum has confirmed a recent heartbeat.
    fn is_connected(&self) -> bool;

    /// A linearizable read: the state once it includes everything that was committed before this call. `None` if no quorum is
    /// reached in time. Concurrent callers share one read.
    fn read(&self) -> BoxFuture<'_, Option<Arc<Catalog>>>;

    /// Proposes a command, and returns the replica once it has applied it; `None` without a quorum.
    fn write(&self, command: Command) -> BoxFuture<'_, Option<Arc<Catalog>>>;
}
