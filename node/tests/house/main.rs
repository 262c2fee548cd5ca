//! Enforces the repository's rules: which files may use which APIs, module dependencies, file length, allowed crates, and test
//! coverage of the contract. `CONTRIBUTING.md` gives the reason for each rule.
//!
//! Every exception is listed here with its reason. An exception that is no longer needed also fails.

mod contract;
mod cycles;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The maximum length of a source file. Split longer ones.
const LINES_MAX: usize = 800;

/// Paths of pure code: no clock, no randomness, no I/O, no unordered maps.
const PURE: &[&str] = &[
    "proto/src/backoff.rs",
    "proto/src/id.rs",
    "proto/src/head.rs",
    "proto/src/protocols.rs",
    "proto/src/cookies.rs",
    "proto/src/connect.rs",
    "proto/src/ticket.rs",
    "proto/src/link",
    "proto/src/fault.rs",
    "proto/src/key.rs",
    "proto/src/proxy_header.rs",
    "proto/src/websocket.rs",
    "raft/state/src/machine.rs",
    "raft/state/src/maps",
    "raft/state/src/directory",
    "raft/state/src/catalog",
    "raft/state/src/placement.rs",
    "raft/state/src/codec.rs",
    "node/scheduler/src/balance/rank.rs",
    "node/proxy/src/call/retry.rs",
    "node/proxy/src/call/rewrite/caching.rs",
    "node/llm/src",
    "node/proxy/src/call/select/allow.rs",
    "node/proxy/src/call/models/resolve.rs",
    "node/proxy/src/call/models/plan.rs",
    "node/proxy/src/call/connection/pin.rs",
    "node/scheduler/src/session/open/plan.rs",
    "node/scheduler/src/session/open/waiting.rs",
    "node/proxy/src/listen/frames.rs",
    "node/proxy/src/listen/protocol.rs",
    "node/proxy/src/proxies.rs",
    "node/scheduler/src/admission/ledger.rs",
    "node/scheduler/src/admission/route.rs",
    "node/tunnel/src/upstream/route.rs",
    "node/net/src/rate.rs",
    "node/proxy/src/call/select/admit.rs",
    "node/auth/src/identity.rs",
    "node/tunnel/src/tunnel/close.rs",
    "node/tunnel/src/tunnel/liveness.rs",
    "node/sidecar/src/tunnel/slots.rs",
    "node/sidecar/src/control/quorum.rs",
    "node/sidecar/src/control/selector.rs",
    "node/sidecar/src/tunnel/routes.rs",
    "node/peer/src/relay/sources.rs",
    "node/dns/src/answer.rs",
    "node/dns/src/prefixes.rs",
    "node/dns/src/query.rs",
    "node/dns/src/rate.rs",
    "node/dns/src/liveness.rs",
    "node/dns/src/view.rs",
    "node/dns/src/zone.rs",
    "node/admin/src/backup/file.rs",
    "node/admin/src/backup/plan.rs",
];

/// Identifiers that a pure file must not use.
const IMPURE: &[&str] = &[
    "tokio",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "std::fs",
    "std::thread",
    "std::env",
    "TcpStream",
    "getrandom",
    "tracing",
];

/// Exceptions for pure files: (file, identifier, reason).
const PURE_EXCEPTIONS: &[(&str, &str, &str)] = &[];

/// Identifiers that are restricted to certain paths: (identifier, allowed paths, reason).
const CONFINED: &[(&str, &[&str], &str)] = &[
    (
        "tokio::net",
        &["node/net/src/socket/", "node/host/src/platform/"],
        "the network is a seam, so that the simulation can stand in for it",
    ),
    (
        "sled::",
        &["raft/src/store/"],
        "the log engine is a seam: the simulated disk is its second side",
    ),
    (
        "openraft::",
        &["raft/src/group/"],
        "its API changes often, which should affect only one directory",
    ),
    (
        "bincode::",
        &["raft/state/src/codec.rs", "raft/state/src/codec/"],
        "positional and unframed: only inside our own versioned frames",
    ),
];

/// Exceptions to those restrictions: (file, identifier, reason).
const CONFINED_EXCEPTIONS: &[(&str, &str, &str)] = &[
    (
        "chaos/src/net.rs",
        "tokio::net",
        "the load generator's own sockets, which nobody simulates",
    ),
    (
        "node/net/src/log/mod.rs",
        "openraft::",
        "names of log targets in the default filter, no types",
    ),
];

