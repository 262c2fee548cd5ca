//! Estimates the tokens of a request or a response from its JSON, for a server that reports none (C-USR-4). Pure.
//!
//! It reads each byte once, and keeps only the first few of each generated text. The weights are in hundredths of a token, and were fitted to the tokenizers of common models.

use super::repeats::{Output, START};

/// The weights of the first letter of a word, of each letter after [`SHORT_WORD`], of a digit, and of any other visible ASCII character.
const WORD: u64 = 100;
const LETTER: u64 = 15;
const DIGIT: u64 = 70;
const SYMBOL: u64 = 60;

/// The weights of a character with two bytes in UTF-8, such as a Cyrillic one, and of a longer one, such as a Chinese one.
const NARROW: u64 = 40;
const WIDE: u64 = 75;

const TOKEN: u64 = 100;

/// Most words of up to this many letters are one token.
const SHORT_WORD: u32 = 6;

/// A run of this many characters of base64 is no text.
const ENCODED_RUN: u32 = 64;

/// A string with at least this many such characters is an image or a sound, which counts as [`MEDIA_TOKENS`].
const MEDIA_MIN: u32 = 1_024;
const MEDIA_TOKENS: u64 = 500;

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
    Escape,
    /// In `\uXXXX`, with the number of digits that were read, and their value.
    Unicode(u8, u32),
    /// The request is not JSON.
    Ignored,
}

/// The state within one string.
#[derive(Clone, Copy, Debug, Default)]
struct Text {
    weight: u64,
    /// The length of the current word.
    letters: u32,
    /// The length and the weight of the current run of base64's characters.
    run: u32,
    run_weight: u64,
    /// The length of the runs that were no text.
    encoded: u32,
    /// It is a prompt, so it has no encoded runs.
    is_prompt: bool,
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

/// The weight of a character that is no letter of ASCII.
const fn weight_of(character: u32) -> u64 {
    match character {
        0x20 => 0,
        0x30..=0x39 => DIGIT,
        0..0x80 => SYMBOL,
        0x80..0x800 => NARROW,
        _ => WIDE,
    }
}

/// For each byte of UTF-8: its own weight, and 1 if it is a letter of ASCII.
const BYTES: [(u8, u8); 256] = {
    let mut all = [(0, 0); 256];
    let mut byte = 0;
    while byte < all.len() {
        all[byte] = match byte as u8 {
            b'a'..=b'z' | b'A'..=b'Z' => (0, 1),
            0x80..0xc0 => (0, 0),
            0xe0.. => (WIDE as u8, 0),
            _ => (weight_of(byte as u32) as u8, 0),
        };
        byte += 1;
    }
    all
};

fn is_base64(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/')
}

impl Text {
    fn add(&mut self, character: u32) {
        self.end = self.end << 8 | u64::from(character.min(0xff));
        let byte = u8::try_from(character).unwrap_or(0xff);
        self.letters = if byte.is_ascii_alphabetic() {
            self.letters.saturating_add(1)
        } else {
            0
        };
        let weight = match self.letters {
            0 => weight_of(character),
            1 => WORD,
            2..=SHORT_WORD => 0,
            _ => LETTER,
        };
        if is_base64(byte) && !self.is_prompt {
            self.run = self.run.saturating_add(1);
            self.run_weight += weight;
        } else {
            // The line breaks of wrapped base64 are no text either.
            let is_text = self.end_run();
            self.weight += weight * u64::from(is_text);
        }
    }

    /// Adds characters without escapes.
    fn add_all(&mut self, mut data: &[u8]) {
        while let Some((&byte, rest)) = data.split_first() {
            if self.run >= ENCODED_RUN && is_base64(byte) {
                let length = data.iter().take_while(|byte| is_base64(**byte)).count();
                self.run = self.run.saturating_add(length as u32);
                data = &data[length..];
                continue;
            }
            data = rest;
            match byte {
                0x80..0xc0 => {}
                0xe0.. => self.add(0x800),
                _ => self.add(byte.into()),
            }
        }
    }

