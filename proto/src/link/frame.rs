//! Encodes and decodes the frames of a link, the connection between a sidecar and a node that carries a tunnel. Each frame has
//! a type byte, a 24-bit length and a payload. Numbers are big-endian, 64 bits each.

use super::{Violation, require};
use bytes::{BufMut, Bytes};
use std::time::Duration;

/// The maximum payload of a data frame, in bytes.
pub const DATA_MAX: usize = 256 << 10;

/// The maximum payload of any other frame, in bytes.
pub const CONTROL_MAX: usize = 1024;

const HEADER: usize = 4;

const DATA: u8 = 0;
const ACK: u8 = 1;
const BLOCKED: u8 = 2;
const WINDOW: u8 = 3;
const SHRINK: u8 = 4;
const FIN: u8 = 5;
const CLOSE: u8 = 6;
const RESUME: u8 = 7;
const PING: u8 = 8;
const PONG: u8 = 9;
const ROUND_TRIP: u8 = 10;
const OPEN: u8 = 11;
const OPENED: u8 = 12;
const REJECTED: u8 = 13;
const INSTANCE: u8 = 14;

/// A frame other than data. Offsets count the bytes of one direction since the tunnel began.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Acknowledges data.
    Ack {
        /// The sender may discard the bytes before this offset.
        received: u64,
        /// The application has read up to this offset. The sender may send one window beyond it.
        consumed: u64,
    },
    /// The sender has no credit left, and requests a window of this size.
    Blocked(u64),
    /// The response to `Blocked`: the window from now on, at least the previous one.
    Window(u64),
    /// The sender is idle, and returns to the initial window.
    Shrink,
    /// No more data follows. The sender's application had read this many bytes by then.
    Fin(u64),
    /// The sender's last frame of this tunnel. Without a `Fin` before it, the stream is incomplete. Once both ends have sent
    /// it, the link is idle.
    Close,
    /// The first frame of each end when a tunnel moves to this link.
    Resume(Resume),
    /// Requests a `Pong` with the same number, and an `Ack`.
    Ping(u64),
    /// The response to a `Ping`. With number 0 it is the keepalive of an idle link.
    Pong(u64),
    /// The sidecar's measurements.
    RoundTrip(RoundTrip),
    /// The node opens a tunnel on an idle link, with an encoded `OpenTunnel`.
    Open(Bytes),
    /// The sidecar has connected that tunnel to its worker.
    Opened,
    /// The sidecar has rejected that tunnel, for this reason. The link ends.
    Rejected(Bytes),
    /// The sidecar's instance. Data may follow an `Open` on this link before `Opened`. Only sent to nodes that ask for it.
    Instance(u64),
}

/// The state of one end of a tunnel when it moves to another link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resume {
    /// Rises with each link of the tunnel; the first link is 0.
    pub number: u64,
    /// As in [`Frame::Ack`].
    pub received: u64,
    /// As in [`Frame::Ack`].
    pub consumed: u64,
    /// The receive window.
    pub window: u64,
    /// The offset of the data that follows. The receiver skips what it already has.
    pub start: u64,
    /// The offset up to which there is data to send.
    pub end: u64,
}

/// The round-trip time of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundTrip {
    /// The shortest sample: the path without queues. It limits windows.
    pub min: Duration,
    /// The smoothed median of the last three samples. Timeouts follow it.
    pub smoothed: Duration,
}

impl RoundTrip {
    /// The estimate from a single measurement.
    pub fn of_sample(sample: Duration) -> Self {
        Self {
            min: sample,
            smoothed: sample,
        }
    }

    /// The first estimate of a link whose CONNECT has taken `sample`. That may have spanned an outage, so until a ping confirms
    /// it, it counts only up to the control stream's round trip, or the longest between two nodes.
    pub fn of_connect(sample: Duration, of_control: Duration) -> Self {
        const BETWEEN_NODES_MAX: Duration = Duration::from_millis(400);
        Self {
            min: sample,
            smoothed: sample.min(of_control.max(BETWEEN_NODES_MAX)),
        }
    }

    /// The estimate for timeouts that abort something, which includes an unconfirmed CONNECT.
    pub fn upper_estimate(&self) -> Duration {
        self.smoothed.max(self.min)
    }

    /// Whether a ping should confirm it.
    pub fn is_doubtful(&self) -> bool {
        self.smoothed < self.min
    }
}

