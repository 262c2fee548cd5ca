//! Text helpers: decodes the files of users, trims secrets, and quotes words for a POSIX shell.

use std::borrow::Cow;
use std::io;
use std::path::Path;

/// The byte-order mark, as the first character of a text.
pub const MARK: char = '\u{feff}';

/// A file that is not valid in its encoding.
#[derive(thiserror::Error)]
#[error("line {} is not valid {encoding}: save the file as UTF-8, or copy it again", self.line())]
pub struct Damaged {
    encoding: &'static str,
    text: String,
}

impl Damaged {
    /// The text, with U+FFFD for the invalid bytes. It is for formats that detect damage by themselves.
    pub fn into_text<'a>(self) -> Cow<'a, str> {
        self.text.into()
    }

    fn line(&self) -> usize {
        let valid = self
            .text
            .chars()
            .take_while(|one| *one != char::REPLACEMENT_CHARACTER);
        1 + valid.filter(|one| *one == '\n').count()
    }
}

/// Omits the text, which may be a secret.
impl std::fmt::Debug for Damaged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// Decodes a user's file: UTF-8, or UTF-16 with a byte-order mark, as Windows programs write it. The mark is removed.
///
/// # Errors
///
/// If it has invalid bytes.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Damaged> {
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text),
        (text, encoding, true) => Err(Damaged {
            encoding: encoding.name(),
            text: text.into_owned(),
        }),
    }
}

/// Reads and [`decode`]s a file.
///
/// # Errors
///
/// If it can't be read, or has invalid bytes.
pub fn read(path: &Path) -> io::Result<String> {
    Ok(decode(&std::fs::read(path)?)
        .map_err(io::Error::other)?
        .into_owned())
}

/// As [`read`], but keeps the mark of UTF-8. The id of a cluster is derived from its join token, including that mark.
///
/// # Errors
///
/// As for [`read`].
pub fn read_token(path: &Path) -> io::Result<String> {
    String::from_utf8(std::fs::read(path)?).or_else(|_| read(path))
}

/// Strips white space and a byte-order mark from a secret.
pub fn secret(text: &str) -> &str {
    text.trim_start_matches(MARK).trim()
}

/// Quotes a text so that a POSIX shell reads it as one word.
pub fn shell_word(word: &str) -> String {
    // A NUL is the only cause of an error.
    let quoted = shlex::Quoter::new().allow_nul(true).quote(word);
    quoted.unwrap_or_default().into_owned()
}

/// Splits a header's value at each `separator` outside of a quoted string, and trims the parts.
pub fn split_unquoted(value: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let parts = value.split(move |&byte| {
        is_quoted ^= byte == b'"' && !is_escaped;
        is_escaped = is_quoted && byte == b'\\' && !is_escaped;
        byte == separator && !is_quoted
    });
    parts.map(<[u8]>::trim_ascii)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_is_removed() {
        let utf16 = |of: fn(u16) -> [u8; 2]| "\u{feff}ä=1".encode_utf16().flat_map(of).collect();
        for bytes in [
            "ä=1".as_bytes().to_vec(),
            "\u{feff}ä=1".as_bytes().to_vec(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), "ä=1");
        }
        assert_eq!(secret("\u{feff} a key\r\n"), "a key");
    }

    #[test]
    fn damaged_file_is_rejected_with_its_line() {
        for (bytes, expected) in [
            (&b"a\nK\xf6ln"[..], "line 2 is not valid UTF-8"),
            (b"\xff\xfea\0b", "line 1 is not valid UTF-16LE"),
            (b"\xfe\xff\0\n\0\n\xd8\0\0a", "line 3 is not valid UTF-16BE"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
