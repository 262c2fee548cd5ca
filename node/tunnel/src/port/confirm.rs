//! Confirms a sidecar's CONNECT, for a link that this node uses or relays.

use pontoon_proto::connect;
use std::io;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

/// Sends the response that accepts a CONNECT. TLS buffers it if the socket is not yet known to be writable, and nothing else is
/// written until the sidecar has received it.
pub(super) async fn confirm(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    stream.write_all(connect::CONNECTED.as_bytes()).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn k_con_12_response_to_a_connect_does_not_stay_in_a_buffer() {
        let mut stream = tokio::io::BufWriter::new(Vec::new());
        confirm(&mut stream).await.unwrap();
        assert_eq!(stream.get_ref(), connect::CONNECTED.as_bytes());
    }
}
