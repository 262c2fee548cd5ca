//! The `AsyncRead` and `AsyncWrite` stream through which the application uses a resumable tunnel.

use super::state::{LastRead, Shared, Side, State, UNSENT_MAX};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A byte stream that outlives its links. While it has none, reads and writes wait.
pub struct Stream(pub(super) Arc<Shared>);

impl Stream {
    /// Whether the peer has closed the tunnel, or it has failed. Received bytes may still be unread.
    pub fn has_ended(&self) -> bool {
        error(&self.0.state.lock()).is_some()
    }

    /// Runs an operation of the application. Outside the driver's turn, also does the driver's work or wakes it.
    fn with<T>(&self, operation: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *self.0.state.lock();
        let result = operation(state);
        if !state.is_in_turn {
            state.wake_application();
            state.transmit();
            state.wake_application();
            state.last_read = LastRead::Unknown;
            let needs_timer = state.activity() > state.scheduled;
            if needs_timer || state.signals.changed || state.tunnel.is_peer_closed() {
                state.driver.wake_by_ref();
            }
        }
        result
    }
}

fn register(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}

/// The error of a tunnel that has ended.
fn error(state: &State) -> Option<io::Error> {
    match &state.failure {
        _ if state.tunnel.is_peer_closed() => Some(io::ErrorKind::ConnectionReset.into()),
        Some((kind, text)) => Some(io::Error::new(*kind, text.clone())),
        None => None,
    }
}

fn read(state: &mut State, cx: &Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
    let before = buffer.remaining();
    while buffer.remaining() > 0 && !state.tunnel.unread().is_empty() {
        let unread = state.tunnel.unread();
        let count = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..count]);
        state.tunnel.consume(count);
    }
    while buffer.remaining() == before && before > 0 && !state.tunnel.is_peer_finished() {
        if let Some(error) = error(state) {
            return Poll::Ready(Err(error));
        }
        if state.receive(buffer).is_pending() {
            state.last_read = LastRead::Drained;
            register(&mut state.reader, cx);
            return Poll::Pending;
        }
        state.tunnel.consume(before - buffer.remaining());
    }
    state.reader = None;
    Poll::Ready(Ok(()))
}

fn write(state: &mut State, cx: &Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
    let is_complete = state.tunnel.is_peer_closed() && state.tunnel.is_peer_finished();
    if is_complete || state.tunnel.is_finished() {
        return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
    }
    if let Some(error) = error(state) {
        return Poll::Ready(Err(error));
    }
    let wanted = slices.iter().map(|slice| slice.len()).sum();
    if state.tunnel.unsent() + wanted > UNSENT_MAX && !state.is_write_blocked {
        state.transmit();
    }
    let count = state.room(wanted);
    if count == 0 && wanted > 0 {
        register(&mut state.writer, cx);
        return Poll::Pending;
    }
    let mut left = count;
    for slice in slices {
        let part = &slice[..slice.len().min(left)];
        state.tunnel.write(part);
        left -= part.len();
    }
    state.writer = None;
    state.has_written = true;
    Poll::Ready(Ok(count))
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|state| read(state, cx, buffer))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with(|state| write(state, cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// The driver sends all written bytes without being asked.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|state| state.tunnel.finish());
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.with(|state| {
            state.reader = None;
            state.writer = None;
            match state.side {
                Side::Node => state.tunnel.abandon(),
                Side::Sidecar => state.tunnel.close(),
            }
        });
    }
}
