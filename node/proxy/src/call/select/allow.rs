//! Checks a request against its key's rules (C-KEY-8), and against the routes that are open without `--manage` (C-TOK-5).

use crate::call::Call;
use crate::call::stop::{CallError, Reason};
use http::header::CONTENT_LENGTH;
use http::{Method, Uri, request};
use pontoon_auth::Caller;
use pontoon_llm::{Route, is_normal_target, loads_model};
use pontoon_net::text::shell_word;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::TenantId;
use pontoon_raft::catalog::{INFERENCE, rule_covers, validate_rules};
use pontoon_scheduler::SessionService;

const NOT_OPEN: &str = "this is no known inference route, so it needs a key of the function's tenant that has --manage and no --allow";

/// The versions on which a key may send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    Openai,
}

/// Applies the rules of the caller's key.
pub(super) fn scope<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
) -> Result<Scope, CallError> {
    let rules = caller.rules();
    let by_path = match rules {
        [] => return Ok(Scope::All),
        [only] if only == INFERENCE => Err(NOT_OPEN),
        _ => check(rules, call.parts, call.head.absorb),
    };
    match by_path {
        Ok(()) => Ok(Scope::All),
        Err(reason) if !rules.iter().any(|rule| rule == INFERENCE) => Err(CallError::because(
            Fault::NotAuthorized,
            Reason::Public(reason),
        )),
        Err(_) if is_open(call) => Ok(Scope::Openai),
        Err(_) => Err(not_open(call.parts, caller.key().is_some())),
    }
}

/// Checks a request to a version with `--api openai` of the tenant `owner`. Returns whether only `--manage` allows it.
pub(super) fn on_openai<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    owner: TenantId,
) -> Result<bool, CallError> {
    let is_own_key = caller.tenant == owner && caller.key().is_some();
    if is_open(call) || is_own_key && opens(caller.rules(), call.parts, call.route) {
        Ok(false)
    } else if caller.manages(owner) {
        Ok(true)
    } else {
        Err(not_open(call.parts, is_own_key && !caller.is_stranger()))
    }
}

fn is_open<J: SessionService>(call: &Call<'_, J>) -> bool {
    call.is_absorbed() || call.route.is_open(call.upgrade().is_some())
}

/// Whether one of these rules opens a request's route (C-TOK-5d).
fn opens(rules: &[String], request: &request::Parts, route: Route<'_>) -> bool {
    let opens = |rule: &String| {
        rule_covers(rule, method(request), request.uri.path())
            && (!rule.contains('*') || has_only_inner_wildcards(rule) && !route.is_management())
    };
    rules.iter().any(opens) && can_be_opened(&request.uri)
}

fn can_be_opened(target: &Uri) -> bool {
    is_normal_target(target) && !loads_model(target)
}

/// Such a wildcard stands for an id. One at either end would also cover routes that the rule's author doesn't know.
fn has_only_inner_wildcards(rule: &str) -> bool {
    !rule.starts_with('*') && !rule.contains(" /*") && !rule.trim_end_matches('/').ends_with('*')
}

/// The rule that opens only this request's path, if there can be one.
fn exact_rule(request: &request::Parts) -> Option<String> {
    let rules = [format!("{} {}", method(request), request.uri.path())];
    let is_valid = validate_rules(&rules).is_ok() && can_be_opened(&request.uri);
    let [rule] = rules;
    (is_valid && !rule.contains('*')).then_some(rule)
}

fn not_open(request: &request::Parts, names_rule: bool) -> CallError {
    let reason = match exact_rule(request).filter(|_| names_rule) {
        Some(rule) => {
            let message = format!(
                "{NOT_OPEN}, or that has --allow inference --allow {}",
                shell_word(&rule)
            );
            Reason::Both(Box::new((NOT_OPEN, message)))
        }
        None => Reason::Public(NOT_OPEN),
    };
    CallError::because(Fault::NotAuthorized, reason)
}

/// Whether a rule covers a request, without any exception.
pub(in crate::call) fn matches(rules: &[String], request: &request::Parts) -> bool {
    check(rules, request, false).is_ok()
}