/// Patterns that are forbidden in all code, each with its reason.
const NOWHERE: &[(&str, &str)] = &[
    ("todo!(", "finish it, or leave it out and say so"),
    ("unimplemented!(", "finish it, or leave it out and say so"),
    ("dbg!(", "left over from debugging"),
    ("fn test_", "a test is named as a sentence"),
];

/// Crates that must have a single version: their types cross our modules, or two versions would mean two runtimes in one
/// process.
const SINGLE: &[&str] = &[
    "tokio", "hyper", "h2", "rustls", "prost", "tonic", "http", "bytes",
];

/// Libraries that may not be linked in at all.
const BANNED: &[(&str, &str)] = &[
    ("ring", "one cryptography library: aws-lc-rs"),
    ("openssl-sys", "one cryptography library: aws-lc-rs"),
    ("rustls-pemfile", "unmaintained"),
];

/// The accepted licences of dependencies.
const LICENCES: &[&str] = &[
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "CDLA-Permissive-2.0",
    "ISC",
    "MIT",
    "MPL-2.0",
    "MPL-2.0+",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];

struct Source {
    /// Relative to the workspace's root, with `/`.
    path: String,
    text: String,
}

impl Source {
    /// The code without comments. Unless `with_tests` is set, it ends at the first `#[cfg(test)]`.
    fn code(&self, with_tests: bool) -> String {
        let mut code = String::new();
        for line in self.text.lines() {
            if !with_tests && line.trim_start().starts_with("#[cfg(test)]") {
                break;
            }
            let line = line.split("//").next().unwrap_or_default();
            code.push_str(line);
            code.push('\n');
        }
        code
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the package lies in the workspace")
        .to_path_buf()
}

fn sources() -> Vec<Source> {
    let mut found = Vec::new();
    for package in ["proto", "raft", "node", "chaos"] {
        walk(&root().join(package), &mut found);
    }
    assert!(
        found.len() > 20,
        "the walk found only {} files",
        found.len()
    );
    found
}

fn walk(folder: &Path, found: &mut Vec<Source>) {
    for entry in fs::read_dir(folder).expect("a readable folder") {
        let path = entry.expect("a readable entry").path();
        if path.is_dir() {
            // npm packages can contain Rust files.
            if !path.ends_with("target") && !path.ends_with("node_modules") {
                walk(&path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let relative = path.strip_prefix(root()).expect("inside the workspace");
            found.push(Source {
                path: relative.to_string_lossy().replace('\\', "/"),
                text: fs::read_to_string(&path).expect("a source file is UTF-8"),
            });
        }
    }
}

/// Whether `code` contains `word` as a whole word.
fn names(code: &str, word: &str) -> bool {
    let edge = |c: Option<char>| c.is_none_or(|c| !c.is_alphanumeric() && c != '_');
    code.match_indices(word).any(|(at, _)| {
        edge(code[..at].chars().next_back())
            && (!word.ends_with(|c: char| c.is_alphanumeric())
                || edge(code[at + word.len()..].chars().next()))
    })
}

fn report(wrong: Vec<String>) {
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

#[test]
fn pure_files_take_time_bytes_and_randomness_as_arguments() {
    let mut wrong = Vec::new();
    let mut used = BTreeSet::new();
    for source in sources() {
        let pure = PURE
            .iter()
            .any(|pure| source.path == *pure || source.path.starts_with(&format!("{pure}/")));
        if !pure || source.path.ends_with("tests.rs") || source.path.contains("/tests/") {
            continue;
        }
        let code = source.code(false);
        for word in IMPURE.iter().filter(|word| names(&code, word)) {
            match PURE_EXCEPTIONS
                .iter()
                .position(|(file, name, _)| *file == source.path && name == word)
            {
                Some(exception) => {
                    used.insert(exception);
                }
                None => wrong.push(format!("{} is pure but names {word}", source.path)),
            }
        }
    }
    for (index, (file, word, _)) in PURE_EXCEPTIONS.iter().enumerate() {
        if !used.contains(&index) {
            wrong.push(format!(
                "the exception of {file} for {word} is no longer needed"
            ));
        }
    }
    report(wrong);
}

#[test]
fn confined_apis_are_used_only_in_their_modules() {
    let mut wrong = Vec::new();
    let mut used = BTreeSet::new();
    for source in sources() {
        if source.path == "node/tests/house/main.rs" {
            continue;
        }
        let code = source.code(true);
        for (word, places, why) in CONFINED {
            if !names(&code, word) || places.iter().any(|place| source.path.starts_with(place)) {
                continue;
            }
            match CONFINED_EXCEPTIONS
                .iter()
                .position(|(file, name, _)| *file == source.path && name == word)
            {
                Some(exception) => {
                    used.insert(exception);
                }
                None => wrong.push(format!("{} names {word}: {why}", source.path)),
            }
        }
    }
    for (index, (file, word, _)) in CONFINED_EXCEPTIONS.iter().enumerate() {
        if !used.contains(&index) {
            wrong.push(format!(
                "the exception of {file} for {word} is no longer needed"
            ));
        }
    }
    report(wrong);
}

#[test]
fn only_llm_knows_the_paths_of_llm_servers() {
    let mut wrong = Vec::new();
    for source in sources() {
        let is_on_call_path = ["proxy", "scheduler", "tunnel", "peer", "health"]
            .iter()
            .any(|name| source.path.starts_with(&format!("node/{name}/src/")));
        if !is_on_call_path || source.path.contains("tests") {
            continue;
        }
        let forbidden = ["\"/v1", "\"/api/"];
        let code = source.code(false);
        let found = forbidden.iter().filter(|text| code.contains(**text));
        wrong.extend(found.map(|text| format!("{} has {text}: move it to node/llm", source.path)));
    }
    report(wrong);
}

#[test]
fn no_file_exceeds_the_line_limit() {
    report(
        sources()
            .iter()
            .filter(|source| !source.path.starts_with("proto/src/generated/"))
            .map(|source| (&source.path, source.text.lines().count()))
            .filter(|(_, lines)| *lines > LINES_MAX)
            .map(|(path, lines)| {
                format!("{path} has {lines} lines, {LINES_MAX} is the most: split it")
            })
            .collect(),
    );
}

#[test]
fn nothing_is_left_unfinished_in_the_code() {
    let mut wrong = Vec::new();
    for source in sources() {
        if source.path == "node/tests/house/main.rs" {
            continue;
        }
        let code = source.code(true);
        for (word, why) in NOWHERE {
            if code.contains(word) {
                wrong.push(format!("{} has {word}: {why}", source.path));
            }
        }
    }
    report(wrong);
}

/// Whether a statement that began with `let (` binds the elements of a tuple expression. `let ... else` needs its tuple.
fn binds_tuple_expression(statement: &str) -> bool {
    let Some((_, value)) = statement.split_once('=') else {
        return false;
    };
    let value = value.trim_start();
    let mut depth = 0;
    let mut has_comma = false;
    for (at, c) in value.char_indices() {
        match c {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            ',' => has_comma |= depth == 1,
            _ => {}
        }
        if depth == 0 {
            return value.starts_with('(') && has_comma && value[at + 1..].starts_with(';');
        }
    }
    false
}

#[test]
fn each_binding_has_its_own_let() {
    assert!(binds_tuple_expression("a, b) =\n (f(1, 2), y);"));
    assert!(!binds_tuple_expression("Some(a), Some(b)) = (x, y) else {"));
    assert!(!binds_tuple_expression("a, b) = (self.pair)(x, y);"));
    let mut wrong = Vec::new();
    for source in sources() {
        let code = source.code(true);
        for (at, _) in code.match_indices(" let (") {
            if binds_tuple_expression(&code[at..]) {
                let line = code[..at].lines().count();
                wrong.push(format!(
                    "{}:{line}: write one `let` for each binding",
                    source.path
                ));
            }
        }
    }
    report(wrong);
}

#[test]
fn every_file_begins_with_module_documentation() {
    report(
        sources()
            .iter()
            .filter(|source| !source.text.starts_with("//!"))
            .map(|source| format!("{} does not begin with module documentation", source.path))
            .collect(),
    );
}

#[test]
fn every_disabled_lint_has_a_reason() {
    let mut wrong = Vec::new();
    for source in sources() {
        let code = source.code(true);
        for start in ["#[expect(", "#![expect(", "#[allow(", "#![allow("] {
            for (at, _) in code.match_indices(start) {
                let attribute = code[at..].split(")]").next().unwrap_or_default();
                if !attribute.contains("reason") && source.path != "node/tests/house/main.rs" {
                    wrong.push(format!("{}: {attribute})] gives no reason", source.path));
                }
            }
        }
    }
    report(wrong);
}

#[test]
fn tests_wait_for_a_state_and_never_for_a_time() {
    report(
        sources()
            .iter()
            .filter(|source| source.path.starts_with("node/tests/"))
            .filter(|source| {
                !["node/tests/house/main.rs", "node/tests/support/wait.rs"].contains(&&*source.path)
            })
            .filter(|source| names(&source.code(true), "sleep"))
            .map(|source| format!("{} sleeps: use support::wait", source.path))
            .collect(),
    );
}

/// The output of a Cargo command in the workspace.
fn cargo(arguments: &[&str]) -> String {
    let output = std::process::Command::new(env!("CARGO"))
        .args(arguments)
        .arg("--locked")
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {arguments:?}: {errors}");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn core_libraries_have_one_version_and_banned_ones_are_absent() {
    // Cargo.lock also lists optional dependencies that no feature enables.
    let tree = cargo(&["tree", "--workspace", "--target=all", "--prefix=none"]);
    let mut versions: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for line in tree.lines() {
        if let [name, version, ..] = line.split(' ').collect::<Vec<_>>()[..] {
            versions.entry(name).or_default().insert(version);
        }
    }
    let mut wrong = Vec::new();
    for name in SINGLE {
        match versions.get(name) {
            Some(one) if one.len() == 1 => {}
            Some(several) => wrong.push(format!("{name} is there in versions {several:?}")),
            None => wrong.push(format!("{name} is no dependency: the list here is old")),
        }
    }
    for (name, why) in BANNED {
        if versions.contains_key(name) {
            wrong.push(format!("{name} is a dependency: {why}"));
        }
    }
    report(wrong);
}

#[test]
fn crates_depend_on_each_other_in_the_order_of_their_readme() {
    let readme = fs::read_to_string(root().join("node/README.md")).expect("a map of the crates");
    let rows = readme
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("/`"));
    let order = Vec::from_iter(rows.map(|(name, _)| name));
    let position = |name: &str| order.iter().position(|row| *row == name);
    let of = |name| position(name).expect("a row");
    let of_node = of("proxy")..of("findings");
    let mut wrong = Vec::new();
    for (user, name) in order.iter().enumerate().take(of("sim")).skip(1) {
        let manifest =
            fs::read_to_string(root().join(format!("node/{name}/Cargo.toml"))).expect("a manifest");
        let shipped = manifest
            .lines()
            .take_while(|line| *line != "[dev-dependencies]");
        for used in shipped
            .filter_map(|line| position(line.strip_prefix("pontoon-")?.split(['.', ' ']).next()?))
        {
            if used <= user || user < of_node.start && of_node.contains(&used) {
                wrong.push(format!(
                    "{name} depends on {}: see node/README.md",
                    order[used]
                ));
            }
        }
    }
    report(wrong);
}

#[test]
fn licences_are_accepted() {
    let metadata = cargo(&["metadata", "--format-version", "1"]);
    let metadata: serde_json::Value =
        serde_json::from_str(&metadata).expect("cargo metadata is JSON");
    let mut wrong = Vec::new();
    for package in metadata["packages"].as_array().expect("packages") {
        let name = package["name"].as_str().expect("a name");
        let licence = package["license"].as_str().unwrap_or("none");
        if !acceptable(licence) {
            wrong.push(format!("{name} has the licence {licence}"));
        }
    }
    report(wrong);
}

/// Whether a licence expression can be satisfied: for each `AND` part one of its `OR` choices.
fn acceptable(expression: &str) -> bool {
    let flat = expression.replace(['(', ')'], " ").replace('/', " OR ");
    flat.split(" AND ").all(|part| {
        part.split(" OR ").any(|choice| {
            let choice = choice.split(" WITH ").next().unwrap_or_default().trim();
            LICENCES.contains(&choice)
        })
    })
}
