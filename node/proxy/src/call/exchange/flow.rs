//! Copies the body and trailers of a request or response from a source to a sink, with backpressure. Also keeps the start of a
//! request's body, so that it can be replayed for a retry.
//!
//! Flow-control credit is released to the source only once the sink has accepted the bytes, so a stalled reader stalls its
//! writer (C-FWD-7). Data that can't be forwarded yet is still moved out of h2 and buffered here, limited by the source's
//! window. A source without flow control is read at most one window ahead.
//!
//! Both directions of an exchange are polled by one task; nothing here locks or allocates per frame
//! while the sink keeps up.

use super::batch::Batch;
use super::body::{Sink, Source};
use super::h2_sink::Next;
use super::queue::Queue;
use super::stream_error::StreamError;
use crate::call::gates::Gate;
use crate::call::rewrite::headers::{self, SESSION};
use crate::call::rewrite::request_head;
use pontoon_health::OutputFilter;
use pontoon_llm::{Estimator, TokenReader};
use pontoon_net::host::Local;
use pontoon_net::io::streams::Share;

use bytes::Bytes;
use h2::Reason;
use http::HeaderMap;
use pontoon_net::grpc::Messages;
use pontoon_net::http2::STREAM_WINDOW;
use pontoon_net::memory::{Account, Charge};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};

/// The number of bytes that one poll reads before it yields. A whole window, so that a burst of tiny frames doesn't wait in
/// h2, where each costs 256 B of a budget that the whole connection shares.
const BYTES_PER_POLL: usize = STREAM_WINDOW as usize;

/// The limit of a request's replay buffer. The body is kept until the response begins, so that a rejected request can be
/// retried over a new tunnel.
const REPLAY_MAX: usize = 4 << 20;

/// The part of each replay buffer that is exempt from the shared limit. Enough for a typical unary message.
const REPLAY_FREE: usize = 64 << 10;

/// The limit of all replay buffers together, excluding their exempt parts.
const REPLAYS_MAX: usize = 64 << 20;

/// The minimum charge for a frame, which may keep a larger buffer alive.
const FRAME_COST: usize = 2048;

/// The total size of all replay buffers, excluding [`REPLAY_FREE`] of each.
static REPLAYS: Local<AtomicUsize> = Local::new(AtomicUsize::default);

/// One direction of an exchange.
pub(crate) struct Flow {
    source: Source,
    sink: Sink,
    buffer: Queue,
    /// Set while the source passes its chunks one at a time.
    batch: Option<Batch>,

    /// Counts the stream and its `buffer` towards the window of the source's connection.
    share: Share,
    /// The memory of `buffer`, `replay` and the source.
    charge: Charge,
    /// The number of buffered bytes at which a source without flow control is no longer read.
    ahead_max: u32,
    arrived: Arrived,
    replay: Option<Replay>,
    /// Bytes at the front of `buffer` whose credit was released in an earlier attempt.
    released: usize,
    /// Body bytes that the sink has accepted.
    sent: usize,
    /// The body's length, if the headers declare it.
    expected: Option<usize>,
    /// The sink has closed after accepting the declared length. Only the source's end of stream is outstanding.
    is_sink_complete: bool,
    done: bool,
    has_source_failed: bool,
    /// The direction is from the client to the worker.
    is_request: bool,
    /// The `grpc-status` in the headers or the trailers.
    grpc_status: Option<u8>,
    early_end: EarlyEnd,
    /// Set for a response whose data shows that its worker makes progress.
    output: Option<OutputFilter>,
    /// Set for a successful response of an LLM server.
    pub(super) tokens: Option<Box<TokenReader>>,
    /// Set if the text counts against a budget. It reads the frames in `replay` only when that is dropped, because most
    /// servers report the counts.
    pub(super) estimator: Option<Box<Estimator>>,
}

/// The places at which trailers can end a response early.
pub(crate) enum EarlyEnd {
    Never,
    /// Native gRPC, whose trailers are a frame of HTTP/2.
    Anywhere,
    /// gRPC-Web, whose trailers are a message of the body.
    BetweenMessages(Messages),
}

/// The part of the message that the source has delivered.
enum Arrived {
    Data,
    AllData,
    End(Option<HeaderMap>),
}

/// Why a direction stopped before its end.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The source was reset, or its connection broke.
    Source(StreamError),
    /// The sink was reset, or its connection broke.
    Sink(Option<Reason>),
}

