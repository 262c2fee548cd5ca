//! WebSockets that send live audio to the [worker](super::worker), which discards it.

use super::worker::SINK;
use crate::bench::calls::http1_client::Caller;
use crate::bench::calls::load::{self, Endpoint};
use crate::error::Error;
use crate::part::TOKENS;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::time::interval;

/// The duration and the size of a message: 16,000 samples per second, with 16 bits each.
const PERIOD: Duration = Duration::from_millis(20);
const MESSAGE: u16 = 640;

/// The streams take turns in this number of groups, one for each tick of the timer.
const GROUPS: u32 = 20;

/// Open WebSockets.
pub(in crate::bench) struct AudioStreams(Vec<TokioIo<Upgraded>>);

impl AudioStreams {
    pub(in crate::bench) async fn open(endpoint: &Endpoint, count: u32) -> Result<Self, Error> {
        let endpoint = Endpoint {
            path: http::Uri::from_static("/v1/realtime?model=demo"),
            ..endpoint.clone()
        };
        let open = |_| async {
            let mut caller = Caller::connect(&endpoint).await?;
            caller.set_header(TOKENS, Some(SINK));
            caller.upgrade().await
        };
        Ok(Self(load::open_streams(count, open).await?))
    }

    /// Sends audio of this duration on each stream, and returns the number of messages.
    pub(in crate::bench) async fn send(&mut self, span: Duration) -> Result<u64, Error> {
        let mut frame = [0; 8 + MESSAGE as usize];
        frame[..2].copy_from_slice(&[0x82, 0x80 | 126]);
        frame[2..4].copy_from_slice(&MESSAGE.to_be_bytes());
        let rounds = span.div_duration_f64(PERIOD) as u64;
        let group_size = self.0.len().div_ceil(GROUPS as usize);
        let mut ticks = interval(PERIOD / GROUPS);
        for _ in 0..rounds {
            for group in self.0.chunks_mut(group_size) {
                ticks.tick().await;
                for socket in group {
                    socket.write_all(&frame).await?;
                    socket.flush().await?;
                }
            }
        }
        Ok(rounds * self.0.len() as u64)
    }
}
