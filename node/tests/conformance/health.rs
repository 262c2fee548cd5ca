//! Conformance checks for C-HLT: the info and health endpoints on the client port.

use super::caller::{TestRequest, ask};
use super::mutant::Mutant;
use super::table::{HttpVersions, Needs, Row, prove};
use super::target::{CheckResult, Target};
use crate::{check, ensure, same};

pub const ROWS: &[Row] = &[Row {
    id: "C-HLT",
    wires: HttpVersions::Both,
    needs: Needs::Client,
    check: check!(health),
    mutant: Mutant::Request(|request| {
        // A bug that responds to `/health` itself even if the request names a function.
        if request.uri.path() == "/health" {
            request.headers.remove("function-id");
        }
    }),
}];

async fn health(target: Target) -> CheckResult {
    let info = ask(&target, &TestRequest::new("GET", "/info")).await?;
    let parsed: serde_json::Value = serde_json::from_slice(&info.body)
        .map_err(|error| format!("info is JSON ({error}): {info:?}"))?;
    for field in ["service", "version", "commit"] {
        ensure!(parsed[field].is_string(), "info says its {field}: {parsed}");
    }
    let posted = ask(&target, &TestRequest::new("POST", "/info")).await?;
    same!(posted.status, 405, "info takes GET only");
    ensure!(
        posted.header("allow").contains("GET"),
        "and says so: {posted:?}"
    );
    let well = ask(&target, &TestRequest::new("GET", "/health")).await?;
    same!(well.status, 200, "health");
    let asked = TestRequest::new("POST", "/grpc.health.v1.Health/Check").grpc();
    let asked = asked.body(vec![0; 5]);
    if target.wire == super::target::HttpVersion::H2 {
        let well = ask(&target, &asked).await?;
        same!(well.body, [0, 0, 0, 0, 2, 8, 1], "gRPC health says serving");
        same!(well.meta("grpc-status"), "0", "gRPC health");
    }
    // With a function id, the same paths are forwarded to the worker.
    for path in ["/info", "/health"] {
        let reply = ask(&target, &target.ask("GET", path)).await?;
        same!(reply.report()?.text("path"), path, "the worker answers");
    }
    let tagged = target.ask("POST", "/grpc.health.v1.Health/Check").grpc();
    let reply = ask(
        &target,
        &tagged.with("x-echo-tag", "health").body(vec![0; 5]),
    )
    .await?;
    same!(
        reply.report()?.text("path"),
        "/grpc.health.v1.Health/Check",
        "the worker answers"
    );
    Ok(())
}

/// Proves C-HLTb.
#[test]
fn c_hlt_info_and_health_are_forwarded_only_with_a_function_id() {
    prove("C-HLT");
}
