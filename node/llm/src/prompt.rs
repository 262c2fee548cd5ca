//! Identifies the conversation of a chat request, by the texts before the model's first output (C-ANY-9), and the beginning of a
//! completion's prompt (C-ANY-14). Pure.
//!
//! It reads the fields of OpenAI's Chat and Responses APIs, Anthropic's Messages, and the servers' own routes, during [`super::fields`]'s pass
//! over the body. Texts are hashed as they are encoded, so none is copied. Other fields are left out, because clients move marks
//! such as `cache_control` between turns.

use super::nesting::closing_quote;
use super::prefix::{HASHED_MAX, PrefixHasher, Prefixes};
use crc32c::crc32c_append;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// The number of bytes at each end of a text that are hashed.
const SAMPLE: usize = 1 << 10;

/// The start of a conversation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Prompt {
    system: u32,
    messages: u32,
    /// The hashes of its beginning.
    pub prefixes: Prefixes,
    /// The hash of `prompt_cache_key`.
    pub cache_key: Option<u32>,
    /// The request has earlier output of the model, so it is not a first turn.
    pub has_output: bool,
    /// The request has a prompt in place of messages, so it is part of no conversation.
    pub is_completion: bool,
    /// The size of the request's body.
    pub bytes: u32,
}

/// Reads a [`Prompt`] from the fields of a request.
#[derive(Default)]
pub(crate) struct PromptReader {
    system: Texts,
    messages: Texts,
    cache_key: Option<u32>,
    has_output: bool,
    has_messages: bool,
    /// These count only without messages: beside those, they may differ in each turn.
    context: Option<Texts>,
    prompt: Option<Texts>,
}

/// The hashes of a sequence of texts.
#[derive(Default)]
struct Texts {
    samples: u32,
    prefixes: PrefixHasher,
}

/// A field of a request, a message or a part of a message. Those of an unexpected type are `Other`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Field {
    System(Shape),
    Messages(Shape),
    /// The text or the token ids to complete, or a batch of them.
    Prompt(Shape),
    /// The token ids that precede the prompt.
    Context(Shape),
    CacheKey,
    Content(Shape),
    Role,
    Type,
    Text(Shape),
    Other,
}

/// The type of a value, with its offset in the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    String(usize),
    Array(usize),
}

impl Field {
    /// `name` is a key that the parser has just read from `body`.
    pub(crate) fn of(body: &[u8], name: &str) -> Self {
        let shape = || Shape::after(body, name);
        let string = || match shape()? {
            Shape::String(at) => Some(at),
            Shape::Array(_) => None,
        };
        let field = match name {
            "system" | "instructions" | "system_prompt" | "input_extra" => {
                shape().map(Field::System)
            }
            "messages" | "input" => shape().map(Field::Messages),
            "prompt" | "input_ids" | "token_ids" | "inputs" | "instances" | "input_prefix" => {
                shape().map(Field::Prompt)
            }
            "context" => shape().map(Field::Context),
            "content" => shape().map(Field::Content),
            "prompt_cache_key" => string().and(Some(Field::CacheKey)),
            "role" => string().and(Some(Field::Role)),
            "type" => string().and(Some(Field::Type)),
            "text" => shape().map(Field::Text),
            _ => None,
        };
        field.unwrap_or(Field::Other)
    }
}

impl Shape {
    /// The shape of a key's value. serde can't look ahead, and would copy a string to find out. `None` also for a key with
    /// escapes, which is not a slice of the body.
    fn after(body: &[u8], key: &str) -> Option<Self> {
        let end = key.as_ptr().addr().checked_sub(body.as_ptr().addr())? + key.len();
        let colon = body.get(end + 1..)?.trim_ascii_start();
        let value = colon.strip_prefix(b":")?.trim_ascii_start();
        match value.first()? {
            b'"' => Some(Shape::String(body.len() - value.len())),
            b'[' => Some(Shape::Array(body.len() - value.len())),
            _ => None,
        }
    }
}

impl Prompt {
    /// The same for all turns of a conversation; `None` without any text.
    pub fn hash(&self) -> Option<u32> {
        let texts = (self.system | self.messages != 0)
            .then(|| crc32c_append(self.system, &self.messages.to_le_bytes()));
        self.cache_key.or(texts)
    }
}

