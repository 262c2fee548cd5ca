//! `pontoon sidecar --install` and `--uninstall`: manages the systemd service of a sidecar (K-OPS-3).
//!
//! Each service has its own copy of the binary, so that an upgrade changes no other sidecar.

use super::credentials::{KEY_VARIABLE, TOKEN_VARIABLE, read_token};
use super::{Options, Stop, check};
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The user of a service without `--user`. It is not a node's, whose secrets a worker must not read.
const DEFAULT_USER: &str = "pontoon-worker";

/// The groups that own GPU devices.
const GPU_GROUPS: [&str; 2] = ["video", "render"];

/// The variables that the service keeps, besides its token.
const KEPT_VARIABLES: [&str; 11] = [
    "PATH",
    KEY_VARIABLE,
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

/// How long a started service must stay active.
const START_CHECK: Duration = Duration::from_secs(1);

/// The same check as in sd_booted(3).
pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// The files of one service.
struct Service {
    name: String,
    unit: PathBuf,
    /// Has the binary, and the environment with the token.
    directory: PathBuf,
}

impl Service {
    fn of(options: &Options) -> Result<Self, Stop> {
        if !rustix::process::geteuid().is_root() {
            return Err(usage(
                "managing a service needs root: use sudo, and give the token with --worker-token-file",
            ));
        }
        let label = options.name.as_ref().unwrap_or(&options.worker).chars();
        let label = label.map(|c| {
            if c.is_ascii_alphanumeric() || c == '.' {
                c
            } else {
                '-'
            }
        });
        let name = format!("pontoon-sidecar-{}", label.take(200).collect::<String>());
        Ok(Self {
            unit: format!("/etc/systemd/system/{name}.service").into(),
            directory: Path::new("/usr/local/lib").join(&name),
            name,
        })
    }

    fn systemctl(&self, verb: &str) -> Result<String, Stop> {
        run("systemctl", &[verb, &format!("{}.service", self.name)])
    }
}

struct User {
    name: String,
    uid: u32,
    gid: u32,
    /// Its home directory, if it owns that.
    home: Option<String>,
}

impl User {
    fn find(name: &str) -> Option<Self> {
        let entry = run("getent", &["passwd", "--", name]).ok()?;
        let [name, _, uid, gid, _, home, _] = entry.trim().split(':').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let uid = uid.parse().ok()?;
        let owns = fs::metadata(home).is_ok_and(|found| found.uid() == uid);
        Some(Self {
            name: name.to_owned(),
            uid,
            gid: gid.parse().ok()?,
            home: owns.then(|| home.to_owned()),
        })
    }

    fn of(options: &Options) -> Result<Self, Stop> {
        let name = options.user.as_deref().unwrap_or(DEFAULT_USER);
        if options.user.is_none() && Self::find(name).is_none() {
            let flags = [
                "--system",
                "--user-group",
                "--no-create-home",
                "--shell",
                "/usr/sbin/nologin",
                name,
            ];
            run("useradd", &flags)?;
        }
        Self::find(name).ok_or_else(|| {
            usage(&format!(
                "--user {name:?} does not exist: create it, or omit the flag"
            ))
        })
    }
}

/// Installs or upgrades the service, after `--check` has passed as its user.
pub(super) fn install(options: &Options) -> Result<(), Stop> {
    let service = Service::of(options)?;
    let arguments = service_arguments(std::env::args_os().skip(2).map(|word| word.into_string()))?;
    let mut variables: Vec<(&str, String)> = KEPT_VARIABLES
        .into_iter()
        .filter_map(|name| Some((name, std::env::var(name).ok()?)))
        .collect();
    let token = read_token(options.worker_token_file.as_deref())?;
    variables.extend(token.map(|token| (TOKEN_VARIABLE, token.expose())));
    let user = User::of(options)?;

    let [staged, binary, environment] =
        ["pontoon.new", "pontoon", "environment"].map(|name| service.directory.join(name));
    let stage = || {
        fs::create_dir_all(&service.directory)?;
        fs::copy(std::env::current_exe()?, &staged)?;
        [&service.directory, &staged]
            .iter()
            .try_for_each(|path| fs::set_permissions(path, fs::Permissions::from_mode(0o755)))
    };
    let report = stage()
        .map_err(failed(&staged))
        .and_then(|()| run_check(&staged, &arguments, &variables, &user));
    let report = report.inspect_err(|_| {
        let _or_absent = fs::remove_file(&staged);
        let _or_in_use = fs::remove_dir(&service.directory);
    })?;
    let lines = variables
        .iter()
        .map(|(name, value)| format!("{name}=\"{}\"\n", escape(value, "\\\"$`")));
    let lines: String = lines.collect();
    let has_group = |group: &&str| run("getent", &["group", group]).is_ok();
    let groups: Vec<&str> = GPU_GROUPS.into_iter().filter(has_group).collect();
    let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    let text = unit(
        &service,
        &user,
        &groups,
        &directory.to_string_lossy(),
        &arguments,
        options.drain_timeout,
    );
    if service.systemctl("is-active").is_ok() {
        let is_same = |path, new: &str| fs::read_to_string(path).is_ok_and(|old| old == new);
        // Another user, token or number of slots may prevent the takeover (K-ATT-8).
        let keeps_sessions = report.contains(check::IDENTIFIED)
            && options.on_end.is_none()
            && is_same(&service.unit, &text)
            && is_same(&environment, &lines);
        say(if keeps_sessions {
            "Restarting the sidecar. Its sessions are kept."
        } else {
            "Restarting the sidecar. Its sessions may end, after up to --drain-timeout. They are kept if the options and the token \
             are unchanged, and the sidecar identifies the worker's process (see --user) and has no --on-end."
        });
    }
    write(&environment, &lines, 0o600)?;
    fs::rename(&staged, &binary).map_err(failed(&binary))?;
    write(&service.unit, &text, 0o644)?;
    run("systemctl", &["daemon-reload"])?;
    service.systemctl("enable")?;
    service.systemctl("restart")?;
    std::thread::sleep(START_CHECK);
    let name = &service.name;
    service.systemctl("is-active").map_err(|_| Stop {
        code: 70,
        text: format!("the service has exited: see `journalctl -u {name}`"),
    })?;
    let selector = match &options.name {
        Some(name) => format!(" --name {}", pontoon_net::text::shell_word(name)),
        None => String::new(),
    };
    say(&format!(
        "The sidecar runs as {}, and starts at boot. Its log: journalctl -u {name}\nTo remove it: sudo {} sidecar --uninstall --worker {}{selector}",
        user.name,
        binary.display(),
        pontoon_net::text::shell_word(&options.worker),
    ));
    Ok(())
}

/// Stops the service after its drain, and removes it. Its home stays, because it may have models.
pub(super) fn uninstall(options: &Options) -> Result<(), Stop> {
    let service = Service::of(options)?;
    if !service.unit.exists() {
        return Err(usage(&format!(
            "there is no service {}: give the --worker and --name that it was installed with",
            service.name
        )));
    }
    service.systemctl("stop")?;
    service.systemctl("disable")?;
    fs::remove_file(&service.unit).map_err(failed(&service.unit))?;
    fs::remove_dir_all(&service.directory).map_err(failed(&service.directory))?;
    run("systemctl", &["daemon-reload"])?;
    say(&format!(
        "The service is removed. Its files in /var/lib/{} remain.",
        service.name
    ));
    Ok(())
}

/// Prints the report of `--check`, and returns it.
fn run_check(
    binary: &Path,
    arguments: &[String],
    variables: &[(&str, String)],
    user: &User,
) -> Result<String, Stop> {
    let mut command = Command::new(binary);
    command
        .args(["sidecar", "--check", "--any-node"])
        .args(arguments);
    command.env_clear().envs(variables.iter().cloned());
    let output = command
        .uid(user.uid)
        .gid(user.gid)
        .output()
        .map_err(failed(binary))?;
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
            "--install" => {}
            "--user" | "--worker-token-file" if word.contains('=') => {}
            "--user" | "--worker-token-file" => drop(words.next()),
            "--" => kept.extend([word].into_iter().chain(words.by_ref())),
            _ => kept.push(word),
        }
    }
    Ok(kept)
}

