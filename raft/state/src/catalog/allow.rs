//! Validates and matches the rules that limit a client key to certain HTTP methods and paths (`--allow`, C-KEY-8).

use super::command::Reply;
use super::valid::{self, ensure};
use super::{Catalog, Outcome};
use crate::format::INFERENCE_FORMAT;

/// The maximum number of rules of one key.
const RULES_MAX: usize = 64;

/// The rule that allows what a guest may send, on versions with `--api openai`.
pub const INFERENCE: &str = "inference";

/// Validates the rules of a key, such as `POST /v1/chat/*`.
///
/// # Errors
///
/// The first problem, and what to do.
pub fn validate_rules(rules: &[String]) -> Result<(), String> {
    if rules.len() > RULES_MAX {
        return Err(format!("allow can have at most {RULES_MAX} rules"));
    }
    let is_valid = |rule: &str| {
        let (method, path) = rule.split_once(' ').unwrap_or_default();
        let is_method = method == "*"
            || !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_uppercase());
        let inner = path.strip_suffix('*').unwrap_or(path).split('/');
        is_method
            && valid::filled("", rule).is_ok()
            && path.starts_with('/')
            && !path.contains("//")
            && !path.contains(|c: char| !c.is_ascii_graphic() || "?#;\\".contains(c))
            && inner
                .filter(|segment| *segment != "*")
                .all(|segment| !segment.contains('*') && !matches!(segment, "." | ".."))
    };
    rules
        .iter()
        .find(|rule| *rule != INFERENCE && !is_valid(rule))
        .map_or(Ok(()), |rule| {
            Err(format!(
                "allow needs `inference`, or a method in upper case or `*`, a space, and a path without a query, in which `*` is \
                 one segment or the rest, such as `POST /v1/chat/*`; not {rule:?}"
            ))
        })
}

/// Whether a rule covers a request.
pub fn rule_covers(rule: &str, method: &str, path: &str) -> bool {
    let (allowed, pattern) = rule.split_once(' ').unwrap_or_default();
    let mut segments = path.split('/');
    let mut patterns = pattern.split('/').peekable();
    while let (Some(pattern), segment) = (patterns.next(), segments.next()) {
        let Some(segment) = segment else {
            return false;
        };
        let is_last = patterns.peek().is_none();
        let is_match = match pattern.strip_suffix('*') {
            Some(prefix) if is_last => segment.starts_with(prefix),
            Some(_) => !segment.is_empty(),
            None => segment == pattern && (!is_last || segments.next().is_none()),
        };
        if !is_match {
            return false;
        }
    }
    allowed == "*" || allowed == method
}

/// Whether a request exists that two valid rules both cover.
pub(super) fn rules_overlap(one: &str, other: &str) -> bool {
    let [(method, mut path), (other_method, mut other_path)] =
        [one, other].map(|rule| rule.split_once(' ').unwrap_or_default());
    if method != other_method && method != "*" && other_method != "*" {
        return false;
    }
    loop {
        let [next, other_next] = [path, other_path].map(Segment::first);
        let is_match = match (next.0, other_next.0) {
            (Segment::Rest(a), Segment::Rest(b)) => return a.starts_with(b) || b.starts_with(a),
            (Segment::Rest(_), Segment::Any) | (Segment::Any, Segment::Rest(_)) => return true,
            (Segment::Rest(prefix), Segment::Exact(text))
            | (Segment::Exact(text), Segment::Rest(prefix)) => return text.starts_with(prefix),
            (Segment::Exact(a), Segment::Exact(b)) => a == b,
            (Segment::Exact(text), Segment::Any) | (Segment::Any, Segment::Exact(text)) => {
                !text.is_empty()
            }
            (Segment::Any, Segment::Any) => true,
        };
        match (next.1, other_next.1) {
            (Some(rest), Some(other_rest)) if is_match => (path, other_path) = (rest, other_rest),
            (rest, other_rest) => return is_match && rest == other_rest,
        }
    }
}

