//! Sizes the flow-control windows that a node grants on an HTTP/2 connection.
//!
//! The connection's window has the default window of each of its [`Streams`], and what they hold beyond that. So no stream
//! waits for credit that another holds (C-FWD-7).
//!
//! A stream transfers at most one window per round trip, so the streams' windows grow and shrink with the bytes measured in one.
//! If the round-trip time is below [`NEAR`], the default windows suffice.
//!
//! Granted credit can't be revoked. So credit beyond the default windows counts against a process-wide budget, of which
//! one connection may take half of the free part. As the budget runs low, the largest consumers are the first to get no
//! new credit.

use super::streams::Streams;
use crate::budget::BudgetReservation;
use crate::clock;
use crate::http2::{CONNECTION_WINDOW, STREAM_WINDOW};
use bytes::Buf;
use std::task::Context;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

/// The part of a round-trip time that may be scheduling delay rather than distance. Up to it, the default windows
/// suffice for 50 MB/s per stream.
const NEAR: Duration = Duration::from_millis(5);

/// The largest window of a stream: 1 GB/s over 100 ms.
const STREAM_MAX: u32 = 128 << 20;

/// The window as a multiple of the bytes per round trip. It leaves room for credit being returned in half windows, and
/// for throughput to grow.
const ROOM: f64 = 3.0;

/// The throughput assumed for a distant stream as soon as it fills its window, in bytes per second. Later measurements
/// correct it.
const BOLD: f64 = 200e6;

/// The minimum window of such a stream.
const BOLD_MIN: f64 = (8 << 20) as f64;

/// Number of bytes after which the first round trip is measured, before a queue can inflate it.
const FIRST: u64 = 16 << 10;

/// A round-trip time that load alone rarely causes.
const FAR: Duration = Duration::from_millis(15);

/// Number of such round trips measured before a window grows, unless two agree. Load may delay a single one.
const TRIPS: u32 = 3;

/// The same for shorter round trips, of which load may delay several.
const TRIPS_NEARBY: u32 = 10;

/// The delay before the next measurement, if the windows did not need to grow.
const PAUSE: Duration = Duration::from_millis(250);

/// How long oversized windows are kept before they shrink.
const KEPT: Duration = Duration::from_secs(2);

/// The connection window beyond the need of the counted streams. It covers new streams until they are authenticated, and the
/// window is raised when half of it is needed.
const SPARE: usize = CONNECTION_WINDOW as usize / 2;

/// How often enlarged windows are checked.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An HTTP/2 connection, client or server, whose windows can be set.
pub trait Codec {
    /// Sets the window of each stream. Returns false while an earlier change is unacknowledged.
    fn set_streams(&mut self, bytes: u32) -> bool;
    /// Sets the connection window.
    fn set_connection(&mut self, bytes: u32);
}

impl<T: AsyncRead + AsyncWrite + Unpin, B: Buf> Codec for h2::client::Connection<T, B> {
    fn set_streams(&mut self, bytes: u32) -> bool {
        self.set_initial_window_size(bytes).is_ok()
    }