impl PromptReader {
    /// `bytes` is the size of the request's body.
    pub(crate) fn finish(self, bytes: usize) -> Prompt {
        let prompt = self.prompt.filter(|_| !self.has_messages);
        let is_completion = prompt.is_some();
        let system = self
            .context
            .filter(|_| is_completion)
            .unwrap_or(self.system);
        let messages = prompt.unwrap_or(self.messages);
        Prompt {
            system: system.samples,
            messages: messages.samples,
            prefixes: Prefixes::new(&system.prefixes, &messages.prefixes),
            cache_key: self.cache_key,
            has_output: self.has_output,
            is_completion,
            bytes: bytes as u32,
        }
    }

    /// Reads the value of one of the request's fields.
    pub(crate) fn read<'de, A: MapAccess<'de>>(
        &mut self,
        body: &'de [u8],
        field: Field,
        from: &mut A,
    ) -> Result<(), A::Error> {
        self.has_messages |= matches!(field, Field::Messages(_));
        match field {
            Field::Prompt(shape) | Field::Text(shape) => self
                .prompt
                .get_or_insert_default()
                .add_first_prompt(body, shape, from)?,
            Field::Context(shape) => self
                .context
                .get_or_insert_default()
                .add_first_prompt(body, shape, from)?,
            Field::System(shape) => self.system.add_content(body, shape, from)?,
            Field::Messages(Shape::String(at)) => self.messages.add(&body[at..], from)?,
            Field::Messages(Shape::Array(_)) => from.next_value_seed(Any(Messages(body, self)))?,
            Field::CacheKey => {
                let key: &RawValue = from.next_value()?;
                self.cache_key = (key.get() != "\"\"").then(|| add_sample(0, key.get().as_bytes()));
            }
            _ => drop(from.next_value::<IgnoredAny>()?),
        }
        Ok(())
    }
}

/// Maps a string without copying it.
pub(crate) struct Text<F>(pub(crate) F);

impl<'de, T, F: FnOnce(&str) -> T> DeserializeSeed<'de> for Text<F> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<T, D::Error> {
        from.deserialize_str(self)
    }
}

impl<T, F: FnOnce(&str) -> T> Visitor<'_> for Text<F> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E>(self, text: &str) -> Result<T, E> {
        Ok(self.0(text))
    }
}

impl Texts {
    /// Adds the next value, which is the string that `rest` begins with.
    fn add<'de, A: MapAccess<'de>>(&mut self, rest: &[u8], from: &mut A) -> Result<(), A::Error> {
        from.next_value::<IgnoredAny>()?;
        let mut text = &rest[..string_length(rest)];
        // Claude Code begins its system prompt with a line that differs in each request.
        if text.starts_with(b"\"x-anthropic-billing-header:") {
            text = memchr::memmem::find(text, b"\\n").map_or(&[], |end| &text[end + 2..]);
        }
        self.add_bytes(text);
        Ok(())
    }

    fn add_bytes(&mut self, bytes: &[u8]) {
        self.samples = add_sample(self.samples, bytes);
        self.prefixes.add(bytes);
    }

    /// Adds the next value: a text, token ids, or the first of a list of those.
    fn add_first_prompt<'de, A: MapAccess<'de>>(
        &mut self,
        body: &'de [u8],
        shape: Shape,
        from: &mut A,
    ) -> Result<(), A::Error> {
        let (Shape::String(at) | Shape::Array(at)) = shape;
        let mut first = &body[at..];
        while let Some(inner) = first.strip_prefix(b"[") {
            first = inner.trim_ascii_start();
        }
        match first.first() {
            Some(b'"') => self.add(first, from),
            Some(b'{') => self.add_content(body, shape, from),
            _ => {
                self.add_bytes(token_ids(first).as_flattened());
                from.next_value::<IgnoredAny>().map(drop)
            }
        }
    }

    /// Adds the next value: a text, or parts that may have one.
    fn add_content<'de, A: MapAccess<'de>>(
        &mut self,
        body: &'de [u8],
        shape: Shape,
        from: &mut A,
    ) -> Result<(), A::Error> {
        match shape {
            Shape::String(at) => self.add(&body[at..], from),
            Shape::Array(_) => from.next_value_seed(Any(Parts(body, self))),
        }
    }
}

