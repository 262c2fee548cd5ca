//! Ties `docs/reference/contract.md` to the tests and to the troubleshooting page.

use super::{report, root, sources};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

/// The ids of the rows of `docs/reference/contract.md`.
fn rows() -> BTreeSet<String> {
    let text = fs::read_to_string(root().join("docs/reference/contract.md"))
        .expect("docs/reference/contract.md");
    let mut rows = BTreeSet::new();
    for line in text.lines() {
        let Some(id) = line.split('|').map(str::trim).nth(1) else {
            continue;
        };
        let known = ["C-", "K-", "O-"].iter().any(|start| id.starts_with(start));
        if known && !rows.insert(id.to_owned()) {
            panic!("docs/reference/contract.md has two rows {id}");
        }
    }
    assert!(
        rows.len() > 60,
        "docs/reference/contract.md has only {} rows",
        rows.len()
    );
    rows
}

/// The names of all test functions.
fn tests() -> Vec<String> {
    let mut tests = Vec::new();
    for source in sources() {
        let mut is_test = false;
        for line in source.text.lines().map(str::trim) {
            if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
                is_test = true;
            } else if let Some(rest) = line
                .strip_prefix("fn ")
                .or_else(|| line.strip_prefix("async fn "))
            {
                if is_test {
                    tests.push(rest.split('(').next().unwrap_or_default().to_owned());
                }
                is_test = false;
            }
        }
    }
    tests
}

/// Whether a test's name contains this id: `c_rid_1` matches C-RID-1, but `c_rid_12` does not.
fn carries(test: &str, id: &str) -> bool {
    let id = id.to_lowercase().replace('-', "_");
    test.match_indices(&id).any(|(at, _)| {
        (at == 0 || test[..at].ends_with('_'))
            && !test[at + id.len()..].starts_with(|c: char| c.is_ascii_digit())
    })
}

#[test]
fn every_contract_row_has_a_test_named_after_it() {
    let tests = tests();
    report(
        rows()
            .iter()
            // A letter marks a further row of the same id.
            .map(|id| id.trim_end_matches(char::is_lowercase))
            .filter(|id| !tests.iter().any(|test| carries(test, id)))
            .map(|id| format!("no test has {id} in its name"))
            .collect(),
    );
}

#[test]
fn every_contract_error_has_a_troubleshooting_section() {
    let read = |name: &str| {
        fs::read_to_string(root().join("docs").join(name)).unwrap_or_else(|_| panic!("docs/{name}"))
    };
    let contract = read("reference/contract.md");
    let help = read("troubleshooting.md");
    let sections: BTreeMap<&str, &str> = help
        .split("\n### ")
        .filter_map(|section| section.split_once(':'))
        .collect();
    let mut wrong = Vec::new();
    let mut faults = 0;
    for row in contract.lines().filter(|line| line.starts_with("| C-ERR-")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [_, id, _, texts, grpc, http, _] = cells[..] else {
            panic!("docs/reference/contract.md has a fault with other columns: {row}");
        };
        faults += 1;
        let Some(section) = sections.get(id) else {
            wrong.push(format!(
                "docs/troubleshooting.md has no section \"### {id}:\""
            ));
            continue;
        };
        // Texts are in backticks, so every second piece is one.
        let mut wanted: Vec<String> = texts
            .split('`')
            .skip(1)
            .step_by(2)
            .map(|text| format!("`{text}`"))
            .collect();
        if !texts.is_empty() {
            wanted.push(format!("gRPC {grpc} "));
            wanted.push(format!("HTTP {http}"));
        }
        for text in wanted.iter().filter(|text| !section.contains(*text)) {
            wrong.push(format!(
                "the section {id} of docs/troubleshooting.md lacks {text}"
            ));
        }
    }
    assert!(
        faults >= 14,
        "docs/reference/contract.md has only {faults} faults"
    );
    report(wrong);
}

#[test]
fn every_row_that_a_test_names_is_in_the_contract() {
    let rows = rows();
    let mut wrong = Vec::new();
    for test in tests() {
        let words: Vec<&str> = test.split('_').collect();
        for three in words.windows(3) {
            let row = format!("{}-{}-{}", three[0], three[1], three[2]).to_uppercase();
            let looks = ["c", "k", "o"].contains(&three[0])
                && three[1].len() == 3
                && three[2].starts_with(|c: char| c.is_ascii_digit());
            if looks && !rows.iter().any(|id| id.eq_ignore_ascii_case(&row)) {
                wrong.push(format!(
                    "{test} names {row}, which docs/reference/contract.md does not have"
                ));
            }
        }
    }
    report(wrong);
}