/// A segment of a rule's path.
#[derive(Clone, Copy)]
enum Segment<'a> {
    Exact(&'a str),
    /// Any segment that is not empty.
    Any,
    /// A segment with this prefix, and all after it.
    Rest(&'a str),
}

impl<'a> Segment<'a> {
    /// The first segment of a path, and the path after it.
    fn first(path: &'a str) -> (Self, Option<&'a str>) {
        match path.split_once('/') {
            Some(("*", rest)) => (Self::Any, Some(rest)),
            Some((text, rest)) => (Self::Exact(text), Some(rest)),
            None => (
                path.strip_suffix('*').map_or(Self::Exact(path), Self::Rest),
                None,
            ),
        }
    }
}

impl Catalog {
    pub(super) fn validate_allow(&self, rules: &[String]) -> Outcome {
        if rules.iter().any(|rule| rule == INFERENCE) {
            self.in_format(INFERENCE_FORMAT, "the rule `inference` needs")?;
        }
        ensure(!rules.is_empty(), || "allow needs a rule".to_owned())?;
        validate_rules(rules).map_err(Reply::Invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All paths of one to three of these segments.
    fn paths(segments: &[&str]) -> Vec<String> {
        let mut all = vec![String::new()];
        for _ in 0..3 {
            let longer = all
                .iter()
                .flat_map(|path| segments.iter().map(move |one| format!("{path}/{one}")));
            all = longer.chain([String::new()]).collect();
        }
        all.pop();
        all
    }

    #[test]
    fn c_pub_2_two_rules_overlap_if_and_only_if_a_request_matches_both() {
        let requests = paths(&["a", "ab", "b", ""]);
        let rules = paths(&["a", "ab", "b*", "a*", "*", ""])
            .into_iter()
            .map(|path| format!("GET {path}"));
        let covered = Vec::from_iter(
            rules
                .filter(|rule| validate_rules(std::slice::from_ref(rule)).is_ok())
                .map(|rule| {
                    let covered =
                        Vec::from_iter(requests.iter().map(|path| rule_covers(&rule, "GET", path)));
                    (rule, covered)
                }),
        );
        for (rule, of_rule) in &covered {
            for (other, of_other) in &covered {
                let expected = of_rule.iter().zip(of_other).any(|(a, b)| *a && *b);
                assert_eq!(rules_overlap(rule, other), expected, "{rule} and {other}");
            }
        }
        assert!(rules_overlap("* /a", "GET /a") && !rules_overlap("POST /a", "GET /a"));
    }

    #[test]
    fn c_key_8_star_is_one_segment_or_the_rest() {
        for (rule, request, is_covered) in [
            ("POST /v1/chat/*", "POST /v1/chat/completions", true),
            ("POST /v1/chat/*", "POST /v1/chat/a/b", true),
            ("POST /v1/chat/*", "POST /v1/chat", false),
            ("POST /v1/chat/*", "POST /v1/chatter/a", false),
            ("POST /v1/chat/*", "GET /v1/chat/completions", false),
            ("* /v1/models*", "GET /v1/models", true),
            ("* /v1/models*", "HEAD /v1/models/a", true),
            ("GET /v1/models", "GET /v1/models/", false),
            ("GET /v1/models", "GET /V1/models", false),
            ("POST /a/*/cancel", "POST /a/1/cancel", true),
            ("POST /a/*/cancel", "POST /a/1/2/cancel", false),
            ("GET /", "GET /", true),
            ("GET /", "GET /a", false),
            ("* /*", "OPTIONS *", false),
        ] {
            assert_eq!(validate_rules(&[rule.to_owned()]), Ok(()));
            let (method, path) = request.split_once(' ').unwrap();
            assert_eq!(
                rule_covers(rule, method, path),
                is_covered,
                "{rule}: {request}"
            );
        }
        for rule in [
            "",
            "/a",
            "post /a",
            "GET a",
            "GET  /a",
            "GET /a?b",
            "GET /a*/b",
            "GET /../a",
        ] {
            assert!(validate_rules(&[rule.to_owned()]).is_err(), "{rule}");
        }
    }
}
