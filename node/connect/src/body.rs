//! Bodies that end with an error unless they are complete, and a request body that can be sent again.

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{self, BoxFuture};
use http::{HeaderMap, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use percent_encoding::{CONTROLS, percent_encode};
use pontoon_net::clock;
use pontoon_net::grpc::Messages;
use pontoon_net::unwritten::Unwritten;
use pontoon_proto::fault::Code;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The maximum size of a request that is kept for a retry, in bytes.
const REPLAY_MAX: usize = 1 << 20;

/// The minimum charge for a frame, which may keep a larger buffer alive.
const FRAME_COST: usize = 1 << 10;

/// How long a client's abort waits for the request's earlier bytes. The worker must see it within 1 s (C-FWD-8).
const FLUSH_MAX: Duration = Duration::from_millis(500);

/// A body in either direction. hyper resets the stream with the reason of its error.
pub(crate) type AnyBody = UnsyncBoxBody<Bytes, h2::Error>;

type Polled<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

pub(crate) fn whole(bytes: impl Into<Bytes>) -> AnyBody {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// The headers or trailers that end a gRPC call.
pub(crate) fn grpc_status(code: Code, message: &[u8]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("grpc-status", (code as u16).into());
    if let Ok(message) = percent_encode(message, &const { CONTROLS.add(b'%') })
        .to_string()
        .try_into()
    {
        headers.insert("grpc-message", message);
    }
    headers
}

/// The HTTP/2 error that has caused an error of hyper.
pub(crate) fn h2_cause(error: &hyper::Error) -> Option<&h2::Error> {
    std::iter::successors(std::error::Error::source(error), |error| error.source())
        .find_map(|error| error.downcast_ref())
}

/// The reason of the peer's reset, unless forwarding it would mean that the stream is complete, or has not run.
pub(crate) fn reset_of(error: &hyper::Error) -> Option<h2::Reason> {
    let reset = h2_cause(error).filter(|cause| cause.is_reset() && cause.is_remote())?;
    reset
        .reason()
        .filter(|reason| !matches!(*reason, h2::Reason::NO_ERROR | h2::Reason::REFUSED_STREAM))
}

/// The failure of a received body: the reason of the peer's reset, or `None` if its connection was lost.
type Failure = Option<h2::Reason>;

/// A received body. hyper itself takes a reset with `NO_ERROR` for its end.
pub(crate) struct Strict {
    inner: Incoming,
    is_http2: bool,
}

impl Strict {
    pub(crate) fn new(inner: Incoming, version: Version) -> Self {
        let is_http2 = version == Version::HTTP_2;
        Self { inner, is_http2 }
    }
}

impl Body for Strict {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<Failure> {
        Poll::Ready(match ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
            Some(Ok(frame)) => {
                // No reset can follow the trailers.
                self.is_http2 &= !frame.is_trailers();
                Some(Ok(frame))
            }
            Some(Err(error)) => Some(Err(reset_of(&error))),
            None => (self.is_http2 && !self.inner.is_end_stream()).then_some(Err(None)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A body that is being forwarded. Its failure waits until its data has been written, because a reset would discard that (C-FWD-8b).
pub(crate) struct Forwarded<B> {
    inner: B,
    unwritten: Unwritten,
    /// The limit of that wait.
    flush_max: Option<Duration>,
    /// Set for a gRPC response, with the means to close the client's connection.
    grpc: Option<(Messages, CancellationToken)>,
    failure: Option<(Failure, BoxFuture<'static, ()>)>,
    has_ended: bool,
}

impl<B> Forwarded<B> {
    /// With `close`, it is a gRPC response. If that loses its connection, it ends with the status that libraries report for that, and
    /// retry.
    pub(crate) fn new(inner: B, close: Option<CancellationToken>) -> Self {
        Self {
            inner,
            unwritten: Unwritten::default(),
            flush_max: None,
            grpc: close.map(|close| (Messages::default(), close)),
            failure: None,
            has_ended: false,
        }
    }
}

impl<B: Body<Data = Bytes, Error = Failure> + Unpin> Body for Forwarded<B> {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<h2::Error> {
        let this = self.get_mut();
        let (reset, written) = match &mut this.failure {
            _ if this.has_ended => return Poll::Ready(None),
            Some(failure) => failure,
            none => match ready!(Pin::new(&mut this.inner).poll_frame(cx)) {
                None => return Poll::Ready(None),
                Some(Ok(frame)) => {
                    this.has_ended = frame.is_trailers();
                    if let (Some((messages, _)), Some(data)) = (&mut this.grpc, frame.data_ref()) {
                        messages.advance(data);
                    }
                    return Poll::Ready(Some(
                        Ok(frame.map_data(|data| this.unwritten.track(data))),
                    ));
                }
                Some(Err(reset)) => {
                    let written = this.unwritten.written();
                    none.insert(match this.flush_max {
                        Some(limit) => (reset, clock::within(limit, written).map(drop).boxed()),
                        None => (reset, written.map(drop).boxed()),
                    })
                }
            },
        };
        ready!(written.poll_unpin(cx));
        *written = future::always_ready(|| ()).boxed();
        let Some((messages, close)) = this.grpc.as_ref().filter(|_| reset.is_none()) else {
            return Poll::Ready(Some(Err(reset
                .unwrap_or(h2::Reason::INTERNAL_ERROR)
                .into())));
        };
        // All libraries report a closed connection as UNAVAILABLE, but only most do so for trailers within a message.
        if !messages.is_at_boundary() {
            close.cancel();
            return Poll::Pending;
        }
        this.has_ended = true;
        let trailers = grpc_status(
            Code::Unavailable,
            b"pontoon connect: the connection to the node was lost",
        );
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.failure.is_none() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A request body, and the frames that have been read of it.
pub(crate) struct Replay(Arc<Mutex<State>>);

struct State {
    source: Strict,
    kept: Vec<Frame<Bytes>>,
    /// The charge for all frames so far, until the limit is exceeded or there will be no retry.
    cost: Option<usize>,
    /// The number of the latest attempt. Earlier ones fail.
    attempt: u32,
    has_failed: bool,
}

/// The body of one attempt.
struct Attempt {
    state: Arc<Mutex<State>>,
    number: u32,
    /// The frames of earlier attempts that it has yet to send.
    earlier: std::vec::IntoIter<Frame<Bytes>>,
}

fn copy(frame: &Frame<Bytes>) -> Frame<Bytes> {
    match frame.data_ref() {
        Some(data) => Frame::data(data.clone()),
        None => Frame::trailers(frame.trailers_ref().cloned().unwrap_or_default()),
    }
}

impl Replay {
    pub(crate) fn new(source: Strict) -> Self {
        Self(Arc::new(Mutex::new(State {
            source,
            kept: Vec::new(),
            cost: Some(0),
            attempt: 0,
            has_failed: false,
        })))
    }

    /// The whole body for another attempt; `None` if too much of it has been read.
    pub(crate) fn attempt(&self) -> Option<AnyBody> {
        let mut state = self.0.lock();
        state.cost.filter(|_| !state.has_failed)?;
        state.attempt += 1;
        let earlier = Vec::from_iter(state.kept.iter().map(copy)).into_iter();
        let attempt = Attempt {
            state: self.0.clone(),
            number: state.attempt,
            earlier,
        };
        Some(
            Forwarded {
                flush_max: Some(FLUSH_MAX),
                ..Forwarded::new(attempt, None)
            }
            .boxed_unsync(),
        )
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.cost = None;
        state.kept = Vec::new();
    }
}

impl Body for Attempt {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<Failure> {
        if let Some(frame) = self.earlier.next() {
            return Poll::Ready(Some(Ok(frame)));
        }
        let state = &mut *self.state.lock();
        if state.attempt != self.number {
            return Poll::Ready(Some(Err(Some(h2::Reason::CANCEL))));
        }
        let next = ready!(Pin::new(&mut state.source).poll_frame(cx));
        if let Some(Ok(frame)) = &next {
            let charge = frame.data_ref().map_or(0, Bytes::len).max(FRAME_COST);
            state.cost = state
                .cost
                .map(|cost| cost + charge)
                .filter(|cost| *cost <= REPLAY_MAX);
            match state.cost {
                Some(_) => state.kept.push(copy(frame)),
                None => state.kept = Vec::new(),
            }
        }
        state.has_failed |= matches!(next, Some(Err(_)));
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        let state = self.state.lock();
        self.earlier.len() == 0 && state.attempt == self.number && state.source.is_end_stream()
    }
}
