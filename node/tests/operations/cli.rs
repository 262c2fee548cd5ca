//! Tests the exit codes and error messages of the `pontoon` command, without a cluster.

use std::net::TcpListener;
use std::process::{Command, Output};

const SECRET: &str = "pnt_a_T7TbRdHvBMPlTN8WSc5kP6zj869vT6Lp2BGPBw";

fn pontoon(args: &[&str], variables: &[(&str, &str)]) -> Output {
    Command::new(crate::support::cluster::binary())
        .args(args)
        .env_remove("PONTOON_ENDPOINT")
        .env_remove("PONTOON_TOKEN")
        .env_remove("PONTOON_CA_FILE")
        .envs(variables.iter().copied())
        .output()
        .expect("the binary runs")
}

/// Runs a failing command, and returns its exit code and stderr. Asserts that stdout is empty and that the token isn't printed.
fn failed(args: &[&str], variables: &[(&str, &str)]) -> (i32, String) {
    let output = pontoon(args, variables);
    let stderr = String::from_utf8(output.stderr).expect("UTF-8");
    assert!(output.stdout.is_empty(), "{args:?} printed an answer");
    assert!(!stderr.contains(SECRET), "{args:?} printed the token");
    (output.status.code().expect("an exit code"), stderr)
}

#[test]
fn usage_errors_exit_with_64() {
    for args in [
        &["nonsense"][..],
        &[],
        &["node", "frobnicate"],
        &["session", "list", "--limit", "0"],
        &["key", "create", "--kind", "worker"],
        &["key", "create", "--kind", "worker", "--tenant", "x"],
        &["version", "create", "--function", "x", "--slots", "20000"],
        &["key", "create", "--kind", "admin", "--expires-in", "soon"],
    ] {
        let (code, stderr) = failed(args, &[("PONTOON_TOKEN", SECRET)]);
        assert_eq!(code, 64, "{args:?}: {stderr}");
        assert!(!stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn invalid_values_are_usage_errors_that_name_the_alternatives() {
    for (command, expected) in [
        ("tenant limit x --rate -1", "none for no limit"),
        ("tenant limit x --sessions many", "none for no limit"),
        ("region recover x --seed y", "--accept-loss"),
        ("region survive x planet", "region, zone"),
    ] {
        let (code, stderr) = failed(&command.split(' ').collect::<Vec<_>>(), &[]);
        assert_eq!(code, 64, "{command}: {stderr}");
        assert!(stderr.contains(expected), "{command}: {stderr}");
    }
}

#[test]
fn version_flag_of_key_create_does_not_print_the_program_version() {
    let args = [
        "key",
        "create",
        "--kind",
        "worker",
        "--tenant",
        "x",
        "--version",
        "y",
    ];
    let (code, stderr) = failed(&args, &[]);
    assert_eq!(code, 64);
    assert!(stderr.contains("PONTOON_TOKEN"), "{stderr}");
    let help = pontoon(&["key", "create", "--help"], &[]).stdout;
    let help = String::from_utf8(help).expect("UTF-8");
    assert_eq!(help.matches("--version").count(), 1, "{help}");
}

#[test]
fn help_and_version_print_to_stdout_and_succeed() {
    for args in [
        &["--help"][..],
        &["--version"],
        &["key", "create", "--help"],
    ] {
        let output = pontoon(args, &[]);
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert!(!output.stdout.is_empty(), "{args:?}");
    }
}

#[test]
fn help_of_every_command_wraps_to_the_terminal() {
    let reference = include_str!("../../../docs/reference/cli.md");
    let commands = reference
        .lines()
        .filter_map(|line| Some(line.split_once("## pontoon ")?.1));
    for command in commands.chain([""]) {
        let args: Vec<_> = command.split_whitespace().chain(["--help"]).collect();
        let help = pontoon(&args, &[("COLUMNS", "80")]).stdout;
        let help = String::from_utf8(help).expect("UTF-8");
        assert!(help.contains("Usage: pontoon"), "{command}: {help}");
        let long = help.lines().find(|line| line.chars().count() > 80);
        assert_eq!(long, None, "{command}");
    }
}

#[test]
fn missing_token_error_names_the_variable_and_the_flag() {
    let (code, stderr) = failed(&["node", "list"], &[]);
    assert_eq!(code, 64);
    assert!(stderr.contains("PONTOON_TOKEN"), "{stderr}");
    assert!(stderr.contains("--token-file"), "{stderr}");

    let (code, stderr) = failed(&["node", "list", "--token-file", "/nowhere/token"], &[]);
    assert_eq!(code, 64);
    assert!(stderr.contains("/nowhere/token"), "{stderr}");

    let two_lines = format!("{SECRET}\n{SECRET}");
    let (code, stderr) = failed(&["node", "list"], &[("PONTOON_TOKEN", &two_lines)]);
    assert_eq!(code, 64, "{stderr}");
}

#[test]
fn unreachable_endpoint_error_names_the_address_and_the_flag() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    drop(listener);
    let token = ("PONTOON_TOKEN", SECRET);
    let url = format!("http://{address}");
    for (args, variables) in [
        (vec!["node", "list", "--endpoint", &url], vec![token]),
        (vec!["cluster", "show", "--endpoint", &address], vec![token]),
        (
            vec!["tenant", "create", "x"],
            vec![token, ("PONTOON_ENDPOINT", &url)],
        ),
    ] {
        let (code, stderr) = failed(&args, &variables);
        assert_eq!(code, 69, "{args:?}: {stderr}");
        assert!(stderr.contains(&address), "{stderr}");
        assert!(stderr.contains("--endpoint"), "{stderr}");
        assert_eq!(stderr.lines().count(), 1, "{stderr}");
    }
}

#[test]
fn invalid_endpoint_is_rejected_before_connecting() {
    for wrong in ["ftp://x", "not an address", ""] {
        let (code, stderr) = failed(
            &["node", "list", "--endpoint", wrong],
            &[("PONTOON_TOKEN", SECRET)],
        );
        assert_eq!(code, 64, "{wrong:?}: {stderr}");
        assert!(stderr.contains("http://HOST:PORT"), "{stderr}");
    }
    let args = ["node", "list", "--endpoint", "https://127.0.0.1:1"];
    let (code, stderr) = failed(&args, &[("PONTOON_TOKEN", SECRET)]);
    assert_eq!(code, 64, "{stderr}");
    assert!(stderr.contains("--ca-file"), "{stderr}");
}
