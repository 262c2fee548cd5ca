//! Conformance checks for C-COR: CORS preflights and response headers.

use super::caller::{TestRequest, ask};
use super::mutant::Mutant;
use super::table::{HttpVersions, Needs, Row, prove};
use super::target::{CheckResult, Target};
use crate::{check, ensure, same};
use http::HeaderValue;

pub const ROWS: &[Row] = &[
    Row {
        id: "C-COR-1",
        wires: HttpVersions::Both,
        needs: Needs::Client,
        check: check!(preflight),
        mutant: Mutant::Answer(|_, answer| {
            // A bug that omits `vary`, which caches need to distinguish requests.
            answer.headers.remove("vary");
        }),
    },
    Row {
        id: "C-COR-2",
        wires: HttpVersions::Both,
        needs: Needs::Client,
        check: check!(answers),
        mutant: Mutant::Answer(|asked, answer| {
            // A bug that exposes a worker's responses to every origin.
            if asked.headers.contains_key("origin") {
                let all = HeaderValue::from_static("*");
                answer.headers.insert("access-control-allow-origin", all);
            }
        }),
    },
    Row {
        id: "C-COR-3",
        wires: HttpVersions::Both,
        needs: Needs::Client,
        check: check!(translated),
        mutant: Mutant::Answer(|_, response| {
            // A bug that hides the worker's metadata from the page.
            response.headers.remove("access-control-expose-headers");
        }),
    },
];

const ORIGIN: &str = "https://app.example";

/// The items of comma-separated header values, in lower case and sorted.
fn items(values: &[String]) -> Vec<String> {
    let all = values.iter().flat_map(|value| value.split(','));
    let mut items: Vec<String> = all.map(|item| item.trim().to_ascii_lowercase()).collect();
    items.sort();
    items
}

const VARY: [&str; 3] = [
    "access-control-request-headers",
    "access-control-request-method",
    "origin",
];

async fn preflight(target: Target) -> CheckResult {
    let asked = TestRequest::new("OPTIONS", "/any").with("access-control-request-method", "POST");
    let whole = asked.clone().with("origin", ORIGIN);
    let whole = whole.with(
        "access-control-request-headers",
        "authorization,function-id",
    );
    let reply = ask(&target, &whole).await?;
    same!(reply.status, 200, "a preflight needs no credential");
    for (name, value) in [
        ("access-control-allow-origin", ORIGIN),
        ("access-control-allow-methods", "POST"),
        ("access-control-allow-headers", "authorization,function-id"),
        ("access-control-allow-credentials", "true"),
        ("access-control-max-age", "3600"),
    ] {
        same!(reply.header(name), value, "{name}");
    }
    same!(items(&reply.all("vary")), VARY, "vary");
    ensure!(reply.body.is_empty(), "no body: {reply:?}");
    let strange = whole.without("access-control-request-method");
    let strange = strange.with("access-control-request-method", "TRACE");
    for bare in [asked, strange] {
        let reply = ask(&target, &bare).await?;
        same!(
            reply.status,
            200,
            "no origin, or a method that is not allowed"
        );
        same!(items(&reply.all("vary")), VARY, "vary");
        let said = reply
            .headers
            .keys()
            .any(|name| name.as_str().starts_with("access-control"));
        ensure!(!said, "nothing but vary: {reply:?}");
    }
    // Without `access-control-request-method`, OPTIONS is an ordinary call.
    let call = ask(
        &target,
        &TestRequest::new("OPTIONS", "/any").with("origin", ORIGIN),
    )
    .await?;
    call.refuses(401, "no authorization was passed in the metadata")
}

async fn answers(target: Target) -> CheckResult {
    let call = target.ask("POST", "/cors").with("origin", ORIGIN);
    let ours = ask(&target, &call.clone().without("authorization")).await?;
    ours.refuses(401, "no authorization")?;
    same!(
        ours.header("access-control-allow-origin"),
        ORIGIN,
        "our own faults"
    );
    same!(
        ours.header("access-control-allow-credentials"),
        "true",
        "our own faults"
    );
    let exposed = items(&ours.all("access-control-expose-headers"));
    for name in ["nvcf-reqid", "grpc-status", "grpc-message"] {
        ensure!(
            exposed.iter().any(|own| own == name),
            "{name} is exposed: {exposed:?}"
        );
    }
    let left = ask(&target, &call).await?;
    ensure!(
        left.header("access-control-allow-origin").is_empty(),
        "a worker's answer is left alone: {left:?}"
    );
    let allowing = call
        .with(
            "x-echo-header",
            "access-control-allow-origin: https://app.example",
        )
        .with("x-echo-header", "access-control-expose-headers: x-own");
    let allowed = ask(&target, &allowing).await?;
    same!(
        allowed.all("access-control-allow-origin"),
        [ORIGIN],
        "the worker's word"
    );
    let exposed = items(&allowed.all("access-control-expose-headers"));
    same!(
        exposed,
        ["nvcf-reqid", "x-own"],
        "the id is exposed beside the worker's own"
    );
    Ok(())
}

async fn translated(target: Target) -> CheckResult {
    const ALLOW_ORIGIN: &str = "access-control-allow-origin";
    let call = target.ask("POST", "/conformance.Echo/Any");
    let call = call.with("x-echo-header", "x-own: 1");
    let web = |format| call.clone().with("content-type", format);
    let binary = web("application/grpc-web+proto").body([0; 5]);
    let text = web("application/grpc-web-text").body("AAAAAAA=");
    let failing = binary.clone().with("x-echo-trailers-only", "1");
    let failing = failing.with("x-echo-trailer", "grpc-status: 9");
    for (case, request) in [("binary", &binary), ("text", &text), ("error", &failing)] {
        let reply = ask(&target, &request.clone().with("origin", ORIGIN)).await?;
        same!(reply.all(ALLOW_ORIGIN), [ORIGIN], "{case}");
        let credentials = reply.header("access-control-allow-credentials");
        same!(credentials, "true", "{case}");
        same!(items(&reply.all("vary")), ["origin"], "{case}");
        let exposed = items(&reply.all("access-control-expose-headers"));
        for name in ["nvcf-reqid", "grpc-status", "grpc-message", "x-own"] {
            let is_exposed = exposed.iter().any(|item| item == name);
            ensure!(is_exposed, "{case}: {name} is not in {exposed:?}");
        }
    }
    let reply = ask(&target, &binary).await?;
    same!(
        reply.header(ALLOW_ORIGIN),
        "",
        "a request without an origin"
    );
    let own = format!("{ALLOW_ORIGIN}: https://other.example");
    let restricted = binary.with("origin", ORIGIN).with("x-echo-header", &own);
    same!(
        ask(&target, &restricted).await?.all(ALLOW_ORIGIN),
        ["https://other.example"],
        "a worker that names an origin itself"
    );
    Ok(())
}

#[test]
fn c_cor_1_node_responds_to_preflights() {
    prove("C-COR-1");
}

/// Proves C-COR-2b.
#[test]
fn c_cor_2_errors_allow_the_origin_and_worker_responses_keep_their_own_policy() {
    prove("C-COR-2");
}

#[test]
fn c_cor_3_translated_grpc_web_responses_allow_the_origin() {
    prove("C-COR-3");
}
