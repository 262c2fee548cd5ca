//! A server with public certificates and only port 443, and the installation of its sidecars.

use super::getting_started::{Machines, commands};
use crate::support::{python, skipped};
use pontoon_net::text::shell_word;

#[track_caller]
pub(super) fn assert_contains_all(output: &str, expected: &[&str]) {
    for text in expected {
        assert!(output.contains(text), "{text} is not in:\n{output}");
    }
}

/// Proves O-ACM-1b, O-ACM-1c, O-ADM-1c, O-INS-1b and O-TLS-2b.
#[test]
fn o_acm_1_o_acm_2_o_acm_4_o_adm_1_o_ins_1_k_con_12_three_lines_serve_clients_that_trust_only_the_public_ca()
 {
    let Some(python) = python::interpreter() else {
        return;
    };
    let python = python.to_string_lossy();
    let page = commands("One server");
    let arguments = [&*python, &page].map(shell_word).join(" ");
    let script = format!("pontoon/node/tests/machines/public-server {arguments}");
    if std::process::Command::new("pebble")
        .arg("-h")
        .output()
        .is_err()
    {
        return skipped("no pebble");
    }
    let Some(output) = Machines::run_on(4, &script) else {
        return;
    };
    assert_contains_all(
        &output,
        &[
            "TCP port 443 is open to the internet, and leads to port 8443",
            "init: 75",
            "the order for gw.example.com has failed, and it has no public certificate",
            "gw.example.com has its certificate",
            "Open TCP port 443 of gw.example.com",
            "the node runs as pontoon",
            "data directory: 700",
            "truncated: []",
            "status 403: the worker token is invalid",
            "the node has no binary for linux-riscv64",
            "download with a client key: 404, with a wrong one: 403",
            "The node runs ",
            r#"after the reload: streamed: {"told": "Hi""#,
            r#"link: "id":"org/parrot""#,
            "healthy: 3 nodes",
            r#"after the renewal: streamed: {"told": "Hi""#,
            r#"link after the renewal: "id":"org/parrot""#,
            "stranger's orders: 0",
            "keys in logs and exports: 0",
            "gw.example.com has a new certificate",
            "audit: node node-2",
            "another node's URL: https://gw.example.com\n",
            "link without a key: org/parrot",
            "this is the last admin key",
            "as the packaged sidecar: pontoon: only root and the node's user",
            "a node is running\n  /etc/pontoon/node.toml already exists",
            "Keys that were revoked since then are valid again",
            "restored: serial=",
            "renamed: healthy: 1 nodes",
            "gateway by default: fails",
            "gateway with the setting: connects",
            "gateway after a renewal without it: connects",
        ],
    );
    if std::env::var_os("PONTOON_CHROMIUM").is_some() {
        assert_eq!(
            output.matches("chromium: org/parrot").count(),
            2,
            "{output}"
        );
    }
}

/// Proves K-OPS-3b, K-OPS-3d and K-OPS-3f.
#[test]
fn k_ops_3_service_is_checked_installed_upgraded_and_removed() {
    let Some(output) = Machines::run("pontoon/node/tests/machines/sidecar-service") else {
        return;
    };
    assert_contains_all(
        &output,
        &[
            "without a worker: 69, and left: []",
            "The sidecar runs as pontoon-worker",
            "token: 600 root\n",
            "in command lines: 0",
            "own user: Restarting the sidecar. Its sessions are kept",
            "another user: Restarting the sidecar. Its sessions may end",
            "same user: Restarting the sidecar. Its sessions are kept",
            "with a dead node: Some nodes have failed the check",
            "--user \"nobody-such\" does not exist",
            "without options: Restarting the sidecar. Its sessions are kept",
            "finds no program no-such; to run it as you have tried it, add --user",
            "The worker gets these variables: CUDA_VISIBLE_DEVICES, ",
            "unless you add --env NAME: HF_TOKEN",
            "exit status: 3. Its last lines:",
            "\n  out of memory on GPU 1 x\n",
            "The previous service is restored",
            "after the failure: active, with 0 commands",
            "after uninstall: []",
        ],
    );
}

/// Proves K-OPS-3d, K-OPS-3e and K-OPS-3g.
#[test]
fn k_ops_3_k_end_3_lines_of_the_guide_attach_each_kind_of_machine() {
    let Some(output) = Machines::run("pontoon/node/tests/machines/gpu-machines") else {
        return;
    };
    assert_contains_all(
        &output,
        &[
            "failed download: 7",
            "A rented container: drained",
            "Slurm: drained",
            "This machine has no systemd, so the sidecar runs in the foreground",
            "the port 127.0.0.1:8000 is taken by a server of user 5002",
            "No service is installed",
            "\"twin\" matches 2 workers",
            ", serving 127.0.0.1:8000)",
            ", serving 127.0.0.1:8001)",
            "services: pontoon-sidecar-127.0.0.1-8010 pontoon-sidecar-127.0.0.1-8011 pontoon-sidecar-twin\n",
            "the upgrade has kept the variables",
        ],
    );
}
