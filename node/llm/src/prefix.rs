//! Hashes the first 8, 16, 32 and 64 KiB of a prompt's texts, which identify a document that several conversations share (C-ANY-14). Pure.
//!
//! A server puts the system prompt first, but a client may send it after the messages. So each of the two has its own [`PrefixHasher`].

use crc32c::crc32c_append;

/// The sizes of the prefixes, in bytes.
const SIZES: [usize; 4] = [8 << 10, 16 << 10, 32 << 10, 64 << 10];

/// The interval at which a hash is kept, in bytes. A prefix that ends in the messages is rounded up by less than this.
const STEP: usize = 2 << 10;

pub(super) const HASHED_MAX: usize = SIZES[SIZES.len() - 1];

/// Hashes the start of a sequence of texts.
#[derive(Debug, Default)]
pub struct PrefixHasher {
    bytes: usize,
    hash: u32,
    /// The hash after each [`STEP`].
    steps: Vec<u32>,
}

impl PrefixHasher {
    /// Appends text.
    pub fn add(&mut self, mut text: &[u8]) {
        while !text.is_empty() && self.bytes < HASHED_MAX {
            let (now, later) = text.split_at(text.len().min(STEP - self.bytes % STEP));
            self.hash = crc32c_append(self.hash, now);
            self.bytes += now.len();
            if self.bytes.is_multiple_of(STEP) {
                self.steps.push(self.hash);
            }
            text = later;
        }
    }

    /// The hash of at least this many bytes, which must not be 0.
    fn hash_of(&self, bytes: usize) -> Option<u32> {
        self.steps.get(bytes.div_ceil(STEP) - 1).copied()
    }
}

/// The hash of each of the [`SIZES`] that a prompt has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Prefixes([Option<u32>; SIZES.len()]);

impl Prefixes {
    /// The hashes of a system prompt that is followed by messages.
    pub fn new(system: &PrefixHasher, messages: &PrefixHasher) -> Self {
        Self(SIZES.map(|size| {
            system.hash_of(size).or_else(|| {
                let rest = messages.hash_of(size - system.bytes)?;
                Some(crc32c_append(system.hash, &rest.to_le_bytes()))
            })
        }))
    }

    /// The size and the hash of each.
    pub fn longest_first(self) -> impl Iterator<Item = (u32, u32)> {
        let all = SIZES.into_iter().zip(self.0).rev();
        all.filter_map(|(size, hash)| Some((size as u32, hash?)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::fields::in_body;

    /// The longest prefix that two requests share, in KiB.
    fn shared_kib(bodies: [String; 2]) -> u32 {
        let [one, other] =
            bodies.map(|body| in_body("", body.as_bytes(), true).prompt.unwrap().prefixes);
        let mut shared = one
            .longest_first()
            .filter(|prefix| other.longest_first().any(|same| same == *prefix));
        shared.next().map_or(0, |(bytes, _)| bytes >> 10)
    }

    #[test]
    fn c_any_14_questions_about_one_document_share_its_prefixes_in_each_api() {
        for template in [
            r#"{"messages":[{"role":"system","content":"DOC"},{"role":"user","content":"ASK"}]}"#,
            r#"{"messages":[{"role":"system","content":"Be brief."},{"role":"user","content":"DOC ASK"}]}"#,
            r#"{"messages":[{"role":"user","content":[{"type":"text","text":"DOC"},{"type":"text","text":"ASK"}]}]}"#,
            r#"{"messages":[{"role":"user","content":"ASK"}],"system":[{"text":"x-anthropic-billing-header: cch=ASK;"},{"text":"DOC"}]}"#,
            r#"{"input":"DOC ASK","instructions":"Be brief."}"#,
            r#"{"prompt":"DOC ASK"}"#,
            r#"{"prompt": [ "DOC ASK", "ASK" ]}"#,
            r#"{"prompt":"ASK","system":"DOC"}"#,
            r#"{"text":["DOC ASK"]}"#,
            r#"{"instances":[{"text":"DOC ASK"}]}"#,
            r#"{"messages":[[{"content":"DOC ASK"}],[{"content":"ASK"}]]}"#,
            r#"{"input_prefix":"DOC ASK","input_suffix":"ASK"}"#,
            r#"{"input_prefix":"ASK","input_extra":[{"filename":"a.rs","text":"DOC"}]}"#,
        ] {
            for (kib, expected) in [(7, 0), (9, 8), (31, 16), (60, 32), (300, 64)] {
                let body = |first: &str, ask: &str| {
                    let document = first.to_owned() + &"x".repeat(kib << 10);
                    template
                        .replace("DOC", &document)
                        .replace("ASK", &ask.repeat(5_000))
                };
                assert_eq!(
                    shared_kib([body("a", "why"), body("a", "how")]),
                    expected,
                    "{kib} KiB in {template}"
                );
                assert_eq!(shared_kib([body("a", "why"), body("b", "why")]), 0);
            }
        }
    }

    #[test]
    fn c_any_14_token_id_counts_as_four_bytes_in_any_spacing() {
        for template in [
            r#"{"prompt":[IDS]}"#,
            r#"{"prompt":[ [IDS],[1,2] ]}"#,
            r#"{"input_ids":[IDS]}"#,
            r#"{"token_ids":[IDS]}"#,
            r#"{"prompt":"Go on.","context":[IDS]}"#,
        ] {
            for (count, expected) in [(2_000, 0), (2_100, 8), (9_000, 32), (90_000, 64)] {
                let body = |first: u32, last: u32, separator| {
                    let ids = (first..first + count).chain(last..last + 500);
                    template.replace(
                        "IDS",
                        &Vec::from_iter(ids.map(|id| id.to_string())).join(separator),
                    )
                };
                assert_eq!(
                    shared_kib([body(1, 7, ","), body(1, 8, " ,\n ")]),
                    expected,
                    "{count} in {template}"
                );
                assert_eq!(shared_kib([body(1, 7, ","), body(2, 7, ",")]), 0);
            }
        }
    }

    #[test]
    fn c_any_14_another_system_prompt_changes_all_prefixes() {
        let body = |system| {
            format!(
                r#"{{"input":"{}","instructions":"{system}"}}"#,
                "x".repeat(99_000)
            )
        };
        assert_eq!(shared_kib([body("one"), body("two")]), 0);
    }
}