/// The request body received so far, kept for a retry until the response begins.
#[derive(Default)]
struct Replay {
    frames: Vec<Bytes>,
    len: usize,
    cost: usize,
}

impl Replay {
    /// The bytes that count against [`REPLAYS_MAX`].
    fn booked(&self) -> usize {
        self.cost.saturating_sub(REPLAY_FREE)
    }

    /// Adds a frame, even if that exceeds a limit. Returns false in that case.
    fn keep(&mut self, frame: &Bytes) -> bool {
        let before = self.booked();
        self.cost += frame.len().max(FRAME_COST);
        self.len += frame.len();
        self.frames.push(frame.clone());
        let more = self.booked() - before;
        let total = |all: &AtomicUsize| all.fetch_add(more, Ordering::Relaxed) + more;
        let fits = more == 0 || REPLAYS.with(total) <= REPLAYS_MAX;
        fits && self.cost <= REPLAY_MAX
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        if self.booked() > 0 {
            REPLAYS.with(|all| all.fetch_sub(self.booked(), Ordering::Relaxed));
        }
    }
}

impl Flow {
    /// Creates a flow. `ended` is whether the headers already ended both streams.
    pub(crate) fn new(source: Source, mut sink: Sink, ended: bool, account: &Account) -> Self {
        let charge = account.charge(0);
        sink.charge(&charge);
        Self {
            charge,
            ahead_max: STREAM_WINDOW,
            batch: source.is_chunked().then(Batch::default),
            source,
            sink,
            buffer: Queue::default(),
            share: Share::default(),
            arrived: if ended {
                Arrived::End(None)
            } else {
                Arrived::Data
            },
            replay: None,
            released: 0,
            sent: 0,
            expected: None,
            is_sink_complete: false,
            done: ended,
            has_source_failed: false,
            is_request: false,
            grpc_status: None,
            early_end: EarlyEnd::Never,
            output: None,
            tokens: None,
            estimator: None,
        }
    }

    /// Sets the source's share of its connection's window.
    pub(crate) fn counted(mut self, share: Share) -> Self {
        self.share = share;
        self
    }

    /// Sets the declared body length. A sink that closes after that many bytes has received the whole body.
    pub(crate) fn expecting(mut self, len: Option<usize>) -> Self {
        self.expected = len;
        self
    }

    /// Sets the filter that inspects the data for [`Self::output`].
    pub(crate) fn filtered(mut self, filter: Option<OutputFilter>) -> Self {
        self.output = filter;
        self
    }

    /// See [`Self::end_early`].
    pub(crate) fn ending_early(mut self, early_end: EarlyEnd) -> Self {
        self.early_end = early_end;
        self
    }

    /// Begins with bytes that were read from the source before, and whose credit was not released.
    pub(crate) fn prefixed(mut self, bytes: Bytes) -> Self {
        if let EarlyEnd::BetweenMessages(messages) = &mut self.early_end {
            messages.advance(&bytes);
        }
        self.buffer.push(bytes);
        self
    }

    pub(crate) fn output(&mut self) -> Option<&mut OutputFilter> {
        self.output.as_mut()
    }

