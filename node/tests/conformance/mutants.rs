//! Tests that the conformance checks can fail. Every check must pass through a transparent proxy, and fail through its mutant:
//! a proxy that violates the check's row of the contract, and no other row.

use super::mutant::{Mutant, in_front};
use super::table::{HttpVersions, Row, can_be_checked, rows, sections};
use super::target::{CheckResult, HttpVersion, Target, run};
use futures::StreamExt;
use futures::stream;
use pontoon_net::tasks::blocking;

use std::time::Duration;

/// The timeout of one check through a mutant. Longer than the slowest check, that of an idle connection.
const WITHIN: Duration = Duration::from_secs(90);

/// The number of mutants that run concurrently. Each is a proxy with a few connections.
const AT_ONCE: usize = 8;

/// Runs a check. `None` if it has no result within [`WITHIN`].
async fn result(row: &Row, target: Target) -> Option<CheckResult> {
    tokio::time::timeout(WITHIN, (row.check)(target)).await.ok()
}

async fn bounded(row: &Row, target: Target) -> CheckResult {
    let result = result(row, target).await;
    result.unwrap_or_else(|| Err(format!("not done within {WITHIN:?}")))
}

/// Starts the target before any concurrent work, because its startup blocks.
fn begin() {
    Target::shared(HttpVersion::H2);
}

/// Runs a row's check through the control and through its mutant. Returns the problems found.
async fn judge(row: &'static Row) -> Vec<String> {
    let target = Target::shared(row.wire());
    if !can_be_checked(row, &target) {
        return Vec::new();
    }
    if let Mutant::Elsewhere(why) = row.mutant {
        return if why.is_empty() {
            vec![format!("{} has no mutant and no reason", row.id)]
        } else {
            Vec::new()
        };
    }
    let control = in_front(&target, Mutant::None).await;
    let mutant = in_front(&target, row.mutant).await;
    // A thread each: some checks block while they start workers.
    let controlled = blocking(move || run(bounded(row, control)));
    let mutated = blocking(move || run(result(row, mutant)));
    let (controlled, mutated) = tokio::join!(controlled, mutated);
    if let Err(error) = controlled.expect("a verdict") {
        return vec![format!(
            "{} is red through a proxy that breaks nothing: {error}",
            row.id
        )];
    }
    match mutated.expect("a verdict") {
        Some(Err(error)) => {
            println!("the mutant of {} is detected: {error}", row.id);
            Vec::new()
        }
        Some(Ok(())) => vec![format!("{} stays green through its mutant", row.id)],
        None => vec![format!(
            "{} hangs through its mutant: give the step that waits a timeout",
            row.id
        )],
    }
}

#[track_caller]
fn judge_all(mut rows: Vec<&'static Row>) {
    begin();
    // The listener's rows wait for its timeouts, so they start first.
    rows.sort_by_key(|row| !row.id.starts_with("C-LSN"));
    let wrong: Vec<_> = run(stream::iter(rows)
        .map(judge)
        .buffer_unordered(AT_ONCE)
        .collect());
    let wrong: Vec<String> = wrong.into_iter().flatten().collect();
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

/// The sections that a plain HTTP/2 client can check.
const OVER_H2: &[&str] = &[
    "keys",
    "ids",
    "answers",
    "faults",
    "sessions",
    "forwarding",
    "pressure",
    "listener",
    "health",
];

fn section_rows(over_h2: bool) -> Vec<&'static Row> {
    let all = sections().into_iter();
    let wanted = all.filter(|(name, _)| OVER_H2.contains(name) == over_h2);
    wanted.flat_map(|(_, rows)| rows).collect()
}

#[test]
fn every_check_fails_through_its_mutant_and_passes_through_a_transparent_proxy() {
    judge_all(section_rows(true));
}

