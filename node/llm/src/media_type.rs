//! Classifies the content type of a request. Pure.

use http::HeaderMap;
use http::header::CONTENT_TYPE;

/// The format that a request declares for its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MediaType {
    /// One JSON document.
    Json,
    /// A type that is based on JSON, such as NDJSON, which may be a stream.
    JsonBased,
    /// A URL-encoded form. It may be JSON, because `curl -d` sends this type by default.
    Form,
    /// None, or `text/plain`, which `fetch` sends by default.
    Unspecified,
    /// A multipart form.
    Multipart,
    /// Any other type.
    Other,
}

impl MediaType {
    /// The type in a request's headers.
    pub fn of(headers: &HeaderMap) -> Self {
        headers
            .get(CONTENT_TYPE)
            .map_or(Ok(""), |value| value.to_str())
            .map_or(Self::Other, Self::parse)
    }

    pub(super) fn parse(content_type: &str) -> Self {
        let essence = content_type.split(';').next().unwrap_or_default().trim();
        let is = |name| essence.eq_ignore_ascii_case(name);
        let end = essence.as_bytes().last_chunk::<4>();
        if is("application/json") {
            Self::Json
        } else if end.is_some_and(|end| end.eq_ignore_ascii_case(b"json")) {
            Self::JsonBased
        } else if is("application/x-www-form-urlencoded") {
            Self::Form
        } else if is("") || is("text/plain") {
            Self::Unspecified
        } else if is("multipart/form-data") {
            Self::Multipart
        } else {
            Self::Other
        }
    }

    /// Whether clients send JSON with this type.
    pub fn may_be_json(self) -> bool {
        !matches!(self, Self::Multipart | Self::Other)
    }
}
