//! Estimates the tokens of a request or a response from its JSON, for a server that reports none (C-USR-4). Pure.
//!
//! It keeps only the first few bytes of each generated text. [`super::weight`] weighs the strings.

use super::repeats::{Output, START};
use super::weight::{BLOCK, Block, TOKEN, Weight, mask};

/// The ends of a request's keys whose values are text, whatever they look like.
const PROMPT_KEYS: [&[u8]; 3] = [b"content", b"text", b"prompt"];

/// A request's text counts up to this many tokens, which exceeds the context of models. It limits the time that one request can take.
const REQUEST_TOKENS_MAX: u64 = 1_000_000;

/// The number of bytes of a string that are read between two checks of that limit.
const STRETCH_MAX: usize = 4 << 10;

/// The ends of the keys under which the APIs of OpenAI, Anthropic, Ollama and llama-server return generated text.
const OUTPUT_KEYS: [&[u8]; 8] = [
    b"content",
    b"text",
    b"delta",
    b"response",
    b"easoning",
    b"thinking",
    b"rguments",
    b"_json",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Place {
    #[default]
    Start,
    Outside,
    Number,
    String,
    /// In an incomplete escape, with its bytes so far and their number.
    Escape([u8; 6], u8),
    /// The request is not JSON.
    Ignored,
}

/// The state within one string.
#[derive(Clone, Copy, Debug, Default)]
struct Text {
    weight: Weight,
    /// Its last bytes.
    end: u64,
    /// Its first bytes and their number, if it was generated.
    start: [u8; START],
    start_length: usize,
}

/// The estimate of one body.
#[derive(Debug, Default)]
pub struct Estimator {
    is_response: bool,
    place: Place,
    text: Text,
    /// The last bytes of the last string.
    key: u64,
    /// The number of open objects and arrays.
    depth: u32,
    /// The last string ends like a key for text.
    is_text_key: bool,
    /// A colon has followed it.
    is_text: bool,
    /// The weight of a request.
    weight: u64,
    output: Output,
}

/// The character and the length of the escape that `data` begins with; `None` if that is incomplete.
fn unescape(data: &[u8]) -> Option<(u16, usize)> {
    Some(match data.get(1)? {
        b'u' => {
            let digit = |byte: u8| u16::from((byte & 0xf) + 9 * (byte >> 6 & 1)) & 0xf;
            let digits = data.get(2..6)?.iter();
            (digits.fold(0, |value, byte| value << 4 | digit(*byte)), 6)
        }
        b'n' | b'r' | b't' | b'b' | b'f' => (b'\n'.into(), 2),
        byte => ((*byte).into(), 2),
    })
}

impl Text {
    fn extend_start(&mut self, data: &[u8]) {
        let length = data.len().min(START - self.start_length);
        self.start[self.start_length..][..length].copy_from_slice(&data[..length]);
        self.start_length += length;
    }

    fn add_to(&self, output: &mut Output, key: u64) {
        output.add(
            key,
            (self.start_length == START).then_some(self.start),
            self.total(),
        );
    }

    fn extend_end(&mut self, data: &[u8]) {
        for byte in &data[data.len().saturating_sub(8)..] {
            self.end = self.end << 8 | u64::from(*byte);
        }
    }

    /// A string that is not empty has at least one token.
    fn total(&self) -> u64 {
        self.weight.total().max(TOKEN * u64::from(self.end != 0))
    }

    fn ends_with(&self, end: &[u8]) -> bool {
        self.end.to_be_bytes().ends_with(end)
    }
}

impl Estimator {
    /// Counts all strings and numbers of a request. Its keys stand in for the chat template.
    pub fn of_request() -> Self {
        Self::default()
    }

    /// Counts the generated text of a response, and at least one token for each event that has some.
    pub fn of_response() -> Self {
        Self {
            is_response: true,
            place: Place::Outside,
            ..Self::default()
        }
    }

    /// Reads the next part of the body.
    pub fn observe(&mut self, mut data: &[u8]) {
        while let Some((&byte, rest)) = data.split_first() {
            if !self.is_response
                && self.weight + self.text.weight.so_far() >= REQUEST_TOKENS_MAX * TOKEN
            {
                return;
            }
            let length = match self.place {
                Place::String => self.read_characters(&data[..data.len().min(STRETCH_MAX)]),
                Place::Number => data
                    .first_chunk()
                    .map_or(0, |block| self.read_numbers(block)),
                _ => 0,
            };
            if length > 0 {
                data = &data[length..];
                continue;
            }
            data = rest;
            self.place = match (self.place, byte) {
                (Place::Ignored, _) => return,
                (Place::Start, b'{') => {
                    self.depth = 1;
                    Place::Outside
                }
                // These may be a byte-order mark.
                (Place::Start, b' ' | b'\t' | b'\r' | b'\n' | 0x80..) => Place::Start,
                (Place::Start, _) => Place::Ignored,
                // A stream's comment may have a single quote.
                (Place::String, b'"' | b'\n') => self.end_string(),
                (Place::String, _) => Place::Escape([byte; 6], 1),
                (Place::Escape(mut bytes, length), _) => {
                    bytes[usize::from(length)] = byte;
                    if let Some((character, _)) = unescape(&bytes[..=usize::from(length)]) {
                        self.add_character(character);
                        Place::String
                    } else {
                        Place::Escape(bytes, length + 1)
                    }
                }
                (_, b'"') => {
                    self.text.weight.is_prompt = self.is_text && !self.is_response;
                    Place::String
                }
                (Place::Number, b'0'..=b'9' | b'.') => Place::Number,
                // A prompt may be a list of token ids.
                (_, b'0'..=b'9') => {
                    self.weight += TOKEN * u64::from(!self.is_response);
                    Place::Number
                }
                (_, b' ') => Place::Outside,
                _ => {
                    self.is_text = self.is_text_key && byte == b':';
                    self.depth = match byte {
                        b'{' | b'[' => self.depth.saturating_add(1),
                        b'}' | b']' => self.depth.saturating_sub(1),
                        _ => self.depth,
                    };
                    if self.depth == 0 {
                        self.output.end_event();
                    }
                    Place::Outside
                }
            };
        }
    }

    /// Reads up to the end of a string, or to an incomplete escape. Returns the number of bytes.
    fn read_characters(&mut self, data: &[u8]) -> usize {
        let mut rest = data;
        loop {
            match rest.first() {
                None | Some(b'"' | b'\n') => break,
                Some(b'\\') => {
                    let Some((character, length)) = unescape(rest) else {
                        break;
                    };
                    self.add_character(character);
                    rest = &rest[length..];
                }
                Some(_) => {
                    let plain;
                    (plain, rest) = rest
                        .split_at(memchr::memchr3(b'"', b'\\', b'\n', rest).unwrap_or(rest.len()));
                    self.text.extend_end(plain);
                    if self.is_response && self.is_text {
                        self.text.extend_start(plain);
                    }
                    if self.counts_string() {
                        self.text.weight.add(plain);
                    }
                }
            }
        }
        data.len() - rest.len()
    }

    /// Every string of a request counts, but only the generated text of a response.
    fn counts_string(&self) -> bool {
        !self.is_response || self.is_text
    }

    fn add_character(&mut self, character: u16) {
        if self.is_response {
            self.text.extend_start(&character.to_le_bytes());
        }
        self.text.end = self.text.end << 8 | u64::from(character.min(0xff));
        if self.counts_string() {
            self.text.weight.add_character(character);
        }
    }

    /// Reads a block that continues a number, if it has only lists of numbers. Returns the number of bytes.
    fn read_numbers(&mut self, block: &Block) -> usize {
        let count = |wanted: u8| {
            block
                .iter()
                .map(|byte| u8::from(*byte == wanted))
                .sum::<u8>()
        };
        let has_others = block.iter().fold(false, |any, byte| {
            any | (*byte == b'"') | (*byte == b'{') | (*byte == b'}')
        });
        if has_others {
            return 0;
        }
        let depth = self.depth.saturating_add(count(b'[').into());
        let Some(depth @ 1..) = depth.checked_sub(count(b']').into()) else {
            return 0;
        };
        let numeric = mask(block, |byte| byte.is_ascii_digit() | (byte == b'.'));
        if !self.is_response {
            self.weight += TOKEN * u64::from((numeric & !(numeric << 1 | 1)).count_ones());
        }
        if numeric >> (BLOCK - 1) == 0 {
            self.place = Place::Outside;
        }
        self.depth = depth;
        self.is_text = false;
        BLOCK
    }

    fn end_string(&mut self) -> Place {
        let text = std::mem::take(&mut self.text);
        if !self.is_response {
            self.weight += text.total();
        } else if self.is_text {
            text.add_to(&mut self.output, self.key);
        }
        self.key = text.end;
        let keys: &[&[u8]] = if self.is_response {
            &OUTPUT_KEYS
        } else {
            &PROMPT_KEYS
        };
        self.is_text_key = keys.iter().any(|key| text.ends_with(key));
        self.is_text = false;
        Place::Outside
    }

    /// The tokens so far.
    pub fn tokens(&self) -> u64 {
        if !self.is_response {
            return (self.weight + self.text.total()).div_ceil(TOKEN);
        }
        let mut output = self.output.clone();
        if self.is_text {
            self.text.add_to(&mut output, self.key);
        }
        output.total().div_ceil(TOKEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    const SENTENCE: &str = "The old boat came home late with a load of fish. ";

    fn estimate(mut estimator: Estimator, body: &str) -> u64 {
        estimator.observe(body.as_bytes());
        estimator.tokens()
    }

    fn of_prompt(content: &serde_json::Value) -> u64 {
        estimate(
            Estimator::of_request(),
            &json!({"messages": [{"role": "user", "content": content}]}).to_string(),
        )
    }

    #[test]
    fn c_usr_4_text_counts_alike_in_any_encoding_and_media_not_by_its_bytes() {
        assert!((1_100..1_300).contains(&of_prompt(&SENTENCE.repeat(100).into())));
        let escaped = format!(
            r#"{{"prompt":"{}"}}"#,
            r"\u4f60\u597d \u0434\u0430 ".repeat(99)
        );
        let plain = format!(r#"{{"prompt":"{}"}}"#, "你好 да ".repeat(99));
        assert_eq!(
            estimate(Estimator::of_request(), &escaped),
            estimate(Estimator::of_request(), &plain)
        );
        for separator in ["", "\n"] {
            let data = format!("{}{separator}", "iVBORw0KGgo+AAAN/U9".repeat(4)).repeat(20_000);
            let tokens = of_prompt(
                &json!([{"type": "image_url", "image_url": {"url": format!("data:image/png;base64,{data}")}}]),
            );
            assert!((500..550).contains(&tokens), "{tokens}");
        }
        assert!(of_prompt(&"GATTACA".repeat(10_000).into()) > 10_000);
        assert_eq!(
            estimate(Estimator::of_request(), "--boundary\r\n\r\n\"RIFF\" 1 2 3"),
            0
        );
    }

    #[test]
    fn c_usr_4_only_the_generated_text_of_a_response_counts() {
        for event in [
            r#"data: {"id":"chatcmpl-1","model":"qwen","choices":[{"index":0,"delta":{"content":" fish"},"finish_reason":null}]}"#,
            r#"data: {"choices": [{"delta": {"role": "assistant", "content": null, "reasoning_content": "."}}]}"#,
            r#"data: {"type":"content_block_delta","index":0,"delta":{"type":"input_json_delta","partial_json":"ab"}}"#,
            r#"data: {"type":"response.output_text.delta","item_id":"msg_1","delta":"好"}"#,
            r#"{"model":"qwen","message":{"role":"assistant","content":" "},"done":false}"#,
        ] {
            assert_eq!(
                estimate(
                    Estimator::of_response(),
                    &format!(": a \" comment\n{event}\n\n").repeat(40)
                ),
                40,
                "{event}"
            );
        }
        let whole = json!({"id": "chatcmpl-1", "choices": [{"message": {"content": SENTENCE.repeat(10)}}], "data": [{"embedding": [0.5, 1.5]}]});
        assert!((110..130).contains(&estimate(Estimator::of_response(), &whole.to_string())));
    }

    /// The words of item `item`, one token each.
    fn words(item: usize, count: usize) -> Vec<String> {
        let letter = |number: usize| char::from(b'a' + (number % 26) as u8);
        Vec::from_iter(
            (0..count).map(|at| format!(" {}{}{}", letter(item), letter(at), letter(at / 26))),
        )
    }

    proptest! {
        /// Proves C-USR-4b.
        #[test]
        fn c_usr_4_repeated_text_counts_once(sizes in prop::collection::vec(12..400_usize, 1..5), step in 1..60_usize, style in 0..5) {
            let items = Vec::from_iter(sizes.iter().enumerate().map(|(item, count)| words(item, *count)));
            let event = |key: &str, words: &[String]| format!("data: {}\n\n", json!({key: words.concat()}));
            let pieces = |step| String::from_iter(items.iter().flat_map(|item| item.chunks(step)).map(|piece| event("delta", piece)));
            let stream = match style {
                0 => pieces(step),
                // Each item is closed three times, and is in the final event.
                1 => pieces(1) + &String::from_iter(items.iter().map(|item| event("text", item).repeat(4))),
                // The same for items that are sent whole.
                2 => String::from_iter(items.iter().map(|item| event("delta", item) + &event("text", item).repeat(4))),
                // The outputs of a batch begin alike.
                3 => json!(Vec::from_iter(items.iter().map(|item| json!({"text": words(0, item.len()).concat()})))).to_string(),
                // The items grow concurrently, and each event has all text of one.
                _ => String::from_iter((step..400 + step).step_by(step).flat_map(|end| {
                    let growing = items.iter().filter(move |item| end < item.len() + step);
                    growing.map(move |item| event("text", &item[..end.min(item.len())]))
                })),
            };
            let generated = sizes.iter().sum::<usize>() as u64;
            let counted = estimate(Estimator::of_response(), &stream);
            prop_assert!((generated * 9 / 10..=generated).contains(&counted), "{counted} for {generated}");
        }

        #[test]
        fn each_token_id_counts_once(lists in prop::collection::vec(prop::collection::vec(0..200_000_u32, 0..80), 0..9), is_pretty: bool) {
            let body = json!({"input": lists});
            let body = if is_pretty { format!("{body:#}") } else { body.to_string() };
            prop_assert_eq!(estimate(Estimator::of_request(), &body), 1 + lists.concat().len() as u64);
        }

        #[test]
        fn escapes_do_not_change_an_estimate(text in "([a-z ]{0,20}|[^\u{10000}-\u{10ffff}]{0,3}){1,20}", frame in 1..200_usize) {
            let escaped = String::from_iter(text.encode_utf16().map(|unit| format!("\\u{unit:04x}")));
            let mut estimator = Estimator::of_request();
            format!(r#"{{"text":"{escaped}"}}"#).as_bytes().chunks(frame).for_each(|part| estimator.observe(part));
            prop_assert_eq!(estimator.tokens(), estimate(Estimator::of_request(), &json!({"text": text}).to_string()));
        }

        #[test]
        fn a_prompt_counts_like_other_text(words in prop::collection::vec(".{0,12}", 0..40)) {
            let [prompt, other] = ["text", "name"].map(|key| json!({key: words.join(" ")}).to_string());
            prop_assert_eq!(estimate(Estimator::of_request(), &prompt), estimate(Estimator::of_request(), &other));
        }


        #[test]
        fn frames_do_not_change_an_estimate(text in ".{0,200}", cut in 0..900_usize, is_response: bool) {
            let new = || if is_response { Estimator::of_response() } else { Estimator::of_request() };
            let body = json!({"content": text}).to_string();
            let (first, second) = body.as_bytes().split_at(cut.min(body.len()));
            let mut estimator = new();
            estimator.observe(first);
            estimator.observe(second);
            prop_assert_eq!(estimator.tokens(), estimate(new(), &body));
        }
    }
}
