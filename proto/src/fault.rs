//! The error table: each way in which a call can fail, with the text and status that the client gets.
//!
//! One row per situation of the contract's section C-ERR. Texts are byte-exact and carry no
//! addresses, causes or other tenants' data. The gRPC code decides the HTTP status, except for
//! 408, 413 and 502.

use std::time::Duration;

/// gRPC status codes that we use (grpc.io, "Status codes and their use in gRPC").
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
#[expect(missing_docs, reason = "the names are gRPC's own")]
pub enum Code {
    Ok = 0,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl Code {
    /// The HTTP status that stands for this code, unless [`Fault::row`] has another one.
    pub fn http_status(self) -> u16 {
        match self {
            Code::Ok => 200,
            Code::InvalidArgument | Code::FailedPrecondition => 400,
            Code::Unauthenticated => 401,
            Code::PermissionDenied => 403,
            Code::NotFound => 404,
            Code::AlreadyExists => 409,
            Code::ResourceExhausted => 429,
            Code::Internal => 500,
            Code::Unimplemented => 501,
            Code::Unavailable => 503,
            Code::DeadlineExceeded => 504,
        }
    }
}

/// The party that is responsible for an error; a label of the error metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Blame {
    /// The client sent an invalid request.
    Client,
    /// The worker or its sidecar.
    Worker,
    /// The cluster: no quorum, draining.
    Cluster,
    /// A bug in Pontoon.
    Us,
}

impl Blame {
    /// The metric's label.
    pub fn label(self) -> &'static str {
        match self {
            Blame::Client => "client",
            Blame::Worker => "worker",
            Blame::Cluster => "cluster",
            Blame::Us => "us",
        }
    }
}

/// An error as the client sees it, before any response byte was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fault {
    /// C-ERR-1.
    NoCredential,
    /// C-ERR-2.
    InvalidCredential,
    /// C-ERR-3.
    NotAuthorized,
    /// C-ERR-4: no function id.
    NoFunctionId,
    /// C-ERR-4: neither a UUID nor a name.
    MalformedFunctionId,
    /// C-ERR-4: not a UUID.
    MalformedVersionId,
    /// C-ERR-5.
    FunctionNotFound,
    /// C-ERR-6. Only after a linearizable read, or for an id that Pontoon did not mint.
    SessionNotFound,
    /// C-ERR-7.
    NoWorkerInTime,
    /// C-ERR-8, if the time until the limit resets is unknown.
    RateExceeded,
    /// C-ERR-9.
    WorkerLost,
    /// C-ERR-11.
    DirectoryUnavailable,
    /// C-ERR-12.
    Draining,
    /// C-ERR-13.
    Internal,
    /// C-ERR-14.
    NotSupported,
    /// C-ERR-15.
    WorkerSpeaksHttp1,
    /// C-ERR-16.
    SeveralRegions,
    /// C-ERR-17.
    NoSessions,
    /// C-ERR-18.
    TenantSuspended,
    /// C-ERR-19.
    Unchecked,
    /// C-ERR-20.
    NoModel,
    /// C-ERR-21.
    BodyTooLarge,
    /// C-ERR-22.
    BodyTimeout,
    /// C-ERR-23.
    MalformedSessionName,
    /// C-ERR-8, if the time until the limit resets is known; otherwise like [`Fault::RateExceeded`].
    LimitReached {
        /// Seconds, at least 1.
        retry_after: u32,
    },
    /// C-ERR-8, for a user's own rate.
    UserRateReached {
        /// Seconds, at least 1.
        retry_after: u32,
    },
    /// C-ERR-25.
    NoTokensLeft {
        /// The seconds until midnight in UTC.
        retry_after: u32,
    },
    /// C-ERR-26.
    MalformedUser,
    /// C-ERR-27.
    MalformedPollSeconds,
    /// C-ERR-28.
    NoSessionName,
    /// C-ERR-29.
    RestoreFailed,
}

