//! Protects an HTTP/2 connection against frame floods and slow headers. It wraps the socket below the codec, and raises
//! an alarm if the connection must be closed.
//!
//! h2 itself limits the fragments and size of a header block, resets of unaccepted streams, empty or small unread DATA
//! frames, and rejected streams. It acknowledges a PING or SETTINGS before it reads the next frame, and stops reading
//! while its 16 KiB output buffer is full, so a client that doesn't read blocks itself. But h2 doesn't count cheap
//! frames that serve no call, and has no timeout for a header block. This wrapper adds both. It copies only frame
//! headers, and modifies only an `:authority` that the codec would reject.

use super::acceptor::ClientStream;
use super::authority::AuthorityRepair;
use super::frames::{Frame, FrameBudget, Frames};
use super::throttle::{PIECE, PIECE_REST, Throttle};
use crate::call::wasted_calls::WastedCalls;
use pontoon_net::clock;
use pontoon_net::io::burst::Burst;
use pontoon_net::io::linger::Linger;
use pontoon_net::platform::PeerState;
use pontoon_net::socket::{PeerMonitor, TcpTimeouts};
use std::future::Future as _;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};

/// Why a connection must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// The client exceeded the limit on frames that serve no call.
    Flood,
    /// A header block timed out.
    HeaderTimeout,
}

/// Notifies the owner of a guarded connection that it must be closed.
#[derive(Clone)]
pub(super) struct Alarm(Arc<Raised>);

struct Raised {
    began: Instant,
    what: AtomicU8,
    notify: Notify,
    /// The time of the last read, in milliseconds since the connection began.
    read: AtomicU64,
    /// Total bytes read.
    received: AtomicU64,
    /// Total bytes written.
    written: AtomicU64,
    /// The socket should have [`TcpTimeouts::PAUSED_CLIENT`].
    may_pause: AtomicBool,
    /// Set when it first gets those.
    monitor: OnceLock<PeerMonitor>,
}

impl Alarm {
    /// Returns when the connection must end.
    pub(super) async fn raised(&self) -> Violation {
        self.0.notify.notified().await;
        match self.0.what.load(Ordering::Acquire) {
            0 => Violation::Flood,
            _ => Violation::HeaderTimeout,
        }
    }

    /// When the peer last sent anything.
    pub(super) fn heard(&self) -> Instant {
        self.0.began + Duration::from_millis(self.0.read.load(Ordering::Relaxed))
    }

    /// How many bytes the peer has sent.
    pub(super) fn received(&self) -> u64 {
        self.0.received.load(Ordering::Relaxed)
    }

    /// How many bytes the peer was sent.
    pub(super) fn written(&self) -> u64 {
        self.0.written.load(Ordering::Relaxed)
    }

    /// Selects the socket's TCP timeouts. The codec owns the socket, so they apply from its next read or write on.
    pub(super) fn allow_pause(&self, may_pause: bool) {
        self.0.may_pause.store(may_pause, Ordering::Relaxed);
    }

    /// The kernel's view of a client that may pause.
    pub(super) fn peer_state(&self) -> Option<PeerState> {
        self.0.monitor.get()?()
    }

    fn raise(&self, violation: Violation) {
        let what = match violation {
            Violation::Flood => 0,
            Violation::HeaderTimeout => 1,
        };
        self.0.what.store(what, Ordering::Release);
        self.0.notify.notify_one();
    }
}

/// The socket wrapper. After it has raised the alarm, reads stay pending forever.
pub(super) struct Guard {
    io: Box<dyn ClientStream>,
    /// The socket has [`TcpTimeouts::PAUSED_CLIENT`].
    may_pause: bool,
    burst: Burst,
    alarm: Alarm,
    raised: bool,
    inbound: Frames,
    outbound: Frames,
    balance: FrameBudget,
    throttle: Throttle,
    /// The ranges of header block fragments in the current read.
    header_ranges: Vec<Range<usize>>,
    repair: AuthorityRepair,
    /// A pause in reading. The flag marks a pause for throttle debt: one read follows it, even if there is new debt.
    rest: Option<(Pin<Box<Sleep>>, bool)>,
    began: Instant,
    /// The timeout of a header block.
    header_timeout: Duration,
    header_deadline: Option<Pin<Box<Sleep>>>,
    linger: Linger,
}

