//! Classifies a request by its row of the table. Only the exact method and path match, because a row grants privileges such as
//! bypassing the slots.

use super::fields::{Fields, Reading};
use super::table::{
    Access, Class, GRPC_ENGINES, List, ModelChange, Row, Subject, TABLE, matches, matches_exactly,
};
use super::{access, object};
use http::header::{CONTENT_LENGTH, UPGRADE};
use http::{Method, request};
use percent_encoding::percent_decode_str;
use pontoon_proto::head::Dialect;
use std::sync::{Arc, LazyLock};

/// The largest body of a request that takes no slot, unless it counts tokens.
const UNSLOTTED_BODY_MAX: u64 = 1 << 10;

/// The rows by [`initial`], so that a request is compared with only a few.
static ROWS: LazyLock<[Vec<&Row>; 32]> = LazyLock::new(|| {
    std::array::from_fn(|letter| {
        TABLE
            .iter()
            .filter(|row| initial(row.path) == letter)
            .collect()
    })
});

fn initial(path: &str) -> usize {
    path.as_bytes()
        .get(1)
        .map_or(0, |letter| usize::from(letter % 32))
}

/// A request and its row, if it has one.
#[derive(Clone, Copy)]
pub struct Route<'a> {
    request: &'a request::Parts,
    row: Option<&'static Row>,
    /// The request is spelled as a row for everyone, which saves the slower checks.
    is_public: bool,
}

impl<'a> Route<'a> {
    /// Looks up a request in the table.
    pub fn of(request: &'a request::Parts, dialect: Dialect) -> Self {
        let path = request.uri.path();
        let rows = if dialect == Dialect::Plain {
            &ROWS[initial(path)][..]
        } else {
            &[]
        };
        let is_match = |row: &&Row| {
            row.methods.include(&request.method) && matches_exactly(row.path, path).is_some()
        };
        let row = rows.iter().copied().find(is_match);
        let is_public = row.is_some_and(|row| {
            row.access == Access::Everyone && row.path == path && request.uri.query().is_none()
        });
        Self {
            request,
            row,
            is_public,
        }
    }

    /// `None` for a route that the table doesn't have.
    pub fn class(self) -> Option<Class> {
        Some(self.row?.class)
    }

    /// The place of its model or stored object.
    pub fn subject(self) -> Subject {
        self.row.map_or(Subject::Model, |row| row.subject)
    }

    /// The change of a model that the request makes, or that it may make, if that is an unload.
    pub fn change(self) -> Option<ModelChange> {
        let row = self.row?;
        match row.class {
            Class::ChangeModel(change) => Some(change),
            Class::Run if matches!(row.path, "/api/generate" | "/api/chat") => {
                Some(ModelChange::Unload)
            }
            _ => None,
        }
    }

    /// Whether the path is one of OpenAI's API, with or without a row.
    pub fn is_openai(self) -> bool {
        self.request.uri.path().starts_with("/v1/")
    }

