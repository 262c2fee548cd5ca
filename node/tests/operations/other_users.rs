//! A machine that several users share: its worker's port, a server with several processes, `pontoon connect`, and the keys
//! that its commands send.

use super::getting_started::Machines;
use super::public_server::assert_contains_all;
use crate::support::skipped;
use std::process::Command;

/// Proves K-USR-1, K-USR-2, C-LOC-3h and O-CMD-1.
#[test]
fn other_users_get_no_calls_and_make_none_and_a_session_stays_in_its_process() {
    let Some(output) = Machines::run("pontoon/node/tests/machines/other-users") else {
        return;
    };
    assert_contains_all(
        &output,
        &[
            "the admin token would go to 10.0.0.1:10443 in plaintext",
            "the API key would go to 10.0.0.1:10443 in plaintext",
            "add --user root, or publish a server without state with --stateless",
            "root's server: 64",
            "So it runs as their user, ada.",
            "only forward calls, add --user pontoon-worker instead.",
            "counts: 1 2 3 4 5 6 7 8 \n",
            "ada at 9001: 200\nroot at 9001: 200\nbob at 9001: 403",
            "bob at 9002: 200",
            "install line",
            "requests to bob: 0",
            "only behind a TCP port",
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
