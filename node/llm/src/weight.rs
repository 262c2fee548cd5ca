//! Weighs a text in hundredths of a token, for an [`super::estimate`]. Pure.
//!
//! The weights were fitted to the tokenizers of common models. Every byte counts, so no arrangement of a text evades them. Bytes are
//! classified in blocks, by loops without branches that the compiler vectorizes.

pub(super) const TOKEN: u64 = 100;

/// The weights of the first letter of a word, and of each letter after [`SHORT_WORD`].
const WORD: u64 = 100;
const LETTER: u64 = 15;

/// The weights of a digit, and of any other ASCII character except a space.
const DIGIT: u8 = 70;
const SYMBOL: u8 = 60;

/// The weights of a character with two bytes in UTF-8, such as a Cyrillic one, and of a longer one, such as a Chinese one.
const NARROW: u8 = 40;
const WIDE: u8 = 75;

/// Most words of up to this many letters are one token.
const SHORT_WORD: u32 = 6;

/// The size of a block. A run of this many characters of base64 is no text, so such a run always reaches the edge of a block.
pub(super) const BLOCK: usize = 64;

/// A string with at least this many such characters is an image or a sound, which counts as [`MEDIA_TOKENS`].
const MEDIA_MIN: usize = 1_024;
const MEDIA_TOKENS: u64 = 500;

pub(super) type Block = [u8; BLOCK];

const SPACES: Block = [b' '; BLOCK];

/// A bit for each byte that passes the test. The lowest is that of the first byte.
pub(super) fn mask(block: &Block, test: impl Fn(u8) -> bool) -> u64 {
    let mut passed = [0; BLOCK];
    for (passed, byte) in passed.iter_mut().zip(block) {
        *passed = u8::from(test(*byte));
    }
    // The multiplication gathers the lowest bits of eight bytes in the highest byte.
    let gather =
        |eight: &[u8; 8]| u64::from_le_bytes(*eight).wrapping_mul(0x0102_0408_1020_4080) >> 56;
    passed
        .as_chunks()
        .0
        .iter()
        .rfold(0, |mask, eight| mask << 8 | gather(eight))
}

fn is_letter(byte: u8) -> bool {
    (byte | 0x20).wrapping_sub(b'a') < 26
}

fn is_base64(byte: u8) -> bool {
    is_letter(byte) | byte.is_ascii_digit() | (byte | 4 == b'/')
}

/// The weight of a byte of UTF-8 that is no letter of ASCII.
fn own_weight(byte: u8) -> u8 {
    let is_symbol = byte.is_ascii() & !is_letter(byte) & (byte != b' ');
    SYMBOL * u8::from(is_symbol)
        + (DIGIT - SYMBOL) * u8::from(byte.is_ascii_digit())
        + NARROW * u8::from(byte >= 0xc0)
        + (WIDE - NARROW) * u8::from(byte >= 0xe0)
}

/// The weight of a block, and the mask of its letters. `before` is that of the previous block.
fn weigh(block: &Block, before: u64) -> (u64, u64) {
    let letters = mask(block, is_letter);
    let earlier = |by: u32| letters << by | before >> (u64::BITS - by);
    let first = letters & !earlier(1);
    let late = (1..=SHORT_WORD).fold(letters, |late, by| late & earlier(by));
    let others: u16 = block.iter().map(|byte| u16::from(own_weight(*byte))).sum();
    let words = WORD * u64::from(first.count_ones()) + LETTER * u64::from(late.count_ones());
    (words + u64::from(others), letters)
}

/// The weight of one string.
#[derive(Clone, Copy, Debug)]
pub(super) struct Weight {
    /// That of the complete blocks.
    sum: u64,
    /// The next block, which has `filled` bytes so far.
    next: Block,
    filled: usize,
    previous: Block,
    /// The mask of its letters.
    letters: u64,
    /// The length of the run of base64's characters with which it ends.
    run: usize,
    /// The length of the runs that were no text.
    encoded: usize,
    /// It is a prompt, so it has no encoded runs.
    pub(super) is_prompt: bool,
}

