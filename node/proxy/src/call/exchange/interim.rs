//! Interim answers on their way to an HTTP/1.1 client. Its codec has no words for them, so they go into the connection's
//! byte stream beside it.

use http::Response;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use tokio::sync::Notify;

/// Interim answers that wait to be written.
#[derive(Debug, Default)]
pub(crate) struct Interim {
    bytes: Mutex<VecDeque<u8>>,
    /// Wakes the owner of the connection.
    pub(crate) news: Notify,
}

impl Interim {
    /// Adds one, as HTTP/1.1 has it.
    pub(crate) fn send(&self, interim: &Response<()>) {
        let status = interim.status();
        let reason = status.canonical_reason().unwrap_or_default();
        let mut text = format!("HTTP/1.1 {} {reason}\r\n", status.as_u16()).into_bytes();
        for (name, value) in interim.headers() {
            for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
                text.extend_from_slice(part);
            }
        }
        text.extend_from_slice(b"\r\n");
        self.bytes().extend(text);
        self.news.notify_one();
    }

    /// What waits.
    pub(crate) fn bytes(&self) -> MutexGuard<'_, VecDeque<u8>> {
        self.bytes.lock()
    }
}