    /// For a `GET` of the models, the id of the one that it asks for, if any.
    pub fn model_list(self) -> Option<Option<&'a str>> {
        let id = || self.request.uri.path().splitn(4, '/').nth(3);
        (self.class() == Some(Class::List(List::Models)) && self.request.method == Method::GET)
            .then(|| id().filter(|id| !id.is_empty()))
    }

    /// Whether some server may respond with the names of its models, in any spelling of the path.
    pub fn may_list_models(self) -> bool {
        let path = percent_encoding::percent_decode_str(self.request.uri.path())
            .decode_utf8_lossy()
            .to_ascii_lowercase();
        let path = path.trim_end_matches('/');
        self.request.method.is_safe()
            && (path.split('/').any(|segment| segment == "models")
                || path.ends_with("/api/tags")
                || path.ends_with("/api/ps"))
    }

    /// Whether the request manages a known server, which decides about its worker and its key. It is no check of access.
    pub fn is_management(self) -> bool {
        // A query can't make inference forget its model.
        if self.is_public || self.class() == Some(Class::Run) {
            return false;
        }
        let request = self.request;
        let mut upgrades = request.headers.get_all(UPGRADE).iter();
        let is_websocket =
            upgrades.any(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let method = if is_websocket {
            &Method::CONNECT
        } else {
            &request.method
        };
        let path = percent_decode_str(request.uri.path()).decode_utf8_lossy();
        let service = path.split('/').nth(1).unwrap_or_default();
        if GRPC_ENGINES.iter().any(|engine| matches(engine, service)) {
            return !access::is_grpc_inference(&path);
        }
        // The server may have a prefix, so a route may start at any segment. Below a resource such as `/v1/models`, segments are ids.
        let last_start = path.find("/v1/").map_or(path.len(), |at| at + "/v1".len());
        let mut starts = path
            .match_indices('/')
            .take_while(|(at, _)| *at <= last_start);
        let is_managed = |rest: &str| {
            TABLE.iter().any(|row| {
                let applies = row.access == Access::Managed
                    || row.access == Access::ManagedMethods && row.methods.include(method);
                applies && matches(row.path, rest)
            })
        };
        method.is_safe() && access::loads_model(&request.uri)
            || starts.any(|(at, _)| is_managed(&path[at..]))
                && !access::is_open(method, &request.uri)
    }

    /// Whether callers without `--manage` may send it, as an upgrade or as an ordinary request (C-TOK-5).
    pub fn is_open(self, as_upgrade: bool) -> bool {
        let method = match (&self.request.method, as_upgrade) {
            (&Method::GET | &Method::CONNECT, true) => &Method::CONNECT,
            (_, true) => return false,
            (&Method::CONNECT, false) => &Method::GET,
            (_, false) if self.is_public => return true,
            (method, false) => method,
        };
        access::is_open(method, &self.request.uri)
    }

    /// False if the table says that the route runs no model.
    pub fn may_run_model(self) -> bool {
        let row = self
            .row
            .or_else(|| access::open_row(&self.request.method, self.request.uri.path()));
        row.is_none_or(|row| row.class == Class::Run && row.takes_slot)
    }

    /// Whether the path is that of the Responses API, which also has a WebSocket.
    pub fn is_responses(self) -> bool {
        matches!(self.request.uri.path(), "/v1/responses" | "/responses")
    }

    /// Whether its body may be a conversation, also below a prefix or on a route without a row.
    pub fn has_conversation(self) -> bool {
        self.is_post_ending_with(&[
            "/chat/completions",
            "/responses",
            "/messages",
            "/chat",
            "/invocations",
        ])
    }

    /// Whether its body may be a conversation, or another prompt for which a model generates text.
    pub fn has_prompt(self) -> bool {
        let ends = [
            "/completions",
            "/completion",
            "/generate",
            "/generate_stream",
            "/vertex_generate",
            "/completions/batch",
            "/infill",
            "/responses/compact",
        ];
        self.has_conversation()
            || self.is_post_ending_with(&ends) && !self.is_post_ending_with(&["/audio/generate"])
    }

    fn is_post_ending_with(self, ends: &[&str]) -> bool {
        let path = self.request.uri.path();
        self.request.method == Method::POST && ends.iter().any(|end| path.ends_with(end))
    }

    /// Whether the request only reads, or deletes a stored object.
    pub fn runs_nothing(self) -> bool {
        match self.request.method {
            Method::GET | Method::HEAD => true,
            Method::DELETE => self.subject() == Subject::Object,
            _ => false,
        }
    }

    /// Whether the request changes a stored object, so that it needs no model.
    pub fn changes_object(self) -> bool {
        self.class() == Some(Class::Change) && self.subject() == Subject::Object
    }

    /// Whether the request may use or change other models than its own: a batch names them in a file, and a copy in other fields.
    pub fn hides_models(self) -> bool {
        let runs_its_model = self.is_public
            && self.class() == Some(Class::Run)
            && self.subject() == Subject::Conversation;
        if runs_its_model
            || self.runs_nothing()
            || matches!(self.change(), Some(ModelChange::Pull | ModelChange::Delete))
        {
            return false;
        }
        let path = percent_decode_str(self.request.uri.path()).decode_utf8_lossy();
        self.request.method == Method::DELETE
            || path.contains("/batches") && !self.changes_object()
            || self.is_management()
    }

    /// The model that the request names, in any field of its API.
    pub fn model(self, fields: &Fields) -> Option<Arc<str>> {
        let other = match self.subject() {
            Subject::Installed => fields.name.as_deref().or(fields.source.as_deref()),
            Subject::Base if let Some(base) = self.base(fields) => return Some(base.into()),
            Subject::Base => fields.name.as_deref(),
            _ => None,
        };
        fields.model.clone().or_else(|| other.map(Arc::from))
    }

    /// The installed model that a new one is made from. Uploads come first, because a server can pull a base that it lacks.
    pub fn base(self, fields: &Fields) -> Option<&str> {
        fields
            .source
            .as_deref()
            .filter(|_| self.subject() == Subject::Base && !fields.has_uploads)
    }

    /// A path whose `GET` succeeds at the servers that have this route, if only some kinds of server may have it.
    pub fn server_test(self) -> Option<&'a str> {
        let row = self.row?;
        let is_read =
            matches!(row.class, Class::Read | Class::List(_)) && row.subject == Subject::Model;
        if is_read && !row.path.ends_with('*') {
            Some(self.request.uri.path())
        } else {
            (row.path.starts_with("/api/") && row.class != Class::Run).then_some("/api/version")
        }
    }

    /// Whether no server finds a model in a request in which [`Self::model`] finds none.
    pub fn lacks_model(self, fields: &Fields) -> bool {
        match fields.reading {
            Reading::Complete => !fields.has_form_model,
            Reading::OtherFormat => !self.is_openai() && self.class() != Some(Class::Run),
            Reading::Ambiguous => false,
        }
    }

    /// The path of the stored object that the request continues.
    pub fn object(self, fields: Option<&Fields>) -> Option<String> {
        match self.subject() {
            Subject::Object => Some(object::in_path(self.request.uri.path()).to_owned()),
            Subject::InputFile => object::with_id("files", fields?.input_file.as_deref()?),
            _ => object::with_id("responses", fields?.previous.as_deref()?),
        }
    }

    /// Whether the request is so cheap that it may bypass the slots (C-API-4).
    pub fn is_unslotted(self, has_body: bool) -> bool {
        let is_small = || {
            let length = self.request.headers.get(CONTENT_LENGTH);
            let length = length.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
            self.request.method == Method::POST
                && length.is_some_and(|length| length <= UNSLOTTED_BODY_MAX)
        };
        // With `stream=true`, a poll lasts until the response is complete.
        let is_stream = || {
            let pairs = self.request.uri.query().unwrap_or_default().split('&');
            let mut values = pairs.filter_map(|pair| pair.strip_prefix("stream="));
            values.any(|value| !matches!(value, "false" | "False" | "0"))
        };
        let counts_tokens = self.class() == Some(Class::Run);
        self.row.is_some_and(|row| !row.takes_slot)
            && (!has_body || counts_tokens || is_small())
            && !is_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(line: &str) -> request::Parts {
        let (method, uri) = line.split_once(' ').unwrap();
        let request = http::Request::builder().method(method).uri(uri);
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn c_mod_3d_management_routes_are_recognized_below_a_prefix_but_not_in_ids() {
        for (line, expected) in [
            ("POST /api/%70ull", true),
            ("POST /llm/v1/load_lora_adapter", true),
            ("POST /api/v1/models/load", true),
            ("POST /props", true),
            ("GET /models?reload=1", true),
            ("POST /vllm.Control/Shutdown", true),
            ("GET /props?autoload=false", false),
            ("GET /v1/models/sleep", false),
            ("POST /v1/responses/load/cancel", false),
            ("POST /vllm.grpc.engine.VllmEngine/Generate", false),
            ("POST /key/generate", false),
        ] {
            let route = request(line);
            assert_eq!(
                Route::of(&route, Dialect::Plain).is_management(),
                expected,
                "{line}"
            );
        }
    }

    /// Proves C-API-4f.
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
            ("POST /v1/messages/count_tokens", 2_000_000, true),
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
            assert_eq!(
                Route::of(&parts, Dialect::Plain).is_unslotted(length > 0),
                expected,
                "{line}"
            );
        }
    }
}
