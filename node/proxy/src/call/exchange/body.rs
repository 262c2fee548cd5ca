//! `Source` reads a request or response body and `Sink` writes one, over HTTP/2, HTTP/1.1 or an upgraded connection.
//!
//! Both behave like an HTTP/2 stream: a source yields bytes and then trailers; a sink has capacity, accepts bytes, and can be
//! reset. The other protocols approximate this as closely as they can.

use super::h2_sink::{H2Sink, Next};
use super::joined::Joined;
use super::queue::Queue;
use super::stream_error::StreamError;
use crate::call::fault;
use crate::call::rewrite::grpc_web::{self, GrpcWeb};
use crate::call::rewrite::headers;
use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};
use http::HeaderMap;
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use pontoon_net::http2::LOCAL_WINDOW;
use pontoon_net::io::pipe;
use pontoon_net::io::pipe::Writer;
use pontoon_net::memory::Charge;
use pontoon_net::tasks::{self, Kind};
use pontoon_tunnel::Lease;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf};
use tokio::time::sleep;

/// The read size for an upgraded connection, in bytes.
const READ: usize = 16 * 1024;

/// The size of the chunks in which a buffered body is forwarded, in bytes.
const SLICE: usize = 64 * 1024;

/// The source of a body.
pub(crate) enum Source {
    /// An HTTP/2 stream.
    H2(RecvStream),
    /// The body of an HTTP/1.1 message.
    H1(Message),
    /// An upgraded connection.
    Raw(ReadHalf<TokioIo<Upgraded>>),
    /// Another source in base64, and the bytes of its incomplete four-character group.
    Text(Box<Source>, BytesMut),
    /// The rest of a body that is in memory, and its trailers.
    Buffered(Bytes, Option<Box<HeaderMap>>),
    /// A body whose beginning is in memory.
    Resumed(Box<Resumed>),
    /// A response that ends once other workers are done.
    Joined(Box<(Source, Joined)>),
}

pub(crate) struct Resumed {
    read: Queue,
    /// The number of bytes whose flow-control credit was already released.
    released: usize,
    /// An empty body differs from none until it has been read (C-FWD-10).
    is_unread: bool,
    rest: Source,
}

/// The body of an HTTP/1.1 message, and its trailers.
pub(crate) struct Message {
    body: Incoming,
    trailers: Option<Box<HeaderMap>>,
    /// The size of the last chunk, which is about that of hyper's read buffer.
    last_chunk: usize,
    /// Keeps the tunnel from being reused until the body is dropped.
    _lease: Option<Lease>,
}

/// The destination of a body.
pub(crate) enum Sink {
    /// An HTTP/2 stream.
    H2(H2Sink),
    /// A pipe to an HTTP/1.1 connection, or to the task that writes to an upgraded connection.
    Pipe(Writer),
    /// Another sink, with gRPC-Web encoding.
    Web(Box<Sink>, GrpcWeb),
}

/// Splits an upgraded connection into a source and a sink.
pub(crate) fn raw(upgraded: Upgraded) -> (Source, Sink) {
    let (read, write) = tokio::io::split(TokioIo::new(upgraded));
    let (writer, reader) = pipe::pipe();
    tasks::spawn(
        Kind::Worker,
        "upgraded connection",
        write_out(write, reader),
    );
    (Source::Raw(read), Sink::Pipe(writer))
}

/// How long a pending write may continue after its pipe was aborted.
const ABORTED_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Copies a pipe to an upgraded connection. If the pipe ends, the write half is shut down; if it is aborted, the half is only
/// dropped.
async fn write_out(mut io: WriteHalf<TokioIo<Upgraded>>, mut from: pipe::Reader) {
    loop {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut from).poll_frame(cx)).await;
        let written = match frame {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => {
                    let write = async { io.write_all(&data).await.and(io.flush().await) };
                    tokio::select! {
                        written = write => written,
                        () = async { from.cut().await; sleep(ABORTED_WRITE_TIMEOUT).await } => return,
                    }
                }
                Err(_trailers) => Ok(()),
            },
            Some(Err(pipe::Aborted)) => return,
            None => {
                let _or_gone = io.shutdown().await;
                return;
            }
        };
        if written.is_err() {
            return;
        }
    }
}

