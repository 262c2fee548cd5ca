//! The results with which a step ends a call before it is forwarded. [`super::progress`] turns them into responses.

use bytes::Bytes;
use http::Response;
use pontoon_auth::{EXPIRED_KEY, INSUFFICIENT_SCOPE, Rejected};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_raft::catalog::command::Trust;
use std::sync::Arc;

/// The reason why a call needs no further step.
pub(crate) enum Stop {
    Reject(CallError),
    /// The node responds itself.
    Respond(Box<Response<Bytes>>),
    /// It is a health check, and this is whether its function is serving.
    Health(bool),
    /// It is the gRPC call that ends a session, and has succeeded.
    SessionEnded,
    /// The client has left.
    Left,
    /// A reload is replacing this process, so its successor serves the call.
    Paused,
}

/// The reason why a call fails, with everything that the response needs.
pub(crate) struct CallError {
    pub(crate) fault: Fault,
    /// The call's request id, if it has one yet.
    pub(crate) session: Option<RequestId>,
    /// The id is a stateless call's, so no cookie is set.
    pub(crate) is_stateless: bool,
    /// The client's cookie names a session that has ended (C-RSP-3).
    pub(crate) clear_cookie: bool,
    /// So does the cookie of its function and owner.
    pub(crate) clear_own_cookie: bool,
    pub(crate) reason: Reason,
}

/// An explanation beyond the fault's own text.
pub(crate) enum Reason {
    None,
    /// Only for the log.
    Logged(&'static str),
    /// For the log, and the message.
    Public(&'static str),
    /// For the log. The message says that the key has expired.
    ExpiredKey,
    /// The token lacks only scopes of this trust, which the challenge names.
    LacksScopes(Arc<Trust>),
    /// Only for the message, because it may have the client's text.
    Detail(Box<str>),
    /// One for the log, and one for the message.
    Both(Box<(&'static str, String)>),
    /// Why the call got no slot: for the log, and a header (C-QUE-3).
    Timeout(&'static str),
}

impl Reason {
    /// The reason for the log, which never has the client's text.
    pub(crate) fn logged(&self) -> Option<&'static str> {
        match self {
            Self::Logged(reason) | Self::Public(reason) | Self::Timeout(reason) => Some(reason),
            Self::Both(both) => Some(both.0),
            Self::ExpiredKey => Some(EXPIRED_KEY),
            Self::LacksScopes(_) => Some(INSUFFICIENT_SCOPE),
            Self::None | Self::Detail(_) => None,
        }
    }
}

impl CallError {
    /// The error of a call in this session.
    pub(crate) fn of(session: RequestId, fault: Fault) -> Self {
        Self {
            session: Some(session),
            ..fault.into()
        }
    }

    pub(crate) fn because(fault: Fault, reason: Reason) -> Self {
        Self {
            fault,
            session: None,
            is_stateless: false,
            clear_cookie: false,
            clear_own_cookie: false,
            reason,
        }
    }

    pub(crate) fn with_detail(fault: Fault, detail: impl Into<Box<str>>) -> Self {
        Self::because(fault, Reason::Detail(detail.into()))
    }
}

impl From<Fault> for CallError {
    fn from(fault: Fault) -> Self {
        Self::because(fault, Reason::None)
    }
}

impl From<Rejected> for CallError {
    fn from(rejected: Rejected) -> Self {
        let reason = match rejected.reason {
            _ if let Some(trust) = rejected.lacks_scopes_of => Reason::LacksScopes(trust),
            Some(EXPIRED_KEY) => Reason::ExpiredKey,
            reason => reason.map_or(Reason::None, Reason::Logged),
        };
        Self::because(rejected.fault, reason)
    }
}

impl<E: Into<CallError>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Reject(error.into())
    }
}
