//! The state that the stream and the driver of a resumable tunnel share, and its reads and writes on the link.
//!
//! Either half may read and write the link, always with the driver's waker. So the application reads straight into its own
//! buffer, and the driver is still woken for everything.

use super::backlog::{Backlog, BacklogDetector};
use super::connection::Link;
use crate::budget::{self, BudgetReservation};
use crate::clock;
use crate::memory::TunnelCharge;
use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_proto::link::{Frame, Item, Tunnel, WINDOW_INITIAL};
use std::cell::RefCell;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::ReadBuf;
use tokio::time::Instant;

/// The number of the pong with which a node reports that a tunnel's session has a client. No ping has it.
pub(super) const IN_USE: u64 = u64::MAX;

/// The bytes that may wait for the socket before writes block. They delay the other calls of an HTTP/2 tunnel.
pub(super) const UNSENT_MAX: usize = 128 << 10;

/// The bytes that a tunnel may keep for retransmission without the budget, so that each makes progress when that is used up.
const KEPT_FREE: usize = 16 << 10;

/// The unread received bytes that a tunnel may buffer without the budget.
const BUFFERED_FREE: usize = 16 << 10;

/// Data is acknowledged if more arrives this much later. So a slow stream needs no timer at its receiver.
pub(super) const ACK_DELAY: Duration = Duration::from_millis(900);

/// The maximum throughput that windows are sized for, in bytes per second.
const RATE_MAX: f64 = 1e9;

/// The window that a sender without credit may request on any path. The peer's scheduling delays acks even if the network
/// does not, and with a smaller window most acks take a packet of their own.
const WINDOW_BUSY: usize = 1 << 20;

/// The factor by which a window grows in one round trip.
const WINDOW_STEP: usize = 8;

/// How long a sender keeps a large window without writing.
const SHRINK_AFTER: Duration = Duration::from_secs(2);

thread_local! {
    /// The driver's read buffer, for all tunnels of a thread.
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; 64 << 10]);
}

/// Which end of a tunnel this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Dropping the stream looks like the close of a socket to the worker.
    Node,
    /// Dropping the stream without a shutdown resets it, so that a truncated response never looks complete.
    Sidecar,
}

/// Whether a tunnel has a working link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    /// It has a new link, on which the peer has not responded yet.
    Resuming,
    /// Its link is suspect or closed.
    Down,
}

/// The reason for the driver's timer, by rising urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    /// Only keepalives.
    Idle,
    /// The peer owes a response.
    Waiting,
    /// There is memory to free.
    Busy,
}

/// The result of the last read from the link during a turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LastRead {
    /// There was none, or the link may have more.
    #[default]
    Unknown,
    /// The link was empty.
    Drained,
    /// It filled the application's buffer.
    Filled,
}

pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// Copies of the state for calls that choose a tunnel, which may run on other cores.
    pub(super) is_suspended: AtomicBool,
    backlog: AtomicU8,
}

pub(super) struct State {
    pub(super) side: Side,
    pub(super) tunnel: Tunnel,
    pub(super) link: Option<Link>,
    /// The link before a resume. It stays open until the resume is complete, so that the node sees no failure.
    pub(super) previous: Option<Link>,
    pub(super) health: Health,
    /// Since when the tunnel has not been [`Health::Up`], and why.
    pub(super) suspended: Option<(Instant, io::ErrorKind)>,
    /// The permanent error.
    pub(super) failure: Option<(io::ErrorKind, String)>,
    /// The offset up to which the peer had data at the last resume.
    pub(super) peer_end: u64,
    /// The node has sent an `Open`, and neither a response nor a resume has arrived.
    pub(super) is_opening: bool,
    pub(super) signals: Signals,

    pub(super) driver: Waker,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
    /// The driver runs next, and writes everything in one system call.
    pub(super) is_in_turn: bool,
    pub(super) last_read: LastRead,
    /// The driver does not read, because the budget has no room for more unread bytes.
    pub(super) is_paused: bool,
    /// The activity for which the driver's timer is set.
    pub(super) scheduled: Activity,
    /// The arrival of the oldest data that is not acknowledged.
    unacked_since: Instant,
    pub(super) has_written: bool,
    /// The first tick after the last write.
    written_at: Instant,
    pub(super) is_write_blocked: bool,
    backlog: BacklogDetector,

