//! Checks relative links and anchors in Markdown files, and references to pages in all other tracked files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The names of the manual's directory: in the repository, and in the Debian package.
const PREFIXES: [&str; 2] = ["docs/", "/usr/share/doc/pontoon/"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The paths and contents of tracked text files. Symbolic links are left out, because their targets are checked.
fn tracked_files() -> Vec<(String, String)> {
    let output = Command::new("git")
        .args(["ls-files", "-z"])
        .current_dir(root())
        .output();
    let names = match output {
        Ok(output) if output.status.success() => {
            let names = String::from_utf8(output.stdout).expect("UTF-8 paths");
            names.split('\0').map(str::to_owned).collect()
        }
        _ => walk(""),
    };
    let files = names.into_iter().filter_map(|name| {
        let path = root().join(&name);
        let text = fs::read_to_string(&path).ok()?;
        (!path.is_symlink()).then_some((name, text))
    });
    files.collect()
}

/// Lists the files of a source archive, which has no git index.
fn walk(directory: &str) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(root().join(directory)).expect("a readable directory") {
        let name = entry.expect("a readable entry").file_name();
        let name = name.to_string_lossy();
        let path = format!("{directory}{name}");
        if !root().join(&path).is_dir() {
            names.push(path);
        } else if !name.starts_with('.') && name != "target" && name != "node_modules" {
            names.extend(walk(&format!("{path}/")));
        }
    }
    names
}

/// The lines outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

/// The anchors that GitHub creates for headings, and those of `<a id="...">`.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(page) {
        for rest in line.split("<a id=\"").skip(1) {
            anchors.extend(rest.split('"').next().map(str::to_owned));
        }
        if !line.starts_with('#') {
            continue;
        }
        let title = line.trim_start_matches('#').trim().to_lowercase();
        let kept = |c: &char| c.is_alphanumeric() || "-_ ".contains(*c);
        let slug: String = title.chars().filter(kept).collect();
        let slug = slug.replace(' ', "-");
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

/// The relative targets of inline links and images.
fn links(page: &str) -> Vec<String> {
    let mut links = Vec::new();
    for line in prose(page) {
        let without_code: String = line.split('`').step_by(2).collect();
        let targets = without_code.split("](").skip(1);
        let targets = targets.filter_map(|rest| rest.split([')', ' ']).next());
        let relative = targets.filter(|target| !target.contains(':'));
        links.extend(relative.map(str::to_owned));
    }
    links
}

/// The pages that a text names by one of [`PREFIXES`], relative to the repository.
fn references(text: &str) -> Vec<String> {
    let is_path = |c: char| c.is_ascii_alphanumeric() || "/._-#".contains(c);
    let mut references = Vec::new();
    for word in text.split(|c| !is_path(c)) {
        let word = word.trim_matches(['.', '#']);
        if !word.ends_with(".md") && !word.contains(".md#") {
            continue;
        }
        for prefix in PREFIXES {
            if let Some((before, page)) = word.split_once(prefix)
                && before.chars().all(|c| c == '.' || c == '/')
            {
                references.push(format!("docs/{page}"));
            }
        }
    }
    references
}

/// Returns why a link in the file `from` is broken, if it is.
fn check(from: &Path, link: &str) -> Option<&'static str> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match path {
        "" => from.to_owned(),
        path => from.with_file_name(path),
    };
    if !target.exists() {
        return Some("no such file");
    }
    if anchor.is_empty() || target.extension().is_none_or(|extension| extension != "md") {
        return None;
    }
    let page = fs::read_to_string(target).expect("a readable page");
    (!anchors(&page).contains(anchor)).then_some("no such anchor")
}

#[test]
fn links_and_references_resolve() {
    let mut checked = 0;
    let mut broken = Vec::new();
    for (name, text) in tracked_files() {
        let (from, targets) = match name.as_str() {
            // The test below has examples.
            "node/tests/links.rs" => continue,
            name if name.ends_with(".md") => (root().join(name), links(&text)),
            _ => (root().join("README.md"), references(&text)),
        };
        for target in targets {
            checked += 1;
            if let Some(why) = check(&from, &target) {
                broken.push(format!("{name}: {target}: {why}"));
            }
        }
    }
    assert!(broken.is_empty(), "\n{}\n", broken.join("\n"));
    assert!(checked > 200, "only {checked} links were found");
}

#[test]
fn broken_links_are_detected() {
    let page =
        "# `[a_b]`: C\n[x](y.md#z) `[no](no)` [web](https://h)\n```\n# no\n```\n## D\n## D\n";
    assert_eq!(Vec::from_iter(anchors(page)), ["a_b-c", "d", "d-1"]);
    assert_eq!(links(page), ["y.md#z"]);
    assert_eq!(
        references("See docs/a.md#b. Also \"../../docs/c.md\", but not https://h/docs/d.md"),
        ["docs/a.md#b", "docs/c.md"]
    );
    let readme = root().join("README.md");
    assert_eq!(check(&readme, "#pontoon"), None);
    assert_eq!(check(&readme, "README.md#none"), Some("no such anchor"));
    assert_eq!(check(&readme, "docs/none.md"), Some("no such file"));
}
