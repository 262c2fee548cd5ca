//! Runs conformance checks through `pontoon connect`, and checks its own requirements (C-LOC) with real processes.

use super::caller::{TestRequest, ask};
use super::table::rows;
use super::target::{HttpVersion, Target, folder, run};
use crate::support::cluster::binary;
use crate::support::process::Process;
use crate::support::wait;
use rustix::process::Signal;
use std::process::Command;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

fn start(target: &Target, key: &str, flags: &[&str]) -> Process {
    start_with(Command::new(binary()), target, key, flags)
}

fn start_with(mut command: Command, target: &Target, key: &str, flags: &[&str]) -> Process {
    command.args([
        "connect",
        &format!("http://{}", target.address),
        "--insecure",
        "--allow-host",
        "conformance.test",
    ]);
    Process::start(
        "connect",
        &folder(),
        command.args(flags).env("PONTOON_API_KEY", key),
    )
}

/// Starts `pontoon connect` in front of a target.
fn in_front(target: &Target) -> (Process, Target) {
    let process = start(
        target,
        &target.world.key,
        &["--function", &target.world.function],
    );
    listening(target, process)
}

fn listening(target: &Target, process: Process) -> (Process, Target) {
    let address = wait::until(WITHIN, "connect listens", || {
        let output = process.output();
        Some(
            output
                .strip_prefix("Listening on ")?
                .split_once(',')?
                .0
                .to_owned(),
        )
    });
    (process, target.at(&address))
}

/// Proves C-LOC-1h.
#[test]
fn c_loc_1_grpc_calls_and_websockets_conform_through_connect() {
    let (_process, local) = in_front(&Target::shared(HttpVersion::H2));
    let ids = [
        "C-FWD-1",
        "C-FWD-4/body",
        "C-FWD-5",
        "C-FWD-5/at-once",
        "C-FWD-5/h1",
        "C-FWD-6",
        "C-FWD-8",
        "C-LSN-2",
        "C-LSN-6",
    ];
    let wrong = ids.into_iter().filter_map(|id| {
        let row = rows().into_iter().find(|row| row.id == id).expect("a row");
        let result = run((row.check)(Target {
            wire: row.wire(),
            ..local.clone()
        }));
        Some(format!("{id}: {}", result.err()?))
    });
    assert_eq!(Vec::from_iter(wrong), [""; 0]);
}

/// Proves C-LOC-3b, C-LOC-3d and C-LOC-3g.
#[test]
fn c_loc_1_c_loc_3_client_cannot_choose_or_end_the_session_which_ends_at_the_exit() {
    let target = Target::shared(HttpVersion::H1);
    let (process, local) = in_front(&target);
    let send =
        |target: &Target, request: TestRequest| run(ask(target, &request)).expect("a response");
    let first = send(
        &local,
        TestRequest::new("GET", "/").with("authorization", "Basic mine"),
    );
    assert_eq!(
        first.report().expect("a report").all("authorization"),
        ["Basic mine"]
    );
    let id = first.session().expect("an id");
    for (name, value) in [
        ("x-nvcf-absorb", "true"),
        ("function-id", "other"),
        ("x-pontoon-session", "a"),
        ("connection", "nvcf-reqid, function-id"),
    ] {
        let reply = send(&local, TestRequest::new("DELETE", "/").with(name, value));
        assert!(
            reply.report().is_ok() && reply.session().as_ref() == Ok(&id),
            "{name}: {reply:?}"
        );
    }
    let preflight = TestRequest::new("OPTIONS", "/")
        .with("origin", "https://evil.example")
        .with("access-control-request-method", "POST");
    assert_eq!(send(&local, preflight).status, 403);

    // More lines than hyper accepts by default.
    let many = (0..400).fold(TestRequest::new("GET", "/"), |request, _| {
        request.with("x-many", "1")
    });
    assert_eq!(send(&local, many).status, 200);

    process.signal(Signal::TERM);
    assert!(process.wait(WITHIN).success());
    assert_eq!(
        send(&target, target.ask("GET", "/").with("nvcf-reqid", &id)).status,
        404
    );
    assert_eq!(
        Vec::from_iter(process.output().lines().skip(1)),
        [format!("In session {id}")]
    );
}

/// Proves C-LOC-1b.
#[test]
fn c_loc_1_start_fails_with_the_fix_and_without_the_credential() {
    let target = Target::shared(HttpVersion::H2);
    let key = target.world.key.as_str();
    let wrong = format!("{key}x");
    for (target, key, flags, code, advice) in [
        (
            &target,
            &*wrong,
            &["--function", &target.world.function][..],
            77,
            "use a valid client key",
        ),
        (
            &target,
            key,
            &["--function", "absent"],
            64,
            "check --function",
        ),
        (&target, key, &[], 64, "add --function"),
        (&target, "", &[], 64, "PONTOON_API_KEY"),
        (&target.at("127.0.0.1:1"), key, &[], 69, "127.0.0.1:1"),
    ] {
        let process = start(target, key, flags);
        let status = process.wait(WITHIN);
        let output = process.output();
        assert!(
            status.code() == Some(code) && output.contains(advice) && !output.contains("pnt_"),
            "{status}: {output}"
        );
    }
}

/// Proves C-LOC-1f.
#[test]
fn c_loc_1_sighup_is_an_exit_unless_it_was_ignored_at_the_start() {
    let target = Target::shared(HttpVersion::H1);
    for (script, is_ignored) in [("", false), ("trap '' HUP;", true)] {
        let mut command = Command::new("env");
        command.args([
            "--default-signal=HUP",
            "sh",
            "-c",
            &format!(r#"{script} exec "$@""#),
            "sh",
            binary(),
        ]);
        let (process, local) = listening(
            &target,
            start_with(
                command,
                &target,
                &target.world.key,
                &["--function", &target.world.function],
            ),
        );
        let session = || {
            run(ask(&local, &TestRequest::new("GET", "/")))
                .expect("a response")
                .session()
                .expect("an id")
        };
        let id = session();
        process.signal(Signal::HUP);
        if is_ignored {
            assert_eq!(session(), id);
            process.signal(Signal::TERM);
        }
        assert!(process.wait(WITHIN).success());
        let resumed = run(ask(
            &target,
            &target.ask("GET", "/").with("nvcf-reqid", &id),
        ));
        assert_eq!(resumed.expect("a response").status, 404);
    }
}
