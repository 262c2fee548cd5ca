//! Detects HTTP/2 frame floods: clients that send many frames that serve no call.
//!
//! [`Frames`] parses the frame headers in a byte stream (RFC 9113 4.1). [`FrameBudget`] is a connection's budget for such
//! frames, updated from both directions.

use pontoon_proto::connect::PREFACE;
use std::ops::Range;

/// The limit of a connection's balance, both negative (C-LSN-3) and positive.
pub(super) const FRAMES_MAX: i64 = 10_000;

/// The length of a frame header.
const HEADER: usize = 9;

/// Frame types (RFC 9113 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;

/// Flags. END_STREAM and ACK are the same bit of different types.
const END_STREAM: u8 = 0x1;
const ACK: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;

/// A frame header. For padded DATA, the first payload byte has been read too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    /// The payload's length without padding.
    content: u32,
}

impl Frame {
    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The length of a CONTINUATION frame's header block fragment; 0 for other frames.
    pub(super) fn fragment(&self) -> u32 {
        if self.kind == CONTINUATION {
            self.content
        } else {
            0
        }
    }
}

/// The parser's position in the bytes of one direction.
#[derive(Debug)]
pub(super) struct Frames {
    /// Bytes of the preface that are still to come.
    preface: usize,
    header: [u8; HEADER],
    /// Number of header bytes read so far.
    filled: usize,
    /// Payload bytes that are still to come.
    payload: u32,
    /// A frame whose first payload byte says how long its padding is.
    padded: Option<Frame>,
    /// Set inside a header block: whether the current frame is its last.
    block: Option<EndHeaders>,
}

/// Whether a header block ends with the current frame.
type EndHeaders = bool;

impl Frames {
    /// A parser for the client's direction, which starts with the preface.
    pub(super) fn of_client() -> Self {
        Self {
            preface: PREFACE.len(),
            ..Self::of_server()
        }
    }

    /// A parser for the server's direction.
    pub(super) fn of_server() -> Self {
        Self {
            preface: 0,
            header: [0; HEADER],
            filled: 0,
            payload: 0,
            padded: None,
            block: None,
        }
    }

    /// Parses more bytes, and calls `each` for every frame as soon as its header is complete.
    pub(super) fn pass(&mut self, bytes: &[u8], each: impl FnMut(Frame)) {
        self.pass_heads(bytes, each, |_piece| {});
    }

    /// Like `pass`, and also calls `heads` with the range of each header block fragment.
    pub(super) fn pass_heads(
        &mut self,
        mut bytes: &[u8],
        mut each: impl FnMut(Frame),
        mut heads: impl FnMut(Range<usize>),
    ) {
        let whole = bytes.len();
        let preface = self.preface.min(bytes.len());
        self.preface -= preface;
        bytes = &bytes[preface..];
        while let Some(first) = bytes.first() {
            if let Some(frame) = self.padded.take() {
                let around = 1 + u32::from(*first);
                each(Frame {
                    content: frame.content.saturating_sub(around),
                    ..frame
                });
            }
            let skipped = bytes.len().min(self.payload as usize);
            if skipped > 0 && self.block.is_some() {
                let at = whole - bytes.len();
                heads(at..at + skipped);
            }
            self.payload -= skipped as u32;
            bytes = &bytes[skipped..];
            if self.payload == 0 && self.filled == 0 && self.block == Some(true) {
                self.block = None;
            }
            let taken = bytes.len().min(HEADER - self.filled);
            self.header[self.filled..][..taken].copy_from_slice(&bytes[..taken]);
            self.filled += taken;
            bytes = &bytes[taken..];
            if self.filled == HEADER {
                self.filled = 0;
                self.begin(&mut each);
            }
        }
    }

    /// Whether a header block is incomplete. The header timeout runs while it is.
    pub(super) fn in_header_block(&self) -> bool {
        self.block.is_some()
    }

    fn begin(&mut self, each: &mut impl FnMut(Frame)) {
        let [a, b, c, kind, flags, stream @ ..] = self.header;
        self.payload = u32::from_be_bytes([0, a, b, c]);
        let frame = Frame {
            kind,
            flags,
            stream: u32::from_be_bytes(stream) & (u32::MAX >> 1),
            content: self.payload,
        };
        if matches!(kind, HEADERS | CONTINUATION) {
            let last = frame.has(END_HEADERS);
            self.block = (!last || self.payload > 0).then_some(last);
        }
        if kind == DATA && frame.has(PADDED) && self.payload > 0 {
            self.padded = Some(frame);
        } else {
            each(frame)
        }
    }
}

