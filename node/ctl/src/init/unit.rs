//! Installs the node's systemd unit and its user, on a machine where no package has.

use super::files;
use crate::exit::{Code, CommandError};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

const UNIT: &str = include_str!("../../../../deploy/debian/pontoon.service");

/// The settings that keep needrestart from restarting the service, and their directory. The package has them as `pontoon.conf`.
const NEEDRESTART: &str = include_str!("../../../../deploy/debian/needrestart.conf");
const NEEDRESTART_DIRECTORY: &str = "/etc/needrestart/conf.d";

/// Where packages and administrators install the unit.
const DIRECTORIES: [&str; 3] = [
    "/etc/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// The unit finds the binary in these directories, and can't read a home directory.
const BINARIES: [&str; 2] = ["/usr/local/bin/pontoon", "/usr/bin/pontoon"];

pub(super) fn is_installed() -> bool {
    let has_unit = |units: &&str| Path::new(units).join("pontoon.service").exists();
    DIRECTORIES.iter().any(has_unit)
}

pub(super) fn is_active() -> bool {
    has_systemd() && run("systemctl", &["is-active", "pontoon"]).is_ok()
}

/// Runs `systemctl stop` or `systemctl restart`, which waits for the node's drain.
pub(super) fn control(verb: &str) -> Result<(), CommandError> {
    run("systemctl", &[verb, "pontoon"])
}

/// The same check as in sd_booted(3).
pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Installs what is missing, if this is root under a running systemd.
pub(super) fn install() -> Result<(), CommandError> {
    if !has_systemd() || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    if run("id", &["pontoon"]).is_err() {
        let home = ["--home-dir", "/var/lib/pontoon", "--no-create-home"];
        let rest = [
            "--system",
            "--user-group",
            "--shell",
            "/usr/sbin/nologin",
            "pontoon",
        ];
        run("useradd", &[&home[..], &rest].concat())?;
    }
    let directory = Path::new(NEEDRESTART_DIRECTORY);
    if !directory.join("pontoon.conf").exists() {
        std::fs::create_dir_all(directory).map_err(files::failed(directory))?;
        files::replace(
            &directory.join("pontoon-init.conf"),
            NEEDRESTART,
            files::PUBLIC,
        )?;
    }
    if is_installed() {
        return Ok(());
    }
    let target = Path::new(BINARIES[0]);
    let own = std::env::current_exe().map_err(files::failed(target))?;
    let is_in_place = |path: &&str| Path::new(path).canonicalize().is_ok_and(|path| path == own);
    if !BINARIES.iter().any(is_in_place) || !is_public(&own) {
        let staged = target.with_extension("new");
        std::fs::copy(own, &staged)
            .and_then(|_| std::fs::set_permissions(&staged, Permissions::from_mode(0o755)))
            .and_then(|()| std::fs::rename(&staged, target))
            .map_err(files::failed(target))?;
    }
    let path = Path::new(DIRECTORIES[0]).join("pontoon.service");
    files::replace(&path, UNIT, files::PUBLIC)?;
    run("systemctl", &["daemon-reload"])
}

/// Whether any user can run a program.
pub(super) fn is_public(program: &Path) -> bool {
    program.ancestors().all(|path| {
        path.metadata()
            .is_ok_and(|found| found.permissions().mode() & 0o001 != 0)
    })
}

/// The binary that the unit's user can run.
pub(super) fn binary() -> Option<&'static Path> {
    BINARIES.iter().map(Path::new).find(|path| path.exists())
}

fn run(program: &str, arguments: &[&str]) -> Result<(), CommandError> {
    let output = Command::new(program).args(arguments).output();
    let cause = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    let text = format!("`{program} {}` has failed: {cause}", arguments.join(" "));
    Err(CommandError::new(Code::Other, text))
}
