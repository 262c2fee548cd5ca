//! Tracks how deeply a position in JSON is nested, without parsing or keeping the text. Pure.

use memchr::{memchr, memchr2, memrchr};

/// The state at one position of a response.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Nesting {
    /// The number of open objects and arrays.
    depth: i32,
    is_in_string: bool,
    /// The last byte was a backslash in a string.
    is_escaped: bool,
}

impl Nesting {
    /// The depth, unless the position is within a string.
    pub(super) fn depth(self) -> Option<i32> {
        (!self.is_in_string).then_some(self.depth)
    }

    /// Moves over a text. In a stream, each line is a document, so only the last one is read.
    pub(super) fn advance(&mut self, mut text: &[u8], is_stream: bool) {
        if is_stream && let Some(end) = memrchr(b'\n', text) {
            *self = Self::default();
            text = &text[end + 1..];
        }
        while !text.is_empty() {
            if std::mem::take(&mut self.is_escaped) {
                text = &text[1..];
                continue;
            }
            let end = if self.is_in_string {
                memchr2(b'"', b'\\', text)
            } else {
                memchr(b'"', text)
            };
            if !self.is_in_string {
                // Brackets differ from braces only in this bit.
                let bytes = text[..end.unwrap_or(text.len())]
                    .iter()
                    .map(|byte| byte | 0x20);
                let change = bytes.fold(0i32, |sum, byte| {
                    sum.wrapping_add(i32::from(byte == b'{') - i32::from(byte == b'}'))
                });
                self.depth = self.depth.saturating_add(change);
            }
            let Some(end) = end else { return };
            self.is_escaped = text[end] == b'\\';
            self.is_in_string ^= !self.is_escaped;
            text = &text[end + 1..];
        }
    }
}
