//! Tests that no secret appears in the logs or the command lines of `pontoon dev` and its child processes, and that the install
//! script discloses none.

use crate::support::cli;
use crate::support::client::{Client, keys};
use crate::support::cluster::Cluster;
use std::fs;
use std::path::Path;
use std::process::Command;

#[test]
fn o_log_1_no_secret_is_in_any_log_or_command_line() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let Some(client) = Client::start() else {
        return;
    };
    client.connect("a", cluster.client_address("us-east"));
    let ready = cluster.ready();
    let call = client.sum("a", &keys(cluster, &[]), 1);
    cluster.ask(&["session", "end", &call.session()]);
    client.sum("a", &[("authorization", "Bearer my-secret-guess")], 1);
    let worker_key = fs::read_to_string(cluster.data().join("secrets/worker-key")).expect("a key");
    let secrets = [
        &ready.api_key,
        &ready.admin_token,
        worker_key.trim(),
        "my-secret-guess",
    ];
    let mut texts = Vec::new();
    for entry in fs::read_dir(cluster.data().join("logs"))
        .expect("logs")
        .flatten()
    {
        texts.push((
            entry.path(),
            fs::read_to_string(entry.path()).expect("UTF-8"),
        ));
    }
    assert!(texts.len() >= 9, "{texts:?}");
    // The logs are complete enough to name the action, the actor and the address.
    let line = "an operator's request what=\"EndSession\" actor=\"bootstrap\" subject=\"\" from=127.0.0.1:";
    assert!(texts.iter().any(|(_, text)| text.contains(line)));
    for life in crate::support::process::descendants(cluster.dev().pid()) {
        let path = format!("/proc/{}/cmdline", life.pid);
        texts.push((
            path.clone().into(),
            fs::read_to_string(path).unwrap_or_default(),
        ));
    }
    for (path, text) in texts {
        for secret in secrets {
            assert!(!text.contains(secret), "{} has {secret}", path.display());
        }
    }
}

const INSTALL_SCRIPT: &str = include_str!("../../proxy/src/call/local/install.sh");

/// Emulates a user who is not root. `sudo` records its arguments, and resets the environment as the real one does. `curl` records
/// its request, and returns a program that prints the input of `sidecar --install`.
const STUBS: &str = r#"
id() { echo 1000; }
sudo() {
    printf '%s\n' "$@" >>sudo.log
    env -i PATH="$PATH" "$@"
}
curl() {
    { echo "$@"; cat; } >curl.log
    printf '#!/bin/sh\n[ "$1" = --version ] || cat\n' | tee download
    printf 'HTTP/1.1 200 OK\nx-pontoon-sha256: %s\n' "$($sha256 <download | cut -c -64)" >&3
}
"#;

/// The install script of the node at `url`, on a machine that has systemd and keeps its services in `directory`.
fn install_script(directory: &Path, url: &str) -> Command {
    let script = INSTALL_SCRIPT
        .replace("@URL@", url)
        .replace("/run/systemd/system", ".")
        .replace("/usr/local/lib", ".");
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("{STUBS}{script}"), "sh"])
        .current_dir(directory)
        .env_clear()
        .env("PATH", "/usr/bin:/bin");
    command
}

#[test]
fn k_ops_4b_install_script_passes_variables_through_sudo_on_stdin() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let variables = [
        ("PONTOON_WORKER_TOKEN", "pnt_j_secret"),
        ("HF_TOKEN", "hf_secret"),
    ];
    let input = cli::run(
        install_script(directory.path(), "https://a.test")
            .args([
                "--worker",
                "127.0.0.1:8000",
                "--env",
                "HF_TOKEN",
                "--",
                "serve",
            ])
            .envs(variables),
    );

    let arguments = fs::read_to_string(directory.path().join("sudo.log")).expect("sudo has run");
    assert!(arguments.contains("--env\nHF_TOKEN\n"), "{arguments}");
    for (name, value) in variables {
        assert!(input.contains(&format!("{name}={value}\0")), "{input:?}");
        assert!(!arguments.contains(value), "{arguments}");
    }
}

#[test]
fn k_ops_4c_install_script_sends_a_stored_token_only_to_its_own_url() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let request_file = directory.path().join("curl.log");
    let services = [
        ("https://a.test", "pnt_j_a"),
        ("https://gw-b.test", "pnt_j_b"),
    ];
    for (number, (url, token)) in services.into_iter().enumerate() {
        let service = directory.path().join(format!("pontoon-sidecar-{number}"));
        let environment =
            format!("PONTOON_INSTALL_URL=\"{url}\"\nPONTOON_WORKER_TOKEN=\"{token}\"\n");
        fs::create_dir(&service).expect("a new directory");
        fs::write(service.join("environment"), environment).expect("a new file");
    }

    // A prefix of a stored URL, an extension of one, and one that matches as a regular expression.
    for url in ["https://a", "https://a.test:8443", "https://gw.b.test"] {
        let error = cli::fail(1, &mut install_script(directory.path(), url));
        assert!(error.contains("set PONTOON_WORKER_TOKEN"), "{error}");
        assert!(!request_file.exists(), "{url}");
    }

    for (url, token) in services {
        cli::run(&mut install_script(directory.path(), url));
        let request = fs::read_to_string(&request_file).expect("curl has run");
        assert!(request.contains(&format!(" {url}/.pontoon/")), "{request}");
        assert!(request.contains(&format!("Bearer {token}\"")), "{request}");
        assert_eq!(request.matches("pnt_j_").count(), 1, "{request}");
    }
}
