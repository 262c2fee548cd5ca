//! The state that all calls of a node share. The catalog, the sessions and the balancer are traits, which tests implement
//! without a cluster.

use super::connection::{Connection, Origin};
use super::in_flight::InFlight;
use super::limits::Limits;
use super::rewrite::forwarded;
use super::rewrite::headers::CookiePolicy;
use super::route::buffer_budget::BufferBudget;
use super::route::holder::Objects;
use crate::auth::nvcf::Authority;
use crate::auth::oidc::Tokens;
use crate::auth::session_token::LinkBase;
use crate::balance::Balance;
use crate::proxies::Proxies;
use crate::session::SessionService;
use crate::telemetry::counters::Counters;
use crate::telemetry::log_limiter::LogLimiter;
use futures::future::BoxFuture;
use http::HeaderMap;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::Command;
use std::sync::Arc;

/// What all calls of a node share.
pub struct Context<J: SessionService> {
    /// This node's replica of the catalog.
    pub catalog: Arc<dyn CatalogReplica>,
    /// Who verifies the tokens of identity providers.
    pub tokens: Tokens,
    /// Who knows all other credentials, if anybody does.
    pub authority: Option<Authority>,
    /// The sessions in which this node takes part.
    pub sessions: J,
    /// Admits stateless calls.
    pub balancer: Arc<dyn Balance>,
    /// The calls that an operator can end.
    pub in_flight: Arc<InFlight>,
    /// Finds the workers of stored objects.
    pub objects: Objects,
    /// What is counted.
    pub counters: Arc<Counters>,
    /// How much is logged of calls that came to no session.
    pub log_limiter: Arc<LogLimiter>,
    /// The bounds of connections and streams.
    pub limits: Limits,
    /// This node's region, by name.
    pub region: String,
    /// The commit of this build, if it is known.
    pub commit: Option<&'static str>,
    /// How cookies are set.
    pub cookies: CookiePolicy,
    /// The load balancers whose headers say where a call comes from.
    pub balancers: Proxies,
    /// The domain below which hosts name functions.
    pub function_domain: Option<String>,
    /// The address of links; set if `function_domain` is.
    pub link_base: Option<LinkBase>,
    /// The hash of the configuration's admin token, which the links that it has minted depend on.
    pub bootstrap: Option<[u8; 32]>,
    /// The memory of buffered request bodies.
    pub buffers: Arc<BufferBudget>,
    /// Whether workers are told the client's address (C-FWD-9).
    pub forwards_address: bool,
}

impl<J: SessionService> Context<J> {
    /// Where a call comes from: its connection's other end, or whom a listed balancer names.
    pub(super) fn origin(&self, connection: &Connection<J::Handle>, headers: &HeaderMap) -> Origin {
        let peer = connection.origin;
        match self.balancers.include(peer.peer.ip()) {
            true => forwarded::origin(headers, peer, &self.balancers),
            false => peer,
        }
    }
}

/// This node's replica of the catalog.
pub trait CatalogReplica: Send + Sync + 'static {
    /// What it knows now, without asking anybody.
    fn state(&self) -> Arc<Catalog>;

    /// Why the replica must not be used to accept credentials at present, if so: it may lack a revocation.
    fn stale(&self) -> Option<&'static str>;

    /// Whether clients should prefer other regions, because this node has no quorum and they probably have one (O-DNS-1).
    fn is_withdrawn(&self) -> bool;

    /// What it knows after it has caught up with everything that was committed before now; `None`
    /// when no quorum can be reached in time. Concurrent callers share one read.
    fn read(&self) -> BoxFuture<'_, Option<Arc<Catalog>>>;

    /// Proposes a command, and returns the replica once it has applied it; `None` without a quorum.
    fn write(&self, command: Command) -> BoxFuture<'_, Option<Arc<Catalog>>>;
}