/// Maximum `retry-after`, in seconds. Limits change, so a client should retry after an hour at the latest.
const RETRY_AFTER_MAX: u64 = 3_600;

/// Converts a wait to a `retry-after` value: whole seconds, rounded up, from 1 to 3,600.
pub fn retry_after(wait: Duration) -> u32 {
    let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    let seconds = millis.saturating_add(999) / 1000;
    seconds.clamp(1, RETRY_AFTER_MAX) as u32
}

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Byte-exact text.
    pub text: &'static str,
    /// The status for gRPC clients.
    pub code: Code,
    /// The status for all other clients.
    pub http_status: u16,
    /// The responsible party.
    pub blame: Blame,
    /// The metric's label.
    pub label: &'static str,
    /// The `retry-after` in seconds, if the contract specifies one.
    pub retry_after: Option<u32>,
}

impl Fault {
    /// Every kind of error, for tables and metrics; [`Fault::place`] gives an error's index.
    pub const ALL: [Fault; 29] = [
        Fault::NoCredential,
        Fault::InvalidCredential,
        Fault::NotAuthorized,
        Fault::NoFunctionId,
        Fault::MalformedFunctionId,
        Fault::MalformedVersionId,
        Fault::FunctionNotFound,
        Fault::SessionNotFound,
        Fault::NoWorkerInTime,
        Fault::RateExceeded,
        Fault::WorkerLost,
        Fault::DirectoryUnavailable,
        Fault::Draining,
        Fault::Internal,
        Fault::NotSupported,
        Fault::WorkerSpeaksHttp1,
        Fault::SeveralRegions,
        Fault::NoSessions,
        Fault::TenantSuspended,
        Fault::Unchecked,
        Fault::NoModel,
        Fault::BodyTooLarge,
        Fault::BodyTimeout,
        Fault::MalformedSessionName,
        Fault::NoTokensLeft { retry_after: 1 },
        Fault::MalformedUser,
        Fault::MalformedPollSeconds,
        Fault::NoSessionName,
        Fault::RestoreFailed,
    ];

    /// The index of this error in [`Fault::ALL`].
    pub fn place(self) -> usize {
        let alike = match self {
            Fault::LimitReached { .. } | Fault::UserRateReached { .. } => Fault::RateExceeded,
            Fault::NoTokensLeft { .. } => Fault::NoTokensLeft { retry_after: 1 },
            other => other,
        };
        // The list has every variant that can occur here.
        let place = Fault::ALL.iter().position(|fault| *fault == alike);
        place.unwrap_or(0)
    }

