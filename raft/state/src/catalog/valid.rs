//! Validates the values in catalog commands. Each error names the value and its valid range.

use super::Outcome;
use super::entities::{TrustedParty, VersionPolicy};
use super::reply::Reply;
use super::trust_rules::{ITEMS_MAX, JWKS_MAX, Restrictions, SigningKeys, TrustRules, URI_MAX};
use crate::machine::SLOTS_MAX;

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

pub(super) fn policy(policy: &VersionPolicy) -> Outcome {
    let VersionPolicy {
        slots,
        window_ms,
        window_max_ms,
        idle_ms,
        wait_ms,
        ..
    } = *policy;
    ensure((1..=SLOTS_MAX).contains(&slots), || {
        format!("slots must be 1 to {}, not {slots}", SLOTS_MAX)
    })?;
    ensure(window_ms <= window_max_ms, || {
        format!("window_ms {window_ms} must not be above window_max_ms {window_max_ms}")
    })?;
    for (what, span) in [
        ("window_max_ms", window_max_ms),
        ("idle_ms", idle_ms),
        ("wait_ms", wait_ms),
    ] {
        ensure(span <= SPAN_MS_MAX, || {
            format!("{what} must be at most {SPAN_MS_MAX}, not {span}")
        })?;
    }
    ensure(idle_ms > 0, || "idle_ms must be at least 1".to_owned())
}

impl TrustRules {
    pub(super) fn validate(&self, party: &TrustedParty) -> Outcome {
        let Restrictions {
            subjects,
            claims,
            functions,
        } = &self.restrictions;
        let longest = subjects.len().max(claims.len()).max(functions.len());
        ensure(longest <= ITEMS_MAX, || {
            format!(
                "a trust can have at most {ITEMS_MAX} subjects, {ITEMS_MAX} claims and {ITEMS_MAX} functions"
            )
        })?;
        for subject in subjects {
            filled("a subject pattern", subject)?;
        }
        for (name, value) in claims {
            filled("a claim's name", name)?;
            filled("a claim's value", value)?;
        }
        let for_tokens = !claims.is_empty() || self.keys != SigningKeys::Discovery;
        ensure(
            !for_tokens || matches!(party, TrustedParty::Issuer { .. }),
            || {
                "an account has no claims and no signing keys: restrict it by subject or function"
                    .to_owned()
            },
        )?;
        match &self.keys {
            SigningKeys::Discovery => Ok(()),
            SigningKeys::Uri(uri) => ensure(uri.len() <= URI_MAX, || {
                format!("the URL of a JWK Set must be at most {URI_MAX} bytes")
            }),
            SigningKeys::Jwks(set) => ensure(set.len() <= JWKS_MAX, || {
                format!(
                    "the keys of a JWK Set must be at most {JWKS_MAX} bytes: remove unused keys, or give its URL"
                )
            }),
        }
    }
}