fn check(rules: &[String], request: &request::Parts, absorbs: bool) -> Result<(), &'static str> {
    if !is_normal_target(&request.uri) {
        return Err(
            "the key is limited to methods and paths, and a server might read another one in this request",
        );
    }
    let covers = |rule: &String| rule_covers(rule, method(request), request.uri.path());
    let is_covered = absorbs && only_opens(request) || rules.iter().any(covers);
    is_covered
        .then_some(())
        .ok_or("the key does not allow this method and path")
}

/// A WebSocket over HTTP/2 reaches its worker as a `GET`.
fn method(request: &request::Parts) -> &str {
    if request.method == Method::CONNECT {
        "GET"
    } else {
        request.method.as_str()
    }
}

/// Whether an absorbed call only opens or resumes a session, as any allowed call does. A body or a query could name a model or an
/// object, for which the node asks the workers.
fn only_opens(request: &request::Parts) -> bool {
    request.method == Method::POST
        && request
            .uri
            .path_and_query()
            .is_some_and(|target| target == "/")
        && request
            .headers
            .get(CONTENT_LENGTH)
            .is_some_and(|length| length == "0")
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::head::Dialect;

    fn is_allowed(path: &str) -> bool {
        let request = http::Request::post(path);
        let (parts, ()) = request.body(()).unwrap().into_parts();
        check(&["POST /v1/chat/*".to_owned()], &parts, false).is_ok()
    }

    #[test]
    fn c_tok_5d_rule_opens_a_route_if_its_wildcards_stand_for_ids() {
        for (rule, target, expected) in [
            ("POST /v1/ocr", "/v1/ocr", true),
            ("POST /v1/stores/*/search", "/v1/stores/a/search", true),
            ("POST /v1/stores/*/search", "/v1/stores/a/b/search", false),
            ("POST /v1/stores/*/search", "/v1/stores/../search", false),
            ("POST /v1/stores/*/search", "/v1/stores/a%2Fb/search", false),
            ("POST /v1/ocr", "/v1/ocr?autoload=1", false),
            ("POST /api/pull", "/api/pull", true),
            ("POST /api/*/load", "/api/user/load", false),
            ("POST /v1/*/", "/v1/ocr/", false),
            ("POST /api/*", "/api/pull", false),
            ("POST /api/p*", "/api/pull", false),
            ("POST /*/generate", "/key/generate", false),
            ("* /props", "/props", false),
        ] {
            let (parts, ()) = http::Request::post(target).body(()).unwrap().into_parts();
            let is_opened = opens(
                &[rule.to_owned()],
                &parts,
                Route::of(&parts, Dialect::Plain),
            );
            assert_eq!(is_opened, expected, "{rule} {target}");
        }
    }

    /// Proves C-KEY-8d.
    #[test]
    fn c_key_8_only_an_empty_absorbed_open_needs_no_rule() {
        for (method, target, header, absorbs, expected) in [
            ("POST", "/", ("content-length", "0"), true, true),
            ("POST", "/", ("content-length", "0"), false, false),
            ("POST", "/", ("content-length", "9"), true, false),
            ("POST", "/", ("transfer-encoding", "chunked"), true, false),
            ("POST", "/?model=a", ("content-length", "0"), true, false),
            ("POST", "/api/show", ("content-length", "0"), true, false),
            ("DELETE", "/", ("content-length", "0"), true, false),
        ] {
            let request = http::Request::builder().method(method).uri(target);
            let (parts, ()) = request
                .header(header.0, header.1)
                .body(())
                .unwrap()
                .into_parts();
            let result = check(&["GET /a".to_owned()], &parts, absorbs);
            assert_eq!(result.is_ok(), expected, "{method} {target} {header:?}");
        }
    }

    /// Proves C-KEY-8b.
    #[test]
    fn c_key_8_paths_that_servers_normalize_are_rejected() {
        for rest in ["completions", "a%20b/", "v1.2", "%C3%A9", "a?b=/../c"] {
            assert!(is_allowed(&format!("/v1/chat/{rest}")), "{rest}");
        }
        for rest in [
            "../../api/pull",
            "%2e%2E/x",
            ".%2e/x",
            "%252e%252e/x",
            "..%2fx",
            "..%5cx",
            "..;/x",
            "..%20/x",
            "./x",
            "/x",
            "%c0%ae%c0%ae/x",
            "x%00",
            "x%0a",
            "x%",
            "x?%5Fmethod=DELETE",
        ] {
            assert!(!is_allowed(&format!("/v1/chat/{rest}")), "{rest}");
        }
    }
}
