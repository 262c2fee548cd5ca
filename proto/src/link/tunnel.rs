//! One end of a resumable tunnel: offsets, credit, retransmission and the close handshake.
//!
//! The sender keeps each byte until it is acknowledged. It accepts only as much as the receiver has credit for, so each end can
//! always read its link, and control frames never wait for a slow application.

use super::frame::{self, DATA_MAX, Frame, Resume};
use super::{Violation, require};
use std::collections::VecDeque;

/// The window of each direction when a tunnel begins, in bytes.
pub const WINDOW_INITIAL: usize = 256 << 10;

/// The largest window: 640 MB/s over a round trip of 100 ms.
pub const WINDOW_MAX: usize = 64 << 20;

/// Data is acknowledged after this fraction of the window, but at least 512 KiB or half of the window. The sender can't use the unacknowledged part,
/// so it limits the rate on a long path.
const ACKS_PER_WINDOW: usize = 16;

/// A buffer up to this capacity, in bytes, is kept for the next small message.
const REUSED_MAX: usize = 1 << 10;

/// A buffer up to this capacity is freed as soon as it is empty. A larger one waits for [`Tunnel::release_memory`].
const SMALL_MAX: usize = 16 << 10;

/// One end of a tunnel.
#[derive(Debug, Default)]
pub struct Tunnel {
    send: Send,
    receive: Receive,
    /// The number of the current link.
    number: u64,
    /// This end has sent its `Resume`, and the peer's has not arrived.
    is_resuming: bool,
    close: Progress,
    is_peer_closed: bool,
    /// The application has closed, and reads nothing more.
    is_dropped: bool,
    /// The application left without finishing, so its unreceived data is not worth a retransmission.
    is_abandoned: bool,
    /// The peer's `consumed` at its `Fin` or `Close`.
    delivered: Option<u64>,
}

/// The progress of a frame that is sent once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    None,
    Due,
    Sent,
}

impl Progress {
    fn request(&mut self) {
        if *self == Self::None {
            *self = Self::Due;
        }
    }

    /// Whether the frame must be sent now.
    fn take(&mut self) -> bool {
        let is_due = *self == Self::Due;
        if is_due {
            *self = Self::Sent;
        }
        is_due
    }

    /// The frame may have been lost with its link.
    fn repeat(&mut self) {
        if *self == Self::Sent {
            *self = Self::Due;
        }
    }
}

/// The offsets are ordered: `base <= written <= framed <= highest <= end()`. After a resume, `acked` may be beyond `written`.
#[derive(Debug, Default)]
struct Send {
    /// The bytes from `base` on.
    buffer: VecDeque<u8>,
    base: u64,
    /// Written to the current link.
    written: u64,
    /// Announced by data headers on the current link.
    framed: u64,
    /// The highest `framed` of any link.
    highest: u64,
    acked: u64,
    consumed: u64,
    /// The window beyond [`WINDOW_INITIAL`].
    growth: usize,
    /// A request for a window of this size.
    blocked: (Progress, usize),
    is_shrink_due: bool,
    fin: Progress,
    /// The bytes that this end had read when it finished.
    read_before_fin: u64,
}

#[derive(Debug, Default)]
struct Receive {
    /// Received, and not read by the application yet.
    buffer: VecDeque<u8>,
    received: u64,
    consumed: u64,
    /// Both offsets as the peer knows them.
    reported: (u64, u64),
    is_ack_due: bool,
    /// The number of retransmitted bytes still to skip.
    duplicates: u64,
    /// The window beyond [`WINDOW_INITIAL`].
    growth: usize,
    /// The window that the peer waits for.
    requested: Option<usize>,
    is_window_due: bool,
    is_finished: bool,
}

impl Send {
    fn end(&self) -> u64 {
        self.base + self.buffer.len() as u64
    }

    fn check_ack(&self, received: u64, consumed: u64) -> Result<(), Violation> {
        require(received <= self.highest, "an offset that was never sent")?;
        require(consumed <= received, "more consumed than received")?;
        let is_current = received >= self.acked && consumed >= self.consumed;
        require(is_current, "an offset that was already acknowledged")
    }

    fn ack(&mut self, received: u64, consumed: u64) {
        self.acked = received;
        self.consumed = consumed;
        self.trim();
    }

    fn trim(&mut self) {
        let base = self.acked.min(self.written);
        discard(&mut self.buffer, (base - self.base) as usize);
        self.base = base;
    }
}

/// Removes bytes from the front. An empty ring starts over, so that small messages stay contiguous and in the cache.
fn discard(buffer: &mut VecDeque<u8>, count: usize) {
    if count < buffer.len() {
        buffer.drain(..count);
    } else if (REUSED_MAX + 1..=SMALL_MAX).contains(&buffer.capacity()) {
        *buffer = VecDeque::new();
    } else {
        buffer.clear();
    }
}

