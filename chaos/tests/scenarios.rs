//! Tests `pontoon-chaos run` itself: it cleans up its namespaces, and detects a planted bug. `pontoon-chaos suite` runs the
//! scenarios.

mod support;

use std::process::Command;
use support::report_skipped;

/// Runs a scenario as a user does. Returns whether it has passed, and what it printed on stderr.
fn run(scenario: &str, arguments: &[&str]) -> (bool, String) {
    let report = tempfile::NamedTempFile::new().expect("a file");
    let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon-chaos"));
    command.args(["run", scenario]).args(arguments);
    let output = command.arg("--report").arg(report.path()).output();
    let output = output.expect("it runs");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.success(), errors)
}

#[test]
fn network_namespaces_leave_nothing_behind() {
    let (passed, errors) = run("unplugged", &["--set=workload.run_ms=50000"]);
    if errors.contains("needs root") {
        return report_skipped(&errors);
    }
    assert!(
        passed && errors.contains("each node has a network namespace"),
        "{errors}"
    );
    let links = Command::new("ip").args(["link", "show"]).output();
    let links = String::from_utf8(links.unwrap().stdout).unwrap();
    assert!(!links.contains("pontoon"), "{links}");
}

/// The node has lost acknowledged writes, and must not rejoin with that log.
#[test]
fn s_4_disk_that_ignores_syncs_is_detected() {
    let planted = [
        "--set=topology.skip_fsync=true",
        "--set=expect.well_ms=3000",
    ];
    let (passed, errors) = run("minority_paused", &planted);
    if errors.contains("needs root") || errors.contains("leave libeatmydata1 out") {
        return report_skipped(&errors);
    }
    assert!(
        !passed && errors.contains("BROKEN  all is well again"),
        "{errors}"
    );
    assert!(errors.contains("is an old copy"), "{errors}");
}