/// A client's budget for frames that serve no call. Each such frame costs 1.
///
/// Useful work earns credit for the frames that accompany it, so real clients never run out, however long a stream
/// lasts:
///
/// * A completed response clears any debt.
/// * DATA that we send earns 4: WINDOW_UPDATE for the stream and the connection, the PING with which gRPC clients
///   measure the bandwidth-delay product (at most one is in flight, sent when data arrives), and SETTINGS with the
///   resulting window. Each 2 KiB earns 1 more, because Go's client sends both updates for every 4 KiB that it reads.
/// * A new stream earns 2: its trailers or RST_STREAM, and a preceding PRIORITY.
/// * Non-empty DATA from the client earns 1, because grpc-core sends a PING with the first message after a pause.
/// * Each second earns 1, for keepalive PINGs. gRPC libraries reject or warn about intervals below 10 s.
///
/// A stream that we reject costs 12, so a client that exceeds the stream limit gets GOAWAY after a thousand rejections.
/// A reset after a completed response is free, because a failed worker can cause thousands of them.
///
/// To send more frames than the limit, a client must make as many calls or read as much data, which have their own
/// limits.
#[derive(Debug)]
pub(super) struct FrameBudget {
    left: i64,
    /// The highest stream that the client has opened.
    opened: u32,
    /// Number of our PINGs that are not acknowledged yet.
    asked: u32,
    /// The second up to which elapsed time has been credited.
    paid: u64,
    /// Number of completed responses. Each makes one reset free.
    answered: u16,
}

impl FrameBudget {
    pub(super) fn new() -> Self {
        Self {
            left: 0,
            opened: 0,
            asked: 0,
            paid: 0,
            answered: 0,
        }
    }

    /// Credits elapsed time. `seconds` counts from the start of the connection.
    pub(super) fn at(&mut self, seconds: u64) {
        let more = seconds.saturating_sub(self.paid);
        self.paid += more;
        self.pay(i64::try_from(more).unwrap_or(FRAMES_MAX));
    }

    /// The client sent a frame.
    pub(super) fn received(&mut self, frame: Frame) {
        match frame.kind {
            DATA if frame.content > 0 => self.pay(1),
            DATA if frame.has(END_STREAM) => {}
            HEADERS if frame.stream > self.opened => {
                self.opened = frame.stream;
                self.pay(2);
            }
            // Non-empty fragments are limited by the header list size.
            CONTINUATION if frame.content > 0 => {}
            PING if frame.has(ACK) => match self.asked.checked_sub(1) {
                Some(asked) => self.asked = asked,
                // h2 ignores an unsolicited ACK but logs it, so a flood would fill the log. Hence the high cost.
                None => self.left -= 100,
            },
            // h2 already treats an unsolicited SETTINGS ACK as an error.
            SETTINGS if frame.has(ACK) => {}
            _ => self.left -= 1,
        }
    }

    /// We sent a frame.
    pub(super) fn sent(&mut self, frame: Frame) {
        match frame.kind {
            DATA | HEADERS if frame.has(END_STREAM) => {
                self.left = self.left.max(0);
                self.answered = self.answered.saturating_add(1);
            }
            DATA if frame.content > 0 => self.pay(4 + i64::from(frame.content / 2048)),
            PING if !frame.has(ACK) => self.asked = self.asked.saturating_add(1),
            RST_STREAM => match self.answered.checked_sub(1) {
                Some(answered) => self.answered = answered,
                None => self.left -= 12,
            },
            _ => {}
        }
    }

    /// Whether the client has sent more than it may.
    pub(super) fn is_overdrawn(&self) -> bool {
        self.left < -FRAMES_MAX
    }

    fn pay(&mut self, amount: i64) {
        self.left = self.left.saturating_add(amount).min(FRAMES_MAX);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A frame as bytes.
    pub(in crate::listen) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut bytes = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        bytes.extend([kind, flags]);
        bytes.extend(stream.to_be_bytes());
        bytes.extend(payload);
        bytes
    }

    /// The balance after a client has sent `frames` `times` times.
    fn after(frames: &[(u8, u8, u32, &[u8])], times: usize) -> FrameBudget {
        let mut balance = FrameBudget::new();
        let mut walk = Frames::of_client();
        walk.pass(PREFACE, |_| panic!("the preface is no frame"));
        for _ in 0..times {
            for (kind, flags, stream, payload) in frames {
                let bytes = frame(*kind, *flags, *stream, payload);
                walk.pass(&bytes, |frame| balance.received(frame));
            }
        }
        balance
    }

