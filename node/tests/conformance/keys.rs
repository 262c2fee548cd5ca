//! Conformance checks for C-KEY: the format of credentials, and the order in which a request is validated.

use super::caller::{TestRequest, ask};
use super::mutant::Mutant;
use super::table::{HttpVersions, Needs, Row, prove};
use super::target::{CheckResult, Target};
use crate::{check, ensure};
use http::HeaderValue;

pub const ROWS: &[Row] = &[
    Row {
        id: "C-KEY-1",
        wires: HttpVersions::Both,
        needs: Needs::Client,
        check: check!(order),
        mutant: Mutant::Answer(|asked, answer| {
            // A bug that validates the function before the credential.
            if !asked.headers.contains_key("function-id") && answer.status == 401 {
                answer.status = http::StatusCode::BAD_REQUEST;
            }
        }),
    },
    Row {
        id: "C-KEY-2",
        wires: HttpVersions::Both,
        needs: Needs::Client,
        check: check!(minted),
        mutant: Mutant::Request(|request| {
            // A bug that treats the scheme as case-sensitive.
            let own = request.headers.get("authorization");
            if own.is_some_and(|value| value.as_bytes().starts_with(b"BEARER")) {
                let other = HeaderValue::from_static("Basic BEARER");
                request.headers.insert("authorization", other);
            }
        }),
    },
];

async fn order(target: Target) -> CheckResult {
    let nothing = TestRequest::new("POST", "/order").with("nvcf-reqid", "no");
    let reply = ask(&target, &nothing).await?;
    reply.refuses(401, "no authorization was passed in the metadata")?;
    let nothing = nothing
        .with("function-id", "no")
        .with("function-version-id", "no");
    let reply = ask(&target, &nothing).await?;
    reply.refuses(401, "no authorization was passed in the metadata")?;
    let unknown = nothing.with("authorization", "Bearer unknown");
    ask(&target, &unknown)
        .await?
        .refuses(401, "invalid credential")?;
    let bad = TestRequest::new("POST", "/order").with("authorization", &target.world.bearer);
    let bad = bad
        .with("function-version-id", "no")
        .with("nvcf-reqid", "no");
    let reply = ask(&target, &bad).await?;
    reply.refuses(400, "no function-id was passed in the metadata")?;
    let bad = bad.with("function-id", "n\to");
    ask(&target, &bad)
        .await?
        .refuses(400, "malformed function-id")?;
    // Health and info are served before any validation. So are preflights, which have their own row.
    let info = ask(&target, &TestRequest::new("GET", "/info")).await?;
    ensure!(info.status == 200, "info needs no credential: {info:?}");
    Ok(())
}

async fn minted(target: Target) -> CheckResult {
    let key = &target.world.key;
    let plain = key
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    ensure!(plain, "a key has only letters, digits, - and _");
    let last = if key.ends_with('a') { "b" } else { "a" };
    let flipped = format!("Bearer {}{last}", &key[..key.len() - 1]);
    for garbage in [&flipped, "Bearer x", "Bearer 0123456789abcdef"] {
        let call = target.ask("POST", "/minted").without("authorization");
        let reply = ask(&target, &call.with("authorization", garbage)).await?;
        reply.refuses(401, "invalid credential")?;
    }
    for scheme in ["bearer", "BEARER", "BeArEr"] {
        let call = target.ask("POST", "/minted").without("authorization");
        let reply = ask(
            &target,
            &call.with("authorization", &format!("{scheme} {key}")),
        )
        .await?;
        ensure!(
            reply.status == 200,
            "the scheme {scheme} is the same: {reply:?}"
        );
    }
    Ok(())
}

#[test]
fn c_key_1_credential_is_validated_before_the_function_and_other_headers() {
    prove("C-KEY-1");
}

#[test]
fn c_key_2_keys_are_header_safe_and_invalid_keys_are_rejected() {
    prove("C-KEY-2");
}
