//! Runs the `sh` blocks of the get-started pages and the guides against one `pontoon dev` cluster.
//!
//! Each page is one bash script, with the variables that `pontoon dev` prints. Pages share the cluster, so they must use
//! different names and undo changes to the demo function. Three conventions apply to a page:
//!
//! * A block that starts with `# Needs` is not run. Its `pontoon` commands are only parsed.
//! * A `python` or `js` block that starts with a file name in a comment is saved under that name.
//! * The text after `# prints: ` must appear in the script's output, in the order of the page.
//!
//! Each page has a copy of `docs/examples`. The only changes to pages and examples are the addresses in [`addresses`].

use crate::support::cluster::{Cluster, PONTOON, folder};
use crate::support::member::free;
use crate::support::{cli, python, skipped, turn};
use serde_json::Value;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The timeout of one page. The slowest takes a few seconds on an idle machine.
const SECONDS_MAX: &str = "90";

/// First lines of blocks that are only parsed. `chaos/recipes` runs all but the first.
const PARSED_BLOCKS: [&str; 4] = ["# Needs ", "# Server\n", "# Each worker\n", "# Client\n"];

/// The pages that are only parsed, because [`super::getting_started`] and [`super::public_server`] run them on several machines.
const PARSED_PAGES: [&str; 2] = ["3-deploy.md", "gpu-machines.md"];

/// This page kills a node, so it runs last.
const LAST_PAGE: &str = "1-try-locally.md";

/// Stops at the first error, traces commands to stderr, and ends the script's background jobs with it.
const PROLOGUE: &str = "set -ex\ntrap 'kill -KILL $(jobs -p) 2>/dev/null || true' EXIT\n";

/// A page, translated to a script.
#[derive(Debug, Default, PartialEq)]
struct Script {
    commands: String,
    /// Names and contents.
    files: Vec<(String, String)>,
    expected_output: Vec<String>,
}

impl Script {
    fn new(page: &str, parse_only: bool) -> Script {
        let mut script = Script::default();
        for block in page.split("\n```").skip(1).step_by(2) {
            let (language, code) = block.split_once('\n').unwrap_or_default();
            let is_parsed = parse_only || PARSED_BLOCKS.iter().any(|mark| code.starts_with(mark));
            match language {
                "sh" if is_parsed => {
                    let joined = code.replace("\\\n", " ");
                    script.commands.extend(joined.lines().filter_map(parser));
                }
                "sh" => {
                    script.commands.push_str(code);
                    script.commands.push('\n');
                    let texts = code
                        .lines()
                        .filter_map(|line| line.split_once("# prints: "));
                    let texts = texts.map(|(_, text)| text.to_owned());
                    script.expected_output.extend(texts);
                }
                "python" | "js" => {
                    let first = code.lines().next().unwrap_or_default();
                    let name = first.trim_start_matches(['#', '/', ' ']);
                    if name.ends_with(".py") || name.ends_with(".mjs") {
                        script.files.push((name.to_owned(), code.to_owned()));
                    }
                }
                _ => {}
            }
        }
        script
    }
}

/// Turns a `pontoon` command line into one that only parses its arguments. `--help` comes last, so it is reached only if the
/// arguments before it are valid. A missing argument is not detected.
fn parser(line: &str) -> Option<String> {
    let (before, arguments) = line.split_once("pontoon ")?;
    let before = before.trim_start();
    let is_command = before.is_empty() || before.starts_with("PONTOON_") || before.ends_with("; ");
    let ends = [" #", " -- ", " |", " >", ") &", " &"];
    let end = ends.iter().filter_map(|end| arguments.find(end)).min();
    let arguments = &arguments[..end.unwrap_or(arguments.len())];
    // Variables and substitutions have no values here.
    let literal = arguments.split("$(").next().unwrap_or_default();
    let placeholder = if literal == arguments { "" } else { "x" };
    let command = format!("pontoon {literal}{placeholder} --help >/dev/null\n");
    is_command.then(|| command.replace('$', "x"))
}

/// The files in a directory of the manual.
fn files(directory: &str) -> impl Iterator<Item = PathBuf> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let entries = fs::read_dir(docs.join(directory)).expect("a directory of the manual");
    let paths = entries.map(|entry| entry.expect("a readable entry").path());
    paths.filter(|path| path.is_file())
}

fn pages() -> Vec<PathBuf> {
    let mut pages: Vec<PathBuf> = files("get-started")
        .chain(files("guides"))
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect();
    pages.sort_by_key(|path| (path.ends_with(LAST_PAGE), path.clone()));
    pages
}

/// The addresses that pages use, and their replacements in this cluster.
fn addresses(cluster: &Cluster, home: &Path) -> Vec<(&'static str, String)> {
    let node = cluster.ready().node("us-east-1");
    let ready = fs::read_to_string(home.join("ready.json")).expect("the ready file");
    let ready: Value = serde_json::from_str(&ready).expect("JSON");
    let dns = ready["regions"][0]["nodes"][0]["dns"].as_str();
    let dns = dns.expect("a DNS address").replace(':', " -p ");
    vec![
        ("127.0.0.1:10081", node.client.clone()),
        ("127.0.0.1:10086", node.worker.clone()),
        ("127.0.0.1 -p 10053", dns),
        ("127.0.0.1:8001", free()),
        ("15002", free().replace("127.0.0.1:", "")),
        // Nodes contact an issuer when it is trusted. This keeps them on this machine.
        ("id.example.com", free()),
    ]
}