    const EVERY_KIND: &[(u8, u8, u32, &[u8])] = &[
        (PING, 0, 0, &[0; 8]),
        (SETTINGS, 0, 0, &[]),
        (DATA, 0, 1, &[]),
        (DATA, PADDED, 1, &[3, 0, 0, 0]),
        (2, 0, 1, &[0; 5]),
        (3, 0, 1, &[0; 4]),
        (8, 0, 0, &[0, 0, 0, 1]),
        (CONTINUATION, 0, 1, &[]),
        (77, 0, 0, b"unknown"),
    ];

    /// Proves C-LSN-3b.
    #[test]
    fn c_lsn_3_useless_frames_of_any_kind_are_limited_to_ten_thousand() {
        for one in EVERY_KIND {
            let balance = after(std::slice::from_ref(one), 10_000);
            assert!(!balance.is_overdrawn(), "{one:?}");
            let balance = after(std::slice::from_ref(one), 10_001);
            assert!(balance.is_overdrawn(), "{one:?}");
        }
        assert!(after(EVERY_KIND, 10_000 / EVERY_KIND.len() + 1).is_overdrawn());
    }

    #[test]
    fn c_lsn_3_only_unsolicited_ping_acks_are_charged() {
        let pong = (PING, ACK, 0, &[0; 8][..]);
        assert!(!after(&[pong], 100).is_overdrawn());
        assert!(after(&[pong], 101).is_overdrawn());
        let mut balance = FrameBudget::new();
        for _ in 0..20_000 {
            Frames::of_server().pass(&frame(PING, 0, 0, &[0; 8]), |frame| balance.sent(frame));
            let ping = frame(PING, ACK, 0, &[0; 8]);
            Frames::of_server().pass(&ping, |frame| balance.received(frame));
        }
        assert_eq!(balance.left, 0);
    }

    #[test]
    fn c_lsn_3_frames_that_accompany_calls_are_free() {
        let mut balance = FrameBudget::new();
        let sends = |balance: &mut FrameBudget, kind, flags, payload: &[u8]| {
            let bytes = frame(kind, flags, 1, payload);
            Frames::of_server().pass(&bytes, |frame| balance.sent(frame));
        };
        let receives = |balance: &mut FrameBudget, kind, flags, stream, payload: &[u8]| {
            let bytes = frame(kind, flags, stream, payload);
            Frames::of_server().pass(&bytes, |frame| balance.received(frame));
        };
        // A stream of 100,000 messages to the client, with every frame that a client may send in return.
        for _ in 0..100_000 {
            sends(&mut balance, DATA, 0, b"message");
            receives(&mut balance, 8, 0, 0, &[0, 0, 0, 7]);
            receives(&mut balance, 8, 0, 1, &[0, 0, 0, 7]);
            receives(&mut balance, PING, 0, 0, &[0; 8]);
            receives(&mut balance, SETTINGS, 0, 0, &[0; 6]);
        }
        assert!(balance.left >= 0);
        // A download in full frames, of which the client reads 4 KiB at a time.
        let mut balance = FrameBudget::new();
        for _ in 0..20_000 {
            sends(&mut balance, DATA, 0, &[0; 16_384]);
            for _ in 0..4 {
                receives(&mut balance, 8, 0, 0, &[0, 0, 16, 0]);
                receives(&mut balance, 8, 0, 1, &[0, 0, 16, 0]);
            }
        }
        assert!(balance.left >= 0);
        // A message to us, with a PING in front of each.
        for _ in 0..100_000 {
            receives(&mut balance, PING, 0, 0, &[0; 8]);
            receives(&mut balance, DATA, 0, 1, b"message");
        }
        assert!(balance.left >= 0);
        // Calls that are opened and cancelled are limited elsewhere.
        for stream in 0..100_000 {
            receives(&mut balance, HEADERS, END_HEADERS, 2 * stream + 1, b"head");
            receives(&mut balance, 3, 0, 2 * stream + 1, &[0; 4]);
        }
        assert!(balance.left >= 0);
        // One PING a second, for a day.
        let mut balance = FrameBudget::new();
        for second in 1..=86_400 {
            balance.at(second);
            receives(&mut balance, PING, 0, 0, &[0; 8]);
        }
        assert_eq!(balance.left, 0);
    }