impl Guard {
    pub(super) fn new(
        io: Box<dyn ClientStream>,
        header_timeout: Duration,
        wasted_calls: Arc<WastedCalls>,
    ) -> (Self, Alarm) {
        let began = clock::now();
        let alarm = Alarm(Arc::new(Raised {
            began,
            what: AtomicU8::new(0),
            notify: Notify::new(),
            read: AtomicU64::new(0),
            received: AtomicU64::new(0),
            written: AtomicU64::new(0),
            may_pause: AtomicBool::new(false),
            monitor: OnceLock::new(),
        }));
        let guard = Self {
            io,
            may_pause: false,
            burst: Burst::default(),
            alarm: alarm.clone(),
            raised: false,
            inbound: Frames::of_client(),
            outbound: Frames::of_server(),
            balance: FrameBudget::new(),
            throttle: Throttle::new(wasted_calls),
            header_ranges: Vec::new(),
            repair: AuthorityRepair::default(),
            rest: None,
            began,
            header_timeout,
            header_deadline: None,
            linger: Linger::default(),
        };
        (guard, alarm)
    }

    fn raise(&mut self, violation: Violation) {
        self.raised = true;
        self.alarm.raise(violation);
    }

    fn update_timeouts(&mut self) {
        let may_pause = self.alarm.0.may_pause.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.may_pause, may_pause) != may_pause {
            self.io.set_timeouts(if may_pause {
                TcpTimeouts::PAUSED_CLIENT
            } else {
                TcpTimeouts::ACTIVE_CLIENT
            });
            if let Some(socket) = self.io.socket() {
                self.alarm.0.monitor.get_or_init(|| socket.monitor());
            }
        }
    }

    fn received(&mut self, bytes: &mut [u8]) {
        let received = &self.alarm.0.received;
        received.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let now = clock::now();
        let lasted = now.saturating_duration_since(self.began);
        self.alarm
            .0
            .read
            .store(lasted.as_millis() as u64, Ordering::Relaxed);
        self.balance.at(lasted.as_secs());
        let balance = &mut self.balance;
        let throttle = &mut self.throttle;
        let each = |frame: Frame| {
            balance.received(frame);
            throttle.fragment(frame.fragment());
        };
        let heads = &mut self.header_ranges;
        self.inbound
            .pass_heads(bytes, each, |head| heads.push(head));
        for head in heads.drain(..) {
            self.repair.pass(&mut bytes[head]);
        }
        if self.balance.is_overdrawn() {
            self.raise(Violation::Flood);
        }
        if !self.inbound.in_header_block() {
            self.header_deadline = None;
        } else if self.header_deadline.is_none() {
            let due = tokio::time::sleep_until(now + self.header_timeout);
            self.header_deadline = Some(Box::pin(due));
        }
    }

    fn sent(&mut self, bytes: &[u8]) {
        let written = &self.alarm.0.written;
        written.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let balance = &mut self.balance;
        self.outbound
            .pass(bytes, |frame: Frame| balance.sent(frame));
    }
}