fn unit(
    service: &Service,
    user: &User,
    groups: &[&str],
    directory: &str,
    arguments: &[String],
    drain: Duration,
) -> String {
    let name = &service.name;
    let files = service.directory.display();
    // systemd.service(5), "Command lines".
    let quoted = arguments.iter().map(|word| {
        let word = escape(word, "\\\"").replace('%', "%%").replace('$', "$$");
        format!(" \"{}\"", word.replace('\n', "\\n").replace('\r', "\\r"))
    });
    let plain = |text: &str| text.replace('%', "%%").replace(['\n', '\r', '"', '\\'], "");
    format!(
        "# Written by `pontoon sidecar --install`, which replaces it. Keep your changes in `systemctl edit {name}`.
[Unit]
Description=Pontoon sidecar
Wants=network-online.target
# A node on this machine stops later, so that the drain can end.
After=network-online.target pontoon.service
StartLimitIntervalSec=0

[Service]
Type=exec
User={user}
Group={group}
SupplementaryGroups={groups}
StateDirectory={name}
StateDirectoryMode=0700
Environment=\"HOME={home}\"
EnvironmentFile={files}/environment
WorkingDirectory=-{directory}
ExecStart={files}/pontoon sidecar{arguments}
# SIGTERM goes to the sidecar only: it stops a worker that it runs after the drain.
KillMode=mixed
TimeoutStopSec={timeout}
Restart=on-failure
RestartSec=2
# 64: wrong usage. 77: the token is no longer valid. 78: another sidecar has replaced this one, or the nodes reject it permanently.
RestartPreventExitStatus=64 77 78
LimitNOFILE=1048576
NoNewPrivileges=yes

[Install]
WantedBy=multi-user.target
",
        user = user.name,
        group = user.gid,
        groups = groups.join(" "),
        home = plain(user.home.as_deref().unwrap_or(&format!("/var/lib/{name}"))),
        directory = plain(directory),
        arguments = quoted.collect::<String>(),
        timeout = drain.as_secs().saturating_add(30),
    )
}

