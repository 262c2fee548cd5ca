//! The request header in which a front end's key names its user (`--user-header`, C-USR-6).

use super::Outcome;
use super::valid::ensure;

/// The maximum length of its name, in bytes.
const NAME_MAX: usize = 128;

/// Parts of the names of headers that carry credentials. A user's name is logged, and sent to workers.
const SECRET_WORDS: [&str; 10] = [
    "authorization",
    "cookie",
    "key",
    "apikey",
    "token",
    "secret",
    "password",
    "jwt",
    "assertion",
    "protocol",
];

/// The headers that belong to Pontoon, or to HTTP and gRPC themselves.
const RESERVED_PREFIXES: [&str; 5] = ["nvcf-", "x-pontoon-", "function-", "grpc-", "content-"];
const RESERVED: [&str; 5] = ["host", "connection", "te", "transfer-encoding", "upgrade"];

pub(super) fn validate(name: &str) -> Outcome {
    let is_allowed =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    ensure(
        (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(is_allowed),
        || {
            format!(
                "user_header must be the name of a header, in at most {NAME_MAX} of a-z, 0-9, `-`, `_` and `.`"
            )
        },
    )?;
    ensure(
        !name
            .split(['-', '_', '.'])
            .any(|word| SECRET_WORDS.contains(&word)),
        || {
            format!(
                "the header {name} carries credentials, which must not be logged as users: choose one with the user's name or id"
            )
        },
    )?;
    let is_reserved = RESERVED.contains(&name)
        || RESERVED_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix));
    ensure(!is_reserved, || {
        format!("the header {name} has another meaning: choose one with the user's name or id")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_usr_6_no_header_with_a_credential_or_another_meaning_names_a_user() {
        for name in [
            "x-openwebui-user-email",
            "x-forwarded-user",
            "remote-user",
            "x-auth-request-email",
            "x-keycloak-user",
        ] {
            assert_eq!(validate(name), Ok(()));
        }
        for name in [
            "",
            "X-User",
            "a b",
            "authorization",
            "proxy-authorization",
            "cookie",
            "x-api-key",
            "api-key",
            "x-goog-api-key",
            "x_api_key",
            "xi-api-key",
            "x-openwebui-user-jwt",
            "sec-websocket-protocol",
            "nvcf-reqid",
            "x-pontoon-owner",
            "host",
        ] {
            assert!(validate(name).is_err(), "{name}");
        }
    }
}
