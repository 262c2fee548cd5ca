//! One direction of an exchange: bytes and trailers from one stream to another one.
//!
//! Credit is given back to the source only when the sink has taken the bytes, so a reader that stops
//! stops its writer (C-FWD-7). What has arrived and can't go on yet is taken out of h2 all the same
//! and held here: it is bounded by the source's window, because its credit has not been given back,
//! and small frames are merged into one buffer, so that a stalled stream of tiny messages costs its
//! bytes and not h2's bookkeeping per frame. A source without a window is read no further than that.
//!
//! Both directions of an exchange are polled by one task; nothing here locks or allocates per frame
//! while the sink keeps up.

use super::body::{Sink, Source};
use super::failure::Failure;
use crate::call::rewrite::headers::{self, SESSION};
use crate::call::rewrite::request_head;
use crate::health::OutputFilter;
use crate::io::window::{Held, Share};
use pontoon_net::host::Local;

use bytes::{Bytes, BytesMut};
use h2::Reason;
use http::HeaderMap;
use pontoon_net::http2::STREAM_WINDOW;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

/// Frames smaller than this are merged while they wait: it is what h2 counts as the cost of a frame.
const SMALL: usize = 256;

/// How much one poll takes before it lets other tasks run: a window, so that a burst of tiny frames
/// doesn't wait in h2, where each costs 256 B of a budget that the whole connection shares.
const BYTES_PER_POLL: usize = STREAM_WINDOW as usize;

/// How much of a request is kept until its answer begins, so that it can be sent once more over a fresh tunnel when the worker
/// refused it.
const REPLAY_MAX: usize = 4 << 20;

/// How much of it is kept whatever others keep: the usual unary message.
const REPLAY_FREE: usize = 64 << 10;

/// How much all requests together may keep beyond that.
const REPLAYS_MAX: usize = 64 << 20;

/// What a frame costs at least: it may be all that is left of a larger buffer.
const FRAME_COST: usize = 2048;

/// What all requests together keep beyond [`REPLAY_FREE`].
static REPLAYS: Local<AtomicUsize> = Local::new(AtomicUsize::default);

/// One direction of an exchange.
pub(crate) struct Flow {
    source: Source,
    sink: Sink,
    buffer: Buffer,
    /// What `buffer` has, for the window of the source's connection.
    held: Share,
    arrived: Arrived,
    replay: Option<Replay>,
    /// Bytes at the front of `buffer` whose credit was given back when they were sent the first time.
    paid: usize,
    /// Body bytes that the sink took.
    sent: usize,
    /// How long the body will be, where its head says so.
    expected: Option<usize>,
    /// The sink has all of that, and is gone; the source has not said yet that this was all.
    sated: bool,
    done: bool,
    /// It goes from the client to the worker.
    is_request: bool,
    /// The `grpc-status` in the head or the trailers.
    grpc_status: Option<u8>,
    /// Set for a response whose data shows that its worker makes progress.
    output: Option<OutputFilter>,
}

/// How far the source has come.
enum Arrived {
    Data,
    AllData,
    End(Option<HeaderMap>),
}

/// Why a direction stopped before its end.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The source was reset, or its connection broke.
    Source(Failure),
    /// The sink was reset, or its connection broke.
    Sink(Option<Reason>),
}

/// What was received so far, until the answer begins.
#[derive(Default)]
struct Replay {
    frames: Vec<Bytes>,
    len: usize,
    cost: usize,
}

impl Replay {
    /// What counts against [`REPLAYS_MAX`].
    fn booked(&self) -> usize {
        self.cost.saturating_sub(REPLAY_FREE)
    }

    /// Keeps one more frame, if there is room.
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

/// Bytes that wait for the sink, in order.
#[derive(Default)]
struct Buffer {
    /// The first of them: most bodies never have a second one here.
    front: Bytes,
    queue: VecDeque<Bytes>,
    /// Merged small frames, behind everything in `queue`.
    tail: BytesMut,
    len: usize,
}

impl Buffer {
    fn push(&mut self, frame: Bytes) {
        self.len += frame.len();
        if self.len == frame.len() {
            self.front = frame;
        } else if frame.len() < SMALL {
            self.tail.extend_from_slice(&frame);
        } else {
            if !self.tail.is_empty() {
                self.queue.push_back(self.tail.split().freeze());
            }
            self.queue.push_back(frame);
        }
    }

    /// The next bytes, at most `max`.
    fn pop(&mut self, max: usize) -> Bytes {
        if self.front.is_empty() {
            let next = self.queue.pop_front();
            self.front = next.unwrap_or_else(|| self.tail.split().freeze());
        }
        let chunk = self.front.split_to(max.min(self.front.len()));
        self.len -= chunk.len();
        chunk
    }
}

impl Flow {
    /// A direction that has just begun. `ended` is whether the head already ended both streams.
    pub(crate) fn new(source: Source, sink: Sink, ended: bool) -> Self {
        Self {
            source,
            sink,
            buffer: Buffer::default(),
            held: Share::default(),
            arrived: if ended {
                Arrived::End(None)
            } else {
                Arrived::Data
            },
            replay: None,
            paid: 0,
            sent: 0,
            expected: None,
            sated: false,
            done: ended,
            is_request: false,
            grpc_status: None,
            output: None,
        }
    }

