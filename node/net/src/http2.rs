//! HTTP/2 settings of connections from clients. Those of connections to workers are in
//! `node/proxy/src/tunnel/driver.rs`.
//!
//! Both use the same windows, because a proxy's memory per stream is what it lets either side send ahead of the other.

use h2::server;
use std::time::Duration;

/// How many bytes of one stream may be on their way or held here, per direction: 256 KiB.
///
/// A stream carries one window per round trip; where that is too little, `node/proxy/src/io/window.rs` gives more.
pub const STREAM_WINDOW: u32 = 256 * 1024;

/// The same for all streams of a connection: 64 stream windows, so that 64 stalled streams leave
/// the others their share (C-FWD-7). It is also the most that a client can make one connection hold.
pub const CONNECTION_WINDOW: u32 = 64 * STREAM_WINDOW;

/// The largest frame that a peer may send, because each costs the same work: a gRPC message of 64 KiB comes in one.
pub const FRAME_MAX: u32 = 68 * 1024;

/// What small DATA frames may cost in bookkeeping beyond their payload, at 256 B each, before h2
/// ends the connection: 16 MiB, which is 65,536 frames that nobody has taken yet.
///
/// It only has to hold what arrives before a call is carried: from then on each frame is taken out
/// of h2 as it comes, and small ones are merged (`node/proxy/src/call/exchange/flow.rs`).
const DATA_FRAME_BUDGET: usize = CONNECTION_WINDOW as usize;

/// What h2 may queue of one stream for a peer whose socket is full, beyond which it gives no
/// capacity: one stream window.
const SEND_BUFFER: usize = STREAM_WINDOW as usize;

/// The longest header list that is taken from a worker, and from a client unless the configuration
/// says otherwise (C-LSN-3), by RFC 9113's measure.
pub const HEADER_LIST_MAX: u32 = 64 * 1024;

/// How long h2 remembers a stream that we have reset, so that frames in flight are ignored: 1 s is a slow round trip.
///
/// h2 measures it by the real clock, so on a simulated host it never ends: otherwise a run would not be reproducible.
pub fn reset_memory() -> Duration {
    Duration::from_secs(if pontoon_host::is_simulated() {
        86_400
    } else {
        1
    })
}

/// How many streams a client may reset before we have even seen them; more is a flood, and ends the
/// connection with ENHANCE_YOUR_CALM (CVE-2023-44487).
const UNSEEN_RESETS_MAX: usize = 128;

/// Server settings for one client connection.
pub fn server_builder(streams_max: u32, header_list: u32) -> server::Builder {
    let mut builder = server::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_MAX)
        .max_header_list_size(header_list)
        .max_concurrent_streams(streams_max)
        .max_concurrent_reset_streams(streams_max as usize)
        .reset_stream_duration(reset_memory())
        .max_pending_accept_reset_streams(UNSEEN_RESETS_MAX)
        .max_send_buffer_size(SEND_BUFFER)
        .data_frame_budget(DATA_FRAME_BUDGET)
        // WebSockets by extended CONNECT (RFC 8441).
        .enable_connect_protocol();
    builder
}