/// Puts a backslash before each of these characters.
fn escape(text: &str, special: &str) -> String {
    let escaped = text
        .chars()
        .flat_map(|c| special.contains(c).then_some('\\').into_iter().chain([c]));
    escaped.collect()
}

/// Replaces a file atomically. It never has wider permissions than `mode`.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), Stop> {
    let staged = path.with_extension("new");
    let write = || {
        let mut file = fs::File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(mode)
            .open(&staged)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&staged, path)
    };
    write().map_err(failed(path))
}

/// Runs a program that must succeed, and returns its output.
fn run(program: &str, arguments: &[&str]) -> Result<String, Stop> {
    let cause = match Command::new(program).args(arguments).output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Stop {
        code: 71,
        text: format!("`{program} {}` has failed: {cause}", arguments.join(" ")),
    })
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
    fn k_ops_3_arguments_reach_the_service_as_text_and_without_the_token_file() {
        let words = "--install --user=ada --worker a:1 --worker-token-file /t --canary $HOME\"%h\n\\ -- serve --user bob";
        let kept =
            service_arguments(words.split(' ').map(|word| Ok::<_, ()>(word.to_owned()))).unwrap();
        let service = Service {
            name: "s".to_owned(),
            unit: PathBuf::new(),
            directory: "/d".into(),
        };
        let user = User {
            name: "ada".to_owned(),
            uid: 1,
            gid: 1,
            home: None,
        };
        let text = unit(&service, &user, &[], "/", &kept, Duration::from_secs(300));
        let expected = r#"ExecStart=/d/pontoon sidecar "--worker" "a:1" "--canary" "$$HOME\"%%h\n\\" "--" "serve" "--user" "bob""#;
        assert!(text.lines().any(|line| line == expected), "{text}");
    }
}
