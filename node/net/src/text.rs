//! Text helpers: reads files that may have a byte-order mark or use UTF-16, as from Windows editors; trims secrets; and quotes
//! words for a POSIX shell.

use std::io;
use std::path::Path;

/// The byte-order mark, as the first character of a text.
pub const MARK: char = '\u{feff}';

/// Reads a file without its byte-order mark.
///
/// # Errors
///
/// When it can't be read, or is not text.
pub fn read(path: &Path) -> io::Result<String> {
    let text = String::from_utf8(unmarked(std::fs::read(path)?));
    text.map_err(|_| io::Error::other("it is not text in UTF-8"))
}

/// Strips white space and a byte-order mark from a secret.
pub fn secret(text: &str) -> &str {
    text.trim_start_matches(MARK).trim()
}

/// Quotes a text so that a POSIX shell reads it as one word.
pub fn shell_word(word: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:=,@%+".contains(&byte);
    if !word.is_empty() && word.bytes().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// Removes a byte-order mark, and converts to UTF-8 if the mark indicates UTF-16.
pub fn unmarked(mut bytes: Vec<u8>) -> Vec<u8> {
    let unit: fn([u8; 2]) -> u16 = match &bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        [0xef, 0xbb, 0xbf, ..] => return bytes.split_off(3),
        _ => return bytes,
    };
    let pairs = bytes[2..].chunks_exact(2);
    let units: Vec<u16> = pairs.map(|pair| unit([pair[0], pair[1]])).collect();
    String::from_utf16_lossy(&units).into_bytes()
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
            assert_eq!(unmarked(bytes), "ä=1".as_bytes());
        }
        assert_eq!(secret("\u{feff} a key\r\n"), "a key");
    }
}
