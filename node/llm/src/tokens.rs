//! Reads the token counts that an LLM server reports in its response (O-USE-1). Pure.
//!
//! The response passes through a small window, which is searched when it is full and at the end. A key counts only at the depth
//! at which the APIs have it, so neither a completion's text nor a tool's arguments can match.

use super::events::{self, ErrorEvent, Follower};
use super::nesting::Nesting;
use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use memchr::memmem::Finder;
use pontoon_state::catalog::is_model_name;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::sync::{Arc, LazyLock};

/// The size of the window, in bytes.
const WINDOW: usize = 3 << 10;

/// The end of a window that is searched again with the next one. A larger object may be missed.
const OVERLAP: usize = 768;

/// The keys `usage`, `timings`, `*_count` and `model`, and the index of a second result.
static KEYS: LazyLock<[Finder<'static>; 5]> = LazyLock::new(|| {
    [
        "\"usage\"",
        "\"timings\"",
        "_count\"",
        "\"model\"",
        "\"index\":1",
    ]
    .map(Finder::new)
});

/// The depth of the `index` of a choice.
const CHOICE_DEPTH: i32 = 3;

/// The tokens of one call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tokens {
    /// Includes `cached`.
    pub input: u64,
    /// The input tokens that came from the prompt cache.
    pub cached: u64,
    /// The generated tokens.
    pub output: u64,
}

/// The facts that a successful response of an LLM server has reported.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The token counts.
    pub tokens: Option<Tokens>,
    /// The model that has responded.
    pub model: Option<Arc<str>>,
}

/// The reader of one response.
#[derive(Debug, Default)]
pub struct TokenReader {
    /// False for a compressed or binary response.
    is_readable: bool,
    /// The model is not known from the request, and no window has been searched yet.
    needs_model: bool,
    is_stream: bool,
    window: Vec<u8>,
    /// The window no longer has the start of the response.
    has_moved: bool,
    /// The state at the window's start.
    nesting: Nesting,
    /// The response has a second result or choice, and llama-server's `timings`, which it reports for each result separately.
    has_several: bool,
    has_timings: bool,
    events: Follower,
    model: Option<Arc<str>>,
    usage: Counts,
    /// The counts in a server's own fields, which apply if there is no `usage`.
    native: Counts,
}

/// The last value of each field.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    input: Option<u64>,
    /// A part of `input`.
    cached: Option<u64>,
    /// Input besides `input`: read from a cache, and written to it.
    cache_read: Option<u64>,
    cache_written: Option<u64>,
    output: Option<u64>,
}

/// `usage` in the APIs of OpenAI and Anthropic.
#[derive(Deserialize)]
struct Usage {
    prompt_tokens: Option<u64>,
    input_tokens: Option<u64>,
    completion_tokens: Option<u64>,
    output_tokens: Option<u64>,
    prompt_tokens_details: Option<Details>,
    input_tokens_details: Option<Details>,
    cache_read_input_tokens: Option<u64>,
    cache_creation_input_tokens: Option<u64>,
}

#[derive(Deserialize)]
struct Details {
    cached_tokens: Option<u64>,
}

/// llama-server's `timings`.
#[derive(Deserialize)]
struct Timings {
    prompt_n: Option<u64>,
    cache_n: Option<u64>,
    predicted_n: Option<u64>,
}

impl From<Usage> for Counts {
    fn from(usage: Usage) -> Self {
        let details = usage.prompt_tokens_details.or(usage.input_tokens_details);
        Self {
            input: usage.prompt_tokens.or(usage.input_tokens),
            cached: details.and_then(|details| details.cached_tokens),
            // Some gateways add Anthropic's fields to OpenAI's, whose input includes them.
            cache_read: usage
                .cache_read_input_tokens
                .filter(|_| usage.prompt_tokens.is_none()),
            cache_written: usage
                .cache_creation_input_tokens
                .filter(|_| usage.prompt_tokens.is_none()),
            output: usage.completion_tokens.or(usage.output_tokens),
        }
    }
}

impl From<Timings> for Counts {
    fn from(timings: Timings) -> Self {
        Self {
            input: timings.prompt_n,
            cache_read: timings.cache_n,
            output: timings.predicted_n,
            ..Self::default()
        }
    }
}

impl Counts {
    fn update(&mut self, later: Self) {
        *self = Self {
            input: later.input.or(self.input),
            cached: later.cached.or(self.cached),
            cache_read: later.cache_read.or(self.cache_read),
            cache_written: later.cache_written.or(self.cache_written),
            output: later.output.or(self.output),
        };
    }

