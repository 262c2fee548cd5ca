//! A benchmark baseline in place of a sidecar: a TCP proxy that only copies bytes between two sockets, in both directions.

use crate::net::{self, TcpStream};
use std::net::SocketAddr;

/// Maximum number of bytes of one read.
const BUFFER: usize = 64 << 10;

pub(super) async fn serve(mut near: TcpStream, to: SocketAddr) {
    let Ok(mut far) = net::dial(to).await else {
        return;
    };
    // Either side may close its connection at any time.
    tokio::io::copy_bidirectional_with_sizes(&mut near, &mut far, BUFFER, BUFFER)
        .await
        .ok();
}