    fn set_connection(&mut self, bytes: u32) {
        self.set_target_window_size(bytes);
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin, B: Buf> Codec for h2::server::Connection<T, B> {
    fn set_streams(&mut self, bytes: u32) -> bool {
        self.set_initial_window_size(bytes).is_ok()
    }

    fn set_connection(&mut self, bytes: u32) {
        self.set_target_window_size(bytes);
    }
}

/// The window controller of one connection. Its owner sends the PINGs, and reports the bytes received.
pub struct Window {
    streams: Streams,
    /// The current stream window.
    stream: u32,
    /// The current connection window.
    connection: u32,
    /// The streams' excess that the connection window includes.
    excess: usize,
    /// The connection's part of the process-wide budget.
    reserved: BudgetReservation,
    /// The measurement in progress: its start, and the bytes forwarded by then.
    trip: Option<(Instant, u64)>,
    /// The next measurement is due once this many bytes have been received.
    due_after: u64,
    /// The earliest time of the next measurement.
    due: Instant,
    nearest: Duration,
    /// The last round-trip time, or initially a known lower bound.
    last: Duration,
    trips: u32,
    /// There are enough measurements to trust `nearest`.
    sure: bool,
    /// When the streams last needed their windows.
    needed: Instant,
}

impl Window {
    /// `way` is the round-trip time of a part of the path, if known.
    pub fn new(streams: Streams, way: Option<Duration>) -> Self {
        let now = clock::now();
        Self {
            streams,
            stream: STREAM_WINDOW,
            connection: CONNECTION_WINDOW,
            excess: 0,
            reserved: BudgetReservation::default(),
            trip: None,
            due_after: FIRST,
            due: now,
            nearest: Duration::MAX,
            last: way.unwrap_or_default(),
            trips: 0,
            sure: false,
            needed: now,
        }
    }

    /// The window of each stream.
    pub fn stream(&self) -> u32 {
        self.stream
    }

    /// Whether a round trip should be measured.
    pub fn is_due(&self, received: u64) -> bool {
        received >= self.due_after && self.trip.is_none() && clock::now() >= self.due
    }

    /// Records that a PING was sent.
    pub fn asks(&mut self, received: u64) {
        self.trip = Some((clock::now(), self.passed(received)));
    }

    /// The received bytes that have been forwarded. Buffered ones don't count, because a slow reader needs no larger
    /// windows.
    fn passed(&self, received: u64) -> u64 {
        received.saturating_sub(self.streams.held() as u64)
    }

    /// Records that the PING was acknowledged, and grows the windows if necessary.
    pub fn answered(&mut self, received: u64, codec: &mut impl Codec) {
        let Some((began, before)) = self.trip.take() else {
            return;
        };
        let now = clock::now();
        let took = now.saturating_duration_since(began);
        self.nearest = self.nearest.min(took);
        self.trips = self.trips.saturating_add(1);
        let last = std::mem::replace(&mut self.last, took);
        let is_far = self.nearest >= FAR;
        self.sure |= if is_far {
            self.trips >= TRIPS || took.abs_diff(last) < took / 5
        } else {
            self.trips >= TRIPS_NEARBY
        };
        if !self.sure {
            self.due_after = received + FIRST;
            return;
        }
        // A PING queues behind earlier data, so it may take longer than the path's round-trip time.
        let way = self.nearest.saturating_sub(NEAR).as_secs_f64();
        let passed = self.passed(received).saturating_sub(before) as f64;
        let wanted =
            passed * way / took.as_secs_f64().max(1e-6) / self.streams.busy() as f64 * ROOM;
        let bold = if is_far && wanted > f64::from(self.stream) {
            (way * BOLD).max(BOLD_MIN)
        } else {
            0.0
        };
        let wanted = (wanted.max(bold) as u32)
            .clamp(STREAM_WINDOW, STREAM_MAX)
            .next_power_of_two();
        if wanted > self.stream / 2 {
            self.needed = now;
        }
        let grows = wanted > self.stream;
        self.fit(wanted.max(self.stream), codec);
        self.due = if grows { now } else { now + PAUSE };
        self.due_after = received + u64::from(self.stream / 2);
    }

    /// Whether a round trip is being measured.
    pub fn is_asking(&self) -> bool {
        self.trip.is_some()
    }

    /// Whether the windows differ from the defaults, so that the owner must call [`Self::check`] periodically.
    pub fn has_grown(&self) -> bool {
        self.reserved.bytes() > 0
            || self.stream != STREAM_WINDOW
            || self.connection != CONNECTION_WINDOW
    }

    /// Enlarges the connection window if the streams have outgrown it, and returns whether they had. The connection's task
    /// calls this whenever it is polled.
    pub fn follow(&mut self, cx: &Context<'_>, codec: &mut impl Codec) -> bool {
        let is_outgrown = self.streams.poll_outgrown(cx);
        if is_outgrown {
            self.fit(self.stream, codec);
        }
        is_outgrown
    }

    /// Shrinks windows that are no longer needed.
    pub fn check(&mut self, codec: &mut impl Codec) {
        let kept = self.needed.elapsed() < KEPT;
        // A stream that is in use has more than half of its window left.
        let wanted = if kept { self.stream } else { self.stream / 2 };
        self.fit(wanted.max(STREAM_WINDOW), codec);
    }

    fn fit(&mut self, wanted: u32, codec: &mut impl Codec) {
        let excess = self.streams.excess();
        let large = self.streams.large();
        let more = (wanted - STREAM_WINDOW) as usize * large;
        self.reserved.fit(excess, more);
        let granted = self.reserved.bytes() - excess;
        let stream = power_of_two_below(STREAM_WINDOW + (granted / large) as u32);
        // At the default window, only a peer that has not applied it yet can add to the excess. If the connection window
        // followed that peer, the budget would be no limit.
        let is_doubtful = stream == STREAM_WINDOW && excess > self.excess;
        if (stream != self.stream || is_doubtful) && codec.set_streams(stream) {
            tracing::debug!(before = self.stream, now = stream, trip = ?self.nearest, "the window of streams");
            self.stream = stream;
        } else if is_doubtful {
            return;
        }
        self.excess = excess;
        let base = (self.streams.needed() + SPARE).max(CONNECTION_WINDOW as usize);
        self.streams.cover(base - SPARE / 2);
        let connection = (base + granted).min(i32::MAX as usize) as u32;
        if std::mem::replace(&mut self.connection, connection) != connection {
            codec.set_connection(connection);
        }
    }
}

fn power_of_two_below(bytes: u32) -> u32 {
    1 << bytes.ilog2()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http2;
    use crate::tasks::{self, Kind};
    use bytes::Bytes;
    use h2::{RecvStream, SendStream, client, server};
    use std::future::poll_fn;
    use std::task::Poll;
    use tokio::io::DuplexStream;
    use tokio::sync::mpsc;
    use tokio::time::{advance, timeout};

    const SECOND: Duration = Duration::from_secs(1);
    const MIB: usize = 1 << 20;

    async fn write(stream: &mut SendStream<Bytes>, mut left: usize) {
        while left > 0 {
            stream.reserve_capacity(left);
            let room = poll_fn(|cx| match stream.capacity() {
                0 => stream.poll_capacity(cx),
                room => Poll::Ready(Some(Ok(room))),
            });
            let piece = room.await.unwrap().unwrap().min(left);
            stream.send_data(vec![0; piece].into(), false).unwrap();
            left -= piece;
        }
    }

    /// Reads `len` bytes while driving the connection.
    async fn read(
        h2: &mut server::Connection<DuplexStream, Bytes>,
        body: &mut RecvStream,
        len: usize,
    ) {
        let mut left = len;
        let all = async {
            while left > 0 {
                tokio::select! {
                    _ = h2.accept() => panic!("the client has left"),
                    data = body.data() => {
                        let len = data.unwrap().unwrap().len();
                        body.flow_control().release_capacity(len).unwrap();
                        left -= len;
                    }
                }
            }
        };
        assert!(
            timeout(10 * SECOND, all).await.is_ok(),
            "{left} bytes of {len} never came"
        );
    }

    /// A codec whose windows stay as they are.
    struct Untouched;

    impl Codec for Untouched {
        fn set_streams(&mut self, bytes: u32) -> bool {
            panic!("streams get {bytes} bytes");
        }

        fn set_connection(&mut self, bytes: u32) {
            panic!("the connection gets {bytes} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn load_is_not_mistaken_for_distance() {
        let mut window = Window::new(Streams::default(), None);
        // Consecutive samples may agree, and only one in ten shows the true round-trip time.
        for trip in [9, 9, 12, 14, 9, 9, 30, 12, 1, 9, 9, 9] {
            window.asks(0);
            advance(Duration::from_millis(trip)).await;
            window.answered(8 * MIB as u64, &mut Untouched);
            assert_eq!(window.stream(), STREAM_WINDOW);
        }
    }

    /// A codec that records its windows.
    #[derive(Default)]
    struct Recorded {
        connection: usize,
        awaits_ack: bool,
    }

    impl Codec for Recorded {
        fn set_streams(&mut self, _: u32) -> bool {
            !std::mem::replace(&mut self.awaits_ack, true)
        }

        fn set_connection(&mut self, bytes: u32) {
            self.connection = bytes as usize;
        }
    }

    #[test]
    fn c_fwd_7_connection_window_follows_its_streams_but_no_peer_that_ignores_smaller_windows() {
        // A simulated host has its own budget.
        crate::host::Host::new(1).enter(|| {
            let cx = Context::from_waker(std::task::Waker::noop());
            let streams = Streams::default();
            let mut window = Window::new(streams.clone(), None);
            let mut codec = Recorded::default();
            let mut shares = Vec::new();
            for count in 1..=1_000 {
                shares.push(streams.add());
                window.follow(&cx, &mut codec);
                assert!(window.connection as usize > count * STREAM_WINDOW as usize);
                assert!(count > 48 || codec.connection == 0);
            }
            assert_eq!(crate::budget::booked(), 0);

            let mut hold = |share: usize, codec: &mut Recorded| {
                let before = codec.connection;
                shares[share].set(20 * MIB, 0);
                window.follow(&cx, codec);
                codec.connection - before
            };
            assert!(hold(0, &mut codec) > 19 * MIB);
            assert_eq!(hold(1, &mut codec), 0);
            codec.awaits_ack = false;
            assert!(hold(2, &mut codec) > 39 * MIB);

            drop(shares);
            window.check(&mut codec);
            assert!(!window.has_grown());
        });
    }

    #[tokio::test(start_paused = true)]
    async fn windows_grow_with_latency_and_streams_survive_shrinking() {
        let (near, far) = tokio::io::duplex(MIB);
        let (order, mut orders) = mpsc::channel(1);
        tasks::spawn(Kind::Worker, "client", async move {
            let (mut sender, connection) = client::handshake(near).await.unwrap();
            tasks::spawn(Kind::Worker, "connection", async move {
                connection.await.unwrap()
            });
            let (_answer, mut stream) = sender
                .send_request(http::Request::default(), false)
                .unwrap();
            while let Some(len) = orders.recv().await {
                write(&mut stream, len).await;
            }
        });
        let mut h2 = http2::server_builder(16, 64 << 10)
            .handshake(far)
            .await
            .unwrap();
        let (request, _respond) = h2.accept().await.unwrap().unwrap();
        let mut body = request.into_body();
        let mut window = Window::new(Streams::default(), None);

        // These samples disagree, as on a loaded machine.
        for trip in [90, 50] {
            window.asks(0);
            advance(Duration::from_millis(trip)).await;
            window.answered(0, &mut h2);
            assert_eq!(window.stream(), STREAM_WINDOW);
        }
        window.asks(0);
        order.send(4 * MIB).await.unwrap();
        read(&mut h2, &mut body, 4 * MIB).await;
        advance(Duration::from_millis(50)).await;
        window.answered(4 * MIB as u64, &mut h2);
        assert_eq!(window.stream() as usize, 16 * MIB);
        // h2 sends no WINDOW_UPDATE for less than half a window, ...
        order.send(5 * MIB).await.unwrap();
        read(&mut h2, &mut body, 5 * MIB).await;
        while window.has_grown() {
            advance(2 * KEPT).await;
            window.check(&mut h2);
            let _answered = timeout(SECOND, h2.accept()).await;
        }
        assert_eq!(window.stream(), STREAM_WINDOW);
        // ... so that here none is left.
        order.send(4 * MIB).await.unwrap();
        read(&mut h2, &mut body, 4 * MIB).await;
    }
}