    /// This error's row of the table.
    pub fn row(self) -> Row {
        use Blame::{Client, Cluster, Us, Worker};
        let (text, code, blame, label) = match self {
            Fault::NoCredential => (
                "no authorization was passed in the metadata",
                Code::Unauthenticated,
                Client,
                "no_credential",
            ),
            Fault::InvalidCredential => (
                "invalid credential",
                Code::Unauthenticated,
                Client,
                "invalid_credential",
            ),
            Fault::NotAuthorized => (
                "not authorized to invoke function",
                Code::PermissionDenied,
                Client,
                "not_authorized",
            ),
            Fault::NoFunctionId => (
                "no function-id was passed in the metadata",
                Code::InvalidArgument,
                Client,
                "no_function_id",
            ),
            Fault::MalformedFunctionId => (
                "malformed function-id",
                Code::InvalidArgument,
                Client,
                "malformed_function_id",
            ),
            Fault::MalformedVersionId => (
                "malformed function-version-id",
                Code::InvalidArgument,
                Client,
                "malformed_version_id",
            ),
            Fault::FunctionNotFound => (
                "function not found",
                Code::NotFound,
                Client,
                "function_not_found",
            ),
            Fault::SessionNotFound => (
                "no existing session found",
                Code::NotFound,
                Client,
                "session_not_found",
            ),
            Fault::NoWorkerInTime => (
                "failed to establish link to worker",
                Code::DeadlineExceeded,
                Worker,
                "no_worker_in_time",
            ),
            Fault::NoTokensLeft { .. } => (
                "exceeded daily token limit",
                Code::ResourceExhausted,
                Client,
                "insufficient_quota",
            ),
            Fault::MalformedPollSeconds => (
                "malformed nvcf-poll-seconds: send one whole number of seconds",
                Code::InvalidArgument,
                Client,
                "malformed_poll_seconds",
            ),
            Fault::NoSessionName => (
                "this function saves its sessions, so each needs a name: send x-pontoon-session",
                Code::InvalidArgument,
                Client,
                "no_session_name",
            ),
            Fault::RestoreFailed => (
                "the session's state could not be restored",
                Code::Unavailable,
                Worker,
                "restore_failed",
            ),
            Fault::MalformedUser => (
                "malformed user",
                Code::InvalidArgument,
                Client,
                "malformed_user",
            ),
            Fault::RateExceeded | Fault::LimitReached { .. } | Fault::UserRateReached { .. } => (
                "exceeded rate limit",
                Code::ResourceExhausted,
                Client,
                "rate_exceeded",
            ),
            Fault::WorkerLost => (
                "worker connection lost",
                Code::Unavailable,
                Worker,
                "worker_lost",
            ),
            Fault::DirectoryUnavailable => (
                "session directory unavailable",
                Code::Unavailable,
                Cluster,
                "directory_unavailable",
            ),
            Fault::Draining => ("node is draining", Code::Unavailable, Cluster, "draining"),
            Fault::Internal => ("internal error", Code::Internal, Us, "internal"),
            Fault::WorkerSpeaksHttp1 => (
                "the worker speaks HTTP/1.1 only, and gRPC needs HTTP/2",
                Code::Unimplemented,
                Worker,
                "worker_speaks_http1",
            ),
            Fault::SeveralRegions => (
                "a key with one session needs a function in one region: see `pontoon version set --regions`",
                Code::FailedPrecondition,
                Client,
                "several_regions",
            ),
            Fault::NoSessions => (
                "this function keeps no sessions",
                Code::FailedPrecondition,
                Client,
                "no_sessions",
            ),
            Fault::TenantSuspended => (
                "tenant is suspended",
                Code::PermissionDenied,
                Client,
                "tenant_suspended",
            ),
            Fault::Unchecked => (
                "the credential can't be checked at present",
                Code::Unavailable,
                Cluster,
                "credential_unchecked",
            ),
            Fault::NoModel => (
                "no function-id was passed in the metadata, and the request does not name exactly one model",
                Code::InvalidArgument,
                Client,
                "no_model",
            ),
            Fault::BodyTooLarge => (
                "request body is too large",
                Code::ResourceExhausted,
                Client,
                "body_too_large",
            ),
            Fault::BodyTimeout => (
                "request body timed out",
                Code::DeadlineExceeded,
                Client,
                "body_timeout",
            ),
            Fault::MalformedSessionName => (
                "malformed session name: use at most 256 bytes of UTF-8 without control characters or outer whitespace",
                Code::InvalidArgument,
                Client,
                "malformed_session_name",
            ),
            Fault::NotSupported => (
                "not supported",
                Code::Unimplemented,
                Client,
                "not_supported",
            ),
        };
        Row {
            text,
            code,
            http_status: match self {
                Fault::WorkerLost => 502,
                Fault::BodyTooLarge => 413,
                Fault::BodyTimeout => 408,
                _ => code.http_status(),
            },
            blame,
            label,
            retry_after: match self {
                Fault::LimitReached { retry_after }
                | Fault::UserRateReached { retry_after }
                | Fault::NoTokensLeft { retry_after } => Some(retry_after),
                Fault::RateExceeded | Fault::DirectoryUnavailable => Some(1),
                _ => None,
            },
        }
    }
}
