//! Copies a tunnel's bytes between the node and the worker without parsing them, and propagates half-closes and resets.

use super::TunnelRequest;
use crate::incarnation::WorkerIncarnation;
use crate::tunnel::attempts::Attempt;
use crate::worker::target::{self, Connection};
use futures::FutureExt as _;
use futures::future::{FusedFuture as _, OptionFuture};
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::link;
use pontoon_net::on_wake::OnWake;
use pontoon_net::socket::ResetLatch;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_util::io::InspectReader;

/// How long a worker that has stopped reading may take to send the rest of its response.
const EARLY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a worker may take to read the rest of its input after the node has closed. It must see that close soon (C-FWD-8).
const LAST_INPUT_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum size of one read, in bytes: 1,600 reads a second at 100 MB/s.
const READ_MAX: usize = 64 * 1024;

thread_local! {
    /// The read buffer that all tunnels of a thread share. A tunnel keeps only the bytes that it can't write
    /// immediately, so one that waits for the next token of a response holds no buffer.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_MAX]);
}

/// The operation that failed in one direction of a tunnel.
#[derive(Debug)]
enum Broken {
    Reading(io::Error),
    Writing(io::Error),
}

/// Returns if the server's only child exits without having sent a byte. The connection may still be in the listener's backlog, and the
/// next child would respond without the session's state.
async fn orphaned(incarnation: &WorkerIncarnation, received: &AtomicU64) -> io::Error {
    OnWake::new(incarnation.child_exited.cancelled()).await;
    if received.load(Ordering::Relaxed) > 0 {
        std::future::pending().await
    }
    io::Error::other("the worker was restarted")
}

/// Copies bytes until both sides have finished. If one fails, the other is reset.
///
/// A worker may respond and close before it has the whole request. That response is still delivered.
pub(super) async fn splice(
    incarnation: &WorkerIncarnation,
    mut node: link::Stream,
    worker: Connection,
    order: &TunnelRequest,
    attempt: Option<&Attempt>,
) {
    let id = order.id;
    let counters = &incarnation.counters;
    counters.tunnels_opened.add();
    let _open = counters.tunnels_open.enter();
    let started = clock::now();
    let has_state = order
        .session()
        .is_some_and(|id| incarnation.continues_in_child(id));

    let detected = &incarnation.worker;
    let silence = &detected.silence;
    let last_input = Mutex::new(None);
    let mut is_http2 = order.is_http2();
    let is_upgraded = AtomicBool::new(false);
    let mut worker = InspectReader::new(worker, |data: &[u8]| {
        incarnation.websockets.observe(&is_upgraded, data);
        counters.last_received.note();
        if let Some(is_http2) = is_http2.take_if(|_| !data.is_empty()) {
            detected.check_first_bytes(data, is_http2);
        }
        if silence.is_watching() && !data.is_empty() {
            silence.on_output(data, *last_input.lock(), clock::now());
        }
    });
    let sent = AtomicU64::new(0);
    let received = AtomicU64::new(0);
    let has_node_finished = AtomicBool::new(false);
    let reset = ResetLatch::default();
    let spliced = {
        let (from_node, mut to_node) = tokio::io::split(&mut node);
        let (from_worker, mut to_worker) = tokio::io::split(&mut worker);
        let from_node = InspectReader::new(from_node, |data: &[u8]| {
            if is_upgraded.load(Ordering::Relaxed) {
                incarnation.websockets.observe(&is_upgraded, data);
            }
            if silence.is_watching() {
                *last_input.lock() = Some(clock::now());
            }
        });
        let upward = async {
            copy(from_node, &mut to_worker, &sent, attempt).await?;
            has_node_finished.store(true, Ordering::Relaxed);
            to_worker.shutdown().await.map_err(Broken::Writing)
        };
        let downward = async {
            let connection = detected.connections.token();
            let orphaned = has_state.then(|| Box::pin(orphaned(incarnation, &received)));
            let copied = tokio::select! {
                // The child may have responded just before its exit.
                biased;
                copied = copy(from_worker, &mut to_node, &received, None) => copied,
                Some(error) = OptionFuture::from(orphaned) => Err(Broken::Reading(error)),
            };
            drop(connection);
            // A forwarder that has lost its server closes a new connection first, and without a byte.
            if received.load(Ordering::Relaxed) == 0
                && !has_node_finished.load(Ordering::Relaxed)
                && !matches!(copied, Err(Broken::Writing(_)))
            {
                detected.doubt();
            }
            copied?;
            reset.check_eof().map_err(Broken::Reading)?;
            to_node.shutdown().await.map_err(Broken::Writing)
        };
        let mut upward = pin!(upward.fuse());
        let mut downward = pin!(downward.fuse());
        loop {
            tokio::select! {
                done = &mut downward => match done {
                    Ok(()) if upward.is_terminated() => break Ok(()),
                    Ok(()) => {}
                    // The node has closed, and its last bytes may be unread.
                    Err(broken @ Broken::Writing(_)) if !upward.is_terminated() => {
                        let _or_late = clock::within(LAST_INPUT_TIMEOUT, &mut upward).await;
                        break Err(broken);
                    }
                    Err(broken) => break Err(broken),
                },
                done = &mut upward => match done {
                    Ok(()) if downward.is_terminated() => break Ok(()),
                    Ok(()) => {}
                    // The worker has stopped reading, and its response may say why.
                    Err(Broken::Writing(error)) if !downward.is_terminated() => {
                        reset.write_failed(&error);
                        let rest = clock::within(EARLY_RESPONSE_TIMEOUT, &mut downward).await;
                        break rest.unwrap_or(Err(Broken::Writing(error)));
                    }
                    Err(Broken::Writing(_)) => break Ok(()),
                    Err(broken) => break Err(broken),
                },
            }
        }
    };

    let up = sent.into_inner();
    let down = received.into_inner();
    let seconds = started.elapsed().as_secs_f64();
    match spliced {
        Ok(()) => {
            tracing::info!(session = %id, down, up, seconds, "a tunnel has closed");
        }
        Err(Broken::Reading(error) | Broken::Writing(error)) => {
            target::reset(worker.into_inner());
            tracing::info!(session = %id, %error, seconds, "a tunnel failed");
        }
    }
}

