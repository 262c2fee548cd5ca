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
use crate::check::Findings;
use crate::credentials::{KEY_VARIABLE, PROXY_VARIABLE, TOKEN_VARIABLE};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::process::Output;

const PREFIX: &str = "pontoon-sidecar-";

type Variables = BTreeMap<String, String>;

/// The URL of the node whose script has installed the service. The script sends a stored token only there.
const ORIGIN: &str = "PONTOON_INSTALL_URL";

/// The variables that the sidecar itself needs.
const OF_SIDECAR: [&str; 16] = [
    "PATH",
    pontoon_net::log::FILTER_VARIABLE,
    TOKEN_VARIABLE,
    KEY_VARIABLE,
    PROXY_VARIABLE,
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

/// Moves a `--proxy` with a password out of a service's arguments, which every user can read. Returns whether there was one.
fn hide_proxy(arguments: &mut Vec<String>, variables: &mut Variables) -> bool {
    let own = arguments.iter().take_while(|word| *word != "--");
    let found = own
        .enumerate()
        .find_map(|(at, word)| match word.strip_prefix("--proxy")? {
            "" => Some((at..at + 2, arguments.get(at + 1)?.clone())),
            rest => Some((at..at + 1, rest.strip_prefix('=')?.to_owned())),
        });
    let Some((words, url)) = found.filter(|(_, url)| url.contains('@')) else {
        return false;
    };
    arguments.drain(words);
    variables.insert(PROXY_VARIABLE.to_owned(), url);
    true
}

/// Splits the output of `--check --any-node` into its report and, if it has passed, its findings.
fn parse_check(output: &Output) -> (String, Option<Findings>) {
    let text = String::from_utf8_lossy(&output.stdout);
    let text = text.trim_end();
    let (report, last) = text.rsplit_once('\n').unwrap_or_default();
    match serde_json::from_str(last) {
        Ok(findings) => (report.to_owned(), Some(findings)),
        Err(_) => (text.to_owned(), None),
    }
}

/// Prints the report of `--check --any-node`, and returns its findings if it has passed.
fn check_report(output: &Output) -> Result<Findings, Stop> {
    let (report, findings) = parse_check(output);
    say(&report);
    let cause = String::from_utf8_lossy(&output.stderr);
    match (findings, output.status.code()) {
        (Some(findings), _) => Ok(findings),
        (None, code) => Err(Stop {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k_ops_3_proxy_password_is_no_argument_of_a_service() {
        for (given, kept, hidden) in [
            (
                "--proxy http://a:b@p:1 --name x",
                "--name x",
                Some("http://a:b@p:1"),
            ),
            (
                "--name x --proxy=http://a:b@p:1",
                "--name x",
                Some("http://a:b@p:1"),
            ),
            ("--proxy http://p:1", "--proxy http://p:1", None),
            ("-- serve --proxy a@b", "-- serve --proxy a@b", None),
        ] {
            let mut arguments = Vec::from_iter(given.split(' ').map(str::to_owned));
            let mut variables = Variables::new();
            assert_eq!(hide_proxy(&mut arguments, &mut variables), hidden.is_some());
            assert_eq!(
                (
                    &*arguments.join(" "),
                    variables.get(PROXY_VARIABLE).map(String::as_str)
                ),
                (kept, hidden)
            );
        }
    }
}