/// The application's side.
impl Tunnel {
    /// The number of bytes that [`Self::write`] may take.
    pub fn credit(&self) -> usize {
        let limit = self.send.consumed + self.send_window() as u64;
        limit.saturating_sub(self.send.end()) as usize
    }

    /// Queues bytes, at most [`Self::credit`].
    pub fn write(&mut self, bytes: &[u8]) {
        self.send.buffer.extend(bytes);
        self.send.is_shrink_due = false;
    }

    /// Ends this direction after the queued bytes.
    pub fn finish(&mut self) {
        if !self.is_finished() {
            self.send.fin = Progress::Due;
            self.send.read_before_fin = self.receive.consumed;
        }
    }

    /// Ends the tunnel after the queued bytes. Without [`Self::finish`], the peer sees a reset.
    pub fn close(&mut self) {
        self.close.request();
        self.receive.buffer = VecDeque::new();
        self.is_dropped = true;
    }

    /// Finishes and closes. If that cuts the stream short, a resume sends nothing more of it.
    pub fn abandon(&mut self) {
        self.is_abandoned = !self.is_finished();
        self.finish();
        self.close();
    }

    /// The next bytes to read; empty if none are buffered.
    pub fn unread(&self) -> &[u8] {
        self.receive.buffer.as_slices().0
    }

    /// The application has read `count` bytes: from [`Self::unread`] if there are any, otherwise directly from the link.
    pub fn consume(&mut self, count: usize) {
        let receive = &mut self.receive;
        receive.consumed += count as u64;
        let buffered = count.min(receive.buffer.len());
        discard(&mut receive.buffer, buffered);
    }

    /// Whether [`Self::finish`] was called.
    pub fn is_finished(&self) -> bool {
        self.send.fin != Progress::None
    }

    /// Whether the peer's stream is complete.
    pub fn is_peer_finished(&self) -> bool {
        self.receive.is_finished
    }

    /// Whether the peer has closed the tunnel.
    pub fn is_peer_closed(&self) -> bool {
        self.is_peer_closed
    }

    /// The number of bytes that the peer's application had read when it finished or closed.
    pub fn delivered(&self) -> Option<u64> {
        self.delivered
    }
}

/// The link's side.
impl Tunnel {
    /// Accounts for `length` bytes of data. Returns how many of them, at the start, are duplicates. The others go to the
    /// application or to [`Self::buffer`].
    ///
    /// # Errors
    ///
    /// Data beyond the credit, or at the wrong time.
    pub fn on_data(&mut self, length: usize) -> Result<usize, Violation> {
        require(!self.is_resuming, "data before the resume")?;
        let window = self.receive_window() as u64;
        let receive = &mut self.receive;
        let duplicates = receive.duplicates.min(length as u64);
        let new = length as u64 - duplicates;
        require(new == 0 || !receive.is_finished, "data after the end")?;
        let has_credit = receive.received + new <= receive.consumed + window;
        require(has_credit, "data beyond the credit")?;
        receive.duplicates -= duplicates;
        receive.received += new;
        Ok(duplicates as usize)
    }

    /// Keeps received bytes until the application reads them.
    pub fn buffer(&mut self, bytes: &[u8]) {
        if !self.is_dropped {
            self.receive.buffer.extend(bytes);
        }
    }

    /// Handles a frame of the tunnel.
    ///
    /// # Errors
    ///
    /// A frame that is not allowed now.
    pub fn on_frame(&mut self, frame: &Frame) -> Result<(), Violation> {
        if self.is_resuming {
            let Frame::Resume(resume) = frame else {
                return Err(Violation("a frame before the resume"));
            };
            require(resume.number == self.number, "a resume of another link")?;
            self.adopt(resume)?;
            self.is_resuming = false;
            return Ok(());
        }
        match *frame {
            Frame::Ack { received, consumed } => {
                self.send.check_ack(received, consumed)?;
                self.send.ack(received, consumed);
            }
            Frame::Blocked(window) => {
                self.receive.requested = Some(WINDOW_INITIAL + growth(window)?);
            }
            Frame::Window(window) => {
                let (progress, wanted) = std::mem::take(&mut self.send.blocked);
                let allowed = self.send_window() as u64..=wanted as u64;
                let is_requested = progress == Progress::Sent && allowed.contains(&window);
                require(is_requested, "a window that was not requested")?;
                self.send.growth = growth(window)?;
            }
            Frame::Shrink => {
                let is_idle = self.receive.received == self.receive.consumed;
                require(is_idle, "a smaller window while data is buffered")?;
                self.receive.growth = 0;
            }
            Frame::Fin(consumed) => {
                require(self.receive.duplicates == 0, "an end before received data")?;
                self.receive.is_finished = true;
                self.delivered.get_or_insert(consumed);
            }
            Frame::Close => {
                self.is_peer_closed = true;
                // The response to our own `Close` is sent while the peer's application still reads.
                if !self.is_dropped {
                    self.delivered.get_or_insert(self.send.consumed);
                }
                self.close.request();
            }
            _ => return Err(Violation("an unexpected frame")),
        }
        Ok(())
    }

