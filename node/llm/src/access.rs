//! Decides whether a route is open to callers without `--manage` (C-TOK-5). Only listed routes are, so a server's new routes are closed.

use super::table::{
    Access, Class, GRPC_INFERENCE, Methods, OPEN, Row, TABLE, matches, matches_exactly,
};
use http::{Method, Uri};
use percent_encoding::percent_decode_str;

/// `method` is `CONNECT` for a WebSocket.
pub(super) fn is_open(method: &Method, uri: &Uri) -> bool {
    let path = uri.path();
    // OpenAI's clients encode the slashes in a model's name.
    let has_normal_path = match path.strip_prefix("/v1/models/") {
        Some(_) => is_normal_path(&path.replace("%2F", "/").replace("%2f", "/")),
        None => is_normal_path(path),
    };
    has_normal_path
        && !overrides_method(uri)
        && !loads_model(uri)
        && (open_row(method, path).is_some() || method == Method::POST && is_grpc_inference(path))
}

/// The row that opens a route. One of OpenAI's inference routes may be below one more segment, as with `--api-prefix`.
pub(super) fn open_row(method: &Method, path: &str) -> Option<&'static Row> {
    let rows = || {
        let all = TABLE.iter().chain(OPEN);
        all.filter(|row| row.access == Access::Everyone && row.methods.include(method))
    };
    rows()
        .find(|row| matches_exactly(row.path, path).is_some())
        .or_else(|| {
            let (prefix, rest) = path.split_at(path.match_indices('/').nth(1)?.0);
            // vLLM and SGLang serve their metrics at every path that starts like this.
            let prefix = percent_decode_str(prefix)
                .decode_utf8_lossy()
                .to_ascii_lowercase();
            let may_match = !prefix.starts_with("/metrics") && rest.starts_with("/v1/");
            rows().find(|row| {
                may_match && (row.methods, row.class, row.path) == (Methods::Post, Class::Run, rest)
            })
        })
}

/// Whether a path is a gRPC method that only runs or describes a model.
pub(super) fn is_grpc_inference(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    let Some((service, method)) = path.trim_start_matches('/').split_once('/') else {
        return false;
    };
    let is_any = |patterns: &[&str], text| patterns.iter().any(|one| matches(one, text));
    let is_name = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._".contains(&byte))
    };
    is_name(service)
        && is_name(method)
        && GRPC_INFERENCE
            .iter()
            .any(|(services, methods)| is_any(services, service) && is_any(methods, method))
}

/// Whether a query may make llama.cpp's router load a model, or read its models again.
pub fn loads_model(uri: &Uri) -> bool {
    parameters(uri).any(|(name, value)| match &*name {
        "autoload" => !matches!(&*value, "" | "0" | "false"),
        // Its HTTP library also decodes `%uXXXX`.
        name => name == "reload" || name.contains('%'),
    })
}

/// Whether every server reads the same method and path in a request's target (C-KEY-8b).
pub fn is_normal(uri: &Uri) -> bool {
    is_normal_path(uri.path()) && !overrides_method(uri)
}

fn overrides_method(uri: &Uri) -> bool {
    parameters(uri).any(|(name, _)| name == "_method")
}

fn parameters(uri: &Uri) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

/// Whether every server splits a path into the same segments, and removes none of them.
fn is_normal_path(path: &str) -> bool {
    let is_plain = |segment: &str| {
        let decoded = percent_decode_str(segment).decode_utf8();
        decoded.is_ok_and(|decoded| {
            !decoded.contains(|c: char| c.is_control() || "/\\;%?#".contains(c))
                && (decoded.is_empty() || !decoded.chars().all(|c| c == '.' || c.is_whitespace()))
        })
    };
    path.starts_with('/') && !path.contains("//") && path.split('/').all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(requests: &[&str], expected: bool) {
        for request in requests {
            let (method, target) = request.split_once(' ').unwrap();
            let found = is_open(&method.parse().unwrap(), &target.parse().unwrap());
            assert_eq!(found, expected, "{request}");
        }
    }

    /// Proves C-TOK-5c.
    #[test]
    fn c_tok_5_unlisted_routes_and_other_spellings_are_closed() {
        let requests = [
            "POST /key/generate",
            "GET /spend/logs",
            "POST /v1/a_future_route",
            "DELETE /api/delete",
            "POST /api/%70ull",
            "POST /v1/chat/completions/../../../api/pull",
            "GET /v1/models/../../metrics",
            "GET /v1/models/..%2F..%2Fmetrics",
            "GET /v1/models/a%252F",
            "GET /v1/files/a%2F..%2F..%2F..%2Fmetrics",
            "GET /v1/files/a/../../files",
            "GET /v1/files/",
            "GET /v1/responses",
            "POST //v1/chat/completions",
            "POST /metrics/v1/completions",
            "POST /%4detricsfoo/v1/completions",
            "POST /a/b/v1/completions",
            "POST /llm/api/chat",
            "POST /llm/v1/load_lora_adapter",
            "GET /llm/v1/files",
            "POST /props",
            "DELETE /models",
            "GET /v1/models?%72eload=0",
            "GET /models?%u0072eload=1",
            "GET /models?reload",
            "GET /models?_method=DELETE",
            "POST /v1/completions?autoload=1",
            "POST /api/v1/models/load",
            "POST /api/v0/config",
            "POST /v1/audio/voices",
            "CONNECT /",
            "CONNECT /embedding",
            "POST /vllm.Control/Shutdown",
            "POST /vllm.Inference/a/b",
            "POST /sglang.runtime.v1.SglangService/FlushCache",
            "POST /inference.GRPCInferenceService/RepositoryModelLoad",
            "POST /admin.Keys/Generate",
        ];
        check(&requests, false);
    }

    /// Two servers may use one path for different purposes.
    #[test]
    fn c_tok_5_no_row_opens_a_management_route() {
        for row in TABLE.iter().filter(|row| row.access != Access::Everyone) {
            for method in [Method::GET, Method::POST, Method::DELETE] {
                let is_opened = open_row(&method, row.path).is_some();
                assert!(!(is_opened && row.methods.include(&method)), "{row:?}");
            }
        }
    }

    #[test]
    fn c_tok_5_inference_routes_are_open() {
        let requests = [
            "GET /",
            "HEAD /health",
            "POST /v1/chat/completions?api-version=1",
            "POST /llm/v1/chat/completions",
            "POST /llm/v1/messages/count_tokens",
            "POST /invocations",
            "POST /embed",
            "POST /v3/chat/completions",
            "GET /v1/health/ready",
            "POST /api/v0/chat/completions",
            "GET /api/v0/models/qwen",
            "POST /v1/responses/load/cancel",
            "GET /v1/files/file-1/content",
            "GET /v1/models/org/metrics-7b",
            "GET /v1/models/org%2Fname",
            "GET /v1/audio/voices",
            "GET /_app/immutable/bundle.1.js",
            "DELETE /v1/stream?conv_id=1",
            "CONNECT /v1/realtime?model=m",
            "CONNECT /v1/responses",
            "POST /api/show",
            "GET /props?autoload=false",
            "POST /embedding",
            "POST /vllm.grpc.engine.VllmEngine/Generate",
            "POST /inference.GRPCInferenceService/ModelInfer",
            "POST /grpc.health.v1.Health/Check",
            "POST /grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        ];
        check(&requests, true);
    }
}