    #[test]
    fn c_lsn_3_rejected_streams_are_limited_unless_others_complete() {
        let mut balance = FrameBudget::new();
        let refuse = |balance: &mut FrameBudget, call: u32| {
            let head = frame(HEADERS, END_HEADERS | END_STREAM, 2 * call + 1, b"head");
            Frames::of_server().pass(&head, |frame| balance.received(frame));
            let reset = frame(RST_STREAM, 0, 2 * call + 1, &[0, 0, 0, 7]);
            Frames::of_server().pass(&reset, |frame| balance.sent(frame));
        };
        (0..1_000).for_each(|call| refuse(&mut balance, call));
        assert!(!balance.is_overdrawn());
        refuse(&mut balance, 1_000);
        assert!(balance.is_overdrawn());
        let mut balance = FrameBudget::new();
        for call in 0..100_000 {
            refuse(&mut balance, call);
            let end = frame(HEADERS, END_HEADERS | END_STREAM, 1, b"end");
            Frames::of_server().pass(&end, |frame| balance.sent(frame));
        }
        assert!(balance.left >= 0);
    }

    #[test]
    fn c_lsn_3_resets_after_worker_failure_are_not_a_flood() {
        let mut balance = FrameBudget::new();
        let mut sends = |kind, flags, payload: &[u8]| {
            for call in 0..4_096 {
                let bytes = frame(kind, flags, 2 * call + 1, payload);
                Frames::of_server().pass(&bytes, |frame| balance.sent(frame));
            }
        };
        for _ in 0..10 {
            sends(HEADERS, END_HEADERS | END_STREAM, b"lost");
            sends(RST_STREAM, 0, &[0, 0, 0, 0]);
        }
        assert!(balance.left >= 0);
    }

    #[test]
    fn c_lsn_3_completed_response_clears_debt() {
        for (kind, flags) in [(HEADERS, END_HEADERS | END_STREAM), (DATA, END_STREAM)] {
            let mut balance = after(&[EVERY_KIND[0]], 10_000);
            let end = frame(kind, flags, 1, b"");
            Frames::of_server().pass(&end, |frame| balance.sent(frame));
            assert_eq!(balance.left, 0);
        }
        // Credit is capped, so a flood is detected even after a long time of useful work.
        let mut balance = FrameBudget::new();
        balance.at(1 << 40);
        assert_eq!(balance.left, FRAMES_MAX);
    }

    #[test]
    fn c_lsn_3_a_header_block_is_open_until_its_last_byte() {
        let mut walk = Frames::of_client();
        let mut pass = |bytes: &[u8]| {
            walk.pass(bytes, |_| {});
            walk.in_header_block()
        };
        assert!(!pass(PREFACE));
        assert!(!pass(&frame(SETTINGS, 0, 0, &[0; 6])));
        let head = frame(HEADERS, END_HEADERS, 1, b"head");
        assert!(pass(&head[..9]));
        assert!(pass(&head[9..12]));
        assert!(!pass(&head[12..]));
        assert!(!pass(&frame(HEADERS, END_HEADERS, 3, b"")));
        assert!(pass(&frame(HEADERS, END_STREAM, 5, b"part")));
        assert!(pass(&frame(CONTINUATION, 0, 5, b"")));
        assert!(pass(&frame(CONTINUATION, END_HEADERS, 5, b"rest")[..10]));
        assert!(!pass(b"est"));
        assert!(!pass(&frame(DATA, 0, 5, b"data")[..9]));
    }

    proptest! {
        #[test]
        fn frame_parsing_is_independent_of_chunking(
            all in proptest::collection::vec(
                (0_u8..12, any::<u8>(), 0_u32..9, proptest::collection::vec(any::<u8>(), 0..40)),
                1..20,
            ),
            cuts in proptest::collection::vec(1_usize..30, 1..200),
        ) {
            let mut bytes = PREFACE.to_vec();
            for (kind, flags, stream, payload) in &all {
                bytes.extend(frame(*kind, *flags, *stream, payload));
            }
            let mut whole = Vec::new();
            Frames::of_client().pass(&bytes, |frame| whole.push(frame));
            let mut pieces = Vec::new();
            let mut walk = Frames::of_client();
            let mut rest = &bytes[..];
            for cut in cuts.iter().cycle() {
                let (piece, behind) = rest.split_at(rest.len().min(*cut));
                walk.pass(piece, |frame| pieces.push(frame));
                rest = behind;
                if rest.is_empty() {
                    break;
                }
            }
            prop_assert_eq!(&whole, &pieces);
            prop_assert_eq!(whole.len(), all.len());
        }
    }
}