    /// Appends the frames that are due. The last may be a data header, whose payload is [`Self::payload`]. Call it only when
    /// that is empty.
    pub fn transmit(&mut self, out: &mut Vec<u8>) {
        if self.close == Progress::Sent {
            return;
        }
        let length = if self.is_peer_closed {
            0
        } else {
            self.unsent().min(DATA_MAX)
        };
        let is_ending = self.send.fin == Progress::Due || self.close == Progress::Due;
        self.transmit_ack(out, length > 0 || is_ending);
        if std::mem::take(&mut self.receive.is_window_due) {
            Frame::Window(self.receive_window() as u64).encode(out);
        }
        let send = &mut self.send;
        if length > 0 {
            frame::put_data_header(out, length);
            send.framed += length as u64;
            send.highest = send.highest.max(send.framed);
            return;
        }
        // The peer's `Resume` would overrule a change of the window.
        if !self.is_resuming && send.blocked.0.take() {
            Frame::Blocked(send.blocked.1 as u64).encode(out);
        }
        if !self.is_resuming && std::mem::take(&mut send.is_shrink_due) {
            send.growth = 0;
            Frame::Shrink.encode(out);
        }
        if !self.is_peer_closed && send.fin.take() {
            Frame::Fin(send.read_before_fin).encode(out);
        }
        if self.close.take() {
            Frame::Close.encode(out);
        }
    }

    /// Acknowledges along with other frames if possible, and alone only after a part of the window or on request.
    fn transmit_ack(&mut self, out: &mut Vec<u8>, has_company: bool) {
        let part = (self.receive_window() / ACKS_PER_WINDOW).max(WINDOW_INITIAL * 2);
        let part = part.min(self.receive_window() / 2) as u64;
        let receive = &mut self.receive;
        let received = receive.received;
        let consumed = receive.consumed;
        let news = (received - receive.reported.0).max(consumed - receive.reported.1);
        let is_due = std::mem::take(&mut receive.is_ack_due) || receive.is_window_due;
        if news > 0 && (has_company || is_due || news >= part) {
            receive.reported = (received, consumed);
            Frame::Ack { received, consumed }.encode(out);
        }
    }

    /// Whether a data frame is not completely written.
    pub fn has_payload(&self) -> bool {
        self.send.written < self.send.framed
    }

    /// The rest of the current data frame.
    pub fn payload(&self) -> [&[u8]; 2] {
        let send = &self.send;
        let from = send.written - send.base;
        let to = send.framed - send.base;
        let (first, second) = send.buffer.as_slices();
        let split = first.len();
        let from = from as usize;
        let to = to as usize;
        [
            &first[from.min(split)..to.min(split)],
            &second[from.saturating_sub(split)..to.saturating_sub(split)],
        ]
    }

    /// `count` bytes of [`Self::payload`] were written.
    pub fn advance(&mut self, count: usize) {
        self.send.written += count as u64;
        if self.send.base < self.send.acked {
            self.send.trim();
        }
    }

    /// Makes the next [`Self::transmit`] acknowledge everything.
    pub fn request_ack(&mut self) {
        self.receive.is_ack_due = true;
    }

    /// Whether received data has not been acknowledged yet.
    pub fn owes_ack(&self) -> bool {
        self.receive.reported.0 < self.receive.received
    }

    /// Whether both ends have closed, so that the link is idle once its output is written.
    pub fn is_closed(&self) -> bool {
        self.is_peer_closed && self.close == Progress::Sent
    }

    /// Whether the peer owes a response: an ack, or the end of a handshake.
    pub fn is_waiting(&self) -> bool {
        self.send.acked < self.send.end()
            || self.is_resuming
            || self.is_finished()
            || self.close != Progress::None
    }
}

/// Resumption. The sidecar calls [`Tunnel::resume`] on a new link, and the node responds with [`Tunnel::accept`].
impl Tunnel {
    /// Moves the tunnel to a new link, and returns the first frame for it. Data may follow without a response.
    pub fn resume(&mut self) -> Resume {
        self.is_resuming = true;
        self.restart(self.number + 1)
    }

