//! Classifies requests to LLM servers by their method and path: which stored object of OpenAI's API (such as a response or a
//! file) they name, whether they need a model, and whether they may bypass the slots. Pure.

use super::fields::Fields;
use super::management;
use super::{KINDS, MODELS};
use http::header::CONTENT_LENGTH;
use http::{Method, request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The path at which responses are created.
const RESPONSES: &str = "/v1/responses";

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

/// The largest body of a request that takes no slot.
const UNSLOTTED_BODY_MAX: u64 = 1 << 10;

/// A stored object. Its id can't lead a server to another path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Object<'a> {
    kind: &'a str,
    id: &'a str,
    is_encoded: bool,
}

impl<'a> Object<'a> {
    /// `id` is a segment of a path.
    fn new(kind: &'a str, id: &'a str) -> Option<Self> {
        if !KINDS.contains(&kind) || id.len() > ID_MAX {
            return None;
        }
        let decoded = percent_decode_str(id).decode_utf8().ok()?;
        (is_id(&decoded) && !decoded.contains(['/', '%'])).then_some(Self {
            kind,
            id,
            is_encoded: true,
        })
    }

    /// The object that a request names in its body: the file of a new batch, or else a response.
    pub(crate) fn in_body(request: &request::Parts, fields: &'a Fields) -> Option<Self> {
        if is_new_batch(request) {
            Self::with_id("files", fields.input_file.as_deref()?)
        } else {
            Self::with_id("responses", fields.previous.as_deref()?)
        }
    }

    fn with_id(kind: &'a str, id: &'a str) -> Option<Self> {
        (is_id(id) && id.len() <= ID_MAX && !id.contains('%')).then_some(Self {
            kind,
            id,
            is_encoded: false,
        })
    }

    /// The object that a path names, and the rest of the path.
    pub(crate) fn in_path(path: &'a str) -> Option<(Self, &'a str)> {
        let (kind, rest) = path.strip_prefix("/v1/")?.split_once('/')?;
        let (id, rest) = rest.split_once('/').unwrap_or((rest, ""));
        Some((Self::new(kind, id)?, rest))
    }

    /// The path at which the object can be fetched.
    pub(crate) fn path(self) -> String {
        if self.is_encoded {
            format!("/v1/{}/{}", self.kind, self.id)
        } else {
            format!(
                "/v1/{}/{}",
                self.kind,
                utf8_percent_encode(self.id, ENCODED)
            )
        }
    }
}

fn is_id(id: &str) -> bool {
    !matches!(id, "" | ".")
        && !id.contains("..")
        && !id.contains(|c: char| c.is_control() || c.is_whitespace() || ";\\".contains(c))
        && !OPERATIONS.contains(&id)
}

/// Whether a request may use or change other models than its `model`: a batch names them in a file, and `/api/copy` in other fields.
pub(crate) fn hides_models(request: &request::Parts) -> bool {
    let path = request.uri.path();
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    let is_batch = decoded.contains("/batches") && !is_about_object(request);
    is_batch
        || request.method == Method::DELETE && path != "/api/delete"
        || !matches!(path, "/api/pull" | "/api/delete")
            && management::is_management(&request.method, &request.uri)
}

/// Whether a request is a turn of a conversation. It may also have `previous_response_id`.
pub(crate) fn is_chat(request: &request::Parts) -> bool {
    request.method == Method::POST
        && matches!(
            request.uri.path(),
            RESPONSES | "/v1/chat/completions" | "/v1/messages" | "/api/chat"
        )
}

fn is_new_batch(request: &request::Parts) -> bool {
    request.method == Method::POST && request.uri.path() == "/v1/batches"
}

/// Whether a request's body is read if there are several workers, because it has a conversation or names a stored object.
pub(crate) fn prefers_a_worker(request: &request::Parts) -> bool {
    is_chat(request) || is_new_batch(request)
}

/// Whether a request gets Ollama's list of installed or of loaded models.
pub(crate) fn is_ollama_list(request: &request::Parts) -> bool {
    request.method == Method::GET && matches!(request.uri.path(), "/api/tags" | "/api/ps")
}

