//! A call that has ended. The log, the counters, the recent calls and a reload all take this one value.

use crate::outcome::Outcome;
use crate::workers::{Model, Recovery};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, RequestId, TenantId, WorkerId};
use pontoon_proto::peer::CallResult;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A call that has ended.
#[derive(Clone, Debug)]
pub struct Finished {
    /// Its own id, or else that of its session.
    pub id: Option<RequestId>,
    /// The session that it was in, or has asked for.
    pub session: Option<RequestId>,
    /// The id of its trace.
    pub trace: Option<[u8; 16]>,
    /// `None` if the credential's holder belongs to no tenant.
    pub tenant: Option<TenantId>,
    /// The hash of its user, if it is authenticated.
    pub user: Option<u64>,
    /// The name of its user; empty if the cluster has never known its credential.
    pub user_name: String,
    /// Set once the caller is authorized for it, so that clients can't make up label values.
    pub function: Option<FunctionId>,
    /// Its function, if that exists.
    pub asked_function: Option<FunctionId>,
    /// Its model, if its version knows that.
    pub model: Model,
    /// Its model, as the client or the response has named it.
    pub asked_model: Model,
    /// The worker of its last attempt, unless it is a read that has succeeded.
    pub worker: Option<WorkerId>,
    /// The name of the worker of its last attempt, and that of its host.
    pub worker_names: Option<[Arc<str>; 2]>,
    /// Its result.
    pub outcome: Outcome,
    /// Set if no complete response of a worker has ended it.
    pub interruption: Option<Interruption>,
    /// The status that its client has received; 0 for none.
    pub status: u16,
    /// The `grpc-status` of its worker.
    pub grpc_status: Option<u8>,
    /// The cause of anything but a success. It has no text of the client.
    pub reason: Cow<'static, str>,
    /// Its failure may be its client's fault.
    pub is_doubtful: bool,
    /// The worker has returned 500 or a gRPC error, as servers do for a request that they can't handle.
    pub may_be_of_request: bool,
    /// Set if it was cancelled after a stall.
    pub recovery: Option<Box<Recovery>>,
    /// The time of its end.
    pub ended_at: Instant,
    /// The time from its request's headers to its end.
    pub duration: Duration,
    /// The time until the worker's response headers.
    pub first_byte: Option<Duration>,
    /// The time until the first byte of that response's body, if it has one.
    pub first_data: Option<Duration>,
    /// The time that it waited for a slot and a tunnel.
    pub queued: Option<Duration>,
    /// The bytes sent to the worker and to the client.
    pub bytes: (u64, u64),
    /// Input, cached and output tokens, and 1 if an LLM server has reported none.
    pub tokens: [u64; 4],
}

/// The ways in which a call ends that have counters of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The node has responded with an error.
    Fault(Fault),
    /// The client has left.
    Cancelled,
    /// The connection to the worker was lost.
    Broken,
}

impl Finished {
    /// A call that has ended now, and of which nothing else is known.
    pub fn new(outcome: Outcome) -> Self {
        Self {
            id: None,
            session: None,
            trace: None,
            tenant: None,
            user: None,
            user_name: String::new(),
            function: None,
            asked_function: None,
            model: None,
            asked_model: None,
            worker: None,
            worker_names: None,
            outcome,
            interruption: None,
            status: 0,
            grpc_status: None,
            reason: Cow::Borrowed(""),
            is_doubtful: false,
            may_be_of_request: false,
            recovery: None,
            ended_at: clock::now(),
            duration: Duration::ZERO,
            first_byte: None,
            first_data: None,
            queued: None,
            bytes: (0, 0),
            tokens: [0; 4],
        }
    }

    /// The result under which it is listed.
    pub fn result(&self) -> CallResult {
        self.outcome
            .result(matches!(self.interruption, Some(Interruption::Fault(_))))
    }

    /// It has succeeded, or its client has left after some of the response. Many clients close a stream after its last event.
    pub fn was_served(&self) -> bool {
        self.outcome == Outcome::Succeeded || self.outcome == Outcome::Cancelled && self.bytes.1 > 0
    }
}
