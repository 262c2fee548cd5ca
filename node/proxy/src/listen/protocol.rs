//! Detects a client's protocol from its first bytes.

use pontoon_proto::connect::PREFACE;
use pontoon_proto::proxy_header;

/// Detection needs at most this many bytes: the length of the HTTP/2 preface, the longest signature.
pub(super) const DETECT_MAX: usize = PREFACE.len();

/// The first byte of a TLS handshake (RFC 8446 5.1). No HTTP request starts with it.
const TLS_HANDSHAKE: u8 = 22;

/// The protocol that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// HTTP/2 with prior knowledge.
    Http2,
    /// HTTP/1.1, or anything unrecognized, which its codec then rejects.
    Http1,
    /// A PROXY header on a connection that may not send one.
    Proxy,
    /// TLS on a plaintext port.
    Tls,
}

impl Protocol {
    /// The protocol that begins with these bytes; `None` while several are possible.
    pub(super) fn detect(bytes: &[u8]) -> Option<Self> {
        let first = bytes.first()?;
        if *first == TLS_HANDSHAKE {
            return Some(Protocol::Tls);
        }
        if proxy_header::is_announced(bytes) {
            return Some(Protocol::Proxy);
        }
        if bytes.starts_with(PREFACE) {
            return Some(Protocol::Http2);
        }
        let undecided = PREFACE.starts_with(bytes)
            || proxy_header::parse(bytes) == proxy_header::Parsed::NeedsMore;
        (!undecided).then_some(Protocol::Http1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_lsn_1_the_preface_tells_http_2_from_http_1() {
        assert_eq!(Protocol::detect(PREFACE), Some(Protocol::Http2));
        for end in 0..PREFACE.len() {
            assert_eq!(Protocol::detect(&PREFACE[..end]), None, "{end}");
        }
        for (bytes, wanted) in [
            (&b"G"[..], Protocol::Http1),
            (b"POST", Protocol::Http1),
            (b"PRI * HTTP/1.1\r\n", Protocol::Http1),
            (b"PRX", Protocol::Http1),
            (b"\r\nGET", Protocol::Http1),
            (b"\x16\x03\x01", Protocol::Tls),
            (b"PROXY ", Protocol::Proxy),
            (b"\r\n\r\n\0\r\nQUIT\n", Protocol::Proxy),
        ] {
            assert_eq!(Protocol::detect(bytes), Some(wanted), "{bytes:?}");
        }
        for bytes in [&b"P"[..], b"PR", b"PROXY", b"\r\n", b"\r\n\r\n\0"] {
            assert_eq!(Protocol::detect(bytes), None, "{bytes:?}");
        }
    }

    #[test]
    fn c_lsn_1_preface_length_always_suffices_for_detection() {
        for first in 0..=255 {
            assert!(Protocol::detect(&[first; DETECT_MAX]).is_some());
        }
    }
}