impl Default for Weight {
    fn default() -> Self {
        Self {
            sum: 0,
            next: SPACES,
            filled: 0,
            previous: SPACES,
            letters: 0,
            run: 0,
            encoded: 0,
            is_prompt: false,
        }
    }
}

impl Weight {
    /// Adds UTF-8.
    pub(super) fn add(&mut self, text: &[u8]) {
        let (first, rest) = text.split_at(text.len().min(BLOCK - self.filled));
        self.next[self.filled..][..first.len()].copy_from_slice(first);
        self.filled += first.len();
        if self.filled < BLOCK {
            return;
        }
        self.add_block(&{ self.next });
        let (blocks, rest) = rest.as_chunks();
        for block in blocks {
            self.add_block(block);
        }
        self.next[..rest.len()].copy_from_slice(rest);
        self.filled = rest.len();
    }

    /// Adds an escaped character.
    pub(super) fn add_character(&mut self, character: u16) {
        // Only the first byte of a character has a weight.
        self.next[self.filled] = match character {
            0..0x80 => character as u8,
            0x80..0x800 => 0xc0,
            _ => 0xe0,
        };
        self.filled = (self.filled + 1) % BLOCK;
        if self.filled == 0 {
            self.add_block(&{ self.next });
        }
    }

    fn add_block(&mut self, block: &Block) {
        let mut text = *block;
        if !self.is_prompt {
            let base64 = mask(block, is_base64);
            let head = base64.trailing_ones() as usize;
            if self.run + head >= BLOCK {
                self.remove_run();
                if head == BLOCK {
                    self.run += BLOCK;
                    return;
                }
                self.encoded += self.run + head;
                // The line breaks of wrapped base64 are no text either.
                text[..=head].fill(b' ');
            }
            self.run = base64.leading_ones() as usize;
            self.previous = text;
        }
        let (weight, letters) = weigh(&text, self.letters);
        self.sum += weight;
        self.letters = letters;
    }

    /// Subtracts the run at the end of the previous block, if that was counted as text.
    fn remove_run(&mut self) {
        if (1..BLOCK).contains(&self.run) {
            self.previous[..BLOCK - self.run].fill(b' ');
            self.sum -= weigh(&self.previous, 0).0;
        }
    }

    /// The weight so far, without the last block.
    pub(super) fn so_far(&self) -> u64 {
        self.sum
    }

    pub(super) fn total(mut self) -> u64 {
        if self.filled + self.run > 0 {
            self.next[self.filled..].fill(b' ');
            self.add_block(&{ self.next });
        }
        let media = if self.encoded >= MEDIA_MIN {
            MEDIA_TOKENS * TOKEN
        } else {
            self.encoded as u64 * LETTER
        };
        self.sum + media
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The rules, character by character.
    fn expected(text: &str, is_prompt: bool) -> u64 {
        let mut sum = 0;
        let mut encoded = 0;
        let mut letters = 0;
        let is_encoding =
            |character: char| character.is_ascii_alphanumeric() || "+/".contains(character);
        for piece in text.split_inclusive(|character| !is_encoding(character)) {
            let run = piece
                .chars()
                .filter(|character| is_encoding(*character))
                .count();
            if run >= 64 && !is_prompt {
                encoded += run as u64;
                continue;
            }
            for character in piece.chars() {
                letters = if character.is_ascii_alphabetic() {
                    letters + 1
                } else {
                    0
                };
                sum += match (letters, character) {
                    (1, _) => 100,
                    (7.., _) => 15,
                    (2.., _) | (_, ' ') => 0,
                    (_, '0'..='9') => 70,
                    _ => [60, 40, 75, 75][character.len_utf8() - 1],
                };
            }
        }
        sum + if encoded >= 1_024 {
            50_000
        } else {
            15 * encoded
        }
    }

    proptest! {
        #[test]
        fn blocks_do_not_change_a_weight(text in "([a-zA-Z0-9+/]{0,200}|[a-z]{1,12}|[ -~]{0,9}|.{0,3}){0,30}", frame in 1..300_usize, is_prompt: bool) {
            let mut weight = Weight { is_prompt, ..Weight::default() };
            text.as_bytes().chunks(frame).for_each(|part| weight.add(part));
            prop_assert_eq!(weight.total(), expected(&text, is_prompt));
        }
    }
}