/// The first ids in the rest of a JSON list. Each has four bytes, which is about the size of a token's text.
fn token_ids(list: &[u8]) -> Vec<[u8; 4]> {
    let mut ids = Vec::new();
    let mut id = None::<u32>;
    for byte in list {
        if byte.is_ascii_digit() {
            id = Some(
                id.unwrap_or(0)
                    .wrapping_mul(10)
                    .wrapping_add((byte - b'0').into()),
            );
            continue;
        }
        ids.extend(id.take().map(u32::to_le_bytes));
        if ids.len() == HASHED_MAX / 4 || *byte != b',' && !byte.is_ascii_whitespace() {
            break;
        }
    }
    ids
}

/// The length of the valid JSON string that `json` begins with, including its quotes. A `RawValue` has that too, but parses the string
/// twice, which takes longer than all the rest of a large call.
fn string_length(json: &[u8]) -> usize {
    closing_quote(&json[1..]).map_or(json.len(), |end| end + 2)
}

/// Hashes the length and both ends of a text.
fn add_sample(hash: u32, text: &[u8]) -> u32 {
    let (start, rest) = text.split_at(text.len().min(SAMPLE));
    let length = (text.len() as u64).to_le_bytes();
    [&length, start, &rest[rest.len().saturating_sub(SAMPLE)..]]
        .into_iter()
        .fold(hash, crc32c_append)
}

/// Whether an item of the Responses API is output of the model, or a tool's result.
fn is_output_type(name: &str) -> bool {
    name.ends_with("_call")
        || name.ends_with("_output")
        || matches!(name, "reasoning" | "item_reference")
}

/// Reads a value with a visitor.
struct Any<V>(V);

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for Any<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<V::Value, D::Error> {
        from.deserialize_any(self.0)
    }
}

/// Reads the list of messages, or one of them.
struct Messages<'de, 'a>(&'de [u8], &'a mut PromptReader);

impl<'de> Visitor<'de> for Messages<'de, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a message")
    }

    // The default would copy the string into an error.
    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Messages(body, prompt) = self;
        while !prompt.has_output {
            if items
                .next_element_seed(Any(Messages(body, prompt)))?
                .is_none()
            {
                return Ok(());
            }
        }
        IgnoredAny.visit_seq(items).map(drop)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let Messages(body, prompt) = self;
        // The role may follow the content.
        let before = prompt.messages.samples;
        while let Some(field) = fields.next_key_seed(Text(|name: &str| Field::of(body, name)))? {
            match field {
                Field::Role => {
                    prompt.has_output |= fields
                        .next_value_seed(Text(|role: &str| matches!(role, "assistant" | "tool")))?
                }
                Field::Type => prompt.has_output |= fields.next_value_seed(Text(is_output_type))?,
                Field::Content(shape) if !prompt.has_output => {
                    prompt.messages.add_content(body, shape, &mut fields)?
                }
                _ => drop(fields.next_value::<IgnoredAny>()?),
            }
        }
        if prompt.has_output {
            prompt.messages.samples = before;
        }
        Ok(())
    }
}

/// Adds the texts of a list of parts, or of one part.
struct Parts<'de, 'a>(&'de [u8], &'a mut Texts);

