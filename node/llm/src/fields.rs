//! Finds the `model` and the other routing fields of a request to OpenAI's API, in JSON or in a multipart form (C-API-2).
//!
//! Pure. Only strings with escapes are copied, one at a time. A body with two `model` fields counts as having none, because
//! the worker might read the other one.

use super::changes::ChangeFields;
use super::media_type::MediaType;
use super::multipart;
use super::prompt::{Field, Prompt, PromptReader, Text};
use pontoon_proto::MODEL_NAME_MAX;
use serde::de::{Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;
use std::sync::Arc;

const FIELD: &str = "model";

/// The fields by which a request is routed.
#[derive(Debug, Default)]
pub struct Fields {
    /// The model.
    pub model: Option<Arc<str>>,
    /// `previous_response_id`.
    pub previous: Option<String>,
    /// `input_file_id`.
    pub input_file: Option<String>,
    /// Ollama's older field for a model, and that of the original in a copy or a creation.
    pub name: Option<String>,
    /// The original in a copy or a creation of a model.
    pub source: Option<String>,
    /// A creation names files that were uploaded before.
    pub has_uploads: bool,
    /// Only read from requests that may change a model.
    pub change: ChangeFields,
    /// Only read from requests that generate text.
    pub prompt: Option<Prompt>,
    /// Whether the fields are reliable.
    pub reading: Reading,
    /// The body is also a form, with a model that may be another one.
    pub has_form_model: bool,
}

/// How much of a request the node could read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reading {
    /// It has read all fields.
    #[default]
    Complete,
    /// The body is neither a JSON object nor a multipart form.
    OtherFormat,
    /// A server might find a model, although `model` is `None`.
    Ambiguous,
}

impl Fields {
    /// No fields, for this reason.
    pub fn unread(reading: Reading) -> Self {
        Self {
            reading,
            ..Self::default()
        }
    }

    /// The place of a field that is a short string if it is valid.
    fn optional(name: &str) -> Option<fn(&mut Self) -> &mut Option<String>> {
        Some(match name {
            "previous_response_id" => |fields| &mut fields.previous,
            "input_file_id" => |fields| &mut fields.input_file,
            // Ollama uses the last one, in any letter case.
            _ if name.eq_ignore_ascii_case("name") => |fields| &mut fields.name,
            "source" | "from" => |fields| &mut fields.source,
            _ => return None,
        })
    }
}

/// The fields of a body. Any content type but a multipart form is read as JSON, because `curl -d` sends a wrong one.
pub fn in_body(content_type: &str, body: &[u8], has_prompt: bool) -> Fields {
    let media_type = MediaType::parse(content_type);
    let fields = if media_type == MediaType::Multipart {
        let model = multipart::only_field(content_type, body, FIELD);
        let model = model.and_then(|model| model.map(str::from_utf8).transpose().ok());
        model.map(|model| Fields {
            model: model.map(shortened),
            ..Fields::default()
        })
    } else if body.is_empty() {
        Some(Fields::default())
    } else if !is_object(body) {
        // serde would also copy a string of the wrong type into its error, in up to six times its size.
        Some(Fields::unread(Reading::OtherFormat))
    } else {
        // A server that believes this content type may find a model inside a JSON string.
        let is_form = media_type == MediaType::Form;
        let is_field = |pair: &[u8]| {
            let name = pair.split(|byte| *byte == b'=').next().unwrap_or_default();
            name.len() < pair.len() && percent_encoding::percent_decode(name).eq(FIELD.bytes())
        };
        // Messages that can't be read are left for the worker to reject.
        let with_prompt = has_prompt.then(|| in_json(body, Some(PromptReader::default())));
        let mut fields = with_prompt.flatten().or_else(|| in_json(body, None));
        if let Some(fields) = &mut fields {
            fields.has_form_model = is_form && body.split(|byte| *byte == b'&').any(is_field);
        }
        fields
    };
    fields.unwrap_or(Fields::unread(Reading::Ambiguous))
}

/// The model in a query string, as WebSocket requests send it.
pub fn in_query(query: &str) -> Fields {
    let mut models = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name == FIELD);
    let model = models.next().map(|(_, model)| shortened(&model));
    if models.next().is_some() {
        return Fields::unread(Reading::Ambiguous);
    }
    Fields {
        model,
        ..Fields::default()
    }
}

/// Whether a query names another model than this one.
pub fn other_in_query(query: &str, model: Option<&str>) -> bool {
    form_urlencoded::parse(query.as_bytes())
        .any(|(name, value)| name.eq_ignore_ascii_case(FIELD) && Some(&*value) != model)
}

