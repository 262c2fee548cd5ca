//! A byte stream in WebSocket frames (RFC 6455), for connections to the worker port that pass an HTTP proxy (K-CON-5).
//!
//! The stream is the concatenation of all binary messages. An empty message ends one direction, because proxies forward
//! neither a half-close nor a reset: every other end is an error. Payloads are decoded in place as they arrive, so a frame's
//! length never causes an allocation. `pontoon_net::websocket` does the I/O.

use std::io::Cursor;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

/// The longest frame header, in bytes.
const HEADER_MAX: usize = 14;

/// The largest payload that is sent, in bytes. With its header, it fills one TLS record.
pub const PAYLOAD_MAX: usize = 16 * 1024 - 8;

/// The largest payload that is accepted, in bytes. Proxies may merge and split the fragments of a message.
const RECEIVED_MAX: u64 = 1 << 20;

/// The largest payload of a control frame, in bytes (RFC 6455 5.5).
const CONTROL_MAX: u64 = 125;

/// The end of a connection. Clients mask their frames, and servers don't.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The sidecar.
    Client,
    /// The node.
    Server,
}

/// The type of a frame to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Stream data; without a payload, the end of the stream.
    Binary,
    /// The response to a ping.
    Pong,
}

/// Appends one frame, whose payload is the first [`PAYLOAD_MAX`] bytes of `parts`. Returns the payload's length.
pub fn encode<'a>(
    kind: Kind,
    parts: impl Iterator<Item = &'a [u8]> + Clone,
    mask: Option<[u8; 4]>,
    output: &mut Vec<u8>,
) -> usize {
    let opcode = match kind {
        Kind::Binary => OpCode::Data(Data::Binary),
        Kind::Pong => OpCode::Control(Control::Pong),
    };
    encode_frame(opcode, parts, mask, output)
}

/// Appends a Close frame with a status code (RFC 6455 7.4.1).
pub fn encode_close(code: u16, mask: Option<[u8; 4]>, output: &mut Vec<u8>) {
    let code = code.to_be_bytes();
    let payload = [&code[..]];
    encode_frame(
        OpCode::Control(Control::Close),
        payload.into_iter(),
        mask,
        output,
    );
}

fn encode_frame<'a>(
    opcode: OpCode,
    parts: impl Iterator<Item = &'a [u8]> + Clone,
    mask: Option<[u8; 4]>,
    output: &mut Vec<u8>,
) -> usize {
    let available: usize = parts.clone().map(<[u8]>::len).sum();
    let length = available.min(PAYLOAD_MAX);
    let header = FrameHeader {
        opcode,
        mask,
        ..FrameHeader::default()
    };
    output.reserve_exact(HEADER_MAX + length);
    let _infallible = header.format(length as u64, output);
    let start = output.len();
    for part in parts {
        let missing = start + length - output.len();
        output.extend_from_slice(&part[..part.len().min(missing)]);
    }
    if let Some(mask) = mask {
        apply_mask(&mut output[start..], mask);
    }
    length
}

fn apply_mask(bytes: &mut [u8], mask: [u8; 4]) {
    let wide = u128::from(u32::from_le_bytes(mask)) * 0x1_0000_0001_0000_0001_0000_0001;
    let (words, rest) = bytes.as_chunks_mut::<16>();
    for word in words {
        *word = (u128::from_le_bytes(*word) ^ wide).to_le_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= key;
    }
}

/// The reason why no more data follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The peer has sent all its data.
    Finished,
    /// The peer or a proxy closed the WebSocket before that.
    Closed,
    /// The peer violated the protocol.
    Invalid(&'static str),
}

/// The frame whose payload is being received.
#[derive(Debug)]
struct Payload {
    opcode: OpCode,
    remaining: usize,
    /// Rotated so that its first byte applies to the next byte of the payload.
    mask: Option<[u8; 4]>,
}

/// Extracts the byte stream from received frames.
#[derive(Debug)]
pub struct Decoder {
    role: Role,
    header: [u8; HEADER_MAX],
    header_length: usize,
    payload: Option<Payload>,
    /// Whether the last data frame was not the final one of its message.
    in_message: bool,
    partial_ping: Vec<u8>,
    ping: Option<Vec<u8>>,
    end: Option<End>,
}

impl Decoder {
    /// A decoder for the frames that `role` receives.
    pub fn new(role: Role) -> Self {
        Self {
            role,
            header: [0; HEADER_MAX],
            header_length: 0,
            payload: None,
            in_message: false,
            partial_ping: Vec::new(),
            ping: None,
            end: None,
        }
    }

    /// Consumes all of `bytes`, moves their stream data to the front, and returns its length. Ignores bytes after the end.
    pub fn decode(&mut self, bytes: &mut [u8]) -> usize {
        let mut read = 0;
        let mut written = 0;
        while self.end.is_none() {
            let Some(payload) = &mut self.payload else {
                if read == bytes.len() {
                    break;
                }
                match self.read_header(&bytes[read..]) {
                    Ok(consumed) => read += consumed,
                    Err(end) => self.end = Some(end),
                }
                continue;
            };
            let length = payload.remaining.min(bytes.len() - read);
            let range = read..read + length;
            if let Some(mask) = &mut payload.mask {
                apply_mask(&mut bytes[range.clone()], *mask);
                mask.rotate_left(length % 4);
            }
            match payload.opcode {
                OpCode::Data(_) => {
                    bytes.copy_within(range, written);
                    written += length;
                }
                OpCode::Control(Control::Ping) => self.partial_ping.extend(&bytes[range]),
                OpCode::Control(_) => {}
            }
            read += length;
            payload.remaining -= length;
            if payload.remaining > 0 {
                break;
            }
            if payload.opcode == OpCode::Control(Control::Ping) {
                self.ping = Some(std::mem::take(&mut self.partial_ping));
            }
            self.payload = None;
        }
        written
    }

