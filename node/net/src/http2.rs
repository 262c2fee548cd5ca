//! HTTP/2 settings of connections from clients. Those of connections to workers are in
//! `node/tunnel/src/tunnel/driver.rs`.
//!
//! Both use the same windows, because a proxy's memory per stream is the amount that it lets either side send ahead of
//! the other.

use h2::server;
use std::time::Duration;

/// The flow-control window of a stream, which limits its bytes in flight or buffered here, per direction: 256 KiB.
///
/// A stream transfers one window per round trip; if that is too slow, `node/net/src/io/window.rs` grows it.
pub const STREAM_WINDOW: u32 = 256 * 1024;

/// The smallest flow-control window of a connection. It limits the data that callers without a credential can make one connection
/// buffer, and grows with the number of authenticated streams (C-FWD-7).
pub const CONNECTION_WINDOW: u32 = 64 * STREAM_WINDOW;

/// The largest frame that a peer may send. Each frame has a fixed cost, so a gRPC message of 64 KiB should fit in one.
pub const FRAME_MAX: u32 = 68 * 1024;

/// The limit on h2's bookkeeping for small DATA frames, at 256 B each, beyond which it closes the connection: 16 MiB,
/// or 65,536 unread frames.
///
/// It only has to cover frames that arrive before a call is authenticated. From then on each frame is read from h2 as it
/// arrives, and small ones are merged (`node/proxy/src/call/exchange/queue.rs`).
const DATA_FRAME_BUDGET: usize = CONNECTION_WINDOW as usize;

/// The bytes that h2 may queue per stream while the peer's socket is full, before it grants no more capacity: one
/// stream window.
const SEND_BUFFER: usize = STREAM_WINDOW as usize;

/// Maximum size of a header list from a worker, and by default from a client (C-LSN-3), as RFC 9113 measures it.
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

/// Maximum number of streams that a client may reset before they are accepted. More is a flood, and closes the
/// connection with ENHANCE_YOUR_CALM (CVE-2023-44487).
pub const UNSEEN_RESETS_MAX: usize = 128;

/// The largest window of HTTP/2. As a connection's, it never lets one stream block another.
const WINDOW_MAX: u32 = u32::MAX >> 1;

/// The window of a stream between two processes of a node. Their round trip is short, and the other process holds a window too.
/// It exceeds the 64 KiB of a body whose credit is kept until the body has a reservation (C-API-3c).
pub const LOCAL_WINDOW: u32 = FRAME_MAX;

/// Client settings between two processes of a node. The process with the client's socket has applied the limits.
pub fn local_client() -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(LOCAL_WINDOW)
        .initial_connection_window_size(WINDOW_MAX)
        .max_frame_size(FRAME_MAX)
        .max_header_list_size(WINDOW_MAX)
        .max_concurrent_reset_streams(WINDOW_MAX as usize)
        .max_send_buffer_size(SEND_BUFFER)
        .data_frame_budget(WINDOW_MAX as usize);
    builder
}

/// Server settings for [`local_client`].
pub fn local_server() -> server::Builder {
    let mut builder = server_builder(WINDOW_MAX, WINDOW_MAX);
    builder
        .initial_window_size(LOCAL_WINDOW)
        .initial_connection_window_size(WINDOW_MAX)
        .max_pending_accept_reset_streams(usize::MAX)
        .data_frame_budget(WINDOW_MAX as usize);
    builder
}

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