    /// Moves the tunnel to the link on which `theirs` arrived, and returns the first frame for it.
    ///
    /// # Errors
    ///
    /// An old number or impossible offsets. The tunnel is unchanged then.
    pub fn accept(&mut self, theirs: &Resume) -> Result<Resume, Violation> {
        require(theirs.number > self.number, "a resume with an old number")?;
        self.adopt(theirs)?;
        if self.is_abandoned {
            let send = &mut self.send;
            send.buffer.truncate((send.acked - send.base) as usize);
            send.highest = send.acked;
            send.fin = Progress::None;
        }
        Ok(self.restart(theirs.number))
    }

    fn adopt(&mut self, theirs: &Resume) -> Result<(), Violation> {
        self.send.check_ack(theirs.received, theirs.consumed)?;
        let duplicates = self.receive.received.checked_sub(theirs.start);
        let duplicates = duplicates.ok_or(Violation("a resume that skips data"))?;
        self.send.growth = growth(theirs.window)?;
        self.send.blocked = Default::default();
        self.receive.duplicates = duplicates;
        self.send.ack(theirs.received, theirs.consumed);
        Ok(())
    }

    fn restart(&mut self, number: u64) -> Resume {
        let window = self.receive_window();
        let send = &mut self.send;
        let receive = &mut self.receive;
        self.number = number;
        send.written = send.acked;
        send.framed = send.acked;
        send.trim();
        send.is_shrink_due = false;
        send.fin.repeat();
        self.close.repeat();
        receive.requested = None;
        receive.is_window_due = false;
        receive.reported = (receive.received, receive.consumed);
        Resume {
            number,
            received: receive.received,
            consumed: receive.consumed,
            window: window as u64,
            start: send.acked,
            end: send.end(),
        }
    }

    /// The number of the current link.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether the peer has not responded to [`Self::resume`] yet.
    pub fn is_resuming(&self) -> bool {
        self.is_resuming
    }

    /// The number of bytes that were received, and that the peer has acknowledged.
    pub fn offsets(&self) -> (u64, u64) {
        (self.receive.received, self.send.acked)
    }
}

/// Windows and memory.
impl Tunnel {
    /// The window for the data that this end sends.
    pub fn send_window(&self) -> usize {
        WINDOW_INITIAL + self.send.growth
    }

    /// The window for the data that it receives.
    pub fn receive_window(&self) -> usize {
        WINDOW_INITIAL + self.receive.growth
    }

    /// Requests a larger send window, unless a request is in flight.
    pub fn request_window(&mut self, window: usize) {
        let window = window.min(WINDOW_MAX);
        if self.send.blocked.0 == Progress::None && window > self.send_window() {
            self.send.blocked = (Progress::Due, window);
            self.send.is_shrink_due = false;
        }
    }

    /// By how much the peer wants its window to grow, once the application has read everything: a slow reader needs no more.
    pub fn requested_growth(&self) -> Option<usize> {
        let requested = self.receive.requested?;
        let growth = requested.saturating_sub(self.receive_window());
        self.receive.buffer.is_empty().then_some(growth)
    }

    /// Responds to that request with at most the requested growth.
    pub fn grow(&mut self, growth: usize) {
        let receive = &mut self.receive;
        receive.growth += growth;
        receive.requested = None;
        receive.is_window_due = true;
    }

    /// Returns to the initial send window, if the peer has read everything.
    pub fn shrink(&mut self) {
        let send = &mut self.send;
        send.is_shrink_due =
            send.growth > 0 && send.blocked.0 == Progress::None && send.consumed == send.end();
    }

    /// The number of bytes that are kept for retransmission.
    pub fn kept(&self) -> usize {
        self.send.buffer.len()
    }

    /// The number of them that are not written to the current link yet.
    pub fn unsent(&self) -> usize {
        (self.send.end() - self.send.written) as usize
    }

    /// The number of received bytes that the application has not read.
    pub fn buffered(&self) -> usize {
        self.receive.buffer.len()
    }

    /// Frees most of the unused memory of the buffers, and all of an empty one.
    pub fn release_memory(&mut self) {
        for buffer in [&mut self.send.buffer, &mut self.receive.buffer] {
            if buffer.len() <= buffer.capacity() / 4 {
                buffer.shrink_to(buffer.len() * 2);
            }
        }
    }

    /// Whether [`Self::release_memory`] or [`Self::shrink`] may have work to do.
    pub fn holds_memory(&self) -> bool {
        let send = &self.send;
        let receive = &self.receive;
        send.growth > 0 || send.buffer.capacity().max(receive.buffer.capacity()) > SMALL_MAX
    }
}

fn growth(window: u64) -> Result<usize, Violation> {
    let is_valid = (WINDOW_INITIAL as u64..=WINDOW_MAX as u64).contains(&window);
    require(is_valid, "a window out of range").map(|()| window as usize - WINDOW_INITIAL)
}