    /// Applies the first and the last object among the values of a key, and returns whether there is one. A server may repeat it for
    /// each token.
    fn update_from<'a, T: DeserializeOwned + Into<Self>>(
        &mut self,
        values: impl Iterator<Item = &'a [u8]>,
    ) -> bool {
        let mut objects = Vec::from_iter(values).into_iter();
        let is_found = objects.len() > 0;
        let first = objects.find_map(parse::<T>);
        for object in [first, objects.rev().find_map(parse::<T>)]
            .into_iter()
            .flatten()
        {
            self.update(object.into());
        }
        is_found
    }

    fn tokens(self) -> Option<Tokens> {
        self.input.or(self.output)?;
        let parts = [self.input, self.cache_read, self.cache_written];
        Some(Tokens {
            input: parts.into_iter().flatten().fold(0, u64::saturating_add),
            cached: self.cached.or(self.cache_read).unwrap_or(0),
            output: self.output.unwrap_or(0),
        })
    }
}

impl TokenReader {
    /// A reader for a response with these headers. With `needs_model`, it also looks for the model's name.
    pub fn new(headers: &HeaderMap, needs_model: bool) -> Self {
        let kind = headers
            .get(CONTENT_TYPE)
            .map_or(&[][..], |value| value.as_bytes());
        let is_binary = [b"audio/", b"image/", b"video/"]
            .iter()
            .any(|prefix| kind.starts_with(*prefix));
        let is_plain = headers
            .get(CONTENT_ENCODING)
            .is_none_or(|coding| coding == "identity");
        Self {
            is_readable: is_plain && !is_binary,
            is_stream: kind.starts_with(b"text/event-stream")
                || kind.starts_with(b"application/x-ndjson"),
            needs_model,
            ..Self::default()
        }
    }

    /// Whether the response is text.
    pub fn is_readable(&self) -> bool {
        self.is_readable
    }

    /// Reads the next part of the body.
    pub fn observe(&mut self, mut data: &[u8]) {
        while self.is_readable && !data.is_empty() {
            if self.window.len() == WINDOW {
                self.search();
                if self.is_stream {
                    self.events.leave(&self.window, OVERLAP, !self.has_moved);
                }
                self.nesting
                    .advance(&self.window[..WINDOW - OVERLAP], self.is_stream);
                self.window.drain(..WINDOW - OVERLAP);
                self.has_moved = true;
            }
            let (now, later) = data.split_at(data.len().min(WINDOW - self.window.len()));
            self.window.reserve_exact(WINDOW - self.window.len());
            self.window.extend_from_slice(now);
            if self.is_stream {
                self.events.follow(&self.window, now.len(), !self.has_moved);
            }
            data = later;
        }
    }

    /// The last error so far, unless output has followed it.
    pub fn error_event(&self) -> Option<ErrorEvent> {
        self.events.error
    }

    /// The counts of a stream that is not `is_whole`, or that ends in an error, apply only if they were final.
    pub fn finish(&mut self, is_whole: bool) -> Report {
        self.search();
        let is_final = self.events.error.is_none()
            && !(self.has_several && self.has_timings)
            && (is_whole || !self.is_stream || !events::is_unfinished(&self.window));
        Report {
            tokens: self
                .usage
                .tokens()
                .or(self.native.tokens())
                .filter(|_| is_final),
            model: self.model.clone(),
        }
    }

    fn search(&mut self) {
        let [usage, timings, count, model, index] = &*KEYS;
        let text = &self.window[..];
        let is_stream = self.is_stream;
        let nesting = self.nesting;
        // Returns a predicate for the rising positions of keys.
        let is_within = |depth_max: i32| {
            let mut nesting = nesting;
            let mut from = 0;
            move |at: usize| {
                nesting.advance(&text[std::mem::replace(&mut from, at)..at], is_stream);
                nesting.depth().is_some_and(|depth| depth <= depth_max)
            }
        };
        // Events wrap the response in `response` or `message`.
        let response_depth = if is_stream { 2 } else { 1 };
        let values = |key: &'static Finder<'static>, depth_max, first: u8| {
            let mut is_within = is_within(depth_max);
            key.find_iter(text).filter_map(move |at| {
                value_at(&text[at + key.needle().len()..])
                    .filter(|value| value.first() == Some(&first) && is_within(at))
            })
        };
        self.usage
            .update_from::<Usage>(values(usage, response_depth, b'{'));
        self.has_timings |= self.native.update_from::<Timings>(values(timings, 1, b'{'));
        self.has_several = self.has_several || index.find_iter(text).any(is_within(CHOICE_DEPTH));
        let mut is_outermost = is_within(1);
        for at in count.find_iter(text) {
            let fields = [
                (&b"\"prompt_eval"[..], &mut self.native.input),
                (b"\"prompt_eval_cached", &mut self.native.cached),
                (b"\"eval", &mut self.native.output),
            ];
            let mut fields = fields
                .into_iter()
                .filter(|(start, _)| text[..at].ends_with(start));
            let Some((_, field)) = fields.find(|(start, _)| is_outermost(at - start.len())) else {
                continue;
            };
            // A number at the window's end may continue.
            let value = value_at(&text[at + count.needle().len()..])
                .filter(|value| !value.iter().all(u8::is_ascii_digit));
            *field = value.and_then(parse).or(*field);
        }
        if std::mem::take(&mut self.needs_model) {
            let name = values(model, response_depth, b'"')
                .next()
                .and_then(parse::<String>);
            self.model = name.filter(|name| is_model_name(name)).map(Arc::from);
        }
    }
}

