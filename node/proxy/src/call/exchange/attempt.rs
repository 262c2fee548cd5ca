//! The state of one attempt to send a request to a worker. A retry replaces it whole.

use crate::call::rewrite::grpc_web::GrpcWeb;
use h2::Reason;
use http::HeaderValue;
use pontoon_health::Watch;
use pontoon_tunnel::{StreamPermit, TunnelState};
use std::sync::Arc;

/// The way in which an attempt treats its request and its response.
#[derive(Default)]
pub(crate) struct Handling {
    /// The request runs a model on a version with `--api openai`.
    pub(crate) runs_model: bool,
    /// The request has the client's own credential for the server.
    pub(crate) has_own_key: bool,
    /// The caller may use the path only as a WebSocket. A server that ignores the upgrade would respond as to a `GET`.
    pub(crate) must_upgrade: bool,
    /// An error response fails the attempt, and is kept in case no other worker does better.
    pub(crate) keeps_errors: bool,
    /// The response's token counts are read.
    pub(crate) reads_tokens: bool,
    /// Its model is read too, because the request's is unknown.
    pub(crate) reads_model: bool,
    /// Set if the tokens count against a budget.
    pub(crate) metering: Option<Metering>,
    /// Set if the call is translated from gRPC-Web to gRPC.
    pub(crate) web: Option<GrpcWeb>,
    /// The origin of the page that made such a call.
    pub(crate) web_origin: Option<Box<HeaderValue>>,
}

/// The cost of a call whose server reports no counts (C-USR-4).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Metering {
    /// None, because its route runs no model.
    Free,
    /// An estimate of its input and its output.
    Estimate,
    /// The same, but only its output if it is stopped. The server has probably cached the input of a conversation's later turn.
    LaterTurn,
}

impl Handling {
    pub(super) fn estimates(&self) -> bool {
        self.metering
            .is_some_and(|metering| metering != Metering::Free)
    }
}

#[derive(Default)]
pub(crate) struct Attempt {
    pub(crate) handling: Handling,
    /// Its stream in its tunnel.
    pub(super) permit: Option<StreamPermit>,
    pub(super) tunnel: Option<Arc<TunnelState>>,
    pub(super) watch: Option<Watch>,
    /// It has stalled, and has ended without output.
    pub(super) has_stalled: bool,
    /// The method is HEAD, so the response has no body regardless of its headers.
    pub(super) head_only: bool,
    /// The request may be retried although its connection broke: its method is idempotent, and the connection was reused, so
    /// the worker may have closed it concurrently.
    pub(super) repeats: bool,
    /// The response has a status other than 2xx.
    pub(crate) has_error_status: bool,
    /// The worker has failed, and the response is reset after its last bytes.
    pub(super) pending_reset: Option<Reason>,
}
