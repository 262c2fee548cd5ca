//! Checks that the modules and files of each package depend on each other in one direction.

use super::{Source, report, sources};
use std::collections::{BTreeMap, BTreeSet};

/// The source paths of the packages that are checked for module cycles.
const PACKAGES: &[&str] = &[
    "proto/src",
    "raft/src",
    "raft/state/src",
    "node/host/src",
    "node/net/src",
    "node/sim/src",
    "node/netem/src",
    "node/llm/src",
    "node/auth/src",
    "node/peer/src",
    "node/health/src",
    "node/tunnel/src",
    "node/scheduler/src",
    "node/findings/src",
    "node/schema/src",
    "node/dns/src",
    "node/acme/src",
    "node/admin/src",
    "node/dev/src",
    "node/proxy/src",
    "node/sidecar/src",
    "node/ctl/src",
    "node/connect/src",
    "node/src",
    "chaos/src",
];

/// The sidecar's subdirectories. Each both defines and uses a part of the state in `incarnation.rs`, so their files count as modules.
const GROUPS: [&str; 4] = ["worker", "control", "tunnel", "stateless"];

/// The path of a module within its package.
type Module<'a> = Vec<&'a str>;

/// Maps each module to those that it uses.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// The files of a package without its tests, each with its code.
fn files<'a>(package: &str, sources: &'a [Source]) -> BTreeMap<Module<'a>, String> {
    let file = |source: &'a Source| {
        let path = source.path.strip_prefix(package)?.strip_prefix('/')?;
        let mut module: Module<'_> = path.trim_end_matches(".rs").split('/').collect();
        module.pop_if(|name| ["lib", "main", "mod"].contains(name));
        (!path.contains("tests")).then(|| (module, source.code(false)))
    };
    sources.iter().filter_map(file).collect()
}

/// The paths in the text at the start of `code`, which may end in nested groups: `a::{b, c::d}` has `a::b` and `a::c::d`.
fn paths(code: &str) -> Vec<Vec<&str>> {
    let end = code.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
    let (path, rest) = code.split_at(end.unwrap_or(code.len()));
    let prefix: Vec<&str> = path.split("::").filter(|name| !name.is_empty()).collect();
    match rest.strip_prefix('{').filter(|_| path.ends_with("::")) {
        Some(group) => {
            let tails = top_level(group).into_iter().flat_map(paths);
            tails.map(|tail| [&prefix[..], &tail].concat()).collect()
        }
        None => vec![prefix],
    }
}

/// Each file with a file that it names after `crate::` or `super::`. A re-export counts as a use of the file that has it.
fn uses<'a>(files: &'a BTreeMap<Module<'a>, String>) -> BTreeSet<(Module<'a>, Module<'a>)> {
    let mut uses = BTreeSet::new();
    for (module, code) in files {
        let starts = code
            .match_indices("crate::")
            .chain(code.match_indices("super::"));
        let starts = starts.filter(|(at, _)| !code[..*at].ends_with(':'));
        for path in starts.flat_map(|(at, _)| paths(&code[at..])) {
            let mut used = module.clone();
            for name in path {
                match name {
                    "crate" => used.clear(),
                    "super" => drop(used.pop()),
                    _ if files.contains_key(&[&used[..], &[name]].concat()) => used.push(name),
                    _ => break,
                }
            }
            uses.insert((module.clone(), used));
        }
    }
    uses
}

/// Each file with a child that it depends on: it names the child other than in a re-export, or the child adds methods to one of its types.
fn children<'a>(files: &'a BTreeMap<Module<'a>, String>) -> BTreeSet<(Module<'a>, Module<'a>)> {
    let edge = |(child, code): (&Module<'a>, &String)| {
        let (name, parent) = child.split_last()?;
        let parent_code = files.get(parent)?;
        let is_named = parent_code
            .match_indices(&format!("{name}::"))
            .map(|(at, _)| &parent_code[..at])
            .any(|before| before.ends_with([' ', '(', '<', '&']) && !before.ends_with("pub use "));
        let defines = |name: &str| {
            let words = parent_code.split(|c: char| !c.is_alphanumeric());
            words
                .clone()
                .zip(words.skip(1))
                .any(|(kind, defined)| ["struct", "enum"].contains(&kind) && defined == name)
        };
        let extends = code.lines().filter_map(inherent_impl).any(defines);
        (is_named || extends).then(|| (parent.to_vec(), child.clone()))
    };
    files.iter().filter_map(edge).collect()
}