impl Source {
    /// The body of an HTTP/1.1 message.
    pub(crate) fn message(body: Incoming, lease: Option<Lease>) -> Self {
        Source::H1(Message {
            body,
            trailers: None,
            last_chunk: 0,
            _lease: lease,
        })
    }

    /// Prepends bytes that were already read from this source, and whose credit was released.
    pub(crate) fn after(self, read: Bytes) -> Self {
        self.resumed(read, false)
    }

    fn resumed(self, first: Bytes, is_unread: bool) -> Self {
        let released = if is_unread { 0 } else { first.len() };
        let mut read = Queue::default();
        read.push(first);
        Source::Resumed(Box::new(Resumed {
            released,
            is_unread,
            read,
            rest: self,
        }))
    }

    /// Moves the frames of a stream that waits out of h2, which would count many small ones as a flood. Returns the number of
    /// bytes that are kept here, which the stream's window limits. h2 reports an end or an error again later.
    pub(crate) fn read_ahead(&mut self, cx: &mut Context<'_>) -> usize {
        match self {
            Source::H2(stream) => {
                let Poll::Ready(Some(Ok(first))) = stream.poll_data(cx) else {
                    return 0;
                };
                let rest = std::mem::replace(self, Source::Buffered(Bytes::new(), None));
                *self = rest.resumed(first, true);
                self.read_ahead(cx)
            }
            Source::Resumed(body) => {
                let Source::H2(stream) = &mut body.rest else {
                    return body.rest.read_ahead(cx);
                };
                while let Poll::Ready(Some(Ok(frame))) = stream.poll_data(cx) {
                    body.read.push(frame);
                }
                body.read.len().saturating_sub(body.released)
            }
            Source::Text(text, _) => text.read_ahead(cx),
            Source::H1(_) | Source::Raw(_) | Source::Buffered(..) | Source::Joined(_) => 0,
        }
    }

    /// An estimate of the bytes that an HTTP/1.1 codec holds: its read buffer, and the next chunk.
    pub(crate) fn codec_bytes(&self) -> usize {
        match self {
            Source::H1(message) if message.body.is_end_stream() => 0,
            Source::H1(message) => 2 * message.last_chunk,
            Source::Text(text, _) => text.codec_bytes(),
            Source::Resumed(body) => body.rest.codec_bytes(),
            Source::H2(_) | Source::Raw(_) | Source::Buffered(..) | Source::Joined(_) => 0,
        }
    }

    /// Like [`Self::codec_bytes`] for a request that waits. If a reload passes it on, the successor holds no more than this.
    pub(super) fn waiting_bytes(&self) -> usize {
        match self {
            Source::H1(message) if message.last_chunk == 0 => {
                let length = message.body.size_hint().upper().unwrap_or(u64::MAX);
                length.min(LOCAL_WINDOW.into()) as usize
            }
            _ => self.codec_bytes(),
        }
    }

    /// Whether it is certain that nothing more will come.
    pub(crate) fn is_end(&self) -> bool {
        match self {
            Source::H2(stream) => stream.is_end_stream(),
            Source::H1(message) => message.body.is_end_stream() && message.trailers.is_none(),
            Source::Raw(_) | Source::Joined(_) => false,
            Source::Text(text, rest) => rest.is_empty() && text.is_end(),
            Source::Buffered(rest, trailers) => rest.is_empty() && trailers.is_none(),
            Source::Resumed(body) => !body.is_unread && body.read.is_empty() && body.rest.is_end(),
        }
    }

    /// Whether it is an HTTP/1.1 body of unknown length, whose chunks arrive one in each turn of its connection's task.
    pub(super) fn is_chunked(&self) -> bool {
        match self {
            Source::H1(message) => message.body.size_hint().exact().is_none(),
            Source::Text(text, _) => text.is_chunked(),
            Source::Resumed(body) => body.rest.is_chunked(),
            Source::Joined(joined) => joined.0.is_chunked(),
            Source::H2(_) | Source::Raw(_) | Source::Buffered(..) => false,
        }
    }

