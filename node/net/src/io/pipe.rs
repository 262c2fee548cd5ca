//! A bounded pipe for the body of one HTTP/1.1 message, or the bytes of an upgraded connection. The forwarding task
//! writes, and hyper or a copying task reads.
//!
//! One reader and one writer share a briefly held lock. The capacity equals an HTTP/2 stream window, so a stream uses
//! the same memory with either protocol (C-LSN-2).

use crate::http2::STREAM_WINDOW;
use crate::memory::Charge;
use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The pipe's capacity in bytes.
const ROOM: usize = STREAM_WINDOW as usize;

/// The writing end. Dropping it before `finish` aborts the message.
#[derive(Debug)]
pub struct Writer(Arc<Shared>);

/// The reading end. Dropping it notifies the writer.
#[derive(Debug)]
pub struct Reader(Arc<Shared>);

/// The writer aborted the message, so it must not look complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the message was aborted")]
pub struct Aborted;

#[derive(Debug, Default)]
struct Shared(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    chunks: VecDeque<Bytes>,
    /// Bytes in `chunks`.
    len: usize,
    charge: Charge,
    trailers: Option<HeaderMap>,
    end: End,
    /// The reader has yielded once since it read the last data before the abort.
    turned: bool,
    /// The reader has asked for more than there was, so it has handled all chunks.
    is_drained: bool,
    /// The writer waits for that.
    awaits_drain: bool,
    is_reader_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum End {
    #[default]
    Open,
    Whole,
    Aborted,
}

/// A new pipe.
pub fn pipe() -> (Writer, Reader) {
    let shared = Arc::new(Shared::default());
    (Writer(Arc::clone(&shared)), Reader(shared))
}

/// A finished pipe that contains only `bytes`, which may be empty.
pub fn whole(bytes: Bytes) -> Reader {
    let (mut writer, reader) = pipe();
    writer.send(bytes);
    writer.finish(None);
    reader
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    fn set_len(&mut self, len: usize) {
        self.len = len;
        self.charge
            .set(len + self.chunks.len() * size_of::<Bytes>());
    }

    fn clear(&mut self) {
        self.chunks = VecDeque::new();
        self.set_len(0);
    }

    fn wake_reader(&mut self) -> Option<Waker> {
        self.reader.take()
    }
}

/// Wakes outside of the lock.
fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

fn register(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}

impl Writer {
    /// Reports the size of the unread bytes to this charge.
    pub fn charge(&mut self, charge: Charge) {
        self.0.lock().charge = charge;
    }

    /// Aborts the message, even if it is finished, and frees the bytes that the reader has not taken.
    pub fn discard(&mut self) {
        let mut state = self.0.lock();
        if !state.chunks.is_empty() {
            state.clear();
            state.end = End::Open;
        }
        drop(state);
        self.abort();
    }

    /// How many bytes can be sent now.
    pub fn room(&self) -> usize {
        ROOM.saturating_sub(self.0.lock().len)
    }

    /// Ready when there is free capacity, or the reader is dropped.
    pub fn poll_room(&mut self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.is_reader_closed || state.len < ROOM {
            return Poll::Ready(());
        }
        register(&mut state.writer, cx);
        Poll::Pending
    }

    /// Ready when the reader is dropped.
    pub fn poll_closed(&mut self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.is_reader_closed {
            return Poll::Ready(());
        }
        register(&mut state.writer, cx);
        Poll::Pending
    }

    /// Ready when the reader has handled all bytes, or will without the writer.
    pub fn poll_drained(&mut self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.is_drained || state.is_reader_closed || state.end != End::Open {
            return Poll::Ready(());
        }
        state.awaits_drain = true;
        register(&mut state.writer, cx);
        Poll::Pending
    }

    /// Appends bytes, which should not exceed [`Writer::room`]. Returns false if the reader is dropped.
    pub fn send(&mut self, bytes: Bytes) -> bool {
        let mut state = self.0.lock();
        if state.is_reader_closed {
            return false;
        }
        if !bytes.is_empty() {
            let len = state.len + bytes.len();
            state.chunks.push_back(bytes);
            state.set_len(len);
            state.is_drained = false;
        }
        let reader = state.wake_reader();
        drop(state);
        wake(reader);
        true
    }

    /// Ends the message. Returns false if the reader is dropped.
    pub fn finish(&mut self, trailers: Option<HeaderMap>) -> bool {
        let mut state = self.0.lock();
        if state.end == End::Open {
            state.end = End::Whole;
            state.trailers = trailers;
        }
        let reader = state.wake_reader();
        let read = !state.is_reader_closed;
        drop(state);
        wake(reader);
        read
    }

    /// Aborts the message. The reader gets the data sent so far, and then [`Aborted`].
    pub fn abort(&mut self) {
        let mut state = self.0.lock();
        if state.end != End::Open {
            return;
        }
        state.end = End::Aborted;
        let reader = state.wake_reader();
        drop(state);
        wake(reader);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.abort();
    }
}

impl Reader {
    /// Returns when the message is aborted, even if unread data remains.
    pub async fn cut(&self) {
        std::future::poll_fn(|cx| {
            let mut state = self.0.lock();
            if state.end == End::Aborted {
                return Poll::Ready(());
            }
            register(&mut state.reader, cx);
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_reader_closed = true;
        state.clear();
        let writer = state.writer.take();
        drop(state);
        wake(writer);
    }
}

impl Body for Reader {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let mut state = self.0.lock();
        if let Some(chunk) = state.chunks.pop_front() {
            // A writer that is only waiting for the reader to be dropped is not woken for each chunk.
            let was_full = state.len >= ROOM;
            let len = state.len - chunk.len();
            state.set_len(len);
            let writer = state.writer.take_if(|_| was_full);
            drop(state);
            wake(writer);
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        match state.end {
            End::Whole => Poll::Ready(state.trailers.take().map(|all| Ok(Frame::trailers(all)))),
            End::Aborted if state.turned => Poll::Ready(Some(Err(Aborted))),
            // On an error hyper discards its unwritten output, but it flushes when the body is pending. So yield once
            // first, to deliver the headers and the data so far.
            End::Aborted => {
                state.turned = true;
                drop(state);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            End::Open => {
                register(&mut state.reader, cx);
                state.is_drained = true;
                let awaits_drain = state.awaits_drain;
                let writer = state.writer.take_if(|_| awaits_drain);
                drop(state);
                wake(writer);
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let state = self.0.lock();
        state.end == End::Whole && state.chunks.is_empty() && state.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let state = self.0.lock();
        // Trailers require chunked encoding, which hyper doesn't use for a body of known length.
        if state.end == End::Whole && state.trailers.is_none() {
            return SizeHint::with_exact(state.len as u64);
        }
        SizeHint::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt as _;
    use std::future::poll_fn;

    #[tokio::test]
    async fn c_fwd_7_a_reader_that_stops_stops_its_writer() {
        let (mut writer, mut reader) = pipe();
        assert!(writer.send(Bytes::from(vec![1; ROOM])));
        assert_eq!(writer.room(), 0);
        let mut cx = Context::from_waker(Waker::noop());
        assert!(writer.poll_room(&cx).is_pending());
        let frame = poll_fn(|cx| Pin::new(&mut reader).poll_frame(cx)).await;
        assert_eq!(frame.unwrap().unwrap().into_data().unwrap().len(), ROOM);
        assert!(writer.poll_room(&cx).is_ready());
        assert!(Pin::new(&mut reader).poll_frame(&mut cx).is_pending());
    }

    #[tokio::test]
    async fn c_err_10_dropped_writer_aborts_the_message() {
        let (mut writer, reader) = pipe();
        writer.send(Bytes::from_static(b"half"));
        drop(writer);
        let mut reader = reader;
        reader.cut().await;
        let first = reader.frame().await.unwrap().unwrap();
        assert_eq!(first.into_data().unwrap(), "half");
        assert_eq!(reader.frame().await.unwrap().err(), Some(Aborted));
    }

    #[tokio::test]
    async fn a_reader_that_leaves_is_noticed() {
        let (mut writer, reader) = pipe();
        let cx = Context::from_waker(Waker::noop());
        assert!(writer.poll_closed(&cx).is_pending());
        drop(reader);
        assert!(writer.poll_closed(&cx).is_ready());
        assert!(!writer.send(Bytes::from_static(b"unheard")));
    }

    #[tokio::test]
    async fn bytes_and_trailers_arrive_in_order_and_a_whole_message_knows_its_length() {
        let (mut writer, reader) = pipe();
        writer.send(Bytes::from_static(b"one"));
        writer.send(Bytes::from_static(b"two"));
        let mut trailers = HeaderMap::new();
        trailers.insert("x-after", "all".parse().unwrap());
        writer.finish(Some(trailers));
        assert_eq!(reader.size_hint().exact(), None);
        let read = reader.collect().await.unwrap();
        assert_eq!(read.trailers().unwrap()["x-after"], "all");
        assert_eq!(read.to_bytes(), "onetwo");
        assert!(whole(Bytes::new()).is_end_stream());
        let three = whole(Bytes::from_static(b"one"));
        assert_eq!(three.size_hint().exact(), Some(3));
    }
}
