//! The log filter of the programs that have no configuration file.

use std::process::{Command, Stdio};

/// The exit code and the log of a command whose node and worker don't exist.
fn run(arguments: &str, filter: &str) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_pontoon"))
        .args(arguments.split(' '))
        .env("PONTOON__LOG__FILTER", filter)
        .env("PONTOON_WORKER_KEY", "pnt_w_unused")
        .env("PONTOON_API_KEY", "pnt_c_unused")
        .stdin(Stdio::null())
        .output()
        .expect("the binary runs");
    let log = [output.stdout, output.stderr].concat();
    (
        output.status.code(),
        String::from_utf8_lossy(&log).into_owned(),
    )
}

#[test]
fn o_log_4_sidecar_and_connect_take_the_filter_of_a_node() {
    let sidecar = "sidecar --nodes 127.0.0.1:1 --region eu --worker 127.0.0.1:1 --worker-wait 1s";
    for (filter, has_warning) in [("", true), ("error", false)] {
        let (_, log) = run(sidecar, filter);
        assert_eq!(log.contains(" WARN "), has_warning, "{filter:?}: {log}");
    }
    for command in [sidecar, "connect http://127.0.0.1:1"] {
        let (code, log) = run(command, "h2=loud");
        assert!(
            code == Some(64) && log.contains("PONTOON__LOG__FILTER"),
            "{command}: {log}"
        );
    }
}