impl AsyncRead for Guard {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.update_timeouts();
        // No waker is needed: the alarm wakes the connection's owner.
        if this.raised {
            return Poll::Pending;
        }
        if let Some(due) = &mut this.header_deadline
            && due.as_mut().poll(cx).is_ready()
        {
            this.raise(Violation::HeaderTimeout);
            return Poll::Pending;
        }
        loop {
            if let Some((rest, owed)) = &mut this.rest {
                ready!(rest.as_mut().poll(cx));
                let owed = *owed;
                this.rest = None;
                if owed {
                    break;
                }
            }
            let rest = this.throttle.rest(clock::now);
            if rest.is_zero() {
                break;
            }
            this.rest = Some((Box::pin(tokio::time::sleep(rest)), true));
        }
        let before = buf.filled().len();
        if this.throttle.is_slow() {
            let mut piece = [0; PIECE];
            let mut piece = ReadBuf::new(&mut piece[..buf.remaining().min(PIECE)]);
            ready!(Pin::new(&mut this.io).poll_read(cx, &mut piece))?;
            buf.put_slice(piece.filled());
            this.rest = Some((Box::pin(tokio::time::sleep(PIECE_REST)), false));
        } else {
            ready!(this.burst.poll_read(Pin::new(&mut this.io), cx, buf))?;
        }
        this.received(&mut buf.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Guard {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.update_timeouts();
        let written = ready!(Pin::new(&mut this.io).poll_write(cx, buf))?;
        this.sent(&buf[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.update_timeouts();
        let written = ready!(Pin::new(&mut this.io).poll_write_vectored(cx, bufs))?;
        let mut left = written;
        for buf in bufs {
            let part = left.min(buf.len());
            this.sent(&buf[..part]);
            left -= part;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.update_timeouts();
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.linger.poll_shutdown(&mut this.io, cx)
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::tests::frame;
    use super::*;
    use bytes::Bytes;
    use h2::Reason;
    use pontoon_net::http2;
    use pontoon_net::tasks::{self, Kind};
    use pontoon_proto::connect::PREFACE;
    use std::future::poll_fn;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    const SECOND: Duration = Duration::from_secs(1);

    impl ClientStream for DuplexStream {
        fn socket(&self) -> Option<&pontoon_net::socket::TcpStream> {
            None
        }
    }

    /// Runs a server that never responds. Returns the alarm's violation, or h2's own error.
    async fn server(io: DuplexStream) -> Result<Violation, Option<Reason>> {
        let (io, alarm) = Guard::new(Box::new(io), SECOND, Arc::default());
        let settings = http2::server_builder(16, 64 * 1024);
        let mut h2 = settings.handshake::<_, Bytes>(io).await.unwrap();
        let mut held = Vec::new();
        loop {
            tokio::select! {
                violation = alarm.raised() => {
                    h2.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                    poll_fn(|cx| h2.poll_closed(cx)).await.ok();
                    return Ok(violation);
                }
                accepted = h2.accept() => match accepted {
                    Some(Ok(call)) => held.push(call),
                    Some(Err(error)) => return Err(error.reason()),
                    None => return Err(None),
                },
            }
        }
    }

    /// Sends a preface and `frames`. Returns how the server ended, and the bytes that it sent.
    async fn ends_with(frames: Vec<u8>) -> (Result<Violation, Option<Reason>>, Vec<u8>) {
        let (client, io) = tokio::io::duplex(64 * 1024);
        let server = tasks::spawn(Kind::Worker, "server", server(io));
        let (mut read, mut write) = tokio::io::split(client);
        let saying = async {
            let settings = frame(4, 0, 0, &[]);
            for part in [&PREFACE[..], &settings, &frames] {
                if write.write_all(part).await.is_err() {
                    break;
                }
            }
            // The client stays connected, so that only the server can close the connection.
            std::future::pending::<()>().await;
        };
        let mut said = Vec::new();
        tokio::select! {
            () = saying => {}
            _ = read.read_to_end(&mut said) => {}
        }
        (server.await.unwrap(), said)
    }

    /// Whether the last frame is GOAWAY with this reason.
    fn says_goodbye(said: &[u8], reason: Reason) -> bool {
        let reason = u32::from(reason).to_be_bytes();
        said.windows(4).any(|four| four == reason) && said.len() > 17
    }

    #[tokio::test]
    async fn c_lsn_3_frame_floods_get_enhance_your_calm() {
        let head = {
            // ":method: GET, :scheme: http, :path: /", by their numbers in HPACK's table.
            frame(1, 0x4, 1, &[0x82, 0x86, 0x84, 0x41, 1, b'x'])
        };
        for flood in [
            frame(6, 0, 0, &[0; 8]),
            frame(4, 0, 0, &[]),
            frame(2, 0, 1, &[0, 0, 0, 0, 1]),
            frame(77, 0, 0, b"unknown"),
        ] {
            let mut frames = head.clone();
            for _ in 0..11_000 {
                frames.extend(&flood);
            }
            let (ended, said) = ends_with(frames).await;
            assert_eq!(ended, Ok(Violation::Flood), "{:?}", &flood[..5]);
            assert!(says_goodbye(&said, Reason::ENHANCE_YOUR_CALM));
        }
    }

    #[tokio::test]
    async fn c_lsn_3_h2_itself_ends_floods_of_continuations_of_resets_and_of_empty_data() {
        let mut fragments = frame(1, 0, 1, &[0x82]);
        for _ in 0..1000 {
            fragments.extend(frame(9, 0, 1, &[]));
        }
        let mut resets = Vec::new();
        for stream in 0..1000 {
            resets.extend(frame(
                1,
                0x5,
                2 * stream + 1,
                &[0x82, 0x86, 0x84, 0x41, 1, b'x'],
            ));
            resets.extend(frame(3, 0, 2 * stream + 1, &[0, 0, 0, 8]));
        }
        let mut empty = frame(1, 0x4, 1, &[0x82, 0x86, 0x84, 0x41, 1, b'x']);
        for _ in 0..1000 {
            empty.extend(frame(0, 0, 1, &[]));
        }
        for frames in [fragments, resets, empty] {
            let (ended, said) = ends_with(frames).await;
            assert_eq!(ended, Err(Some(Reason::ENHANCE_YOUR_CALM)));
            assert!(says_goodbye(&said, Reason::ENHANCE_YOUR_CALM));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn c_lsn_3_incomplete_header_block_times_out() {
        let whole = frame(1, 0x4, 1, &[0x82, 0x86, 0x84, 0x41, 1, b'x']);
        for frames in [
            frame(1, 0, 1, &[0x82]),
            whole[..9].to_vec(),
            whole[..12].to_vec(),
        ] {
            let began = clock::now();
            let (ended, _) = ends_with(frames).await;
            assert_eq!(ended, Ok(Violation::HeaderTimeout));
            assert!(clock::now() - began >= SECOND);
        }
    }
}
