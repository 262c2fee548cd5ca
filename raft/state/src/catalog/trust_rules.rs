//! The record of a trust, which lets an external issuer authenticate a tenant's callers: the callers and functions that it is
//! restricted to, and the source of its signing keys.

use super::Outcome;
use super::entities::TrustedParty;
use super::valid::{ensure, filled};
use crate::format::{ACCESS_FORMAT, SAFE_DEFAULTS_FORMAT};
use crate::record::record;
use pontoon_proto::id::{FunctionId, TenantId};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// Maximum number of subject patterns, of claims and of functions in one trust. Each call of the trust checks them all.
const ITEMS_MAX: usize = 100;

/// Maximum length of a stored JWK Set, in bytes: 20 RSA keys of 4,096 bits.
pub const JWKS_MAX: usize = 16 << 10;

/// Maximum length of the URL of a JWK Set, in bytes.
const URI_MAX: usize = 2_048;

record! {
    /// A trust. Without optional fields, it accepts every caller, and finds keys by discovery.
    pub struct Trust: TrustField {
        /// The issuer or account.
        party: TrustedParty,
        /// The tenant of its callers.
        tenant: TenantId,
    } optional {
        /// Unless it is empty, one of these patterns must match the whole subject; `*` matches any text.
        subjects: Vec<String> => Subjects(ACCESS_FORMAT),
        /// Names and values of claims, all of which a token must have.
        claims: Vec<(String, String)> => Claims(ACCESS_FORMAT),
        /// The functions that callers may invoke; empty for all. They need not exist: an import creates trusts first.
        functions: Vec<FunctionId> => Functions(ACCESS_FORMAT),
        /// The source of its signing keys.
        keys: SigningKeys => Keys(ACCESS_FORMAT),
        /// Its callers may use the management routes of model servers.
        manage: bool => Manage(SAFE_DEFAULTS_FORMAT),
    }
}

/// The source of an issuer's signing keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SigningKeys {
    /// OpenID Connect discovery below the issuer's URL.
    #[default]
    Discovery,
    /// The URL of a JWK Set.
    Uri(String),
    /// A JWK Set with public keys.
    Jwks(Arc<str>),
}

impl Trust {
    pub(super) fn validate(&self) -> Outcome {
        let Self {
            subjects,
            claims,
            functions,
            party,
            ..
        } = self;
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

    /// Whether a caller with this subject passes the subject patterns.
    pub fn allows_subject(&self, subject: &str) -> bool {
        self.subjects.is_empty()
            || self
                .subjects
                .iter()
                .any(|pattern| matches(pattern, subject))
    }
}

/// Whether a pattern matches a whole text. Taking the first occurrence of each part needs no backtracking.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text
        .strip_prefix(prefix)
        .and_then(|text| text.strip_suffix(suffix));
    let after_parts = |inner| {
        middle.split('*').try_fold(inner, |text: &str, part| {
            text.get(text.find(part)? + part.len()..)
        })
    };
    inner.and_then(after_parts).is_some()
}

/// For the audit trail.
impl fmt::Display for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            subjects,
            claims,
            functions,
            ..
        } = self;
        let claims: Vec<String> = claims
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let functions: Vec<String> = functions.iter().map(ToString::to_string).collect();
        write!(
            f,
            "subjects {subjects:?}, claims {claims:?}, functions {functions:?}, keys from {}",
            self.keys
        )
    }
}

impl fmt::Display for SigningKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SigningKeys::Discovery => "discovery",
            SigningKeys::Uri(uri) => uri,
            SigningKeys::Jwks(_) => "file",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_the_whole_subject_and_only_star_is_special() {
        for (pattern, text, expected) in [
            ("alice", "alice", true),
            ("alice", "alice2", false),
            ("alice", "malice", false),
            ("alice", "Alice", false),
            ("repo:acme/*", "repo:acme/app:ref:main", true),
            ("repo:acme/*", "repo:acme-evil/app", false),
            ("repo:acme/*", "x:repo:acme/app", false),
            ("*@acme.com", "ada@acme.com", true),
            ("*@acme.com", "ada@acme.com.evil", false),
            ("*@acme.com", "ada@acmeXcom", false),
            ("a*b*c", "abc", true),
            ("a*b*c", "acb", false),
            ("a*b*b*c", "abc", false),
            ("ab*ba", "aba", false),
            ("a?[b]", "a?[b]", true),
            ("a?", "ab", false),
            ("é*ü", "éxü", true),
            ("**", "", true),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} against {text}");
        }
    }
}