    /// Counts what waits here among what the source's connection has.
    pub(crate) fn counted(mut self, held: &Held) -> Self {
        self.held = held.share();
        self
    }

    /// The body's length is known: a sink that leaves after that much of it has heard all.
    pub(crate) fn expecting(mut self, len: Option<usize>) -> Self {
        self.expected = len;
        self
    }

    /// Has the data examined for [`Self::take_output`].
    pub(crate) fn filtered(mut self, filter: Option<OutputFilter>) -> Self {
        self.output = filter;
        self
    }

    /// Begins with bytes that were read from the source before, and whose credit was not released.
    pub(crate) fn prefixed(mut self, bytes: Bytes) -> Self {
        self.buffer.push(bytes);
        self
    }

    /// Whether output has arrived since the last call.
    pub(crate) fn take_output(&mut self) -> bool {
        self.output.as_mut().is_some_and(OutputFilter::take)
    }

    /// Whether bytes wait for the sink.
    pub(crate) fn has_backlog(&self) -> bool {
        self.buffer.len > 0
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
        while !matches!(self.arrived, Arrived::End(_)) && self.buffer.len <= max {
            ready!(self.take(cx))?;
            self.held.set(self.buffer.len);
        }
        Poll::Ready(Ok(()))
    }

    /// The length of the body, if all of it is buffered and it has no trailers.
    pub(crate) fn buffered_length(&self) -> Option<usize> {
        (matches!(self.arrived, Arrived::End(None)) && self.sent == 0).then_some(self.buffer.len)
    }

    /// Whether only the source's word is missing that this was all.
    pub(crate) fn is_sated(&self) -> bool {
        self.sated && !self.done
    }

    /// Keeps what arrives, within bounds, so that [`Flow::restart`] can begin once more.
    pub(crate) fn keep(mut self) -> Self {
        (self.replay, self.is_request) = (Some(Replay::default()), true);
        self
    }

    /// The answer has begun: what was kept is no longer needed.
    pub(crate) fn drop_replay(&mut self) {
        self.replay = None;
    }

    /// Begins once more with another sink; false when too much has gone to keep it.
    pub(crate) fn restart(&mut self, sink: Sink, ended: bool) -> bool {
        let Some(replay) = &self.replay else {
            return false;
        };
        let mut buffer = Buffer::default();
        for frame in &replay.frames {
            buffer.push(frame.clone());
        }
        self.paid += self.sent;
        self.sent = 0;
        self.buffer = buffer;
        self.sink = sink;
        self.done = ended;
        true
    }

    /// Whether [`Flow::restart`] can begin once more.
    pub(crate) fn can_restart(&self) -> bool {
        self.replay.is_some()
    }

    /// Nothing came, and nothing will: the head may end the stream at once.
    pub(crate) fn was_empty(&self) -> bool {
        matches!(self.arrived, Arrived::End(None))
            && self.replay.as_ref().is_some_and(|replay| replay.len == 0)
    }

    /// Everything that the source sent has gone into the sink.
    pub(crate) fn is_done(&self) -> bool {
        self.done
    }

    /// Body bytes that the sink took.
    pub(crate) fn sent(&self) -> u64 {
        self.sent as u64
    }

    /// Where its bytes came from, with credit for those that will not go on.
    pub(crate) fn into_source(mut self) -> Source {
        self.pay_back(self.buffer.len);
        self.source
    }

    /// Resets the sink.
    pub(crate) fn reset(&mut self, reason: Reason) {
        self.sink.reset(reason);
    }

    /// Moves what can be moved. Ready when the direction is done, or has stopped.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        let moved = self.advance(cx);
        self.held.set(self.buffer.len);
        let (sent, source) = (self.sent + self.buffer.len, &mut self.source);
        self.held.sent(sent, || source.flow_control());
        moved
    }

