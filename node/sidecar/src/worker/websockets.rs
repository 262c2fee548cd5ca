//! Notices whether a worker's WebSockets carry data. Nodes don't count that as output, but it shows that a worker is still of use
//! while its other calls fail (K-HLT-4b).

use super::health::LastReceived;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The longest pause between messages during which a WebSocket still carries data.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The length limit of a control frame, with its header and mask (RFC 6455 5.5).
const CONTROL_FRAME_MAX: usize = 131;

/// The WebSockets of one worker incarnation.
#[derive(Debug, Default)]
pub(crate) struct WebSockets {
    has_had_data: AtomicBool,
    last_data: LastReceived,
}

impl WebSockets {
    pub(crate) fn carry_data(&self) -> bool {
        self.has_had_data.load(Ordering::Relaxed) && self.last_data.at().elapsed() < PAUSE_MAX
    }

    /// Records one read in either direction of a tunnel. `is_upgraded` is that tunnel's state.
    pub(crate) fn observe(&self, is_upgraded: &AtomicBool, data: &[u8]) {
        if !is_upgraded.load(Ordering::Relaxed) {
            if data.starts_with(b"HTTP/1.1 101") {
                is_upgraded.store(true, Ordering::Relaxed);
            }
            return;
        }
        // An idle WebSocket still has PINGs and PONGs.
        let is_keepalive = matches!(data, [0x89 | 0x8a, ..]) && data.len() <= CONTROL_FRAME_MAX;
        if !is_keepalive && !data.is_empty() {
            self.last_data.note();
            self.has_had_data.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn k_hlt_4_only_recent_messages_of_an_upgraded_tunnel_count() {
        let websockets = WebSockets::default();
        let tunnel = AtomicBool::new(false);
        for (data, carries_data) in [
            (&b"HTTP/1.1 500 Internal Server Error\r\n\r\n"[..], false),
            (b"HTTP/1.1 101 Switching Protocols\r\n\r\n", false),
            (b"\x89\x00", false),
            (b"\x81\x02hi", true),
        ] {
            websockets.observe(&tunnel, data);
            assert_eq!(websockets.carry_data(), carries_data, "{data:?}");
        }
        tokio::time::advance(PAUSE_MAX).await;
        assert!(!websockets.carry_data());
    }
}
