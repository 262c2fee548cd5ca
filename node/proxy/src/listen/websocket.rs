//! Keeps a session's WebSocket over HTTP/1.1 open while its client is silent, as [`super::h2`] does for its streams (C-LSN-4d).
//!
//! The node sends no frames of its own, so it reads the client's [`presence`] from the kernel.

use super::h1_stream::Signals;
use super::presence::{self, CHECK_INTERVAL, Presence};
use crate::call::{Connection, Context};
use pontoon_net::drain::{Draining, Stage};
use pontoon_scheduler::SessionService;
use std::sync::Arc;
use tokio::time::sleep;

/// Suspends the session while the client is silent. Returns only if the node drains then, after ending the call.
pub(super) async fn watch<J: SessionService>(
    cx: &Arc<Context<J>>,
    connection: &Arc<Connection<J::Handle>>,
    signals: &Signals,
    draining: &Draining,
) {
    let mut holds = Vec::new();
    while signals.has_monitor() {
        // The query needs a file descriptor, so it can fail temporarily.
        let Some(state) = signals.peer_state() else {
            sleep(CHECK_INTERVAL).await;
            continue;
        };
        let presence = presence::of_websocket(state);
        connection.hold_tunnels(cx, presence == Presence::Gone, &mut holds);
        match presence {
            Presence::Present(left) => {
                if signals.set_silent(false) {
                    connection.wake();
                }
                sleep(left).await;
            }
            _ if draining.stage() >= Stage::Draining => return connection.interrupt(cx),
            Presence::Stopped | Presence::Gone => {
                signals.set_silent(true);
                connection.suspend(cx);
                tokio::select! {
                    () = sleep(CHECK_INTERVAL) => {}
                    () = signals.returned.notified() => {}
                }
            }
        }
    }
    std::future::pending().await
}
