//! Runs the real client programs of `node/tests/clients` against the deployment under test, which `CASE_*` variables describe.
//!
//! A program prints `ok NAME` or `not ok NAME` for each case, and exits with 0 if all passed.

use super::target::{HttpVersion, Target};
use crate::support::node::folder;
use crate::support::python as environment;
use crate::support::{self, skipped};
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The timeout of a program.
const ENDS_WITHIN: Duration = Duration::from_secs(150);

/// A client program.
pub struct Program {
    name: String,
    pub command: Command,
}

impl Program {
    /// Points `command` at this run's target. Variables that are set later override these.
    pub fn new(name: &str, mut command: Command) -> Program {
        let target = Target::shared(HttpVersion::H2);
        for proxy in ["http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"] {
            command.env_remove(proxy);
        }
        command
            .env("CASE_TARGET", &target.address)
            .env("CASE_AUTHORIZATION", &target.world.bearer)
            .env("CASE_KEY", &target.world.key)
            .env("CASE_FUNCTION", &target.world.function);
        Program {
            name: name.to_owned(),
            command,
        }
    }

    /// Runs the program, and asserts that every case passes.
    #[track_caller]
    pub fn run(mut self) {
        let home = super::target::folder();
        let log = home.join(format!("{}.log", self.name));
        let out = File::create(&log).expect("a log");
        self.command
            .stdin(Stdio::null())
            .stdout(out.try_clone().expect("a second handle"))
            .stderr(out);
        let mut child = self.command.spawn().expect("the program starts");
        let ended = crate::support::wait::within(ENDS_WITHIN, || child.try_wait().ok().flatten());
        if ended.is_none() {
            child.kill().ok();
            child.wait().ok();
        }
        let said = fs::read_to_string(&log).unwrap_or_default();
        let good = ended.is_some_and(|status| status.success());
        let cases = said.lines().filter(|line| line.starts_with("ok ")).count();
        assert!(good && cases > 0, "{}: {ended:?}\n{said}", self.name);
    }
}

/// Runs a Python program.
#[track_caller]
pub fn python(script: &str, more: &[(&str, &str)]) {
    let Some(interpreter) = environment::interpreter() else {
        return;
    };
    let mut program = Program::new(script, Command::new(interpreter));
    program
        .command
        .arg(folder().join(script))
        .envs(more.iter().copied());
    program.run();
}

/// Runs a Node.js program.
#[track_caller]
pub fn node(script: &str, more: &[(&str, &str)]) {
    let Some(command) = support::node::command() else {
        return;
    };
    let mut program = Program::new(script, command);
    program.command.arg(script).envs(more.iter().copied());
    program.run();
}

/// The command for a system tool. If it is missing, reports the test as skipped, names the package, and returns `None`.
pub fn tool(name: &str, package: &str) -> Option<Command> {
    let mut found = Command::new(name);
    found
        .arg("--version")
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    if found_runs(&mut found) || Path::new(name).is_file() {
        return Some(Command::new(name));
    }
    skipped(&format!("{name} is not there: apt-get install {package}"));
    None
}

fn found_runs(command: &mut Command) -> bool {
    // HAProxy has no `--version` and exits with an error, so only check that the tool starts.
    command.stdin(Stdio::null()).status().is_ok()
}

/// Calls the echo worker with curl, and returns its output.
#[track_caller]
pub fn curl(target: &Target, more: &[&str]) -> Option<String> {
    let mut command = tool("curl", "curl")?;
    command
        .args(["-sS", "--max-time", "30", "--noproxy", "*"])
        .args(more);
    command
        .arg("-H")
        .arg(format!("authorization: {}", target.world.bearer));
    command
        .arg("-H")
        .arg(format!("function-id: {}", target.world.function));
    command.arg(format!("http://{}/curl", target.address));
    Some(crate::support::cli::run(&mut command))
}
