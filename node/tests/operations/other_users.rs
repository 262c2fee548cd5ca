//! A machine that several users share: its worker's port, a server with several processes, `pontoon connect`, and the keys
//! that its commands send.

use super::getting_started::Machines;
use super::public_server::assert_contains_all;
use crate::support::{python, skipped};
use std::process::Command;

/// Proves K-USR-1, K-USR-2, C-LOC-3h and O-CMD-1.
#[test]
fn other_users_get_no_calls_and_make_none_and_the_installation_chooses_its_user() {
    let Some(python) = python::interpreter() else {
        return;
    };
    let server = python::scripts().join("reuse_port_server.py");
    let script = format!(
        "pontoon/node/tests/machines/other-users '{}' '{}'",
        python.display(),
        server.display()
    );
    let Some(output) = Machines::run(&script) else {
        return;
    };
    assert_contains_all(
        &output,
        &[
            "the admin token would go to 10.0.0.1:10443 in plaintext",
            "the API key would go to 10.0.0.1:10443 in plaintext",
            "Unix socket: runs as pontoon-worker\n",
            "root's server: runs as pontoon-worker\n",
            "Note: several processes share 127.0.0.1:8100, and any of them may get a session's call",
            "gRPC check as bob: 64",
            "gRPC server: nothing was changed\n",
            "with --user for --install, or publish a server without state with --stateless",
            "gRPC server with root: runs as root\n",
            "Note: several processes share 127.0.0.1:8200, and each session stays in one of them",
            "gRPC server again: runs as root\n",
            "gRPC server with bob: Warning runs as bob\n",
            "ada's server: runs as ada\n",
            "calls: ok ok ok \n",
            "ada at 9001: 200\nroot at 9001: 200\nbob at 9001: 403",
            "bob at 9002: 200",
            "install line",
            "requests to bob: 0",
            "a command of another user is served",
        ],
    );
}

#[test]
fn k_usr_2_session_behind_nginx_survives_its_reload() {
    if Command::new("nginx").arg("-v").output().is_err() {
        return skipped("there is no nginx");
    }
    let Some(output) = Machines::run("pontoon/node/tests/machines/nginx-worker") else {
        return;
    };
    assert_contains_all(
        &output,
        &["before the reload: 200", "after the reload: 200"],
    );
}