    /// For the bytes kept beyond [`KEPT_FREE`].
    send_budget: BudgetReservation,
    /// For the growth of the receive window, or for the unread bytes beyond [`BUFFERED_FREE`] if those are more.
    receive_budget: BudgetReservation,
    memory: TunnelCharge,
}

/// Requests to the driver.
#[derive(Default)]
pub(super) struct Signals {
    /// The health has changed.
    pub(super) changed: bool,
    pub(super) moves: bool,
    pub(super) overdue: bool,
    pub(super) is_in_use: bool,
    /// The timer must be set again.
    pub(super) check: bool,
    pub(super) is_monitor: bool,
    /// The sidecar's reason for rejecting the `Open`.
    pub(super) rejected: Option<Bytes>,
}

impl Shared {
    pub(super) fn new(side: Side) -> Self {
        let now = clock::now();
        let state = State {
            side,
            tunnel: Tunnel::default(),
            link: None,
            previous: None,
            health: Health::Up,
            suspended: None,
            failure: None,
            peer_end: 0,
            is_opening: false,
            signals: Signals::default(),
            driver: Waker::noop().clone(),
            reader: None,
            writer: None,
            is_in_turn: true,
            last_read: LastRead::Unknown,
            is_paused: false,
            scheduled: Activity::Waiting,
            unacked_since: now,
            has_written: false,
            written_at: now,
            is_write_blocked: false,
            backlog: BacklogDetector::default(),
            send_budget: BudgetReservation::default(),
            receive_budget: BudgetReservation::default(),
            memory: TunnelCharge::default(),
        };
        Self {
            state: Mutex::new(state),
            is_suspended: AtomicBool::new(false),
            backlog: AtomicU8::new(Backlog::None as u8),
        }
    }

    pub(super) fn backlog(&self) -> Backlog {
        match self.backlog.load(Ordering::Relaxed) {
            0 => Backlog::None,
            1 => Backlog::Recent,
            _ => Backlog::Current,
        }
    }

    /// Updates the copies of the state.
    pub(super) fn publish(&self, state: &mut State) {
        let is_within_frame = |link: &Link| link.decoder.is_within_data();
        let is_in_transit =
            state.is_write_blocked || state.link.as_ref().is_some_and(is_within_frame);
        let backlog = state.backlog.observe(is_in_transit, clock::now);
        self.backlog.store(backlog as u8, Ordering::Relaxed);
        self.is_suspended
            .store(state.suspended.is_some(), Ordering::Relaxed);
    }
}