/// Whether a request of Ollama's API concerns an installed model, which it may name in other fields than `model`.
pub(crate) fn is_about_model(request: &request::Parts) -> bool {
    matches!(
        request.uri.path(),
        "/api/show" | "/api/delete" | "/api/copy"
    )
}

/// Whether a request uploads a file, which names no model.
pub(crate) fn is_upload(request: &request::Parts) -> bool {
    let path = request.uri.path();
    let is_part = |rest: &str| {
        let (id, rest) = rest.split_once('/').unwrap_or_default();
        Object::new("files", id).is_some() && matches!(rest, "parts" | "complete" | "cancel")
    };
    request.method == Method::POST
        && (matches!(path, "/v1/files" | "/v1/uploads")
            || path.strip_prefix("/v1/uploads/").is_some_and(is_part))
}

/// Whether a request only reads or changes a stored object, so that it needs no model.
pub(crate) fn is_about_object(request: &request::Parts) -> bool {
    Object::in_path(request.uri.path()).is_some_and(|(_, rest)| matches!(rest, "cancel" | "remix"))
}

/// Whether a request is so cheap that it may bypass the slots of a version with `--api openai` (C-API-4).
pub(crate) fn is_unslotted(request: &request::Parts, has_body: bool) -> bool {
    let path = request.uri.path();
    let rest = || Object::in_path(path).map(|(_, rest)| rest);
    match request.method {
        Method::GET | Method::HEAD if !has_body => {
            let is_list = |path: &str| {
                path.strip_prefix("/v1/")
                    .is_some_and(|kind| KINDS.contains(&kind))
            };
            // With `stream=true`, a poll lasts until the response is complete.
            let is_stream = || {
                let mut pairs = request.uri.query().unwrap_or_default().split('&');
                pairs.any(|pair| {
                    pair.strip_prefix("stream=")
                        .is_some_and(|value| !matches!(value, "false" | "False" | "0"))
                })
            };
            matches!(
                path,
                MODELS | "/" | "/health" | "/version" | "/api/version" | "/api/tags" | "/api/ps"
            ) || is_list(path)
                || path.starts_with("/v1/models/")
                || matches!(rest(), Some("" | "input_items")) && !is_stream()
        }
        Method::DELETE => !has_body && rest() == Some(""),
        Method::POST if path == "/api/show" || rest() == Some("cancel") => {
            let length = request.headers.get(CONTENT_LENGTH);
            let length = length.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
            !has_body || length.is_some_and(|length| length <= UNSLOTTED_BODY_MAX)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_api_4_lists_versions_polls_and_cancels_take_no_slot() {
        for (line, length, expected) in [
            ("GET /api/tags", 0, true),
            ("HEAD /", 0, true),
            ("GET /v1/videos?limit=2", 0, true),
            ("GET /v1/videos/video_1", 0, true),
            ("DELETE /v1/files/file-1", 0, true),
            ("POST /v1/responses/resp_1/cancel", 2, true),
            ("POST /api/show", 30, true),
            ("POST /api/show", 2_000, false),
            ("GET /api/tags", 1, false),
            ("GET /v1/videos/video_1/content", 0, false),
            ("GET /v1/responses/resp_1?stream=True", 0, false),
            ("GET /v1/responses/../../generate", 0, false),
            ("POST /v1/responses/compact", 0, false),
            ("POST /v1/chat/completions", 0, false),
        ] {
            let (method, uri) = line.split_once(' ').unwrap();
            let request = http::Request::builder().method(method).uri(uri);
            let (parts, ()) = request
                .header(CONTENT_LENGTH, length)
                .body(())
                .unwrap()
                .into_parts();
            assert_eq!(is_unslotted(&parts, length > 0), expected, "{line}");
        }
    }

    #[test]
    fn c_obj_2_an_id_cannot_change_the_path_of_its_lookup() {
        let path = |id| Object::with_id("responses", id).map(Object::path);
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
