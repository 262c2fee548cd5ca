//! Reads and writes the response to a change of Ollama's models: lines of JSON, the last of which has the result.

use serde::Deserialize;
use serde_json::json;

/// Whether a part of a response has the line after which clients take the change as done.
pub fn has_success(data: &[u8]) -> bool {
    memchr::memmem::find(data, b"\"success\"").is_some()
}

/// The error with which a response ends, if any.
pub fn final_error(end: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Line {
        error: serde_json::Value,
    }
    let line = end.trim_ascii_end().rsplit(|byte| *byte == b'\n').next()?;
    let Line { error } = serde_json::from_slice(line).ok()?;
    Some(
        error
            .as_str()
            .map_or_else(|| error.to_string(), str::to_owned),
    )
}

/// An error, as a line of Ollama's progress.
pub fn error_line(message: &str) -> String {
    format!("{}\n", json!({"error": message}))
}