/// A `PATH` with the binary under test and the Python clients. `None` if a tool is missing.
fn search_path() -> Option<OsString> {
    let python = python::interpreter()?;
    let tools = cli::finish(Command::new("sh").args(["-c", "type bash curl dig node timeout"]));
    if !tools.status.success() {
        skipped(&format!("a tool is missing: {}", cli::both(&tools)));
        return None;
    }
    let own = [Path::new(PONTOON), python.as_path()];
    let own = own.map(|program| program.parent().expect("a directory").to_owned());
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let all = own.into_iter().chain(std::env::split_paths(&inherited));
    Some(std::env::join_paths(all).expect("a valid PATH"))
}

#[test]
fn commands_of_the_guides_run_as_written() {
    let Some(path) = search_path() else {
        return;
    };
    let _turn = turn();
    let home = folder();
    // `pontoon dev kill` finds its cluster through this directory, so it must not be shared with other tests.
    let runtime = tempfile::tempdir().expect("a temporary directory");
    let runtime = ("XDG_RUNTIME_DIR", runtime.path().to_str().expect("UTF-8"));
    let cluster = Cluster::start_with(&home, &[], &[runtime]);
    let ready = cluster.ready();
    let addresses = addresses(&cluster, &home);
    let admin = format!("http://{}", ready.node("us-west-1").admin);

    let read = |file: &Path| {
        let text = fs::read_to_string(file).expect("a readable file");
        let replace =
            |text: String, (documented, actual): &(&str, String)| text.replace(documented, actual);
        addresses.iter().fold(text, replace)
    };

    let mut checked = 0;
    for page in pages() {
        let script = Script::new(
            &read(&page),
            PARSED_PAGES.iter().any(|name| page.ends_with(name)),
        );
        let directory = home.join(page.file_name().expect("a name"));
        let examples = directory.join("docs/examples");
        fs::create_dir_all(&examples).expect("a new directory");
        for file in files("examples") {
            let copy = examples.join(file.file_name().expect("a name"));
            fs::write(copy, read(&file)).expect("a writable directory");
        }
        for (name, content) in &script.files {
            fs::write(directory.join(name), content).expect("a writable directory");
        }
        let output = cli::finish(
            Command::new("timeout")
                .args(["--signal=KILL", SECONDS_MAX, "bash", "-c"])
                .arg(format!("{PROLOGUE}{}", script.commands))
                .current_dir(&directory)
                .env_clear()
                .env("PATH", &path)
                .env("HOME", &directory)
                .envs([
                    runtime,
                    ("GRPC_GATEWAY_ADDR", cluster.client_address("us-east")),
                    ("FUNCTION_ID", ready.function_id.as_str()),
                    ("FUNCTION_VERSION_ID", ready.function_version_id.as_str()),
                    ("API_KEY", ready.api_key.as_str()),
                    ("PONTOON_ENDPOINT", admin.as_str()),
                    ("PONTOON_TOKEN", ready.admin_token.as_str()),
                ]),
        );
        let report = format!("{}: {}", page.display(), cli::both(&output));
        assert!(output.status.success(), "{report}");
        let stdout = String::from_utf8_lossy(&output.stdout);
        let mut rest: &str = &stdout;
        for expected in &script.expected_output {
            let Some((_, after)) = rest.split_once(expected.as_str()) else {
                panic!("{expected:?} was not printed by {report}");
            };
            rest = after;
            checked += 1;
        }
    }
    assert!(checked >= 10, "only {checked} outputs were checked");
}

/// Docker can't run here, so only the sidecar's command line is checked.
#[test]
fn sidecar_of_the_compose_example_parses() {
    let compose = include_str!("../../../docs/examples/compose.yaml");
    let mut lines = compose.lines().map(str::trim);
    let arguments = lines.find_map(|line| line.strip_prefix("command: "));
    let arguments = arguments.expect("a command").split(' ');
    let help = cli::run(Command::new(PONTOON).args(arguments).arg("--help"));
    assert!(help.contains("pontoon sidecar"), "{help}");
    assert!(compose.contains(concat!("pontoon:", env!("CARGO_PKG_VERSION"))));
}

#[test]
fn marked_blocks_are_parsed_and_others_are_run() {
    let page = "# Title\n\n```sh\n# Needs root.\nmodprobe x\npontoon sidecar \\\n--region $R -- server # why\n```\n\n\
                ```js\n// a.mjs\nf()\n```\n\n```sh\nnode a.mjs # prints: 42\n```\n";
    let expected = Script {
        commands: "pontoon sidecar  --region xR --help >/dev/null\nnode a.mjs # prints: 42\n"
            .to_owned(),
        files: vec![("a.mjs".to_owned(), "// a.mjs\nf()".to_owned())],
        expected_output: vec!["42".to_owned()],
    };
    assert_eq!(Script::new(page, false), expected);
}