/// The text from the start of a value on, given the text behind its key.
fn value_at(text: &[u8]) -> Option<&[u8]> {
    Some(
        text.trim_ascii_start()
            .strip_prefix(b":")?
            .trim_ascii_start(),
    )
}

/// Parses the value with which a text begins.
fn parse<T: DeserializeOwned>(text: &[u8]) -> Option<T> {
    T::deserialize(&mut serde_json::Deserializer::from_slice(text)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A response around `$`, which stands for any amount of other text, and its input, cached and output tokens.
    const RESPONSES: [(&str, Option<[u64; 3]>); 14] = [
        (
            r#"{"choices":[$],"usage": {"prompt_tokens":120,"completion_tokens":35,"prompt_tokens_details":{"cached_tokens":100}},"x":[$]}"#,
            Some([120, 100, 35]),
        ),
        (
            r#"{"usage":{"prompt_tokens":8,"total_tokens":8},"data":[$]}"#,
            Some([8, 0, 0]),
        ),
        (
            r#"data: {"usage":null}$data: {"response":{"usage":{"input_tokens":7,"input_tokens_details":null,"output_tokens":2}}}"#,
            Some([7, 0, 2]),
        ),
        (
            r#"data: {"message":{"usage":{"input_tokens":5,"cache_read_input_tokens":90,"output_tokens":1}}}$data: {"usage":{"output_tokens":44}}"#,
            Some([95, 90, 44]),
        ),
        (
            r#"$data: {"timings":{"prompt_n":1}}$data: {"timings":{"cache_n":30,"prompt_n":4,"predicted_n":16}}"#,
            Some([34, 30, 16]),
        ),
        (
            r#"{"usage":{"prompt_tokens":9,"completion_tokens":3},"timings":{"prompt_n":1,"predicted_n":2}}$"#,
            Some([9, 0, 3]),
        ),
        (
            r#"${"done":true,"prompt_eval_count":31234,"eval_count":12345}$"#,
            Some([31234, 0, 12345]),
        ),
        (
            r#"$data: {"content":"\"usage\":{\"prompt_tokens\":5} \"eval_count\":3","memory_usage":{"input_tokens":1}}"#,
            None,
        ),
        (r#"{"usage":{"type":"duration","seconds":4}}$"#, None),
        (
            r#"{"message":{"content":"}\\$\"]}","tool_calls":[$
                {"arguments":{"usage":{"output_tokens":2000000},"eval_count":7}}]},"eval_count":30}"#,
            Some([0, 0, 30]),
        ),
        (
            r#"{"usage":{"output_tokens":3},$"metadata":{"usage":{"output_tokens":1}}}"#,
            Some([0, 0, 3]),
        ),
        (
            r#"[{"timings":{"predicted_n":10}},${"timings":{"predicted_n":10}}]"#,
            None,
        ),
        (
            "data: {\"index\":1,\"timings\":{\"predicted_n\":9}}\n$\ndata: {\"index\":0,\"timings\":{\"predicted_n\":4}}\n",
            None,
        ),
        (
            "data: {\"choices\":[{\"delta\":{\"tool_calls\":[{\"index\":1}]}}]}\n$\ndata: {\"timings\":{\"predicted_n\":4}}\n",
            Some([0, 0, 4]),
        ),
    ];

    proptest! {
        /// Proves O-USE-1b.
        #[test]
        fn o_use_1_counts_do_not_depend_on_their_position_or_on_frames(padding in 0..3 * WINDOW, frame in 1..2 * WINDOW) {
            for (template, expected) in RESPONSES {
                let mut reader = TokenReader::new(&HeaderMap::new(), false);
                reader.is_stream = template.contains("data: ");
                for data in template.replace('$', &" ".repeat(padding)).as_bytes().chunks(frame) {
                    reader.observe(data);
                    prop_assert!(reader.window.capacity() <= WINDOW);
                }
                let tokens = reader.finish(true).tokens.map(|one| [one.input, one.cached, one.output]);
                prop_assert_eq!(tokens, expected, "{}", template);
            }
        }
    }

    fn read_stream(text: &str, frame: usize) -> TokenReader {
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, "text/event-stream".parse().unwrap())]);
        let mut reader = TokenReader::new(&headers, false);
        text.as_bytes()
            .chunks(frame)
            .for_each(|data| reader.observe(data));
        reader
    }

    proptest! {
        /// Proves C-EJE-1d.
        #[test]
        fn c_eje_1_error_counts_unless_output_follows_it(padding in 0..3 * WINDOW, frame in 1..2 * WINDOW) {
            let server = Some(ErrorEvent::OfServer);
            let doubtful = Some(ErrorEvent::Doubtful);
            for (template, expected) in [
                ("{\"done\":false,\"x\":\"$\"}\n{\"error\":\"$\"}\n", server),
                ("data: {\"error\": {\"code\": 500, \"message\": \"$\"}}\r\n\r\n: ping\n\ndata: [DONE]\n\n", server),
                ("event: error\ndata: {\"type\":\"error\",\"error\":{\"message\":\"$\"}}\n\n", doubtful),
                ("data: {\"type\":\"response.created\",\"x\":\"$\"}\n\ndata: {\"error\":{\"code\":null}}\n\n", doubtful),
                ("data: {\"choices\":[{\"delta\":{\"role\":\"assistant\"}}]}\n\ndata: {\"error\":\"$\"}\n\n", doubtful),
                ("data: {\"x\":\"$\"}\n\nevent: error\ndata: {}\n\nevent: chat.end\ndata: {\"type\":\"chat.end\",\"x\":\"$\"}\n\n", server),
                ("data: {\"error\":{\"code\":500,\"x\":\"$\"}}\n\ndata: {\"choices\":[{\"finish_reason\":\"stop\"}]}\n\ndata: {\"usage\":{}}\n\n", server),
                ("data: {\"x\":\"$\"}\n\nevent: error\ndata: {\"code\":500}\n\n", server),
                ("data: {}\n\nerror: {\"message\":\"$\"}\n\n", server),
                ("data: {\"x\":\"$\"}\n\ndata: {\"error\":{\"code\":400}}\n\n", Some(ErrorEvent::OfClient)),
                ("data: {\"error\":\"$\"}\n\ndata: {\"choices\":[]}\n\n", None),
                ("event: error\ndata: {\"error\":{\"type\":\"invalid_request\",\"code\":\"$\"}}\n\n", Some(ErrorEvent::OfClient)),
                ("data: {\"error\":null,\"x\":\"$\"}\n\n", None),
                ("{\"message\":{\"x\":\"$\",\"arguments\":{\"error\":1}}}\n", None),
            ] {
                let reader = read_stream(&template.replace('$', &"x".repeat(padding)), frame);
                prop_assert_eq!(reader.error_event(), expected, "{}", template);
            }
        }
    }

    /// Proves O-USE-1c.
    #[test]
    fn o_use_1_stream_that_is_cut_before_its_final_counts_has_none() {
        let start = "data: {\"type\":\"message_start\",\"usage\":{\"input_tokens\":5,\"output_tokens\":0}}\n\n";
        let running = "data: {\"choices\":[{\"finish_reason\": null}],\"usage\":{\"completion_tokens\":2}}\n\n";
        for (text, expected) in [
            (start.to_owned(), None),
            (
                format!("{start}data: {{\"type\":\"content_block_delta\"}}\n\n"),
                None,
            ),
            (
                format!(
                    "{start}data: {{\"type\":\"message_delta\",\"usage\":{{\"output_tokens\":9}}}}\n\n"
                ),
                Some(9),
            ),
            (format!("{start}data: {{\"ty"), None),
            (running.to_owned(), None),
            (format!("{running}data: [DONE]\n\n"), Some(2)),
        ] {
            let tokens = read_stream(&text, 7).finish(false).tokens;
            assert_eq!(tokens.map(|one| one.output), expected, "{text}");
        }
    }

    #[test]
    fn o_use_1_model_comes_from_the_first_event() {
        let mut reader = TokenReader::new(&HeaderMap::new(), true);
        reader.observe(br#"data: {"model": "qwen"} data: {"model":"other"}"#);
        assert_eq!(reader.finish(true).model.as_deref(), Some("qwen"));
    }
}