/// The type of a line that begins an `impl` block without a trait.
fn inherent_impl(line: &str) -> Option<&str> {
    let head = line.strip_prefix("impl")?.strip_suffix(" {")?;
    let (_, name) = head.rsplit_once("> ").or_else(|| head.split_once(' '))?;
    name.split('<').next().filter(|_| !head.contains(" for "))
}

/// The graph of a package. `unit` gives the part of a file's path that counts as one module. A module may use its ancestors.
fn graph<'a>(
    files: &'a BTreeMap<Module<'a>, String>,
    unit: impl Fn(Module<'a>) -> Module<'a>,
) -> Graph {
    let mut graph = Graph::new();
    for (user, used) in uses(files).into_iter().chain(children(files)) {
        let [user, used] = [user, used].map(&unit);
        if !user.starts_with(&used) {
            let uses = graph.entry(user.join("::")).or_default();
            uses.insert(used.join("::"));
        }
    }
    graph
}

/// Splits a `use` group into its top-level items.
fn top_level(group: &str) -> Vec<&str> {
    let mut depth = 0;
    let mut from = 0;
    let mut items = Vec::new();
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                items.push(group[from..at].trim());
                from = at + 1;
                if c == '}' {
                    break;
                }
            }
            _ => {}
        }
    }
    items
}

/// The modules that are in a cycle, or depend on one.
fn cycles(mut graph: Graph) -> Graph {
    loop {
        let open: BTreeSet<String> = graph.keys().cloned().collect();
        graph.retain(|_, used| {
            used.retain(|other| open.contains(other));
            !used.is_empty()
        });
        if graph.len() == open.len() {
            return graph;
        }
    }
}

/// Reports the cycles of each package. `unit` is as in [`graph`], and also gets the package.
fn report_cycles(unit: impl for<'a> Fn(&str, Module<'a>) -> Module<'a>) {
    let sources = sources();
    let mut wrong = Vec::new();
    for package in PACKAGES {
        let files = files(package, &sources);
        assert!(files.len() > 2, "{package} has only {} files", files.len());
        let cycles = cycles(graph(&files, |module| unit(package, module)));
        if !cycles.is_empty() {
            wrong.push(format!(
                "{package}: these modules use each other: {cycles:?}"
            ));
        }
    }
    report(wrong);
}

#[test]
fn top_level_modules_have_no_dependency_cycles() {
    report_cycles(|package, mut module| {
        let is_grouped = package == "node/sidecar/src"
            && module.first().is_some_and(|name| GROUPS.contains(name));
        module.truncate(1 + usize::from(is_grouped));
        module
    });
}

#[test]
fn files_have_no_import_cycles() {
    report_cycles(|_, module| module);
}

#[test]
fn cycle_through_a_nested_use_group_is_found() {
    let files = BTreeMap::from([
        (vec!["a"], String::new()),
        (
            vec!["a", "b"],
            "use super::{c::{Item, Other}, d};".to_owned(),
        ),
        (vec!["a", "c"], "fn f() { crate::a::b::g() }".to_owned()),
        (vec!["a", "d"], "use super::Parent;".to_owned()),
    ]);
    let found = cycles(graph(&files, |module| module));
    assert_eq!(Vec::from_iter(found.keys()), ["a::b", "a::c"]);
}

#[test]
fn cycle_through_a_child_of_a_file_is_found() {
    for (parent, child, is_cycle) in [
        ("pub struct A<M>;", "impl<M: Handle> A<M> {", true),
        ("use b::B;", "", true),
        ("pub use b::B;\npub struct A;", "impl Drop for A {", false),
    ] {
        let files = BTreeMap::from([
            (vec!["a"], parent.to_owned()),
            (vec!["a", "b"], format!("use crate::c::C;\n{child}")),
            (vec!["c"], "use crate::a::A;".to_owned()),
        ]);
        let found = cycles(graph(&files, |module| module));
        assert_eq!(!found.is_empty(), is_cycle, "{parent}");
    }
}
