//! Writes the systemd unit of a sidecar, and reads an installed one.

use super::user::User;
use super::{Plan, Service};

/// How long a drain may delay a shutdown without `--drain-timeout`. Spot machines get about 30 s for all of it.
const SHUTDOWN_DELAY_SECONDS: u64 = 20;

pub(super) fn text(service: &Service, user: &User, groups: &[&str], plan: &Plan) -> String {
    let Plan {
        arguments, options, ..
    } = plan;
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
Wants=network-online.target {guard}
# A node on this machine stops later, so that the drain can end.
After=network-online.target pontoon.service
# Without its default dependencies, the sidecar doesn't wait for multi-user.target to stop. So that target can wait for the drain.
DefaultDependencies=no
Requires=sysinit.target
After=sysinit.target basic.target
Conflicts=shutdown.target
Before=shutdown.target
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
WorkingDirectory={optional}{directory}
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
        guard = service.guard(),
        user = user.name,
        group = user.gid,
        groups = groups.join(" "),
        home = plain(user.home.as_deref().unwrap_or(&format!("/var/lib/{name}"))),
        // A worker's directory may be on a disk that is mounted late, so the start is then repeated.
        optional = if options.command.is_empty() { "-" } else { "" },
        directory = plain(&plan.directory.to_string_lossy()),
        arguments = quoted.collect::<String>(),
        timeout = options.drain_timeout.as_secs().saturating_add(30),
    )
}

/// The unit that makes other services wait for the sidecar's drain at a shutdown (K-OPS-5).
pub(super) fn guard(service: &Service, plan: &Plan) -> String {
    let mut options = plan.arguments.iter().take_while(|word| *word != "--");
    let has_timeout = options.any(|word| word.split('=').next() == Some("--drain-timeout"));
    // A timeout of 0 would be infinite.
    let timeout = if has_timeout {
        plan.options.drain_timeout.as_secs().max(1)
    } else {
        SHUTDOWN_DELAY_SECONDS
    };
    format!(
        "# Written by `pontoon sidecar --install`. At a shutdown, other services, such as the model server, wait until this unit has stopped.
[Unit]
Description=Drain of {name}.service
After=multi-user.target default.target
IgnoreOnIsolate=yes

[Service]
Type=oneshot
RemainAfterExit=yes
# A sidecar that must stop after another service isn't draining yet, and waiting for it would be circular.
ExecStop=sh -c 'while sleep 0.2; systemctl is-active {name}.service | grep -q deactivating; do :; done'
TimeoutStopSec={timeout}
",
        name = service.name
    )
}

/// Puts a backslash before each of these characters.
pub(super) fn escape(text: &str, special: &str) -> String {
    let escaped = text
        .chars()
        .flat_map(|c| special.contains(c).then_some('\\').into_iter().chain([c]));
    escaped.collect()
}

/// The value of a key in a unit that [`text`] has written.
pub(super) fn value(unit: &str, key: &str) -> Option<String> {
    let value = unit
        .lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?;
    Some(value.replace("%%", "%"))
}

/// The sidecar's arguments in such a unit; `None` if they were edited into another form.
pub(super) fn arguments(unit: &str) -> Option<Vec<String>> {
    let line = value(unit, "ExecStart")?.replace("$$", "$");
    let mut chars = line.split_once("/pontoon sidecar")?.1.chars();
    let mut words = Vec::new();
    while let Some(first) = chars.find(|c| *c != ' ') {
        (first == '"').then_some(())?;
        let mut word = String::new();
        loop {
            word.push(match chars.next()? {
                '"' => break,
                '\\' => match chars.next()? {
                    'n' => '\n',
                    'r' => '\r',
                    escaped => escaped,
                },
                plain => plain,
            });
        }
        words.push(word);
    }
    Some(words)
}

#[cfg(test)]
mod tests {
    use super::super::{parse, service_arguments};
    use super::*;

    #[test]
    fn k_ops_3_arguments_reach_the_service_and_its_upgrade_as_text_and_without_the_token_file() {
        let words = "--install --user=ada --env A --worker a:1 --worker-token-file /t --canary $HOME\"%h\n\\ -- serve --user bob";
        let kept =
            service_arguments(words.split(' ').map(|word| Ok::<_, ()>(word.to_owned()))).unwrap();
        let user = User {
            name: "ada".to_owned(),
            uid: 1,
            gid: 1,
            home: None,
        };
        let plan = Plan {
            options: parse(&kept).unwrap(),
            arguments: kept.clone(),
            variables: Default::default(),
            directory: "/".into(),
        };
        let text = text(&Service::named("s".to_owned()), &user, &[], &plan);
        let expected = r#"ExecStart=/usr/local/lib/s/pontoon sidecar "--worker" "a:1" "--canary" "$$HOME\"%%h\n\\" "--" "serve" "--user" "bob""#;
        assert!(text.lines().any(|line| line == expected), "{text}");
        assert_eq!(arguments(&text), Some(kept));
    }

    #[test]
    fn k_ops_5_shutdown_waits_for_20_s_or_the_given_drain_timeout() {
        for (words, expected) in [
            ("--worker a:1", "20"),
            ("--worker a:1 --drain-timeout 2m", "120"),
            ("--worker a:1 --drain-timeout=0", "1"),
            ("--worker a:1 -- serve --drain-timeout 9", "20"),
        ] {
            let arguments = Vec::from_iter(words.split(' ').map(str::to_owned));
            let plan = Plan {
                options: parse(&arguments).unwrap(),
                arguments,
                variables: Default::default(),
                directory: "/".into(),
            };
            let unit = guard(&Service::named("s".to_owned()), &plan);
            assert_eq!(
                value(&unit, "TimeoutStopSec").as_deref(),
                Some(expected),
                "{words}"
            );
        }
    }

    #[test]
    fn k_ops_4b_unit_refers_to_the_environment_file_and_omits_its_values() {
        let arguments = Vec::from(["--worker", "a:1", "--", "serve"].map(str::to_owned));
        let user = User {
            name: "ada".to_owned(),
            uid: 1,
            gid: 1,
            home: None,
        };
        let plan = Plan {
            options: parse(&arguments).unwrap(),
            arguments,
            variables: [("HF_TOKEN".to_owned(), "hf_secret".to_owned())].into(),
            directory: "/".into(),
        };
        let unit = text(&Service::named("s".to_owned()), &user, &[], &plan);
        assert_eq!(
            value(&unit, "EnvironmentFile").as_deref(),
            Some("/usr/local/lib/s/environment")
        );
        assert!(!unit.contains("hf_secret"), "{unit}");
    }
}
