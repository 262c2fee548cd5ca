//! Identifies a stored object of OpenAI's API, such as a response or a file, and builds the path at which a worker has it (C-OBJ).

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The collections below `/v1/` whose objects a worker stores.
pub(super) const KINDS: [&str; 5] = ["responses", "videos", "meshes", "files", "batches"];

/// Segments below those collections that are operations, not ids.
const OPERATIONS: [&str; 7] = [
    "compact",
    "input_tokens",
    "sync",
    "edits",
    "extensions",
    "generations",
    "characters",
];

const ID_MAX: usize = 1 << 10;

/// The characters that an id loses in a path.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// The path of the object that a request's path begins with.
pub(super) fn in_path(path: &str) -> &str {
    let end = path.match_indices('/').nth(3);
    end.map_or(path, |(end, _)| &path[..end])
}

/// The path of an object whose id is in a request's body; `None` if the id could lead a server to another path.
pub(super) fn with_id(kind: &str, id: &str) -> Option<String> {
    is_id(id).then(|| format!("/v1/{kind}/{}", utf8_percent_encode(id, ENCODED)))
}

/// Whether a segment of a path is an id.
pub(super) fn is_encoded_id(segment: &str) -> bool {
    let decoded = || percent_decode_str(segment).decode_utf8();
    segment.len() <= ID_MAX && decoded().is_ok_and(|id| is_id(&id) && !id.contains('/'))
}

fn is_id(id: &str) -> bool {
    id.len() <= ID_MAX
        && !matches!(id, "" | ".")
        && !id.contains("..")
        && !id.contains(|c: char| c.is_control() || c.is_whitespace() || "%;\\".contains(c))
        && !OPERATIONS.contains(&id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves C-OBJ-1b.
    #[test]
    fn c_obj_2_an_id_cannot_change_the_path_of_its_lookup() {
        let path = |id| with_id("responses", id);
        assert_eq!(path("resp_1").as_deref(), Some("/v1/responses/resp_1"));
        let long = "a".repeat(ID_MAX + 1);
        assert_eq!(
            path("_a+b/c?").as_deref(),
            Some("/v1/responses/_a%2Bb%2Fc%3F")
        );
        for id in ["", ".", "..", "a/../b", "%2e", "a b", "a\r\n", &long] {
            assert_eq!(path(id), None, "{id}");
        }
    }
}
