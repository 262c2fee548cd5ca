//! Prepares the Node.js client programs of `node/tests/clients` and installs their npm dependencies.

use super::skipped;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The source location of the programs.
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients")
}

/// A `node` command that runs where the programs and their dependencies are installed. Reports the test as skipped and returns
/// `None` if the installation failed.
pub fn command() -> Option<Command> {
    match modules() {
        Ok(home) => {
            let mut command = Command::new("node");
            command.current_dir(home);
            Some(command)
        }
        Err(why) => {
            skipped(why);
            None
        }
    }
}

/// The location under `target` with a copy of the programs and the dependencies of `package.json`.
fn modules() -> &'static Result<PathBuf, String> {
    static MODULES: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    MODULES.get_or_init(install)
}

fn install() -> Result<PathBuf, String> {
    let text = |error: std::io::Error| error.to_string();
    // Check for Node.js first: the modules may be left from an earlier run that had it.
    let found = Command::new("node").arg("--version").output();
    found.map_err(|error| format!("node: {error}"))?;
    let target = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let home = target.join("node-clients");
    let lock = File::create(target.join("node-clients.lock")).map_err(text)?;
    lock.lock().map_err(text)?;
    fs::create_dir_all(&home).map_err(text)?;
    let entries = fs::read_dir(folder()).map_err(text)?.flatten();
    // Python keeps a cache there.
    for entry in entries.filter(|entry| entry.path().is_file()) {
        fs::copy(entry.path(), home.join(entry.file_name())).map_err(text)?;
    }
    let wanted = fs::read_to_string(home.join("package-lock.json")).map_err(text)?;
    let done = home.join("installed.txt");
    if fs::read_to_string(&done).is_ok_and(|installed| installed == wanted) {
        return Ok(home);
    }
    let mut npm = Command::new("npm");
    npm.args(["ci", "--no-audit", "--no-fund", "--ignore-scripts"])
        .current_dir(&home);
    let output = npm.output().map_err(|error| format!("npm: {error}"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(format!(
            "npm ci: {}",
            said.lines().next().unwrap_or("failed")
        ));
    }
    fs::write(&done, wanted).map_err(text)?;
    Ok(home)
}