/// Copies a model name. One that is too long is truncated, but remains too long to be valid.
fn shortened(model: &str) -> Arc<str> {
    model[..model.ceil_char_boundary(MODEL_NAME_MAX + 1)].into()
}

fn without_bom(body: &[u8]) -> &[u8] {
    body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body)
}

fn is_object(body: &[u8]) -> bool {
    without_bom(body).trim_ascii_start().starts_with(b"{")
}

fn in_json(body: &[u8], prompt: Option<PromptReader>) -> Option<Fields> {
    let body = without_bom(body);
    let mut json = serde_json::Deserializer::from_slice(body);
    let fields = json.deserialize_map(Request { body, prompt }).ok()?;
    json.end().ok().and(Some(fields))
}

struct Request<'de> {
    body: &'de [u8],
    prompt: Option<PromptReader>,
}

impl<'de> Visitor<'de> for Request<'de> {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let Request { body, mut prompt } = self;
        let mut found = Fields::default();
        // Go's decoder, which Ollama uses, ignores the case of field names.
        let compare = |name: &str| {
            let is_model = name.eq_ignore_ascii_case(FIELD);
            (
                is_model,
                name == FIELD,
                Fields::optional(name),
                Field::of(body, name),
                matches!(name, "files" | "adapters"),
            )
        };
        while let Some((is_model, is_exact, optional, field, is_uploads)) =
            fields.next_key_seed(Text(compare))?
        {
            if let Some(optional) = optional {
                // Anything but a short string is left for the worker to reject.
                let value = fields.next_value::<&RawValue>()?.get();
                let value = Some(value).filter(|value| value.len() <= 8 * MODEL_NAME_MAX);
                *optional(&mut found) = value.and_then(|value| serde_json::from_str(value).ok());
            } else if is_uploads {
                found.has_uploads |= fields.next_value::<&RawValue>()?.get().contains(':');
            } else if !is_model && let Some(prompt) = &mut prompt {
                prompt.read(body, field, &mut fields)?;
            } else if !is_model {
                fields.next_value::<IgnoredAny>()?;
            } else if !is_exact
                || found
                    .model
                    .replace(fields.next_value_seed(Text(shortened))?)
                    .is_some()
            {
                return Err(A::Error::duplicate_field(FIELD));
            }
        }
        let prompt = prompt.map(|prompt| prompt.finish(body.len()));
        Ok(Fields { prompt, ..found })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_has_exactly_one_top_level_model() {
        let deep = format!(
            r#"{{"a":{}{},"model":"m"}}"#,
            "[".repeat(100_000),
            "]".repeat(100_000)
        );
        for (body, model) in [
            (
                r#"{"messages":[{"model":"inner"}],"model":"org/m:7.1b"}"#,
                Some("org/m:7.1b"),
            ),
            (r#" {"\u006dodel" : "org\/m"} "#, Some("org/m")),
            ("\u{feff}{\"model\":\"m\"}\r\n", Some("m")),
            (&deep, Some("m")),
            (r#"{"messages":[{"model":"inner"}]}"#, None),
            (r#"{"model":"m","model":"m"}"#, None),
            (r#"{"model":"m","\u006dodel":"n"}"#, None),
            (r#"{"model":"m","Model":"n"}"#, None),
            (r#"{"model":null}"#, None),
            (r#"{"model":"m"}{"model":"n"}"#, None),
            (r#"{"model":"m""#, None),
            (r#"["m"]"#, None),
            ("", None),
        ] {
            assert_eq!(
                in_body("application/json", body.as_bytes(), true)
                    .model
                    .as_deref(),
                model,
                "{body:.60}"
            );
        }
    }

    #[test]
    fn previous_response_of_any_type_leaves_the_model_readable() {
        for (value, previous) in [
            (r#""resp_1""#, Some("resp_1")),
            ("null", None),
            ("[7]", None),
        ] {
            let body = format!(r#"{{"previous_response_id":{value},"model":"m"}}"#);
            let fields = in_body("", body.as_bytes(), true);
            assert_eq!(fields.model.as_deref(), Some("m"));
            assert_eq!(fields.previous.as_deref(), previous);
        }
    }

    #[test]
    fn query_has_exactly_one_model() {
        assert_eq!(
            in_query("a=1&model=org%2Fm").model.as_deref(),
            Some("org/m")
        );
        assert_eq!(in_query("model=a&model=b").reading, Reading::Ambiguous);
    }
}
