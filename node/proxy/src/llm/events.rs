//! Classifies the last event of a model's stream, in server-sent events or Ollama's lines of JSON. A server that has sent status 200
//! can report an error only there.

use memchr::memmem;

/// The starts of an error's line, after any `data:`. They are compared without whitespace.
const ERROR_STARTS: [&[u8]; 5] = [
    b"error:",
    b"{\"error\":",
    b"{\"type\":\"error\"",
    b"{\"type\":\"response.failed\"",
    b"{\"object\":\"error\"",
];

/// The lines that make any data after them an error.
const ERROR_TYPES: [&[u8]; 3] = [b"event: error", b"event:error", b"event: response.failed"];

/// The marks of an event that more output follows, although counts may have come with it or before it.
const UNFINISHED: [&[u8]; 5] = [
    b"message_start",
    b"content_block_",
    b"\"ping\"",
    b"\"finish_reason\":null",
    b"\"stop\":false",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorEvent {
    OfServer,
    /// It has a code of 4xx other than 429, as for a prompt that is too long.
    OfClient,
}

/// The last line of a part of a stream that is no comment, no `[DONE]` and not empty: the text before it, and the line without its
/// `data:`. `None` if its start is before that part, unless the stream `begins` with it.
fn last_line(mut text: &[u8], begins: bool) -> Option<(&[u8], &[u8])> {
    loop {
        text = text.trim_ascii_end();
        let start = memchr::memrchr(b'\n', text)
            .map(|end| end + 1)
            .or(begins.then_some(0))?;
        let line = &text[start..];
        let line = line
            .strip_prefix(b"data:")
            .unwrap_or(line)
            .trim_ascii_start();
        if !line.starts_with(b":") && !b"[DONE]".starts_with(line) && !b"data:".starts_with(line) {
            return Some((text[..start].trim_ascii_end(), line));
        }
        text = text.get(..start.checked_sub(1)?)?;
    }
}

fn without_whitespace(line: &[u8]) -> impl Iterator<Item = u8> {
    line.iter()
        .copied()
        .filter(|byte| !byte.is_ascii_whitespace())
}

/// Updates `last` with the last event in the latest part of a stream.
pub(super) fn follow(last: &mut Option<ErrorEvent>, text: &[u8], begins: bool) {
    let Some((before, line)) = last_line(text, begins) else {
        return;
    };
    let starts_with = |start: &[u8]| {
        without_whitespace(line)
            .take(start.len())
            .eq(start.iter().copied())
    };
    // This runs for each token, and the usual event is decided here.
    let may_be_error =
        line.starts_with(b"e") || memchr::memchr(b'r', &line[..line.len().min(16)]).is_some();
    let is_error = may_be_error
        && ERROR_STARTS.into_iter().any(starts_with)
        && !starts_with(b"{\"error\":null");
    let is_error = is_error || ERROR_TYPES.iter().any(|line| before.ends_with(line));
    *last = is_error.then(|| {
        let line = Vec::from_iter(without_whitespace(line));
        let has = |part: &[u8]| memmem::find(&line, part).is_some();
        if has(b"\"code\":4") && !has(b"\"code\":429") {
            ErrorEvent::OfClient
        } else {
            ErrorEvent::OfServer
        }
    });
}

/// Whether the last part of a stream is from before its final counts.
pub(super) fn is_unfinished(text: &[u8]) -> bool {
    let whole_lines = &text[..memchr::memrchr(b'\n', text).unwrap_or(0)];
    let line = Vec::from_iter(without_whitespace(
        last_line(whole_lines, true).unwrap_or_default().1,
    ));
    memmem::find(text, b"data: [DONE]").is_none()
        && UNFINISHED
            .iter()
            .any(|mark| memmem::find(&line, mark).is_some())
}
