//! Conformance checks for C-LSN over HTTP/2: prior knowledge, limits, and idle connections.

use super::caller::{ask, h2};
use super::mutant::{Flaw, Mutant};
use super::table::{HttpVersions, Needs, Row, prove};
use super::target::{CheckResult, Target};
use crate::{check, ensure, same};
use pontoon_net::socket;
use std::time::Duration;
use tokio::io::AsyncReadExt;

pub const ROWS: &[Row] = &[
    Row {
        id: "C-LSN-1/h2",
        wires: HttpVersions::H2,
        needs: Needs::Client,
        check: check!(prior_knowledge),
        mutant: Mutant::Answer(|_, answer| {
            // A bug that accepts HTTP/2 but rejects every request.
            answer.status = http::StatusCode::UPGRADE_REQUIRED;
        }),
    },
    Row {
        id: "C-LSN-3/head",
        wires: HttpVersions::H2,
        needs: Needs::Client,
        check: check!(large_heads),
        mutant: Mutant::Flaw(Flaw::Broad),
    },
    Row {
        id: "C-LSN-3/reset",
        wires: HttpVersions::H2,
        needs: Needs::Client,
        check: check!(rapid_reset),
        mutant: Mutant::Flaw(Flaw::Lingers),
    },
    Row {
        id: "C-LSN-3/mute",
        wires: HttpVersions::H2,
        needs: Needs::Client,
        check: check!(mute),
        mutant: Mutant::Elsewhere("a mutant greets what is behind it, so nobody is mute there"),
    },
    Row {
        id: "C-LSN-4",
        wires: HttpVersions::H2,
        needs: Needs::Client,
        check: check!(idle),
        mutant: Mutant::Flaw(Flaw::Lingers),
    },
];

async fn prior_knowledge(target: Target) -> CheckResult {
    let reply = ask(&target, &target.ask("POST", "/prior-knowledge")).await?;
    same!(reply.status, 200, "HTTP/2 with prior knowledge");
    same!(
        reply.report()?.text("path"),
        "/prior-knowledge",
        "the worker answers"
    );
    Ok(())
}

async fn large_heads(target: Target) -> CheckResult {
    let conn = h2::Conn::open(&target.address).await?;
    let within = target
        .ask("POST", "/head")
        .with("x-wide", &"w".repeat(32 << 10));
    same!(conn.ask(&within).await?.status, 200, "a head of 32 KiB");
    let beyond = target
        .ask("POST", "/head")
        .with("x-large", &"w".repeat(80 << 10));
    match conn.ask(&beyond).await {
        Ok(reply) => same!(reply.status, 431, "a head of 80 KiB"),
        Err(error) => {
            // The client library may itself reject headers above the server's advertised limit.
            ensure!(
                !error.contains("GO_AWAY"),
                "a large head costs its own stream: {error}"
            );
        }
    }
    let other = h2::Conn::open(&target.address).await?;
    same!(
        other.ask(&target.ask("POST", "/other")).await?.status,
        200,
        "another connection"
    );
    Ok(())
}

async fn rapid_reset(target: Target) -> CheckResult {
    let conn = h2::Conn::open(&target.address).await?;
    let call = target.ask("POST", "/reset").with("x-echo-hold", "1");
    for _ in 0..5000 {
        let Ok(mut open) = conn.begin(&call, false).await else {
            break;
        };
        open.out.send_reset(::h2::Reason::CANCEL);
    }
    let end = tokio::time::timeout(Duration::from_secs(20), conn.end()).await;
    let end = end.map_err(|_| "5,000 calls that were given up at once end no connection")?;
    // If a proxy closes while we are still writing, the socket error may arrive before the GOAWAY.
    ensure!(
        end.contains("ENHANCE_YOUR_CALM") || end.contains("broken pipe"),
        "the reason is said: {end}"
    );
    let other = h2::Conn::open(&target.address).await?;
    same!(
        other.ask(&target.ask("POST", "/other")).await?.status,
        200,
        "another connection"
    );
    Ok(())
}

async fn mute(target: Target) -> CheckResult {
    let dialed = socket::dial(&target.address, Duration::from_secs(5)).await;
    let mut stream = dialed.map_err(|error| error.to_string())?;
    let mut buffer = [0; 64];
    let began = pontoon_net::clock::now();
    let end = async {
        // A mutant or server may send something first. Only the close matters.
        loop {
            match stream.read(&mut buffer).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
    };
    let ended = tokio::time::timeout(Duration::from_secs(15), end).await;
    ensure!(
        ended.is_ok(),
        "a connection without a byte goes on after 15 s"
    );
    ensure!(
        began.elapsed() > Duration::from_secs(5),
        "it has some time, 10 s"
    );
    Ok(())
}

async fn idle(target: Target) -> CheckResult {
    let conn = h2::Conn::open(&target.address).await?;
    same!(
        conn.ask(&target.ask("POST", "/idle")).await?.status,
        200,
        "a call"
    );
    let end = tokio::time::timeout(Duration::from_secs(50), conn.end()).await;
    let end = end.map_err(|_| "a connection without a call goes on after 50 s")?;
    let clean = end == "closed" || end.contains("NO_ERROR") || end.contains("no error");
    ensure!(clean, "it is ended cleanly: {end}");
    Ok(())
}

#[test]
fn c_lsn_1_http_2_with_prior_knowledge() {
    prove("C-LSN-1/h2");
}

#[test]
fn c_lsn_3_headers_over_64_kib_fail_only_their_own_stream() {
    prove("C-LSN-3/head");
}

#[test]
fn c_lsn_3_rapid_resets_end_their_own_connection_only() {
    prove("C-LSN-3/reset");
}

#[test]
fn c_lsn_3_connection_that_sends_nothing_is_closed_after_ten_seconds() {
    prove("C-LSN-3/mute");
}

#[test]
fn c_lsn_4_idle_connection_is_closed_after_half_a_minute() {
    prove("C-LSN-4");
}