    /// Whether flow control limits what the peer sends. If not, the reader must apply backpressure by not reading.
    pub(crate) fn has_window(&self) -> bool {
        match self {
            Source::H2(_) => true,
            Source::H1(_) | Source::Raw(_) | Source::Buffered(..) | Source::Joined(_) => false,
            Source::Text(text, _) => text.has_window(),
            Source::Resumed(body) => {
                (body.read.is_empty() || body.released == 0) && body.rest.has_window()
            }
        }
    }

    /// The next bytes; `None` at the end of the body.
    pub(crate) fn poll_data(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, StreamError>>> {
        match self {
            Source::H2(stream) => stream.poll_data(cx).map_err(StreamError::from),
            Source::Buffered(rest, _) => {
                Poll::Ready((!rest.is_empty()).then(|| Ok(rest.split_to(rest.len().min(SLICE)))))
            }
            Source::Joined(joined) => {
                let (own, joined) = &mut **joined;
                joined.poll_data(cx, |cx| {
                    own.poll_data(cx).map_ok(|data| {
                        own.release(data.len());
                        data
                    })
                })
            }
            Source::Resumed(body) => {
                body.is_unread = false;
                if body.read.is_empty() {
                    return body.rest.poll_data(cx);
                }
                Poll::Ready(Some(Ok(body.read.pop(SLICE))))
            }
            Source::H1(message) => loop {
                let Some(frame) = ready!(Pin::new(&mut message.body).poll_frame(cx)) else {
                    return Poll::Ready(None);
                };
                let Ok(frame) = frame else {
                    return Poll::Ready(Some(Err(StreamError::default())));
                };
                match frame.into_data() {
                    Ok(data) => {
                        message.last_chunk = data.len();
                        return Poll::Ready(Some(Ok(data)));
                    }
                    Err(frame) => {
                        // HTTP/2 rejects hop-by-hop trailers, which would leave the other stream unterminated.
                        let mut trailers = frame.into_trailers().ok();
                        trailers.iter_mut().for_each(headers::drop_hop_by_hop);
                        message.trailers = trailers.map(Box::new);
                    }
                }
            },
            Source::Raw(io) => {
                let mut space = [MaybeUninit::uninit(); READ];
                let mut read = ReadBuf::uninit(&mut space);
                Poll::Ready(match ready!(Pin::new(io).poll_read(cx, &mut read)) {
                    Ok(()) if read.filled().is_empty() => None,
                    Ok(()) => Some(Ok(Bytes::copy_from_slice(read.filled()))),
                    Err(_broken) => Some(Err(StreamError::default())),
                })
            }
            Source::Text(text, rest) => match ready!(text.poll_data(cx)) {
                Some(Ok(piece)) => {
                    rest.extend_from_slice(&piece);
                    let bytes = grpc_web::decode(rest)?;
                    // The remaining credit is released with the decoded bytes.
                    text.release(piece.len().saturating_sub(bytes.len()));
                    Poll::Ready(Some(Ok(bytes)))
                }
                None if !rest.is_empty() => Poll::Ready(Some(Err(StreamError::default()))),
                end => Poll::Ready(end),
            },
        }
    }

    /// The trailers, once the body has ended.
    pub(crate) fn poll_trailers(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<HeaderMap>, StreamError>> {
        match self {
            Source::H2(stream) => {
                let trailers = stream.poll_trailers(cx).map_err(StreamError::from);
                trailers.map_ok(|trailers| trailers.map(fault::within_bounds))
            }
            Source::H1(message) => {
                Poll::Ready(Ok(message.trailers.take().map(|trailers| *trailers)))
            }
            Source::Raw(_) => Poll::Ready(Ok(None)),
            Source::Buffered(_, trailers) => {
                Poll::Ready(Ok(trailers.take().map(|trailers| *trailers)))
            }
            Source::Text(text, _) => text.poll_trailers(cx),
            Source::Joined(joined) => joined.0.poll_trailers(cx),
            Source::Resumed(body) => body.rest.poll_trailers(cx),
        }
    }

    /// Releases flow-control credit for this many forwarded bytes.
    pub(crate) fn release(&mut self, len: usize) {
        match self {
            // It fails only for more than was received, which the caller's arithmetic excludes.
            Source::H2(stream) => drop(stream.flow_control().release_capacity(len)),
            Source::Text(text, _) => text.release(len),
            Source::Resumed(body) => {
                let again = len.min(body.released);
                body.released -= again;
                body.rest.release(len - again);
            }
            Source::H1(_) | Source::Raw(_) | Source::Buffered(..) | Source::Joined(_) => {}
        }
    }
}

impl Sink {
    /// Whether this is a request's sink that has not accepted any bytes yet.
    pub(crate) fn is_new(&self) -> bool {
        matches!(self, Sink::H2(stream) if stream.is_new())
    }

    /// Ready when the receiver has reset the stream or disconnected.
    pub(crate) fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<Option<Reason>> {
        match self {
            Sink::H2(stream) => stream.poll_reset(cx),
            Sink::Pipe(writer) => writer.poll_closed(cx).map(|()| None),
            Sink::Web(sink, _) => sink.poll_reset(cx),
        }
    }

    /// How many of the `wanted` bytes can be sent now; `Err` if the sink is closed.
    pub(crate) fn poll_room(
        &mut self,
        cx: &mut Context<'_>,
        wanted: usize,
    ) -> Poll<Result<usize, Option<Reason>>> {
        match self {
            Sink::H2(stream) => stream.poll_room(cx, wanted),
            Sink::Pipe(writer) => {
                ready!(writer.poll_room(cx));
                match writer.room() {
                    0 => Poll::Ready(Err(None)),
                    room => Poll::Ready(Ok(room)),
                }
            }
            Sink::Web(sink, _) => sink.poll_room(cx, wanted),
        }
    }

    /// Makes the bytes in a pipe count against this charge's account.
    pub(super) fn charge(&mut self, charge: &Charge) {
        match self {
            Sink::H2(_) => {}
            Sink::Pipe(writer) => writer.charge(charge.another(0)),
            Sink::Web(sink, _) => sink.charge(charge),
        }
    }

    /// Frees the bytes that the receiver has not taken, by a reset. Returns false if an HTTP/2 stream has none, and stays open.
    pub(super) fn discard(&mut self) -> bool {
        match self {
            Sink::H2(stream) if !stream.has_unwritten() => return false,
            Sink::H2(stream) => stream.reset(Reason::ENHANCE_YOUR_CALM),
            Sink::Pipe(writer) => writer.discard(),
            Sink::Web(sink, _) => return sink.discard(),
        }
        true
    }

    /// Sends bytes for which there is capacity. While h2 has them, they count against the account of `charge`.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context<'_>,
        bytes: Bytes,
        next: Next,
        charge: &Charge,
    ) -> Result<(), Option<Reason>> {
        match self {
            Sink::H2(stream) => stream.send(cx, bytes, next, charge),
            Sink::Pipe(writer) => {
                let taken = writer.send(bytes) && (next != Next::End || writer.finish(None));
                taken.then_some(()).ok_or(None)
            }
            Sink::Web(sink, web) => sink.send(cx, web.encode(bytes), next, charge),
        }
    }

    /// Ends the stream, optionally with trailers.
    pub(crate) fn finish(&mut self, trailers: Option<HeaderMap>) -> Result<(), Option<Reason>> {
        match self {
            Sink::H2(stream) => stream.finish(trailers),
            Sink::Pipe(writer) => writer.finish(trailers).then_some(()).ok_or(None),
            Sink::Web(sink, web) => {
                if let Some(trailers) = trailers {
                    let mut nobody = Context::from_waker(Waker::noop());
                    sink.send(
                        &mut nobody,
                        web.trailers(&trailers),
                        Next::More,
                        &Charge::default(),
                    )?;
                }
                sink.finish(None)
            }
        }
    }

    /// Returns when a reset would discard none of the bytes that were sent.
    pub(crate) async fn flush(&mut self) {
        match self {
            Sink::H2(stream) => stream.flush().await,
            Sink::Pipe(writer) => std::future::poll_fn(|cx| writer.poll_drained(cx)).await,
            Sink::Web(sink, _) => Box::pin(sink.flush()).await,
        }
    }

    /// Resets the stream, so that the body does not appear complete.
    pub(crate) fn reset(&mut self, reason: Reason) {
        match self {
            Sink::H2(stream) => stream.reset(reason),
            Sink::Pipe(writer) => writer.abort(),
            Sink::Web(sink, _) => sink.reset(reason),
        }
    }
}
