//! Finds an error at the end of a model's stream, in server-sent events or Ollama's lines of JSON. A server that has sent status 200
//! can report an error only there.

use memchr::memmem::{self, Finder};
use std::sync::LazyLock;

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

const NO_ERROR: &[u8] = b"{\"error\":null";

/// Every error has one of these.
static ERROR_MARKS: LazyLock<[Finder<'static>; 2]> =
    LazyLock::new(|| ["error", ".failed"].map(Finder::new));

/// The maximum distance from the start of such a mark to the byte with which its event counts as an error.
const MARK_DISTANCE_MAX: usize = 24;

/// The marks of the events that end a stream without further output, in the APIs of OpenAI, Anthropic, Ollama, llama-server and
/// LM Studio.
const CLOSING: [&str; 10] = [
    "\"finish_reason\":\"",
    "\"usage\":{",
    ".completed\"",
    ".incomplete\"",
    ".done\"",
    "\"message_delta\"",
    "_stop\"",
    "\"done\":true",
    "\"stop\":true",
    ".end\"",
];

/// The lines that make any data after them a closing event.
const CLOSING_TYPES: [&[u8]; 4] = [b"event: done", b"event: end", b".end", b"_stop"];

/// The marks of the events that a server sends before its model has produced anything.
const OPENING: [&str; 9] = [
    "\"response.created\"",
    "\"response.in_progress\"",
    ".added\"",
    "_start\"",
    ".start\"",
    "\"ping\"",
    "\"response.queued\"",
    "\"model_load.",
    "\"prompt_processing.",
];

/// The marks of a first chunk that has only the role.
const EMPTY_CONTENT: [&str; 3] = ["\"content\":\"\"", "\"content\":null", "\"assistant\"}"];

/// The marks of a chunk with output that is no content.
const OTHER_OUTPUT: [&str; 3] = [
    "\"reasoning\":\"",
    "\"reasoning_content\":\"",
    "\"tool_calls\":[{",
];

/// The types and codes with which OpenAI's, Anthropic's and LM Studio's APIs blame the request.
const OF_CLIENT: [&str; 3] = [
    "\"invalid_request",
    "\"context_length_exceeded\"",
    "\"mcp_connection_error\"",
];

/// The marks of an event that more output follows, although counts may have come with it or before it.
const UNFINISHED: [&[u8]; 5] = [
    b"message_start",
    b"content_block_",
    b"\"ping\"",
    b"\"finish_reason\":null",
    b"\"stop\":false",
];

/// An error within a stream, by whose fault it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorEvent {
    /// The server has failed.
    OfServer,
    /// It has a code of 4xx other than 429, or a type such as `invalid_request_error`.
    OfClient,
    /// It has no code, and no output came before it. LM Studio reports a prompt that is too long that way, and other servers a
    /// crash.
    Doubtful,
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

/// The data of an event, and the text before it.
#[derive(Clone, Copy)]
struct Event<'a> {
    before: &'a [u8],
    data: &'a [u8],
}

/// The events in a part of a stream, as in [`last_line`], beginning with the last.
fn events(text: &[u8], begins: bool) -> impl Iterator<Item = Event<'_>> {
    let lines = std::iter::successors(last_line(text, begins), move |(before, _)| {
        last_line(before, begins)
    });
    let is_field = |line: &[u8]| line.starts_with(b"event:") || line.starts_with(b"id:");
    lines
        .filter(move |(_, line)| !is_field(line))
        .map(|(before, data)| Event { before, data })
}

/// A part of a stream without its last line, if that is incomplete.
fn whole_lines(text: &[u8]) -> &[u8] {
    &text[..memchr::memrchr(b'\n', text).unwrap_or(0)]
}

impl Event<'_> {
    fn has(self, marks: &[&str]) -> bool {
        let data = Vec::from_iter(without_whitespace(self.data));
        marks
            .iter()
            .any(|mark| memmem::find(&data, mark.as_bytes()).is_some())
    }

    fn is_error(self) -> bool {
        let start = Vec::from_iter(without_whitespace(self.data).take(32));
        // The line may be incomplete.
        let may_be_null = start.starts_with(NO_ERROR) || NO_ERROR.starts_with(&start);
        ERROR_STARTS.iter().any(|error| start.starts_with(error)) && !may_be_null
            || ERROR_TYPES.iter().any(|line| self.before.ends_with(line))
    }

    fn is_closing(self) -> bool {
        self.has(&CLOSING) && !self.has(&["\"finish_reason\":null"])
            || CLOSING_TYPES.iter().any(|line| self.before.ends_with(line))
    }

    fn is_output(self) -> bool {
        let is_role = self.has(&["\"delta\":{\"role\""])
            && self.has(&EMPTY_CONTENT)
            && !self.has(&OTHER_OUTPUT);
        !is_role && !self.has(&OPENING) && !self.is_error() && !self.is_closing()
    }
}

/// Follows the events of one stream through a window that moves over it.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The last error, unless output has followed it.
    pub(super) error: Option<ErrorEvent>,
    /// There was output before the window.
    had_output: bool,
}

impl Follower {
    /// Reads a window whose last `new` bytes have just arrived. It `begins` if it still has the start of the stream.
    pub(super) fn follow(&mut self, window: &[u8], new: usize, begins: bool) {
        // This runs for each token, and the usual event is decided here.
        let latest = &window[window.len().saturating_sub(new + MARK_DISTANCE_MAX)..];
        if self.error.is_none() && ERROR_MARKS.iter().all(|mark| mark.find(latest).is_none()) {
            return;
        }
        // The window may begin within the line that makes its first event an error.
        let has_type = |event: &Event<'_>| {
            begins || event.before.len() > MARK_DISTANCE_MAX || event.before.contains(&b'\n')
        };
        let decides =
            |event: &Event<'_>| event.is_error() || has_type(event) && !event.is_closing();
        let last = events(window, begins)
            .next()
            .filter(|event| event.is_error());
        if let Some(event) = last.or_else(|| events(whole_lines(window), begins).find(decides)) {
            self.error = event.is_error().then(|| self.classify(event, begins));
        }
    }

    /// Notes any output in a window that is about to move. Its last `kept` bytes stay.
    pub(super) fn leave(&mut self, window: &[u8], kept: usize, begins: bool) {
        if !self.had_output {
            // A line that starts in the kept part is read with the next window.
            let whole = whole_lines(window);
            let text = if window.len() - whole.len() > kept {
                window
            } else {
                whole
            };
            self.had_output = events(text, begins).any(Event::is_output);
        }
    }

    fn classify(&self, error: Event<'_>, begins: bool) -> ErrorEvent {
        let has_code = error.has(&["\"code\":\"", "\"code\":4", "\"code\":5"]);
        if error.has(&["\"code\":4"]) && !error.has(&["\"code\":429"]) || error.has(&OF_CLIENT) {
            ErrorEvent::OfClient
        } else if has_code || self.had_output || events(error.before, begins).any(Event::is_output)
        {
            ErrorEvent::OfServer
        } else {
            ErrorEvent::Doubtful
        }
    }
}

/// Whether the last part of a stream is from before its final counts.
pub(super) fn is_unfinished(text: &[u8]) -> bool {
    let line = Vec::from_iter(without_whitespace(
        last_line(whole_lines(text), true).unwrap_or_default().1,
    ));
    memmem::find(text, b"data: [DONE]").is_none()
        && UNFINISHED
            .iter()
            .any(|mark| memmem::find(&line, mark).is_some())
}
