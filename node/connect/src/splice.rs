//! Copies the bytes of an upgraded connection in both directions. If either side breaks, the other gets what it has sent, and
//! then a close: a WebSocket ends without a Close frame.

use futures::future::{Either, select};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};

/// The size of one read, in bytes.
const READ: usize = 16 << 10;

/// How long the last bytes of a side may take after a write to it has failed.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);

/// The operation that has ended one direction.
enum End {
    Finished,
    ReadFailed,
    WriteFailed,
}

pub(crate) async fn splice(client: OnUpgrade, node: OnUpgrade) {
    let Ok((client, node)) = tokio::try_join!(client, node) else {
        return;
    };
    let (from_client, to_client) = split(TokioIo::new(client));
    let (from_node, to_node) = split(TokioIo::new(node));
    let up = pin!(copy(from_client, to_node));
    let down = pin!(copy(from_node, to_client));
    let (end, other) = match select(up, down).await {
        Either::Left(first) | Either::Right(first) => first,
    };
    match end {
        End::Finished => _ = other.await,
        End::WriteFailed => _ = tokio::time::timeout(LAST_BYTES_TIMEOUT, other).await,
        End::ReadFailed => {}
    }
}

/// Unlike tokio's `copy`, it reads only after it has flushed, so a failed read loses nothing.
async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> End {
    let mut buffer = vec![0; READ];
    loop {
        let written = match from.read(&mut buffer).await {
            Ok(0) => {
                return to
                    .shutdown()
                    .await
                    .map_or(End::WriteFailed, |()| End::Finished);
            }
            Ok(length) => to.write_all(&buffer[..length]).await,
            Err(_) => return End::ReadFailed,
        };
        if written.is_err() || to.flush().await.is_err() {
            return End::WriteFailed;
        }
    }
}