    /// Why no data follows what was decoded; `None` while the stream is open.
    pub fn end(&self) -> Option<End> {
        self.end
    }

    /// The payload of the last unanswered ping. Earlier ones need no pong (RFC 6455 5.5.3).
    pub fn take_ping(&mut self) -> Option<Vec<u8>> {
        self.ping.take()
    }

    /// Returns the number of bytes consumed.
    fn read_header(&mut self, bytes: &[u8]) -> Result<usize, End> {
        let before = self.header_length;
        let added = bytes.len().min(HEADER_MAX - before);
        self.header[before..before + added].copy_from_slice(&bytes[..added]);
        let mut cursor = Cursor::new(&self.header[..before + added]);
        let parsed = FrameHeader::parse(&mut cursor);
        let Some((header, length)) = parsed.map_err(|_| End::Invalid("a reserved opcode"))? else {
            self.header_length += added;
            return Ok(added);
        };
        let consumed = cursor.position() as usize - before;
        self.validate(&header, length)?;
        if let OpCode::Data(_) = header.opcode {
            self.in_message = !header.is_final;
        }
        self.header_length = 0;
        self.payload = Some(Payload {
            opcode: header.opcode,
            remaining: length as usize,
            mask: header.mask,
        });
        Ok(consumed)
    }

    fn validate(&self, header: &FrameHeader, length: u64) -> Result<(), End> {
        let problem = match header.opcode {
            _ if header.rsv1 || header.rsv2 || header.rsv3 => "an extension",
            _ if header.mask.is_some() != (self.role == Role::Server) => "wrong masking",
            _ if length > RECEIVED_MAX => "an oversized frame",
            OpCode::Control(_) if length > CONTROL_MAX || !header.is_final => {
                "an oversized or fragmented control frame"
            }
            OpCode::Control(Control::Close) => return Err(End::Closed),
            OpCode::Control(_) => return Ok(()),
            OpCode::Data(Data::Text | Data::Reserved(_)) => "a text message",
            OpCode::Data(data) if (data == Data::Continue) != self.in_message => {
                "a misplaced fragment"
            }
            OpCode::Data(Data::Binary) if length == 0 && header.is_final => {
                return Err(End::Finished);
            }
            OpCode::Data(_) => return Ok(()),
        };
        Err(End::Invalid(problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MASKED_HELLO: [u8; 11] = [
        0x82, 0x85, 0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58,
    ];

    fn decode(role: Role, bytes: &[u8]) -> (Vec<u8>, Decoder) {
        let mut decoder = Decoder::new(role);
        let mut bytes = bytes.to_vec();
        let length = decoder.decode(&mut bytes);
        bytes.truncate(length);
        (bytes, decoder)
    }

    /// The examples of RFC 6455 5.7, as binary messages.
    #[test]
    fn frames_match_the_rfc() {
        let mut frame = Vec::new();
        let parts = [&b"Hel"[..], b"lo"].into_iter();
        encode(
            Kind::Binary,
            parts,
            Some([0x37, 0xfa, 0x21, 0x3d]),
            &mut frame,
        );
        assert_eq!(frame, MASKED_HELLO);
        assert_eq!(decode(Role::Server, &MASKED_HELLO).0, b"Hello");

        let (data, mut decoder) = decode(Role::Client, b"\x02\x03Hel\x89\x02hi\x00\x02lo\x80\x00");
        assert_eq!((&data[..], decoder.end()), (&b"Hello"[..], None));
        assert_eq!(decoder.take_ping().unwrap(), b"hi");
    }

    #[test]
    fn k_con_5_only_an_empty_message_finishes_the_stream() {
        let invalid = End::Invalid;
        let cases: [(&[u8], End); 10] = [
            (b"\x82\x00", End::Finished),
            (b"\x88\x02\x03\xe8", End::Closed),
            (b"\x81\x01a", invalid("a text message")),
            (b"\x83\x00", invalid("a reserved opcode")),
            (b"\xc2\x01a", invalid("an extension")),
            (&MASKED_HELLO, invalid("wrong masking")),
            (
                b"\x82\x7f\0\0\0\0\0\x10\0\x01",
                invalid("an oversized frame"),
            ),
            (
                b"\x89\x7e\0\x7e",
                invalid("an oversized or fragmented control frame"),
            ),
            (b"\x80\x01a", invalid("a misplaced fragment")),
            (b"\x02\x00\x82\x00", invalid("a misplaced fragment")),
        ];
        for (frame, end) in cases {
            let (data, decoder) =
                decode(Role::Client, &[b"\x82\x01x", frame, b"\x82\x01y"].concat());
            assert_eq!((&data[..], decoder.end()), (&b"x"[..], Some(end)));
        }
    }
}
