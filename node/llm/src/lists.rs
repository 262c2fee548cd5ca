//! Reads the model lists of LLM servers, and writes Ollama's.

use serde::Deserialize;
use serde_json::value::RawValue;

/// The path of OpenAI's list.
pub const MODELS: &str = "/v1/models";

/// OpenAI's list, or one of Ollama's.
#[derive(Deserialize)]
struct List<'a> {
    #[serde(borrow)]
    data: Option<Vec<&'a RawValue>>,
    #[serde(borrow)]
    models: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
struct Names {
    id: Option<String>,
    model: Option<String>,
    name: Option<String>,
}

fn name_of(entry: &RawValue) -> Option<String> {
    let Names { id, model, name } = serde_json::from_str(entry.get()).ok()?;
    id.or(model).or(name)
}

/// The one spelling of all those that Ollama takes for a model: it ignores case, and has a default registry, namespace and tag.
pub fn canonical(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    let short = ["https://", "http://", "registry.ollama.ai/", "library/"]
        .iter()
        .fold(name.as_str(), |rest, default| {
            rest.strip_prefix(default).unwrap_or(rest)
        });
    short.strip_suffix(":latest").unwrap_or(short).to_owned()
}

/// The names in OpenAI's list.
pub fn names(body: &[u8]) -> impl Iterator<Item = String> {
    let list = serde_json::from_slice::<List<'_>>(body).ok();
    list.and_then(|list| list.data)
        .into_iter()
        .flatten()
        .filter_map(name_of)
}

/// The names and entries in one of Ollama's lists; `None` if the body is none.
pub fn ollama_entries(body: &[u8]) -> Option<impl Iterator<Item = (String, &str)>> {
    let entries = serde_json::from_slice::<List<'_>>(body).ok()?.models?;
    Some(
        entries
            .into_iter()
            .filter_map(|entry| Some((name_of(entry)?, entry.get()))),
    )
}

/// The body of one of Ollama's lists, with these entries in JSON.
pub fn ollama_list(entries: impl Iterator<Item = String>) -> String {
    format!(r#"{{"models":[{}]}}"#, Vec::from_iter(entries).join(","))
}

/// Returns a test of whether an entry has a name among its `aliases`, as those of llama-server do.
pub fn has_alias(name: &str) -> impl Fn(&str) -> bool {
    #[derive(Deserialize)]
    struct Aliases {
        aliases: Vec<String>,
    }
    let quoted = serde_json::Value::from(name).to_string();
    move |entry| {
        entry.contains(&quoted)
            && serde_json::from_str(entry)
                .is_ok_and(|Aliases { aliases }| aliases.iter().any(|alias| alias == name))
    }
}