/// Mutants that are allowed to break other rows: (mutant, other row, why).
const SHARED: &[(&str, &str, &str)] = &[
    (
        "C-PIN-1/subject",
        "*",
        "one id in all answers hides every session",
    ),
    (
        "C-RID-1",
        "C-RID-2",
        "garbage in the header has a cookie beside it",
    ),
    (
        "C-ERR-2",
        "C-ERR-1",
        "one status, 401, is the rendering of both",
    ),
    (
        "C-ERR-2",
        "C-ERR-1/forms",
        "its example is a fault of the same status",
    ),
    (
        "C-ERR-5",
        "C-ERR-6",
        "one status, 404, is the rendering of both",
    ),
    (
        "C-ERR-6",
        "C-ERR-5",
        "one status, 404, is the rendering of both",
    ),
    (
        "C-ERR-1/forms",
        "*",
        "every fault says that it is not to be kept",
    ),
    ("C-KEY-1", "C-KEY-2", "the same refusal is its example"),
    (
        "C-RID-3",
        "C-RID-2",
        "a stranger's id stands for every id that is not found",
    ),
    (
        "C-RID-4",
        "*",
        "without the header no row of this section has anything to say",
    ),
    ("C-RID-2", "C-RID-1", "one spelling stands for all"),
    ("C-PIN-4", "C-ABS-1", "both are about the same header"),
    ("C-PIN-4", "C-ABS-2", "both are about the same header"),
    ("C-PIN-4", "C-ABS-3", "both are about the same header"),
    (
        "C-PIN-4",
        "C-PIN-3",
        "a session is ended by the same header",
    ),
    ("C-ABS-1", "C-PIN-4", "both are about the same header"),
    (
        "C-ABS-3",
        "*",
        "without the header no session is resumed or ended",
    ),
    (
        "C-PIN-1",
        "*",
        "a shared connection mixes every row's sessions up",
    ),
    ("C-PIN-2", "*", "without pins every row sees new sessions"),
    ("C-PIN-1/never", "*", "an id that nobody has, in every call"),
    ("C-RSM-1", "*", "no resumed session has its id"),
    ("C-RSM-2", "*", "no session resumes"),
    (
        "C-RSP-2",
        "*",
        "every call on a connection of its own has other sessions",
    ),
];

fn shares(mutant: &str, other: &str) -> bool {
    let listed =
        |(own, also, _): &(&str, &str, &str)| *own == mutant && (*also == "*" || *also == other);
    SHARED.iter().any(listed)
}

#[test]
fn mutant_breaks_only_its_own_row() {
    begin();
    // Only sections with fast checks: testing every pair of the others would take minutes.
    let quick = ["keys", "ids", "answers", "sessions"];
    let mut pairs: Vec<(&'static Row, &'static Row)> = Vec::new();
    for (_, rows) in sections()
        .into_iter()
        .filter(|(name, _)| quick.contains(name))
    {
        for row in rows {
            let others = rows
                .iter()
                .filter(|other| other.id != row.id && !shares(row.id, other.id));
            pairs.extend(others.map(|other| (row, other)));
        }
    }
    let judged = stream::iter(pairs).map(|(row, other)| async move {
        let target = Target::shared(other.wire());
        if !can_be_checked(other, &target) || row.wire() != other.wire() {
            return None;
        }
        let mutant = in_front(&target, row.mutant).await;
        let error = bounded(other, mutant).await.err()?;
        Some(format!(
            "the mutant of {} breaks {} too: {error}",
            row.id, other.id
        ))
    });
    let wrong: Vec<_> = run(judged.buffer_unordered(AT_ONCE).collect());
    let wrong: Vec<String> = wrong.into_iter().flatten().collect();
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

#[test]
fn every_http_1_1_check_fails_through_its_mutant() {
    judge_all(section_rows(false));
}

#[test]
fn version_independent_rows_hold_over_http_1_1() {
    begin();
    let both = rows()
        .into_iter()
        .filter(|row| row.wires == HttpVersions::Both);
    let judged = stream::iter(both).map(|row| async move {
        let target = Target::shared(HttpVersion::H1);
        if !can_be_checked(row, &target) {
            return None;
        }
        let error = bounded(row, target).await.err()?;
        Some(format!("{}: {error}", row.id))
    });
    let wrong: Vec<_> = run(judged.buffer_unordered(AT_ONCE).collect());
    let wrong: Vec<String> = wrong.into_iter().flatten().collect();
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}