/// Copies until the end of the input, and counts the bytes.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    count: &AtomicU64,
    attempt: Option<&Attempt>,
) -> Result<(), Broken> {
    loop {
        let mut pass = |cx: &mut Context<'_>, buffer: &mut [u8]| {
            let mut read = ReadBuf::new(buffer);
            ready!(Pin::new(&mut from).poll_read(cx, &mut read)).map_err(Broken::Reading)?;
            let read = read.filled();
            if read.is_empty() {
                return Poll::Ready(Ok(None));
            }
            // The attempt counts as begun from its first byte.
            if count.load(Ordering::Relaxed) == 0 && !attempt.is_none_or(Attempt::begin) {
                let given_up = io::Error::other("the call was cancelled");
                return Poll::Ready(Err(Broken::Writing(given_up)));
            }
            let written = match Pin::new(&mut to).poll_write(cx, read) {
                Poll::Ready(written) => written.map_err(Broken::Writing)?,
                Poll::Pending => 0,
            };
            Poll::Ready(Ok(Some((read.len(), read[written..].to_vec()))))
        };
        let passed = poll_fn(|cx| BUFFER.with_borrow_mut(|buffer| pass(cx, buffer)));
        let Some((length, rest)) = passed.await? else {
            return Ok(());
        };
        to.write_all(&rest).await.map_err(Broken::Writing)?;
        to.flush().await.map_err(Broken::Writing)?;
        count.fetch_add(length as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt as _;

    #[tokio::test]
    async fn tunnels_that_share_a_buffer_keep_their_bytes_while_their_readers_are_slow() {
        let tunnel = async |period: usize, room| {
            let sent: Vec<u8> = (0..5 * READ_MAX).map(|at| (at % period) as u8).collect();
            let (to, mut reader) = tokio::io::duplex(room);
            let count = AtomicU64::new(0);
            let mut received = Vec::new();
            let copied = copy(&sent[..], to, &count, None);
            let (copied, read) = tokio::join!(copied, reader.read_to_end(&mut received));
            copied.unwrap();
            assert_eq!(read.unwrap() as u64, count.into_inner());
            assert!(received == sent);
        };
        tokio::join!(tunnel(251, 1000), tunnel(241, READ_MAX), tunnel(239, 777));
    }
}
