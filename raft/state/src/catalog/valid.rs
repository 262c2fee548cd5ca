//! Validates the values in catalog commands. Each error names the value and its valid range.

use super::Outcome;
use super::reply::Reply;

/// Maximum length of a name, in bytes.
const NAME_MAX: usize = 128;

/// Maximum length of a key's subject and of an address, in bytes.
pub(super) const TEXT_MAX: usize = 256;

/// Maximum wait, window and idle time, in milliseconds: a week. A longer one is likely a mistake in units.
pub const SPAN_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// Maximum number of functions that a key may be limited to.
const KEY_FUNCTIONS_MAX: usize = 1_000;

pub(super) fn ensure(holds: bool, text: impl FnOnce() -> String) -> Outcome {
    if holds {
        Ok(())
    } else {
        Err(Reply::Invalid(text()))
    }
}

fn printable(text: &str) -> bool {
    !text.chars().any(char::is_control)
}

/// Validates a display name: 1 to 128 bytes without control characters.
pub(super) fn name(what: &str, text: &str) -> Outcome {
    ensure(
        (1..=NAME_MAX).contains(&text.len()) && printable(text),
        || format!("{what} must be 1 to {NAME_MAX} printable bytes"),
    )
}

/// A text that may be empty: at most 256 bytes without control characters.
pub(super) fn text(what: &str, text: &str) -> Outcome {
    ensure(text.len() <= TEXT_MAX && printable(text), || {
        format!("{what} must be at most {TEXT_MAX} printable bytes")
    })
}

/// A text of 1 to 256 bytes without control characters.
pub(super) fn filled(what: &str, text: &str) -> Outcome {
    ensure(
        (1..=TEXT_MAX).contains(&text.len()) && printable(text),
        || format!("{what} must be 1 to {TEXT_MAX} printable bytes"),
    )
}

/// A DNS label (RFC 1035 2.3.1, and digits first as in RFC 1123 2.1), in lower case: it becomes part
/// of host names.
pub(super) fn label(what: &str, text: &str) -> Outcome {
    let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let edges = !text.starts_with('-') && !text.ends_with('-');
    ensure(
        (1..=63).contains(&text.len()) && text.bytes().all(inner) && edges,
        || format!("{what} must be a DNS label: 1 to 63 of a-z, 0-9 and inner hyphens"),
    )
}

pub(super) fn key_functions(count: usize) -> Outcome {
    ensure(count <= KEY_FUNCTIONS_MAX, || {
        format!("a key may be limited to at most {KEY_FUNCTIONS_MAX} functions, not {count}")
    })
}