impl Frame {
    /// Appends the frame. A payload beyond [`CONTROL_MAX`] is truncated.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let micros = |duration: Duration| duration.as_micros() as u64;
        match self {
            Self::Ack { received, consumed } => put_numbers(out, ACK, &[*received, *consumed]),
            Self::Blocked(window) => put_numbers(out, BLOCKED, &[*window]),
            Self::Window(window) => put_numbers(out, WINDOW, &[*window]),
            Self::Shrink => put_header(out, SHRINK, 0),
            Self::Fin(consumed) => put_numbers(out, FIN, &[*consumed]),
            Self::Close => put_header(out, CLOSE, 0),
            Self::Resume(r) => {
                let numbers = [r.number, r.received, r.consumed, r.window, r.start, r.end];
                put_numbers(out, RESUME, &numbers);
            }
            Self::Ping(number) => put_numbers(out, PING, &[*number]),
            Self::Pong(number) => put_numbers(out, PONG, &[*number]),
            Self::RoundTrip(RoundTrip { min, smoothed }) => {
                put_numbers(out, ROUND_TRIP, &[micros(*min), micros(*smoothed)]);
            }
            Self::Open(order) => put_bytes(out, OPEN, order),
            Self::Opened => put_header(out, OPENED, 0),
            Self::Rejected(reason) => put_bytes(out, REJECTED, reason),
            Self::Instance(instance) => put_numbers(out, INSTANCE, &[*instance]),
        }
    }

    fn decode(kind: u8, payload: &[u8]) -> Result<Self, Violation> {
        Ok(match kind {
            ACK => numbers(payload).map(|[received, consumed]| Self::Ack { received, consumed })?,
            BLOCKED => numbers(payload).map(|[window]| Self::Blocked(window))?,
            WINDOW => numbers(payload).map(|[window]| Self::Window(window))?,
            SHRINK => numbers(payload).map(|[]| Self::Shrink)?,
            FIN => numbers(payload).map(|[consumed]| Self::Fin(consumed))?,
            CLOSE => numbers(payload).map(|[]| Self::Close)?,
            RESUME => {
                let [number, received, consumed, window, start, end] = numbers(payload)?;
                Self::Resume(Resume {
                    number,
                    received,
                    consumed,
                    window,
                    start,
                    end,
                })
            }
            PING => numbers(payload).map(|[number]| Self::Ping(number))?,
            PONG => numbers(payload).map(|[number]| Self::Pong(number))?,
            ROUND_TRIP => {
                let [min, smoothed] = numbers(payload)?.map(Duration::from_micros);
                Self::RoundTrip(RoundTrip { min, smoothed })
            }
            OPEN => Self::Open(Bytes::copy_from_slice(payload)),
            OPENED => numbers(payload).map(|[]| Self::Opened)?,
            REJECTED => Self::Rejected(Bytes::copy_from_slice(payload)),
            INSTANCE => numbers(payload).map(|[instance]| Self::Instance(instance))?,
            _ => return Err(Violation("unknown frame type")),
        })
    }
}

/// Appends the header of a data frame with a payload of `length` bytes.
pub fn put_data_header(out: &mut Vec<u8>, length: usize) {
    put_header(out, DATA, length);
}

fn put_header(out: &mut Vec<u8>, kind: u8, length: usize) {
    out.put_u32(u32::from(kind) << 24 | length as u32);
}

fn put_numbers(out: &mut Vec<u8>, kind: u8, numbers: &[u64]) {
    put_header(out, kind, size_of_val(numbers));
    numbers.iter().for_each(|number| out.put_u64(*number));
}

fn put_bytes(out: &mut Vec<u8>, kind: u8, bytes: &[u8]) {
    let bytes = &bytes[..bytes.len().min(CONTROL_MAX)];
    put_header(out, kind, bytes.len());
    out.put_slice(bytes);
}

fn numbers<const N: usize>(payload: &[u8]) -> Result<[u64; N], Violation> {
    require(payload.len() == N * 8, "wrong frame length")?;
    let (chunks, _) = payload.as_chunks();
    Ok(std::array::from_fn(|at| u64::from_be_bytes(chunks[at])))
}

/// The next part of a link's input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The last bytes that were taken from the input, this many, are tunnel data.
    Data(usize),
    /// Any other frame.
    Frame(Frame),
}

/// Splits a link's input into items. Data is passed on as it arrives, without a copy.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The beginning of a header or of a control frame.
    partial: Vec<u8>,
    /// The bytes of the current data frame that have not arrived yet.
    data_left: usize,
}

impl Decoder {
    /// Takes the next item from `input`; `None` once that is empty.
    ///
    /// # Errors
    ///
    /// A malformed frame. An oversized one is rejected by its header.
    pub fn next(&mut self, input: &mut &[u8]) -> Result<Option<Item>, Violation> {
        while !input.is_empty() {
            if self.data_left > 0 {
                let length = self.data_left.min(input.len());
                self.data_left -= length;
                *input = &input[length..];
                return Ok(Some(Item::Data(length)));
            }
            let known = if self.partial.is_empty() {
                *input
            } else {
                &self.partial[..]
            };
            let size = Self::size(known)?;
            let missing = size - self.partial.len();
            let (taken, rest) = input.split_at(missing.min(input.len()));
            *input = rest;
            let frame = if taken.len() == size {
                self.complete(taken)?
            } else {
                self.partial.extend_from_slice(taken);
                if self.partial.len() < Self::size(&self.partial)? {
                    continue;
                }
                let whole = std::mem::take(&mut self.partial);
                self.complete(&whole)?
            };
            if let Some(frame) = frame {
                return Ok(Some(Item::Frame(frame)));
            }
        }
        Ok(None)
    }

    /// Whether a data frame has only partly arrived.
    pub fn is_within_data(&self) -> bool {
        self.data_left > 0
    }

    /// The number of bytes needed to decode the frame that begins with `known`, as far as those show.
    fn size(known: &[u8]) -> Result<usize, Violation> {
        let Some((kind, length)) = header(known) else {
            return Ok(HEADER);
        };
        let (limit, size) = match kind {
            DATA => (DATA_MAX, HEADER),
            _ => (CONTROL_MAX, HEADER + length),
        };
        require(length <= limit, "oversized frame").map(|()| size)
    }

    fn complete(&mut self, bytes: &[u8]) -> Result<Option<Frame>, Violation> {
        match header(bytes).ok_or(Violation("wrong frame length"))? {
            (DATA, length) => {
                self.data_left = length;
                Ok(None)
            }
            (kind, _) => Frame::decode(kind, &bytes[HEADER..]).map(Some),
        }
    }
}

fn header(bytes: &[u8]) -> Option<(u8, usize)> {
    let word = u32::from_be_bytes(*bytes.first_chunk()?);
    Some((bytes[0], (word & 0xff_ffff) as usize))
}