impl<'de> Visitor<'de> for Parts<'de, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a part of a message")
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<(), A::Error> {
        let Parts(body, texts) = self;
        while parts.next_element_seed(Any(Parts(body, texts)))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let Parts(body, texts) = self;
        while let Some(field) = fields.next_key_seed(Text(|name: &str| Field::of(body, name)))? {
            match field {
                Field::Text(Shape::String(at)) => texts.add(&body[at..], &mut fields)?,
                _ => drop(fields.next_value::<IgnoredAny>()?),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::fields::in_body;
    use super::*;

    fn read(body: &str) -> (Option<u32>, bool) {
        let prompt = in_body("", body.as_bytes(), true).prompt.expect("a prompt");
        (prompt.hash(), prompt.has_output)
    }

    #[test]
    fn c_any_9_all_turns_of_a_conversation_have_one_hash_in_each_api() {
        for (first, later) in [
            (
                r#"{"messages":[{"role":"system","content":"S"},{"role":"user","content":"Q"}]}"#,
                r#"{"messages" : [{"role":"system","content":"S"},{"role":"user","content":"Q"},
                    {"content":"A","role":"assistant"},{"role":"user","content":"More"}],"stream":true}"#,
            ),
            (
                r#"{"messages":[{"role":"user","content":"Q"}]}"#,
                r#"{"messages":[{"role":"user","content":"Q"},{"role":"assistant","content":null,"tool_calls":[{}]}]}"#,
            ),
            (
                r#"{"system":"S","messages":[{"role":"user","content":[{"type":"text","text":"Q","cache_control":{}}]}]}"#,
                r#"{"messages":[{"role":"user","content":"Q"},{"role":"assistant","content":[]}],"system":[{"text":"S"}]}"#,
            ),
            (
                r#"{"system":[{"text":"x-anthropic-billing-header: cch=1;"},{"text":"S"}],"messages":[{"role":"user","content":"Q"}]}"#,
                r#"{"system":[{"text":"x-anthropic-billing-header: cch=22;"},{"text":"S"}],
                    "messages":[{"role":"user","content":"Q"},{"role":"assistant","content":"A"}]}"#,
            ),
            (
                r#"{"context":"one","prompt":"one","messages":[{"role":"user","content":"Q"}]}"#,
                r#"{"context":"two","prompt":"two","messages":[{"role":"user","content":"Q"},{"role":"assistant"}]}"#,
            ),
            (
                r#"{"instructions":"S","input":"Q"}"#,
                r#"{"instructions":"S","input":[{"type":"message","role":"user","content":[{"type":"input_text","text":"Q"}]},
                    {"type":"reasoning"},{"role":"user","content":"More"}]}"#,
            ),
            (
                r#"{"input":[{"role":"user","content":"Q"}]}"#,
                r#"{"input":[{"role":"user","content":"Q"},{"name":"ls","type":"function_call"},{"role":"user","content":"More"}]}"#,
            ),
        ] {
            let (hash, has_output) = read(first);
            assert!(hash.is_some() && !has_output, "{first}");
            assert_eq!(read(later), (hash, true), "{later}");
            assert_ne!(read(&first.replace('Q', "R")).0, hash, "{first}");
        }
    }

    #[test]
    fn c_any_9_cache_key_replaces_the_texts_and_long_texts_are_sampled() {
        let of = |key: &str, text: &str| {
            read(&format!(r#"{{"input":"{text}","prompt_cache_key":{key}}}"#)).0
        };
        assert_eq!(of("\"k\"", "one"), of("\"k\"", "other"));
        for key in ["null", "\"\"", "7"] {
            assert_ne!(of(key, "one"), of(key, "other"));
        }
        let long = |middle, end| of("null", &format!("{0}{middle}{0}{end}", "x".repeat(SAMPLE)));
        assert_eq!(long("a", "z"), long("b", "z"));
        assert!(long("a", "z") != long("a", "y") && long("a", "z") != long("aa", "z"));
        assert_eq!(read(r#"{"messages":[]}"#), (None, false));
    }

    proptest::proptest! {
        #[test]
        fn string_ends_at_its_closing_quote(text in r#"([a\n]{0,200}["\\]{0,3}){0,6}"#, rest in r#"[a"\\]{0,200}"#) {
            let json = serde_json::to_string(&text).unwrap();
            assert_eq!(string_length(format!("{json}{rest}").as_bytes()), json.len());
        }
    }

    #[test]
    fn unusual_messages_leave_the_model_readable() {
        let deep = format!("{}{}", "[".repeat(1_000), "]".repeat(1_000));
        for messages in [
            &b"[1,2]"[..],
            b"[null]",
            b"[\"x\"]",
            b"[{\"role\":\"\\ud83d\"}]",
            b"[{\"content\":\"\xff\"}]",
            deep.as_bytes(),
        ] {
            let body = [b"{\"messages\":", messages, b",\"model\":\"m\"}"].concat();
            assert_eq!(in_body("", &body, true).model.as_deref(), Some("m"));
        }
    }
}
