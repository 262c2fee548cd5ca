//! `pontoon sidecar --install` and `--uninstall`: the parts that don't depend on the service manager.

#[cfg(unix)]
mod systemd;
#[cfg(windows)]
pub(super) mod windows;

#[cfg(unix)]
pub(super) use systemd::{install, mode, uninstall};
#[cfg(windows)]
pub(super) use windows::{install, mode, uninstall};

use crate::Stop;
use crate::credentials::{KEY_VARIABLE, TOKEN_VARIABLE};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::process::Output;

const PREFIX: &str = "pontoon-sidecar-";

type Variables = BTreeMap<String, String>;

/// The URL of the node whose script has installed the service. The script sends a stored token only there.
const ORIGIN: &str = "PONTOON_INSTALL_URL";

/// The variables that the sidecar itself needs.
const OF_SIDECAR: [&str; 15] = [
    "PATH",
    pontoon_net::log::FILTER_VARIABLE,
    TOKEN_VARIABLE,
    KEY_VARIABLE,
    ORIGIN,
    crate::worker::users::VARIABLE,
    "PONTOON_CA_FILE",
    "PONTOON_DNS",
    "SSL_CERT_FILE",
    "HTTPS_PROXY",
    "https_proxy",
    "ALL_PROXY",
    "all_proxy",
    "NO_PROXY",
    "no_proxy",
];

/// The effect of `--install` on this machine.
pub(super) enum Mode {
    Service,
    /// It runs the plain sidecar, for this reason.
    #[cfg_attr(
        windows,
        expect(dead_code, reason = "Windows always has a service manager")
    )]
    Foreground(&'static str),
}

/// The arguments after `sidecar`, without those that concern only the installation.
fn service_arguments<E>(
    words: impl Iterator<Item = Result<String, E>>,
) -> Result<Vec<String>, Stop> {
    let words: Result<Vec<String>, E> = words.collect();
    let mut words = words
        .map_err(|_| usage("the arguments of a service must be UTF-8"))?
        .into_iter();
    let mut kept = Vec::new();
    while let Some(word) = words.next() {
        match word.split_once('=').map_or(&*word, |(flag, _)| flag) {
            "--install" | "--env-on-stdin" => {}
            "--user" | "--env" | "--worker-token-file" if word.contains('=') => {}
            "--user" | "--env" | "--worker-token-file" => drop(words.next()),
            "--" => kept.extend([word].into_iter().chain(words.by_ref())),
            _ => kept.push(word),
        }
    }
    Ok(kept)
}

/// Prints the report of `--check`, and returns it if the check has passed.
fn check_report(output: &Output) -> Result<String, Stop> {
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    say(report.trim_end());
    let cause = String::from_utf8_lossy(&output.stderr);
    match output.status.code() {
        Some(0) => Ok(report),
        code => Err(Stop {
            code: code.and_then(|code| u8::try_from(code).ok()).unwrap_or(70),
            text: format!(
                "nothing was changed: {}",
                cause.trim().trim_start_matches("pontoon: ")
            ),
        }),
    }
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> Stop {
    move |error| Stop {
        code: 73,
        text: format!("{}: {error}", path.display()),
    }
}

pub(super) fn usage(text: &str) -> Stop {
    Stop {
        code: 64,
        text: text.to_owned(),
    }
}

/// A closed pipe is not an error.
pub(super) fn say(line: &str) {
    drop(writeln!(std::io::stdout(), "{line}"));
}