    /// Whether bytes wait for the sink.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.buffer.is_empty() && !self.batch.as_ref().is_some_and(Batch::is_waiting)
    }

    /// Records the `grpc-status` of these headers or trailers, if they have one.
    pub(crate) fn note_status(&mut self, status: Option<u8>) {
        self.grpc_status = status.or(self.grpc_status);
    }

    pub(crate) fn grpc_status(&self) -> Option<u8> {
        self.grpc_status
    }

    /// Reads the body without sending any of it. Ready once it has ended or exceeds `max` bytes.
    pub(crate) fn poll_buffered(
        &mut self,
        cx: &mut Context<'_>,
        max: usize,
    ) -> Poll<Result<(), Stop>> {
        while !matches!(self.arrived, Arrived::End(_)) && self.buffer.len() <= max {
            ready!(self.take(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// The length of the body, if all of it is buffered and it has no trailers.
    pub(crate) fn buffered_length(&self) -> Option<usize> {
        (matches!(self.arrived, Arrived::End(None)) && self.sent == 0).then_some(self.buffer.len())
    }

    /// Whether only the source's end of stream is outstanding.
    pub(crate) fn awaits_only_eof(&self) -> bool {
        self.is_sink_complete && !self.done
    }

    /// Enables the size-limited replay buffer for [`Flow::restart`].
    pub(crate) fn keep(mut self) -> Self {
        self.replay = Some(Replay::default());
        self.is_request = true;
        self
    }

    /// Frees the replay buffer, once the response has begun.
    pub(crate) fn drop_replay(&mut self) {
        self.estimate_replay();
        self.count(0);
    }

    fn estimate_replay(&mut self) {
        if let Some(replay) = self.replay.take()
            && let Some(estimator) = &mut self.estimator
        {
            for frame in &replay.frames {
                estimator.observe(frame);
            }
        }
    }

    /// Holds as little as possible, because the sink is another process, which buffers and retries the body itself.
    pub(super) fn stop_buffering(&mut self) {
        self.drop_replay();
        self.ahead_max = 1;
    }

    /// Frees all bytes, and ends the sink: with these trailers if it is a gRPC response that can still get them, otherwise by a reset.
    pub(super) fn discard(&mut self, trailers: Option<HeaderMap>) {
        self.pay_back(self.buffer.len());
        self.buffer = Queue::default();
        self.drop_replay();
        let can_end = !self.done && matches!(self.early_end, EarlyEnd::Anywhere);
        let has_ended = self.sink.discard()
            || trailers
                .filter(|_| can_end)
                .is_some_and(|all| self.sink.finish(Some(all)).is_ok());
        if !has_ended && !self.done {
            self.sink.reset(Reason::ENHANCE_YOUR_CALM);
        }
    }

    /// Replays the body into another sink. Returns false if the body has exceeded the replay buffer.
    pub(crate) fn restart(&mut self, sink: Sink, ended: bool) -> bool {
        let Some(replay) = &self.replay else {
            return false;
        };
        let mut buffer = Queue::default();
        for frame in &replay.frames {
            buffer.push(frame.clone());
        }
        self.released += self.sent;
        self.sent = 0;
        self.buffer = buffer;
        self.sink = sink;
        self.sink.charge(&self.charge);
        self.done = ended;
        true
    }

    /// Whether [`Flow::restart`] would succeed.
    pub(crate) fn can_restart(&self) -> bool {
        self.replay.is_some()
    }

    /// Whether the body has ended without data or trailers, so that the headers can end the stream.
    pub(crate) fn was_empty(&self) -> bool {
        matches!(self.arrived, Arrived::End(None))
            && self.replay.as_ref().is_some_and(|replay| replay.len == 0)
    }

    /// Whether the whole message has been forwarded to the sink.
    pub(crate) fn is_done(&self) -> bool {
        self.done
    }

    /// Body bytes that the sink has accepted.
    pub(crate) fn sent(&self) -> u64 {
        self.sent as u64
    }

    /// Returns the source, after releasing the credit of the discarded buffer.
    pub(crate) fn into_source(mut self) -> Source {
        self.pay_back(self.buffer.len());
        self.source
    }

    /// Ready once the sink was reset, or its connection has closed.
    pub(crate) fn poll_sink_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.sink.poll_reset(cx).map(drop)
    }

    /// Resets the sink.
    pub(crate) fn reset(&mut self, reason: Reason) {
        self.sink.reset(reason);
    }

    /// Ends a gRPC response early, with the data that has arrived and then these trailers. Returns false if that is impossible.
    pub(crate) fn end_early(&mut self, trailers: HeaderMap) -> bool {
        let is_possible = match &self.early_end {
            EarlyEnd::Never => false,
            EarlyEnd::Anywhere => true,
            EarlyEnd::BetweenMessages(messages) => messages.is_at_boundary(),
        };
        if self.done || !is_possible {
            return false;
        }
        // The sink queues what exceeds its capacity, which is at most one window.
        let mut nobody = Context::from_waker(Waker::noop());
        while !self.buffer.is_empty() {
            let chunk = self.buffer.pop(usize::MAX);
            self.sent += chunk.len();
            self.pay_back(chunk.len());
            if self
                .sink
                .send(&mut nobody, chunk, Next::More, &self.charge)
                .is_err()
            {
                return false;
            }
        }
        match self.arrived {
            // The worker's own status is the true one.
            Arrived::End(_) => self.finish().is_ok(),
            _ => self.sink.finish(Some(trailers)).is_ok(),
        }
    }

    /// Forwards as much as possible. Ready when the direction has completed or failed.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        self.poll_through(None, cx)
    }

    /// Like [`Self::poll`], but only reads while the gate is closed.
    pub(crate) fn poll_through(
        &mut self,
        gate: Option<&Gate>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Stop>> {
        let moved = self.advance(gate, cx);
        self.count(0);
        moved
    }

    /// Like [`Self::poll`], but continues with the buffer after the source has failed.
    pub(super) fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.batch = None;
        if !self.has_source_failed && !matches!(ready!(self.poll(cx)), Err(Stop::Source(_))) {
            return Poll::Ready(());
        }
        let given = self.give(cx);
        self.count(0);
        given.map(drop)
    }

    /// Forwards the bytes that have arrived, without waiting. Returns whether the sink had room for all.
    pub(super) fn forward_arrived(&mut self) -> bool {
        let _or_pending = self.poll_rest(&mut Context::from_waker(Waker::noop()));
        self.buffer.is_empty()
    }

    /// See [`Sink::flush`].
    pub(super) async fn flush(&mut self) {
        self.sink.flush().await;
    }

    /// Discards the next bytes of a source whose sink is closed. Never ready after its end.
    pub(super) fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.buffer.is_empty() {
            let has_ended = self.has_source_failed || matches!(self.arrived, Arrived::End(_));
            if has_ended || ready!(self.take(cx)).is_err() {
                return Poll::Pending;
            }
        }
        let discarded = std::mem::take(&mut self.buffer);
        self.pay_back(discarded.len());
        self.count(0);
        Poll::Ready(())
    }

    /// See [`Source::read_ahead`].
    pub(crate) fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let ahead = self.source.read_ahead(cx);
        self.count(ahead);
    }

    /// Updates the share and the charge. The source itself holds `ahead` bytes.
    fn count(&mut self, ahead: usize) {
        let is_held = !self.buffer.is_empty() && self.source.has_window();
        let held = self.buffer.len().saturating_sub(self.released) * usize::from(is_held);
        self.share.set(ahead + held, self.sent);
        let kept = match (&self.source, &self.replay) {
            // These are slices of a body that has its own charge.
            (Source::Buffered(..), _) => 0,
            (_, Some(replay)) => replay.cost,
            (_, None) => self.buffer.len(),
        };
        let in_codec = if self.done {
            0
        } else {
            self.source.codec_bytes()
        };
        self.charge.set(ahead + kept + in_codec);
    }

    fn advance(&mut self, gate: Option<&Gate>, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        if self.done {
            return Poll::Ready(Ok(()));
        }
        let is_new = self.sink.is_new();
        if !self.is_sink_complete
            && !is_new
            && let Poll::Ready(reset) = self.sink.poll_reset(cx)
        {
            if self.expected != Some(self.sent) {
                return Poll::Ready(Err(Stop::Sink(reset)));
            }
            self.is_sink_complete = true;
        }
        if self.is_sink_complete {
            while !matches!(self.arrived, Arrived::End(_)) {
                ready!(self.take(cx))?;
                self.buffer = Queue::default();
            }
            self.done = true;
            return Poll::Ready(Ok(()));
        }
        // Reads everything available first, so that small frames are forwarded as one.
        let mut taken = 0;
        let more = loop {
            if matches!(self.arrived, Arrived::End(_)) {
                break false;
            }
            let before = self.buffer.len();
            if before >= self.ahead_max as usize && !self.source.has_window() {
                break true;
            }
            if self.take(cx)?.is_pending() {
                break false;
            }
            taken += self.buffer.len() - before;
            if taken >= BYTES_PER_POLL {
                break true;
            }
        };
        if let Some(batch) = &mut self.batch
            && batch.should_wait(
                taken > 0 && matches!(self.arrived, Arrived::Data),
                self.buffer.len(),
            )
        {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let given = match gate.map(|gate| gate.poll_open(cx)) {
            Some(Poll::Pending) => Poll::Pending,
            _ => self.give(cx)?,
        };
        if self.done {
            return Poll::Ready(Ok(()));
        }
        if given.is_ready() && matches!(self.arrived, Arrived::End(_)) {
            return Poll::Ready(self.finish());
        }
        if is_new && let Poll::Ready(reset) = self.sink.poll_reset(cx) {
            return Poll::Ready(Err(Stop::Sink(reset)));
        }
        // If the buffer is full, the sink or the gate wakes this task.
        if more && (given.is_ready() || self.source.has_window()) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Writes the buffer to the sink. Pending while bytes remain.
    fn give(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        while !self.buffer.is_empty() {
            let wanted = self.buffer.len().min(STREAM_WINDOW as usize);
            let room = match ready!(self.sink.poll_room(cx, wanted)) {
                Ok(room) => room,
                Err(reason) => return Poll::Ready(Err(Stop::Sink(reason))),
            };
            let chunk = self.buffer.pop(room);
            let len = chunk.len();
            let is_last = self.buffer.is_empty() && !self.has_source_failed;
            let next = match &self.arrived {
                Arrived::End(None) if is_last => Next::End,
                Arrived::End(_) => Next::More,
                _ if is_last && self.source.is_end() => Next::End,
                _ => Next::Unknown,
            };
            if let Err(reason) = self.sink.send(cx, chunk, next, &self.charge) {
                return Poll::Ready(Err(Stop::Sink(reason)));
            }
            self.sent += len;
            self.pay_back(len);
            if next == Next::End {
                self.arrived = Arrived::End(None);
                self.done = true;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads one frame from the source.
    fn take(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        if matches!(self.arrived, Arrived::Data) {
            match ready!(self.source.poll_data(cx)) {
                Some(Ok(frame)) => {
                    // Empty frames are dropped, because h2 counts those that we would send.
                    if !frame.is_empty() {
                        self.remember(&frame);
                        if let EarlyEnd::BetweenMessages(messages) = &mut self.early_end {
                            messages.advance(&frame);
                        }
                        if let Some(reader) = &mut self.tokens {
                            reader.observe(&frame);
                        }
                        let is_error = self
                            .tokens
                            .as_ref()
                            .is_some_and(|reader| reader.error_event().is_some());
                        if let Some(filter) = self.output.as_mut().filter(|_| !is_error) {
                            filter.observe(&frame);
                        }
                        self.buffer.push(frame);
                    }
                    return Poll::Ready(Ok(()));
                }
                // h2 forgets that a stream has ended if the connection closes while the request is still being sent.
                Some(Err(error))
                    if !error.reset && self.expected == Some(self.sent + self.buffer.len()) =>
                {
                    self.arrived = Arrived::End(None);
                    return Poll::Ready(Ok(()));
                }
                Some(Err(error)) => return Poll::Ready(Err(self.source_failed(error))),
                None => self.arrived = Arrived::AllData,
            }
        }
        let trailers = ready!(self.source.poll_trailers(cx));
        let trailers = trailers.map_err(|error| self.source_failed(error))?;
        self.note_status(trailers.as_ref().and_then(headers::grpc_status));
        self.arrived = Arrived::End(trailers);
        Poll::Ready(Ok(()))
    }

    fn source_failed(&mut self, error: StreamError) -> Stop {
        self.has_source_failed = true;
        Stop::Source(error)
    }

    /// Ends the sink, with the source's trailers if it had any.
    fn finish(&mut self) -> Result<(), Stop> {
        let trailers = match &mut self.arrived {
            Arrived::End(trailers) if self.replay.is_some() => trailers.clone(),
            Arrived::End(trailers) => trailers.take(),
            _ => None,
        };
        let trailers = trailers.map(|mut trailers| {
            // Only the node sets the session id, in the headers.
            trailers.remove(SESSION);
            if self.is_request {
                // Some servers merge trailers into the headers.
                let ours = trailers
                    .keys()
                    .filter(|name| request_head::is_ours(name.as_str()));
                for name in ours.cloned().collect::<Vec<_>>() {
                    trailers.remove(name);
                }
            }
            trailers
        });
        self.done = true;
        self.sink.finish(trailers).map_err(Stop::Sink)
    }

    fn remember(&mut self, frame: &Bytes) {
        if let Some(replay) = &mut self.replay {
            if !replay.keep(frame) {
                self.estimate_replay();
            }
        } else if let Some(estimator) = &mut self.estimator {
            estimator.observe(frame);
        }
    }

    /// Releases credit for bytes that the sink accepted, except those released in an earlier attempt.
    fn pay_back(&mut self, len: usize) {
        let paid = self.released.min(len);
        self.released -= paid;
        self.source.release(len - paid);
    }
}