    /// The same for a prompt, in a loop without branches.
    fn add_prompt(&mut self, data: &[u8]) {
        let mut letters = self.letters;
        let mut weight = 0;
        for byte in data {
            let (own, letter) = BYTES[usize::from(*byte)];
            letters = (letters + 1) * u32::from(letter);
            weight += u64::from(own)
                + WORD * u64::from(letters == 1)
                + LETTER * u64::from(letters > SHORT_WORD);
        }
        self.letters = letters.min(SHORT_WORD);
        self.weight += weight;
        self.skip(data);
    }

    fn extend_start(&mut self, data: &[u8]) {
        let length = data.len().min(START - self.start_length);
        self.start[self.start_length..][..length].copy_from_slice(&data[..length]);
        self.start_length += length;
    }

    fn add_to(self, output: &mut Output, key: u64) {
        output.add(
            key,
            (self.start_length == START).then_some(self.start),
            self.total(),
        );
    }

    /// Keeps only the end of characters that don't count.
    fn skip(&mut self, data: &[u8]) {
        for byte in &data[data.len().saturating_sub(8)..] {
            self.end = self.end << 8 | u64::from(*byte);
        }
    }

    /// Returns whether the run was text.
    fn end_run(&mut self) -> bool {
        let run = std::mem::take(&mut self.run);
        let weight = std::mem::take(&mut self.run_weight);
        if run < ENCODED_RUN {
            self.weight += weight;
        } else {
            self.encoded = self.encoded.saturating_add(run);
        }
        run < ENCODED_RUN
    }

    /// A string that is not empty has at least one token.
    fn total(mut self) -> u64 {
        self.end_run();
        let media = if self.encoded >= MEDIA_MIN {
            MEDIA_TOKENS * TOKEN
        } else {
            u64::from(self.encoded) * LETTER
        };
        (self.weight + media).max(TOKEN * u64::from(self.end != 0))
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
            if !self.is_response && self.weight + self.text.weight >= REQUEST_TOKENS_MAX * TOKEN {
                return;
            }
            if self.place == Place::String && !matches!(byte, b'"' | b'\\' | b'\n') {
                let next = &data[..data.len().min(STRETCH_MAX)];
                let length = memchr::memchr3(b'"', b'\\', b'\n', next).unwrap_or(next.len());
                let plain;
                (plain, data) = data.split_at(length);
                match (self.is_response, self.is_text) {
                    (true, false) => self.text.skip(plain),
                    (false, true) => self.text.add_prompt(plain),
                    (false, false) => self.text.add_all(plain),
                    (true, true) => {
                        self.text.extend_start(plain);
                        self.text.add_all(plain);
                    }
                }
                continue;
            }
            data = rest;
            self.place = match (self.place, byte) {
                (Place::Ignored, _) => return,
                (Place::Start, b'{') => Place::Outside,
                // These may be a byte-order mark.
                (Place::Start, b' ' | b'\t' | b'\r' | b'\n' | 0x80..) => Place::Start,
                (Place::Start, _) => Place::Ignored,
                // A stream's comment may have a single quote.
                (Place::String, b'"' | b'\n') => self.end_string(),
                (Place::String, _) => Place::Escape,
                (Place::Escape, b'u') => Place::Unicode(0, 0),
                (Place::Escape, b'n' | b'r' | b't' | b'b' | b'f') => self.add(b'\n'.into()),
                (Place::Escape, _) => self.add(byte.into()),
                (Place::Unicode(count, value), _) => {
                    let value = value << 4 | char::from(byte).to_digit(16).unwrap_or(0);
                    if count == 3 {
                        self.add(value)
                    } else {
                        Place::Unicode(count + 1, value)
                    }
                }
                (_, b'"') => {
                    self.text.is_prompt = self.is_text && !self.is_response;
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

    fn add(&mut self, character: u32) -> Place {
        self.text.extend_start(&character.to_le_bytes()[..2]);
        self.text.add(character);
        Place::String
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

        /// A prompt has a loop of its own. Under another key, short words have the same weights.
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
