//! The messages between the processes of one node, `pontoon.reload.v1`.

pub use crate::generated::reload::*;

impl From<report::Report> for Report {
    fn from(report: report::Report) -> Self {
        Self {
            report: Some(report),
        }
    }
}

impl From<order::Order> for Order {
    fn from(order: order::Order) -> Self {
        Self { order: Some(order) }
    }
}

impl From<progress::Step> for Progress {
    fn from(step: progress::Step) -> Self {
        Self { step: Some(step) }
    }
}

impl Reply {
    /// A reply with a text for the operator.
    pub fn new(result: reply::Result, text: impl Into<String>) -> Self {
        Self {
            result: result.into(),
            text: text.into(),
        }
    }
}

/// The bytes of an id in a message; empty for none.
pub fn id_bytes(id: impl Into<Option<[u8; 16]>>) -> bytes::Bytes {
    id.into()
        .map_or_else(bytes::Bytes::new, |id| bytes::Bytes::copy_from_slice(&id))
}