impl State {
    /// Reads from the link once, and leaves the new data of the tunnel in `buffer`. Pending if there was nothing to read.
    pub(super) fn receive(&mut self, buffer: &mut ReadBuf<'_>) -> Poll<()> {
        let is_reading = !self.tunnel.is_peer_closed();
        let Some(link) = self.link.as_mut().filter(|_| is_reading) else {
            return Poll::Pending;
        };
        let start = buffer.filled().len();
        self.last_read = LastRead::Unknown;
        match link.poll_read(&mut Context::from_waker(&self.driver), buffer) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Err(error)) => self.lose_link(&error),
            Poll::Ready(Ok(())) => {
                if buffer.remaining() == 0 {
                    self.last_read = LastRead::Filled;
                }
                let mut length = 0;
                let owed_ack = self.tunnel.owes_ack();
                let decoded = self.decode(&mut buffer.filled_mut()[start..], &mut length);
                buffer.set_filled(start + length);
                if !owed_ack {
                    self.unacked_since = clock::now();
                } else if self.unacked_since.elapsed() >= ACK_DELAY {
                    self.tunnel.request_ack();
                }
                match decoded {
                    Err(error) => self.fail(&error),
                    Ok(()) if self.health != Health::Up && !self.tunnel.is_resuming() => {
                        self.set_health(Health::Up);
                    }
                    Ok(()) => {}
                }
            }
        }
        Poll::Ready(())
    }

    /// Handles the frames in `bytes`, and moves their data to its first `length` bytes.
    fn decode(&mut self, bytes: &mut [u8], length: &mut usize) -> io::Result<()> {
        let Some(link) = &mut self.link else {
            return Ok(());
        };
        let mut position = 0;
        while !self.tunnel.is_peer_closed() {
            let mut input = &bytes[position..];
            let item = link.decoder.next(&mut input)?;
            position = bytes.len() - input.len();
            match item {
                None => return Ok(()),
                Some(Item::Data(count)) => {
                    let from = position - count + self.tunnel.on_data(count)?;
                    if from != *length {
                        bytes.copy_within(from..position, *length);
                    }
                    *length += position - from;
                }
                Some(Item::Frame(Frame::Opened)) if self.is_opening => {
                    self.is_opening = false;
                    self.signals.changed = true;
                }
                // The application must not see the failure before the keeper has recorded that nothing was delivered.
                Some(Item::Frame(Frame::Rejected(cause))) if self.is_opening => {
                    self.link = None;
                    self.signals.rejected = Some(cause);
                    self.driver.wake_by_ref();
                    return Ok(());
                }
                Some(Item::Frame(frame)) => {
                    match frame {
                        Frame::Ping(_) => self.tunnel.request_ack(),
                        Frame::Resume(resume) => self.peer_end = resume.end,
                        Frame::Pong(IN_USE) => self.signals.is_in_use = true,
                        _ => {}
                    }
                    if !link.on_frame(&frame) {
                        self.tunnel.on_frame(&frame)?;
                    }
                }
            }
        }
        // The rest belongs to the link's next tunnel.
        link.unread(&bytes[position..]);
        Ok(())
    }

    /// Reads what the application has not, and buffers it. One read per turn, so that the application keeps up.
    pub(super) fn read_ahead(&mut self) {
        let limit = self.read_ahead_limit();
        self.is_paused = limit == 0;
        match std::mem::take(&mut self.last_read) {
            LastRead::Drained => return,
            // The application probably continues in its next turn, which saves two copies.
            LastRead::Filled => return self.driver.wake_by_ref(),
            LastRead::Unknown if self.is_paused => return,
            LastRead::Unknown => {}
        }
        SCRATCH.with_borrow_mut(|scratch| {
            let limit = limit.min(scratch.len());
            let mut buffer = ReadBuf::new(&mut scratch[..limit]);
            while self.receive(&mut buffer).is_ready() {
                if !buffer.filled().is_empty() {
                    self.tunnel.buffer(buffer.filled());
                    return self.driver.wake_by_ref();
                }
            }
        });
        self.last_read = LastRead::Unknown;
    }

    /// Slow readers may use half of the budget. Beyond that their data stays in the socket, unless this end needs a frame that
    /// is behind it.
    fn read_ahead_limit(&self) -> usize {
        let needs_frame = self.tunnel.is_waiting()
            || self.writer.is_some()
            || self.health != Health::Up
            || self.signals.is_monitor;
        if needs_frame || budget::is_half_free() {
            return usize::MAX;
        }
        let growth = self.tunnel.receive_window() - WINDOW_INITIAL;
        (BUFFERED_FREE + growth).saturating_sub(self.tunnel.buffered())
    }

    pub(super) fn activity(&self) -> Activity {
        if self.tunnel.holds_memory() || self.send_budget.bytes() > 0 || self.is_paused {
            Activity::Busy
        } else if self.tunnel.is_waiting() {
            Activity::Waiting
        } else {
            Activity::Idle
        }
    }

    /// Writes as much as the link takes.
    pub(super) fn transmit(&mut self) {
        let growth = self.tunnel.receive_window() - WINDOW_INITIAL;
        let unread = self.tunnel.buffered().saturating_sub(BUFFERED_FREE);
        self.receive_budget.set(growth.max(unread));
        self.memory.set(self.tunnel.buffered() + self.tunnel.kept());
        if let Some(wanted) = self.tunnel.requested_growth() {
            self.tunnel.grow(self.receive_budget.reserve(wanted));
        }
        let Some(link) = &mut self.link else { return };
        let cx = &mut Context::from_waker(&self.driver);
        // A failed write leaves the link in place: what the peer sent before is still to be read, and then the read fails.
        let written = link.poll_write(cx, Some(&mut self.tunnel));
        self.is_write_blocked = written.is_pending();
        if matches!(written, Poll::Ready(Err(_))) && self.tunnel.is_peer_closed() {
            self.link = None;
        }
    }

    /// The number of bytes that the application may write now, of the `wanted` ones. At 0, requests what is missing.
    pub(super) fn room(&mut self, wanted: usize) -> usize {
        let tunnel = &mut self.tunnel;
        let credit = tunnel.credit();
        let kept = tunnel.kept();
        let room = wanted
            .min(credit)
            .min(UNSENT_MAX.saturating_sub(tunnel.unsent()));
        let needed = (kept + room).saturating_sub(KEPT_FREE);
        if needed > self.send_budget.bytes() {
            let booked = self.send_budget.bytes();
            self.send_budget
                .fit(booked, needed.next_power_of_two() - booked);
        }
        let allowed = (KEPT_FREE + self.send_budget.bytes()).saturating_sub(kept);
        let Some(link) = &mut self.link else {
            return room.min(allowed);
        };
        if credit == 0 {
            let path = (link.round_trip().min.as_secs_f64() * RATE_MAX) as usize;
            let path = path.max(WINDOW_BUSY);
            let window = tunnel.send_window();
            if path >= 2 * window {
                tunnel.request_window(path.min(window * WINDOW_STEP));
            }
        } else if allowed == 0 && tunnel.unsent() == 0 {
            // The peer would delay its ack, because it sees no lack of credit.
            link.ping();
        }
        room.min(allowed)
    }

    /// Frees the memory and the budget that the tunnel does not need at present.
    pub(super) fn release_memory(&mut self) {
        self.tunnel.release_memory();
        self.memory.set(self.tunnel.buffered() + self.tunnel.kept());
        let needed = (2 * self.tunnel.kept()).saturating_sub(KEPT_FREE);
        self.send_budget.shrink_to(needed);
        if std::mem::take(&mut self.has_written) {
            self.written_at = clock::now();
        } else if self.written_at.elapsed() >= SHRINK_AFTER {
            self.tunnel.shrink();
        }
    }

    /// Wakes the halves of the application that can continue.
    pub(super) fn wake_application(&mut self) {
        let is_over = self.failure.is_some() || self.tunnel.is_peer_closed();
        let is_readable = !self.tunnel.unread().is_empty() || self.tunnel.is_peer_finished();
        if let Some(reader) = self.reader.take_if(|_| is_over || is_readable) {
            reader.wake();
        }
        if self.writer.is_some() && (is_over || self.room(1) > 0) {
            self.writer.take().into_iter().for_each(Waker::wake);
        }
    }

    pub(super) fn set_health(&mut self, health: Health) {
        if health == Health::Up {
            self.suspended = None;
            self.previous = None;
        }
        self.health = health;
        self.signals.changed = true;
        self.signals.check = true;
    }

    /// Marks the link as suspect or closed.
    pub(super) fn suspend(&mut self, since: Instant, cause: io::ErrorKind) {
        let since = self.suspended.map_or(since, |(first, _)| first);
        self.suspended = Some((since, cause));
        if self.health != Health::Down {
            self.set_health(Health::Down);
        }
    }

    fn lose_link(&mut self, error: &io::Error) {
        self.link = None;
        self.suspend(clock::now(), error.kind());
    }

    /// Ends the tunnel without a handshake.
    pub(super) fn fail(&mut self, error: &io::Error) {
        self.link = None;
        self.previous = None;
        self.failure
            .get_or_insert_with(|| (error.kind(), error.to_string()));
        self.signals.changed = true;
    }
}
