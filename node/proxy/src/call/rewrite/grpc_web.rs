//! Translates between gRPC-Web clients and gRPC workers (gRPC's PROTOCOL-WEB). Pages can't read trailers, so these are sent
//! as a final frame of the body. In text mode, the whole body is base64.

use crate::call::exchange::stream_error::StreamError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut as _, Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, TE};
use http::{HeaderMap, HeaderName};

const GRPC: &str = "application/grpc";
const BINARY: &str = "application/grpc-web";
const TEXT: &str = "application/grpc-web-text";

/// The flag that marks a trailers frame.
const TRAILERS: u8 = 0x80;

/// The gRPC-Web encoding of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GrpcWeb {
    /// Bodies are in base64.
    pub(crate) text: bool,
}

impl GrpcWeb {
    /// Converts the headers of a gRPC-Web request to gRPC. Returns `None` for other requests, and leaves them unchanged.
    pub(crate) fn asked(headers: &mut HeaderMap) -> Option<Self> {
        let said = headers.get(CONTENT_TYPE)?.to_str().ok()?;
        let (web, rest) = said.split_at_checked(BINARY.len())?;
        if !web.eq_ignore_ascii_case(BINARY) {
            return None;
        }
        let rest = rest.to_ascii_lowercase();
        let (text, format) = match rest.strip_prefix("-text") {
            Some(format) => (true, format),
            None => (false, &rest[..]),
        };
        if !format.is_empty() && !format.starts_with(['+', ';', ' ']) {
            return None;
        }
        let grpc = HeaderValue::from_str(&format!("{GRPC}{format}")).ok()?;
        headers.insert(CONTENT_TYPE, grpc);
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if text {
            headers.remove(CONTENT_LENGTH);
        }
        Some(Self { text })
    }

    /// Converts the headers of a gRPC response to gRPC-Web. Returns false for other responses, and leaves them unchanged.
    pub(crate) fn answers(self, headers: &mut HeaderMap) -> bool {
        let said = headers
            .get(CONTENT_TYPE)
            .and_then(|said| said.to_str().ok());
        let Some(format) = said.and_then(|said| said.strip_prefix(GRPC)) else {
            return false;
        };
        if format.starts_with('-') {
            return false;
        }
        let web = if self.text { TEXT } else { BINARY };
        if let Ok(web) = HeaderValue::from_str(&format!("{web}{format}")) {
            headers.insert(CONTENT_TYPE, web);
        }
        headers.remove(CONTENT_LENGTH);
        true
    }

    /// Encodes body bytes for the client.
    pub(crate) fn encode(self, bytes: Bytes) -> Bytes {
        if self.text {
            STANDARD.encode(bytes).into()
        } else {
            bytes
        }
    }

    /// Encodes the trailers as the final frame.
    pub(crate) fn trailers(self, trailers: &HeaderMap) -> Bytes {
        let line = |(name, value): (&HeaderName, &HeaderValue)| {
            [name.as_str().as_bytes(), b":", value.as_bytes(), b"\r\n"].concat()
        };
        let lines: Vec<u8> = trailers.iter().flat_map(line).collect();
        let mut frame = BytesMut::with_capacity(5 + lines.len());
        frame.put_u8(TRAILERS);
        frame.put_u32(lines.len() as u32);
        frame.put_slice(&lines);
        self.encode(frame.freeze())
    }
}

/// Decodes and removes the complete base64 groups of `text`. Padding may occur in the middle, because each chunk is encoded
/// separately.
pub(crate) fn decode(text: &mut BytesMut) -> Result<Bytes, StreamError> {
    let whole = text.len() - text.len() % 4;
    let whole = text.split_to(whole);
    let mut rest = &whole[..];
    let mut bytes = Vec::with_capacity(rest.len() / 4 * 3);
    while !rest.is_empty() {
        let padding = rest.iter().position(|byte| *byte == b'=');
        let end = padding.map_or(rest.len(), |at| (at / 4 + 1) * 4);
        let decoded = STANDARD.decode_vec(&rest[..end], &mut bytes);
        decoded.map_err(|_malformed| StreamError::default())?;
        rest = &rest[end..];
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(value: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(value));
        headers
    }

    /// Proves C-FWD-5b.
    #[test]
    fn c_fwd_5_content_types_are_translated_both_ways() {
        for (asked, told, answer) in [
            (
                "application/grpc-web",
                "application/grpc",
                "application/grpc-web",
            ),
            (
                "application/grpc-web+proto",
                "application/grpc+proto",
                "application/grpc-web+proto",
            ),
            (
                "application/grpc-web-text+proto",
                "application/grpc+proto",
                "application/grpc-web-text+proto",
            ),
        ] {
            let mut headers = typed(asked);
            let web = GrpcWeb::asked(&mut headers).unwrap();
            assert_eq!(headers[CONTENT_TYPE], told);
            assert_eq!(headers[TE], "trailers");
            assert!(web.answers(&mut headers));
            assert_eq!(headers[CONTENT_TYPE], answer);
        }
        for other in ["application/grpc", "application/grpc-webs", "text/html"] {
            assert_eq!(GrpcWeb::asked(&mut typed(other)), None, "{other}");
        }
        let web = GrpcWeb { text: false };
        assert!(!web.answers(&mut typed("text/html")), "an error page stays");
    }

    /// Proves C-FWD-5b.
    #[test]
    fn c_fwd_5_trailers_are_the_last_frame() {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let frame = b"\x80\0\0\0\x0fgrpc-status:0\r\n";
        let web = |text| GrpcWeb { text }.trailers(&trailers);
        assert_eq!(web(false), frame[..]);
        assert_eq!(web(true), STANDARD.encode(frame));
    }

    #[test]
    fn c_fwd_5_base64_is_decoded_at_any_chunk_size() {
        let pieces = [
            STANDARD.encode(b"a"),
            STANDARD.encode(b"bcd"),
            STANDARD.encode(b"ef"),
        ];
        for step in 1..=12 {
            let mut text = BytesMut::new();
            let mut read = Vec::new();
            for piece in pieces.concat().as_bytes().chunks(step) {
                text.extend_from_slice(piece);
                read.extend(decode(&mut text).unwrap());
            }
            assert_eq!(read, b"abcdef", "{step}");
        }
        assert!(decode(&mut BytesMut::from(&b"a?b!"[..])).is_err());
    }
}
