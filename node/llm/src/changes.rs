//! Reads the fields with which a request changes Ollama's models (C-MOD-9). Pure.
//!
//! Go's decoder, which Ollama uses, ignores the case of a field's name, and takes its last value.

use super::prompt::Text;
use super::table::ModelChange;
use pontoon_proto::MODEL_NAME_MAX;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The largest body that counts as an unload. `ollama stop` sends about 120 bytes.
pub const UNLOAD_BYTES_MAX: usize = 4 << 10;

/// The largest list of uploads that is read: some hundred files.
const UPLOADS_BYTES_MAX: usize = 64 << 10;

/// The fields of a change, besides its model.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangeFields {
    /// The name that a copy gets.
    pub destination: Option<String>,
    /// The digests of the uploads that a creation needs.
    pub uploads: BTreeSet<String>,
    /// It only unloads its model: `keep_alive` is zero, and it has no prompt or messages.
    pub is_unload: bool,
}

/// `change` is the one that the request's route may make.
pub fn read(change: ModelChange, body: &[u8]) -> ChangeFields {
    let mut fields = ChangeFields::default();
    match change {
        ModelChange::Unload => fields.is_unload = is_unload(body),
        ModelChange::Copy | ModelChange::Create => {
            each_field(body, |name, value| match name {
                "destination" if value.len() <= 8 * MODEL_NAME_MAX => {
                    fields.destination = serde_json::from_str(value).ok();
                }
                "files" | "adapters" if fields.uploads.len() + value.len() <= UPLOADS_BYTES_MAX => {
                    let files: BTreeMap<String, String> =
                        serde_json::from_str(value).unwrap_or_default();
                    fields
                        .uploads
                        .extend(files.into_values().filter(|digest| is_digest(digest)));
                }
                _ => {}
            });
        }
        ModelChange::Pull | ModelChange::Delete => {}
    }
    fields
}

/// The path at which a `HEAD` succeeds if a server has an upload.
pub fn upload_path(digest: &str) -> String {
    format!("/api/blobs/{digest}")
}

/// A digest becomes a part of a path. Ollama rejects a creation with any other text.
fn is_digest(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b":-".contains(&byte))
}

/// An unload takes no slot, so a request is one only if no server can find a prompt in it.
fn is_unload(body: &[u8]) -> bool {
    if body.len() > UNLOAD_BYTES_MAX || memchr::memmem::find(body, b"keep_alive").is_none() {
        return false;
    }
    let mut has_zero = false;
    let mut may_run = false;
    let is_json = each_field(body, |name, value| match name {
        "keep_alive" if is_zero(value) => has_zero = true,
        "keep_alive" => may_run = true,
        "model" | "stream" | "think" | "raw" | "format" | "options" => {}
        // SGLang also takes `system` as a prompt.
        _ => may_run |= !is_empty(value),
    });
    is_json && has_zero && !may_run
}

/// Whether a JSON value is a duration of zero: a number of seconds, or a text such as `0s`.
fn is_zero(value: &str) -> bool {
    let number = value
        .trim_matches('"')
        .trim_end_matches(['n', 'u', 'm', 's', 'h']);
    number.parse::<f64>().is_ok_and(|number| number == 0.0)
}

fn is_empty(value: &str) -> bool {
    let list = value
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    matches!(value, "null" | "false" | "\"\"" | "{}")
        || list.is_some_and(|list| list.trim().is_empty())
}

/// Calls `read` with the lowercase name and the JSON text of each field. Returns whether the body is an object.
fn each_field(body: &[u8], read: impl FnMut(&str, &str)) -> bool {
    struct Object<F>(F);

    impl<'de, F: FnMut(&str, &str)> Visitor<'de> for Object<F> {
        type Value = ();

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<(), A::Error> {
            while let Some(name) = fields.next_key_seed(Text(str::to_ascii_lowercase))? {
                (self.0)(&name, fields.next_value::<&RawValue>()?.get());
            }
            Ok(())
        }
    }

    let mut json = serde_json::Deserializer::from_slice(body);
    body.trim_ascii_start().starts_with(b"{")
        && json.deserialize_map(Object(read)).is_ok()
        && json.end().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves C-MOD-9f.
    #[test]
    fn c_mod_9_unload_has_keep_alive_zero_and_nothing_to_run() {
        for (fields, expected) in [
            (
                r#""prompt":"","suffix":"","keep_alive":"0s","options":null"#,
                true,
            ),
            (r#""messages":[ ],"keep_alive":0"#, true),
            (r#""keep_alive":"0m","prompt":null"#, true),
            (r#""keep_alive":"5m""#, false),
            (r#""keep_alive":-1"#, false),
            (r#""options":{"keep_alive":0}"#, false),
            (r#""keep_alive":0,"prompt":"hi""#, false),
            (r#""keep_alive":0,"prompt":"","system":"hi""#, false),
            (r#""keep_alive":0,"prompt":"","PROMPT":"hi""#, false),
            (r#""keep_alive":0,"Keep_Alive":60"#, false),
            (r#""keep_alive":0,"meſſages":[{}]"#, false),
            (r#""keep_alive":0}{"prompt":"hi""#, false),
        ] {
            let body = format!(r#"{{"model":"m",{fields}}}"#);
            assert_eq!(is_unload(body.as_bytes()), expected, "{body}");
        }
    }

    #[test]
    fn c_mod_9_only_digests_are_looked_up() {
        let body = br#"{"files":{"a":"sha256:1","b":"../pull"},"Adapters":{"c":"sha256-2"}}"#;
        assert_eq!(
            Vec::from_iter(read(ModelChange::Create, body).uploads),
            ["sha256-2", "sha256:1"]
        );
    }
}
