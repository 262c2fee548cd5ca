//! A configuration as it may be shown to anybody.

use super::raw::Raw;
use toml::Value;

/// What stands for a value that is hidden.
const HIDDEN: &str = "(hidden)";

/// Ends of keys whose values are shown in any case: paths and numbers.
const OPEN_ENDS: [&str; 5] = ["_file", "_dir", "_ms", "_bytes", "_max"];

/// Parts of keys whose values may be secrets, or help to guess one. Files have the real ones, so few keys have any.
const SECRET_PARTS: [&str; 8] = [
    "token",
    "secret",
    "password",
    "sha256",
    "key",
    "credential",
    "header",
    "auth",
];

/// The configuration that is in force, as TOML, without anything that could be a secret.
pub(super) fn shown(raw: &Raw) -> String {
    let text = Value::try_from(raw).map(|mut all| {
        hide(&mut all);
        toml::to_string_pretty(&all)
    });
    match text {
        Ok(Ok(text)) => text,
        Ok(Err(error)) => format!("# cannot print the configuration: {error}\n"),
        Err(error) => format!("# cannot print the configuration: {error}\n"),
    }
}

fn hide(value: &mut Value) {
    match value {
        Value::Table(table) => {
            for (key, value) in table.iter_mut() {
                match may_be_secret(key) && !value.is_table() {
                    true => *value = HIDDEN.into(),
                    false => hide(value),
                }
            }
        }
        Value::Array(all) => all.iter_mut().for_each(hide),
        // A URL may have a user and a password, or a token behind it.
        Value::String(text) if text.contains("://") && text.contains(['@', '?']) => {
            *text = HIDDEN.to_owned();
        }
        _ => {}
    }
}

fn may_be_secret(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let is_open = OPEN_ENDS.iter().any(|end| key.ends_with(end));
    !is_open && SECRET_PARTS.iter().any(|part| key.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_and_what_helps_to_guess_them_are_hidden_and_paths_are_not() {
        let hash = "5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8";
        let raw: Raw = toml::from_str(&format!(
            r#"
            name = "a"
            region = "r"
            data_dir = "/d"
            [cluster]
            name = "https://me:hunter2@example.org"
            join_token_file = "/etc/pontoon/join-token"
            admin_token_sha256 = "{hash}"
            members = [{{ name = "a", region = "r", peer = "x:1" }}]
            "#
        ))
        .unwrap();
        let text = shown(&raw);
        assert!(!text.contains(hash) && !text.contains("hunter2"), "{text}");
        assert!(text.contains("/etc/pontoon/join-token"), "{text}");
        assert_eq!(text.matches(HIDDEN).count(), 2, "{text}");
        for (key, secret) in [
            ("api_key", true),
            ("authorization", true),
            ("key_file", false),
        ] {
            assert_eq!(may_be_secret(key), secret, "{key}");
        }
    }
}
