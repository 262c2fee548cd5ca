//! Fuzz properties of WebSocket frames (K-CON-5): the result doesn't depend on how the input is split, and encoded data
//! decodes to itself.

use super::decisions;
use pontoon_proto::websocket::{Decoder, End, Kind, Role, encode};

pub(super) fn check(bytes: &[u8]) -> u64 {
    let mut outcomes = Vec::new();
    for (role, mask) in [(Role::Client, None), (Role::Server, Some([1, 2, 4, 8]))] {
        let whole = decode(role, bytes, usize::MAX);
        for size in [1, 5, 19] {
            assert_eq!(decode(role, bytes, size), whole);
        }
        outcomes.push(whole.0.len());
        outcomes.push(match whole.1 {
            None => 0,
            Some(End::Finished) => 1,
            Some(End::Closed) => 2,
            Some(End::Invalid(text)) => text.len(),
        });

        let mut frames = Vec::new();
        let mut rest = bytes;
        // The last frame is empty, and ends the stream.
        while let length @ 1.. = encode(Kind::Binary, rest.chunks(7), mask, &mut frames) {
            rest = &rest[length..];
        }
        assert_eq!(
            decode(role, &frames, 37),
            (bytes.to_vec(), Some(End::Finished), None)
        );
    }
    decisions(&outcomes)
}

/// Returns the data, its end, and the last ping.
fn decode(role: Role, bytes: &[u8], size: usize) -> (Vec<u8>, Option<End>, Option<Vec<u8>>) {
    let mut decoder = Decoder::new(role);
    let mut data = Vec::new();
    for chunk in bytes.to_vec().chunks_mut(size) {
        let length = decoder.decode(chunk);
        data.extend_from_slice(&chunk[..length]);
    }
    (data, decoder.end(), decoder.take_ping())
}
