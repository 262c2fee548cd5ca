//! Formats values as TOML, for catalog files.

use serde_json::Value;

/// Keys with their values in TOML.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Fields(pub(super) Vec<(&'static str, String)>);

impl Fields {
    /// Adds a value unless it is null, false or empty.
    pub(super) fn put(&mut self, key: &'static str, value: impl Into<Value>) {
        let text = match value.into() {
            Value::Null | Value::Bool(false) => return,
            Value::String(text) if text.is_empty() => return,
            Value::Array(items) if items.is_empty() => return,
            Value::Array(items) => format!(
                "[{}]",
                items
                    .iter()
                    .map(Value::to_string)
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
            other => other.to_string(),
        };
        self.0.push((key, text));
    }

    /// Adds a boolean, even if it is false.
    pub(super) fn put_bool(&mut self, key: &'static str, value: bool) {
        self.0.push((key, value.to_string()));
    }

    pub(super) fn get(&self, key: &str) -> &str {
        self.0
            .iter()
            .find(|(name, _)| *name == key)
            .map_or("", |(_, value)| value)
    }
}
