//! Fuzz properties of links: no input makes an end of a tunnel panic, buffer more than its window, or send bytes that
//! it was never given.

use super::decisions;
use pontoon_proto::link::{Decoder, Frame, Item, Tunnel, Violation};

const SENT: &[u8] = &[7; 300];

pub(super) fn check(bytes: &[u8]) -> u64 {
    let results = [false, true].map(|is_sidecar| {
        let mut tunnel = Tunnel::default();
        tunnel.write(SENT);
        flush(&mut tunnel, 100);
        if is_sidecar {
            tunnel.resume();
        }
        let mut items = 0;
        let result = feed(&mut tunnel, bytes, &mut items);
        [items, result.err().map_or(0, |violation| violation.0.len())]
    });
    decisions(results.as_flattened())
}

fn feed(tunnel: &mut Tunnel, bytes: &[u8], items: &mut usize) -> Result<(), Violation> {
    let mut decoder = Decoder::default();
    let mut input = bytes;
    while let Some(item) = decoder.next(&mut input)? {
        *items = (*items + 1).min(8);
        match item {
            Item::Data(length) => {
                let duplicates = tunnel.on_data(length)?;
                let end = bytes.len() - input.len();
                tunnel.buffer(&bytes[end - length + duplicates..end]);
            }
            Item::Frame(Frame::Resume(resume)) if !tunnel.is_resuming() => {
                tunnel.accept(&resume)?;
            }
            Item::Frame(frame) => tunnel.on_frame(&frame)?,
        }
        if let Some(growth) = tunnel.requested_growth() {
            tunnel.grow(growth);
        }
        flush(tunnel, 50);
        assert!(tunnel.unread().len() <= tunnel.receive_window());
        assert!(tunnel.kept() <= SENT.len() && tunnel.offsets().1 <= SENT.len() as u64);
    }
    Ok(())
}

/// Writes up to `limit` bytes of data.
fn flush(tunnel: &mut Tunnel, limit: usize) {
    if !tunnel.has_payload() {
        tunnel.transmit(&mut Vec::new());
    }
    let payload = tunnel.payload().concat();
    assert!(SENT.starts_with(&payload));
    tunnel.advance(payload.len().min(limit));
}