    fn advance(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        if self.done {
            return Poll::Ready(Ok(()));
        }
        let is_new = self.sink.is_new();
        if !self.sated
            && !is_new
            && let Poll::Ready(reset) = self.sink.poll_reset(cx)
        {
            if self.expected != Some(self.sent) {
                return Poll::Ready(Err(Stop::Sink(reset)));
            }
            self.sated = true;
        }
        if self.sated {
            while !matches!(self.arrived, Arrived::End(_)) {
                ready!(self.take(cx))?;
                self.buffer = Buffer::default();
            }
            self.done = true;
            return Poll::Ready(Ok(()));
        }
        // All that has come first, so that small frames go on as one.
        let mut taken = 0;
        let more = loop {
            if matches!(self.arrived, Arrived::End(_)) {
                break false;
            }
            let before = self.buffer.len;
            if before >= STREAM_WINDOW as usize && !self.source.has_window() {
                break true;
            }
            if self.take(cx)?.is_pending() {
                break false;
            }
            taken += self.buffer.len - before;
            if taken >= BYTES_PER_POLL {
                break true;
            }
        };
        let given = self.give(cx)?;
        if self.done {
            return Poll::Ready(Ok(()));
        }
        if given.is_ready() && matches!(self.arrived, Arrived::End(_)) {
            return Poll::Ready(self.finish());
        }
        if is_new && let Poll::Ready(reset) = self.sink.poll_reset(cx) {
            return Poll::Ready(Err(Stop::Sink(reset)));
        }
        // Where nothing more may be taken, the sink wakes this task when it has room again.
        if more && (given.is_ready() || self.source.has_window()) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Gives the sink what it takes; pending while bytes wait for it.
    fn give(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        while self.buffer.len > 0 {
            let wanted = self.buffer.len.min(STREAM_WINDOW as usize);
            let room = match ready!(self.sink.poll_room(cx, wanted)) {
                Ok(room) => room,
                Err(reason) => return Poll::Ready(Err(Stop::Sink(reason))),
            };
            let chunk = self.buffer.pop(room);
            let len = chunk.len();
            let last = self.buffer.len == 0
                && match &self.arrived {
                    Arrived::End(trailers) => trailers.is_none(),
                    _ => self.source.is_end(),
                };
            if let Err(reason) = self.sink.send(cx, chunk, last) {
                return Poll::Ready(Err(Stop::Sink(reason)));
            }
            self.sent += len;
            self.pay_back(len);
            if last {
                self.arrived = Arrived::End(None);
                self.done = true;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Takes one frame from the source.
    fn take(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        if matches!(self.arrived, Arrived::Data) {
            match ready!(self.source.poll_data(cx)) {
                Some(Ok(frame)) => {
                    // An empty frame carries nothing, and h2 counts those that we would send.
                    if !frame.is_empty() {
                        self.remember(&frame);
                        if let Some(filter) = &mut self.output {
                            filter.observe(&frame);
                        }
                        self.buffer.push(frame);
                    }
                    return Poll::Ready(Ok(()));
                }
                // h2 forgets that a stream has ended if the connection closes while the request is still being sent.
                Some(Err(error))
                    if !error.reset && self.expected == Some(self.sent + self.buffer.len) =>
                {
                    self.arrived = Arrived::End(None);
                    return Poll::Ready(Ok(()));
                }
                Some(Err(error)) => return Poll::Ready(Err(Stop::Source(error))),
                None => self.arrived = Arrived::AllData,
            }
        }
        let trailers = ready!(self.source.poll_trailers(cx)).map_err(Stop::Source)?;
        self.note_status(trailers.as_ref().and_then(headers::grpc_status));
        self.arrived = Arrived::End(trailers);
        Poll::Ready(Ok(()))
    }

    /// Ends the sink as the source has ended.
    fn finish(&mut self) -> Result<(), Stop> {
        let trailers = match &mut self.arrived {
            Arrived::End(trailers) if self.replay.is_some() => trailers.clone(),
            Arrived::End(trailers) => trailers.take(),
            _ => None,
        };
        let trailers = trailers.map(|mut trailers| {
            // The session's id stands in the head; the worker's word on it never passes.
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
        if let Some(replay) = &mut self.replay
            && !replay.keep(frame)
        {
            self.replay = None;
        }
    }

    /// Gives credit back for bytes that the sink took, except for those that were paid for before.
    fn pay_back(&mut self, len: usize) {
        let paid = self.paid.min(len);
        self.paid -= paid;
        self.source.release(len - paid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(buffer: &mut Buffer, step: usize) -> Vec<u8> {
        let mut out = Vec::new();
        while buffer.len > 0 {
            let chunk = buffer.pop(step);
            assert!(!chunk.is_empty() && chunk.len() <= step);
            out.extend_from_slice(&chunk);
        }
        out
    }

    #[test]
    fn what_is_held_keeps_its_order_however_it_is_cut() {
        let frames: Vec<Vec<u8>> = [1, 3, 255, 256, 1000, 2, 300, 10, 10, 4096]
            .into_iter()
            .enumerate()
            .map(|(n, len)| vec![n as u8; len])
            .collect();
        let whole = frames.concat();
        for step in [1, 7, 256, 1000, 1 << 20] {
            let mut buffer = Buffer::default();
            for frame in &frames {
                buffer.push(Bytes::from(frame.clone()));
            }
            assert_eq!(buffer.len, whole.len());
            assert_eq!(drain(&mut buffer, step), whole, "step {step}");
            assert_eq!(buffer.len, 0);
        }
    }

    #[test]
    fn c_fwd_7_tiny_frames_that_wait_are_merged() {
        let mut buffer = Buffer::default();
        for _ in 0..20_000 {
            buffer.push(Bytes::from_static(b"ten bytes!"));
        }
        assert_eq!(buffer.len, 200_000);
        assert!(buffer.queue.len() <= 1);
        assert_eq!(drain(&mut buffer, 1 << 20).len(), 200_000);
    }

    #[test]
    fn a_single_small_frame_is_not_copied() {
        let frame = Bytes::from_static(b"ping");
        let mut buffer = Buffer::default();
        buffer.push(frame.clone());
        assert_eq!(buffer.pop(100).as_ptr(), frame.as_ptr());
    }
}
