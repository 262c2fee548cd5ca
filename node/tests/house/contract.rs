//! Ties the rows of `docs/reference/contract.md` and of `docs/internals` to the tests, and the errors to the troubleshooting page.

use super::{report, root, sources};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

/// The rows that no Rust test proves: (id, reason).
const UNTESTED: &[(&str, &str)] = &[
    (
        "C-ANY-3b",
        "A test needs an HTTP/1.1 worker that closes a reused connection when a request arrives.",
    ),
    (
        "C-ANY-8b",
        "No test uses `--retry` after a response has begun, or exceeds its size and time limits.",
    ),
    (
        "C-EJE-3d",
        "No test checks for a stall during a slow upload, an unread response or an open gRPC stream.",
    ),
    (
        "C-LOC-1g",
        "No test sends a 1xx response through `connect`.",
    ),
    (
        "K-CON-10c",
        "No test counts the worker's connections while its sidecar has only idle links.",
    ),
    (
        "K-END-3d",
        "Only the release check can run this platform's code: see chaos/platforms/mac_checks.py.",
    ),
    (
        "K-OPS-3c",
        "Starting at boot and the restart policy need a real systemd, which the tests emulate without either.",
    ),
    (
        "K-OPS-3h",
        "Only the release check can run this platform's code: see chaos/platforms/windows_checks.py.",
    ),
    (
        "O-SET-4",
        "It needs the binary of 0.9.0: see node/tests/compat/upgrades.py.",
    ),
    (
        "O-WRN-3f",
        "No test reads `cluster health` after a node has rejected clients at its connection limit.",
    ),
];

fn contract() -> String {
    fs::read_to_string(root().join("docs/reference/contract.md"))
        .expect("docs/reference/contract.md")
}

/// The text of all pages in `docs/internals`.
fn internals() -> String {
    let pages = fs::read_dir(root().join("docs/internals")).expect("docs/internals");
    pages
        .map(|page| page.expect("a readable entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .map(|path| fs::read_to_string(path).expect("a readable page") + "\n")
        .collect()
}

fn is_id(word: &str) -> bool {
    ["C-", "K-", "O-"]
        .iter()
        .any(|start| word.starts_with(start))
}

/// The table rows that begin with an id: (id, the other cells).
fn rows_in(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines()
        .filter_map(|line| line.split_once('|')?.1.split_once('|'))
        .map(|(id, cells)| (id.trim(), cells))
        .filter(|(id, _)| is_id(id))
}

fn ids_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
        .filter(|word| is_id(word))
}

/// The ids of the rows of the contract and of the internals.
fn rows() -> BTreeSet<String> {
    let mut rows = BTreeSet::new();
    for (name, text) in [("the contract", contract()), ("the internals", internals())] {
        let count = rows_in(&text).count();
        assert!(count > 60, "only {count} rows were found in {name}");
        for (id, _) in rows_in(&text) {
            assert!(rows.insert(id.to_owned()), "{id} has two rows");
        }
    }
    rows
}

/// The ids in a test's name: `c_rid_3b_...` has C-RID-3b, and not C-RID-3.
fn ids_in_name(name: &str) -> Vec<String> {
    let words: Vec<&str> = name.split('_').collect();
    let ids = words.windows(3).filter_map(|three| match three {
        [kind @ ("c" | "k" | "o"), topic, number]
            if number.starts_with(|c: char| c.is_ascii_digit()) =>
        {
            Some(format!("{kind}-{topic}-").to_uppercase() + number)
        }
        _ => None,
    });
    ids.collect()
}

/// The ids that the tests in a file cite, in their names or in a line `/// Proves ID, ID and ID.`
fn citations(text: &str) -> Vec<String> {
    let mut cited = Vec::new();
    let mut in_comment = Vec::new();
    let mut is_test = false;
    for line in text.lines().map(str::trim) {
        if let Some(list) = line.strip_prefix("/// Proves ") {
            let ids = list
                .split([' ', ',', '.'])
                .filter(|word| word.contains('-'));
            in_comment.extend(ids.map(str::to_owned));
        } else if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
            is_test = true;
        } else if let Some(rest) = line.trim_start_matches("async ").strip_prefix("fn ") {
            if is_test {
                cited.extend(ids_in_name(rest.split('(').next().unwrap_or_default()));
                cited.append(&mut in_comment);
            }
            is_test = false;
            in_comment.clear();
        } else if line.is_empty() {
            in_comment.clear();
        }
    }
    cited
}

#[test]
fn only_full_ids_at_a_test_are_citations() {
    let test = "/// Proves C-HLTb and O-DNS-1c.\n#[test]\nfn c_rid_3b_k_slot_12_holds() {}";
    assert_eq!(
        citations(test),
        ["C-RID-3b", "K-SLOT-12", "C-HLTb", "O-DNS-1c"]
    );
    assert!(citations(&test.replace("#[test]\n", "")).is_empty());
}

#[test]
fn every_row_has_a_test_and_every_citation_has_a_row() {
    let rows = rows();
    let mut untested = rows.clone();
    let mut wrong = Vec::new();
    for source in sources() {
        for id in citations(&source.text) {
            untested.remove(&id);
            if !rows.contains(&id) {
                wrong.push(format!("{} cites {id}, which has no row", source.path));
            }
        }
    }
    for (id, _) in UNTESTED {
        if !untested.remove(*id) {
            wrong.push(format!("the exception for {id} is no longer needed"));
        }
    }
    wrong.extend(
        untested
            .iter()
            .map(|id| format!("no test has {id} in its name, or `/// Proves {id}.` above it")),
    );
    report(wrong);
}

#[test]
fn no_promise_refers_to_another_row() {
    let mut wrong = Vec::new();
    for (id, cells) in rows_in(&contract()) {
        let others = ids_in(cells);
        wrong.extend(others.map(|other| format!("{id} refers to {other}: state the fact instead")));
    }
    report(wrong);
}

#[test]
fn rules_name_only_promises_of_the_contract() {
    let contract = contract();
    let promises: BTreeSet<&str> = rows_in(&contract).map(|(id, _)| id).collect();
    let mut wrong = Vec::new();
    for (id, cells) in rows_in(&internals()) {
        let named = ids_in(cells.rsplit('|').nth(1).unwrap_or_default());
        let unknown = named.filter(|promise| !promises.contains(promise));
        wrong.extend(unknown.map(|promise| format!("{id}: {promise} is not in the contract")));
    }
    report(wrong);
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
