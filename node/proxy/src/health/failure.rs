//! The ways in which a call fails, as far as they count against its worker (C-EJE-1).

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallFailure {
    Status(u16),
    Grpc(u8),
    /// The worker has reset the stream.
    Reset,
    Lost,
    /// The call had stalled, and has ended without output.
    Stall,
}

impl CallFailure {
    /// The failure that a response is, if any: 429, 500, 502 to 504, UNKNOWN, RESOURCE_EXHAUSTED, INTERNAL, UNAVAILABLE or
    /// DATA_LOSS.
    pub(crate) fn of(status: u16, grpc_status: Option<u8>) -> Option<Self> {
        match (status, grpc_status) {
            (429 | 500 | 502..=504, _) => Some(Self::Status(status)),
            (_, Some(code @ (2 | 8 | 13..=15))) => Some(Self::Grpc(code)),
            _ => None,
        }
    }
}

impl fmt::Display for CallFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "status {status}"),
            Self::Grpc(code) => write!(f, "gRPC status {code}"),
            Self::Reset => f.write_str("a stream reset"),
            Self::Lost => f.write_str("a lost connection"),
            Self::Stall => f.write_str("a stall"),
        }
    }
}
