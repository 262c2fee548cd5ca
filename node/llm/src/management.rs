//! Recognizes the management routes of LLM servers, which session tokens and guests can't use (C-TOK-5). These routes change a server
//! for all its users, or disclose other users' data. A row of the table that restricts matches in any spelling here, while one that
//! grants matches only exactly, in [`super::route`].

use super::object::KINDS;
use super::table::{Access, GRPC_INFERENCE, TABLE};
use http::{Method, Uri};

/// Whether a request may list the stored objects of all users.
pub(super) fn lists_objects(method: &Method, uri: &Uri) -> bool {
    let is_list = |segments: &[&str]| matches!(segments, [.., "v1", kind] if KINDS.contains(kind));
    matches!(*method, Method::GET | Method::HEAD) && in_any_spelling(uri, is_list)
}

/// Whether a path's segments match, as any of these servers may read them, or a proxy that normalizes paths.
fn in_any_spelling(uri: &Uri, matches: impl Fn(&[&str]) -> bool) -> bool {
    // A proxy in front of the server may decode once more.
    let path = decode(&decode(uri.path())).to_ascii_lowercase();
    let segments = path.split(['/', '\\']).map(|segment| {
        // Starlette's patterns also match before a final line break.
        let end = segment.find(|c: char| c.is_ascii_control() || c == ';');
        segment[..end.unwrap_or(segment.len())].trim()
    });
    let literal: Vec<&str> = segments.filter(|segment| !segment.is_empty()).collect();
    let mut resolved = Vec::new();
    for &segment in &literal {
        match segment {
            "." => {}
            ".." => drop(resolved.pop()),
            _ => resolved.push(segment),
        }
    }
    matches(&literal) || matches(&resolved)
}

/// Whether a request may reach a management route.
pub(super) fn is_management(method: &Method, uri: &Uri) -> bool {
    let has_parameter = |wanted: &str| {
        let mut parameters = uri
            .query()
            .unwrap_or_default()
            .split('&')
            .filter_map(|one| one.split_once('='));
        parameters
            .any(|(name, value)| decode(name) == wanted && !matches!(value, "" | "0" | "false"))
    };
    // llama.cpp's router loads a model for `autoload`, and reads its list again for any value of `reload`.
    let reloads = uri
        .query()
        .is_some_and(|query| decode(query).contains("reload="));
    let is_match = |segments: &[&str]| {
        matches_route(segments, method) || reloads && matches_route(segments, &Method::POST)
    };
    has_parameter("autoload") || in_any_spelling(uri, is_match)
}

fn matches_route(segments: &[&str], method: &Method) -> bool {
    if let [service, call] = segments
        && (service.starts_with("vllm.") || service.starts_with("sglang."))
    {
        return *service != "vllm.inference"
            && !GRPC_INFERENCE.iter().any(|pattern| matches(pattern, call));
    }
    let path = segments.join("/");
    // The server may have a prefix (`--api-prefix`, `--root-path`), so a route may start at any segment. Below a resource such as
    // `/v1/models`, segments are ids.
    let starts = segments
        .iter()
        .position(|segment| *segment == "v1")
        .map_or(segments.len(), |at| at + 2);
    let mut rest = path.as_str();
    segments.iter().take(starts).any(|segment| {
        let is_match = TABLE.iter().any(|row| {
            let applies = row.access == Access::Managed
                || row.access == Access::ManagedMethods && row.methods.include(method);
            applies && matches(&row.path[1..], rest)
        });
        rest = rest.get(segment.len() + 1..).unwrap_or_default();
        is_match
    })
}

/// A final `*` matches any text.
pub(super) fn matches(pattern: &str, text: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(text == pattern, |prefix| text.starts_with(prefix))
}

/// Decodes `%XX`, and the `%u00XX` of llama.cpp's HTTP library.
fn decode(text: &str) -> String {
    let text = text.replace("%u00", "%");
    percent_encoding::percent_decode_str(&text)
        .decode_utf8_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(requests: &[&str], expected: bool) {
        for request in requests {
            let (method, target) = request.split_once(' ').unwrap();
            let found = is_management(&method.parse().unwrap(), &target.parse().unwrap());
            assert_eq!(found, expected, "{request}");
        }
    }

    #[test]
    fn c_tok_5_management_routes_match_in_every_spelling() {
        let requests = [
            "DELETE /api/delete",
            "POST /api/pull?insecure=1",
            "HEAD /api/blobs/sha256:00",
            "POST /api%2Fpull",
            "POST /api/%70ull",
            "POST /api/%2570ull",
            "POST /api/pull/",
            "POST //api///pull",
            "POST /API/Pull",
            "POST /v1/models/../../api/pull",
            "POST /api/./pull",
            "POST /api/x/%2e%2e/pull",
            "POST /v1/load_lora_adapter",
            "POST /v1/unload_lora_adapter%0A",
            "POST /scale_elastic_ep",
            "GET /metrics",
            "GET /metricsfoo",
            "GET /metrics/../health",
            "GET /flush_cache",
            "POST /update_weights_from_disk",
            "GET /%u0073lots",
            "POST /slots/0?action=erase",
            "POST /slots/..",
            "POST /props",
            "POST /lora-adapters",
            "DELETE /models",
            "GET /v1/models?%72eload=0",
            "POST /v1/completions?autoload=1",
            "POST /api/v1/models/load",
            "POST /api/v1/models/download",
            "GET /api/v1/models/download/status/job_1",
            "CONNECT /repository",
            "CONNECT /repository?reload=0",
            "POST /llm/sleep",
            "POST /api/v1/sleep",
            "POST /llm/v1/load_lora_adapter",
            "POST /v1/set_lora",
            "GET /v1/list_loras",
            "POST /v1/omni/sleep",
            "GET /v1/audio/voices",
            "DELETE /v1/audio/voices/ann",
            "POST /vllm.Control/Shutdown",
            "POST /sglang.runtime.v1.SglangService/FlushCache",
        ];
        check(&requests, true);
    }

    #[test]
    fn c_tok_5_lists_of_objects_are_for_the_owner_in_every_spelling() {
        for (method, target, expected) in [
            (Method::GET, "/v1/files?limit=1", true),
            (Method::HEAD, "/llm/V1/%76ideos/", true),
            (Method::GET, "/v1/batches/b/..", true),
            (Method::GET, "/v1/responses;a", true),
            (Method::GET, "/v1/meshes", true),
            (Method::GET, "/v1/files/file-1", false),
            (Method::POST, "/v1/files", false),
        ] {
            assert_eq!(
                lists_objects(&method, &target.parse().unwrap()),
                expected,
                "{target}"
            );
        }
    }

    #[test]
    fn c_tok_5_inference_routes_do_not_match() {
        let requests = [
            "GET /",
            "GET /health",
            "POST /v1/chat/completions",
            "POST /v1/responses/load/cancel",
            "GET /v1/models",
            "GET /v1/models/sleep",
            "GET /v1/models/org/metrics-7b",
            "GET /v1/realtime?model=m",
            "POST /api/chat",
            "POST /api/generate",
            "POST /api/show",
            "GET /api/tags",
            "GET /props?autoload=false",
            "GET /lora-adapters",
            "GET /api/v1/models",
            "POST /api/v1/chat",
            "POST /embedding",
            "POST /completion",
            "POST /generate",
            "POST /tokenize",
            "POST /v1/audio/speech",
            "POST /v1/meshes",
            "POST /vllm.grpc.engine.VllmEngine/Generate",
            "POST /grpc.health.v1.Health/Check",
        ];
        check(&requests, false);
    }
}
