//! Recognizes the management routes of LLM servers, which session tokens and guests can't use (C-TOK-5). These routes change a server
//! for all its users, or disclose other users' data. Pure.
//!
//! The routes are those of Ollama 0.33, vLLM 0.36, SGLang 0.5 and 1.0, and llama.cpp's server at commit `f5e6915c2`.

use super::KINDS;
use http::{Method, Uri};

/// Routes for any method: SGLang accepts `GET` for many changes. A final `*` matches any text.
const ROUTES: &[&str] = &[
    // Ollama.
    "api/blobs/*",
    "api/copy",
    "api/create",
    "api/delete",
    "api/experimental/web_*",
    "api/me",
    "api/pull",
    "api/push",
    "api/signout",
    "api/user/*",
    "debug/pprof*",
    // vLLM and SGLang: adapters and weights.
    "adapters",
    "adapters/*",
    "load_lora_adapter*",
    "unload_lora_adapter",
    "update_weight*",
    "init_weight*",
    "weight_*",
    "weights_checker",
    "get_weight*",
    "begin_weight_update",
    "end_weight_update",
    "plugin_weight_update",
    "start_weight_update",
    "start_draft_weight_update",
    "finish_weight_update",
    "shutdown_weight_transfer_engine",
    "destroy_weights_update_group",
    "send_weights_to_remote_instance",
    "checkpoint/*",
    "add_external_corpus",
    "remove_external_corpus",
    "list_external_corpora",
    // vLLM and SGLang: the engine.
    "abort_request*",
    "collective_rpc",
    "sleep",
    "wake_up",
    "is_sleeping",
    "pause",
    "resume",
    "is_paused",
    "pause_generation",
    "continue_generation",
    "slow_down",
    "freeze_gc",
    "scale_elastic_ep",
    "is_scaling_elastic_ep",
    "fault_tolerance/*",
    "pd_role_switch",
    "set_internal_state",
    "open_session",
    "close_session",
    "generate_from_file",
    "release_kv_cache_memory",
    "release_memory_occupation",
    "resume_memory_occupation",
    // vLLM and SGLang: caches.
    "reset_prefix_cache",
    "reset_mm_cache",
    "reset_encoder_cache",
    "flush_cache",
    "hicache/*",
    "unified-cache/*",
    "clear_hicache_storage_backend",
    "get_hicache_l3_cache_layout",
    "kv_event_sources",
    // vLLM and SGLang: diagnostics. Both serve their metrics at any path that starts with `/metrics`.
    "metrics*",
    "server_info",
    "get_server_info",
    "load",
    "loads",
    "get_load",
    "get_world_size",
    "start_profile",
    "stop_profile",
    "configure_logging",
    "set_trace_level",
    "dumper/*",
    "start_expert_distribution_record",
    "stop_expert_distribution_record",
    "dump_expert_distribution_record",
    "remote_instance_transfer_engine_info",
    "get_remote_instance_transfer_engine_info",
    // llama.cpp. `predict` runs the handler that its body names.
    "slots",
    "slots/*",
    "models/load",
    "models/unload",
    "models/sse",
    "tools",
    "cors-proxy",
    "predict",
];

/// Routes of llama.cpp that `GET` and `HEAD` may use.
const READ_ONLY: &[&str] = &["models", "props", "lora-adapters"];

/// The methods of vLLM's and SGLang's gRPC services that only run or describe the model. A final `*` matches any text.
const GRPC_INFERENCE: &[&str] = &[
    "generate*",
    "textgenerate",
    "embed",
    "textembed",
    "classify",
    "score",
    "rerank",
    "chatcomplete",
    "complete",
    "tokenize",
    "detokenize",
    "parsefunctioncall",
    "separatereasoning",
    "openai*",
    "anthropic*",
    "ollama*",
    "healthcheck",
    "getmodelinfo",
    "gettokenizer",
    "listmodels",
];

/// Whether a request is only for the tenant that owns the server: it manages that, or lists the stored objects of all users.
pub(crate) fn is_for_owner(method: &Method, uri: &Uri) -> bool {
    let is_list = |segments: &[&str]| matches!(segments, [.., "v1", kind] if KINDS.contains(kind));
    is_management(method, uri)
        || matches!(*method, Method::GET | Method::HEAD) && in_any_spelling(uri, is_list)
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
pub(crate) fn is_management(method: &Method, uri: &Uri) -> bool {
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
    let is_read = matches!(*method, Method::GET | Method::HEAD) && !reloads;
    has_parameter("autoload") || in_any_spelling(uri, |segments| matches_route(segments, is_read))
}

fn matches_route(segments: &[&str], is_read: bool) -> bool {
    if let [service, method] = segments
        && (service.starts_with("vllm.") || service.starts_with("sglang."))
    {
        return *service != "vllm.inference" && !matches_any(GRPC_INFERENCE, method);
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
        let is_match = matches_any(ROUTES, rest) || !is_read && matches_any(READ_ONLY, rest);
        rest = rest.get(segment.len() + 1..).unwrap_or_default();
        is_match
    })
}

fn matches_any(patterns: &[&str], text: &str) -> bool {
    patterns
        .iter()
        .any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => text.starts_with(prefix),
            None => text == *pattern,
        })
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
            "POST /llm/sleep",
            "POST /api/v1/sleep",
            "POST /llm/v1/load_lora_adapter",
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
            (Method::GET, "/v1/files/file-1", false),
            (Method::POST, "/v1/files", false),
        ] {
            assert_eq!(
                is_for_owner(&method, &target.parse().unwrap()),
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
            "POST /completion",
            "POST /generate",
            "POST /tokenize",
            "POST /vllm.grpc.engine.VllmEngine/Generate",
            "POST /grpc.health.v1.Health/Check",
        ];
        check(&requests, false);
    }
}
