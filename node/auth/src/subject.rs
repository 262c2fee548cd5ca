//! The rule for subjects, which reach workers in a header. Pure.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// The rule of [`is_unambiguous_subject`], for errors.
pub const SUBJECT_RULE: &str = "must not start or end with whitespace, contain control characters, or be the percent-encoding of a non-ASCII text";

/// Whether no other subject reaches a worker as the same `nvcf-sub` (C-FWD-13).
pub fn is_unambiguous_subject(subject: &str) -> bool {
    let is_encoding = || {
        let decoded = percent_encoding::percent_decode_str(subject).decode_utf8();
        decoded.is_ok_and(|other| {
            !other.is_ascii() && utf8_percent_encode(&other, ESCAPED).to_string() == subject
        })
    };
    subject.trim() == subject
        && !subject.contains(char::is_control)
        && !(subject.contains('%') && is_encoding())
}

/// The ASCII bytes that are percent-encoded in `grpc-message`, and in a header with non-ASCII text.
pub const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_fwd_13_ambiguous_subjects_are_those_that_would_reach_a_worker_as_another() {
        for subject in [
            "",
            "ada",
            "a b",
            "jürgen",
            "100%",
            "a%20b",
            "j%c3%bcrgen",
            "%C3",
            "ü%C3%BC",
            "%C3%BC%",
        ] {
            assert!(is_unambiguous_subject(subject), "{subject:?}");
        }
        for subject in [
            " ada",
            "ada ",
            "jürgen\u{a0}",
            "a\tb",
            "a\u{85}",
            "j%C3%BCrgen",
            "%C3%BC%25",
        ] {
            assert!(!is_unambiguous_subject(subject), "{subject:?}");
        }
    }
}
