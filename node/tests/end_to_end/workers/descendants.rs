//! Tests that a worker run by the sidecar leaves no process behind, and can't read the sidecar's key (K-END-2).

use super::fixtures::TIMEOUT;
use crate::support::cluster::{self, binary};
use crate::support::member::free;
use crate::support::process::{Process, descendants, is_alive, send};
use crate::support::wait;
use pontoon_proto::key::{self, KeyClass};
use rustix::process::{Signal, geteuid};
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

/// Starts a sidecar whose worker is a shell script. It needs no node before its worker is healthy.
fn start(command: &mut Command, script: &str) -> Process {
    start_at(command, &free(), script)
}

fn start_at(command: &mut Command, address: &str, script: &str) -> Process {
    command.args([
        "sidecar",
        "--region",
        "eu",
        "--worker",
        address,
        "--nodes",
        &free(),
        "--",
        "sh",
        "-c",
        script,
    ]);
    command.env(
        "PONTOON_WORKER_KEY",
        key::mint(KeyClass::Worker, [1; key::RANDOM_LEN]).expose(),
    );
    Process::start("sidecar", &cluster::folder(), command)
}

/// The numbers after `label` in the first line of the output that starts with it.
fn printed(sidecar: &Process, label: &str) -> Vec<u32> {
    wait::until(TIMEOUT, label, || {
        let output = sidecar.output();
        let line = output
            .split_inclusive('\n')
            .find_map(|line| line.strip_prefix(label)?.strip_suffix('\n'))?;
        Some(
            line.split_whitespace()
                .map(|word| word.parse().expect("a number"))
                .collect(),
        )
    })
}

#[test]
fn k_end_2_detached_job_ends_with_its_worker_its_supervisor_or_its_sidecar() {
    // With job control, the job gets its own process group. Its parent exits immediately.
    let script = "bash -c 'set -m; (tail -f /dev/null; :) & echo pids $0 $1 $!' $PPID $$; exec tail -f /dev/null";
    for (victim, signal) in [
        (0, Signal::TERM),
        (0, Signal::KILL),
        (1, Signal::KILL),
        (2, Signal::KILL),
    ] {
        let sidecar = start(&mut Command::new(binary()), script);
        let [supervisor, worker, job] = printed(&sidecar, "pids ")[..] else {
            panic!("{}", sidecar.output());
        };
        let below = wait::until(TIMEOUT, "the job has a child", || descendants(job).pop());
        send([sidecar.pid(), supervisor, worker][victim], signal);
        wait::until(
            TIMEOUT,
            &format!("all have ended after {signal:?} to process {victim}"),
            || (!is_alive(worker) && !is_alive(job) && !below.is_running()).then_some(()),
        );
    }
}

/// Proves K-END-2c.
#[test]
fn k_end_2_server_outlives_its_script_after_a_sigterm_to_the_whole_job() {
    let script = "sh -c 'trap \"timeout 1 tail -f /dev/null; echo finished 1; exit\" TERM; echo pids $0 $1 $$; tail -f /dev/null & wait' $PPID $$; :";
    let sidecar = start(&mut Command::new(binary()), script);
    for pid in printed(&sidecar, "pids ").into_iter().rev() {
        send(pid, Signal::TERM);
    }
    assert_eq!(printed(&sidecar, "finished "), [1]);
}

/// Proves K-END-3b.
#[test]
fn k_end_3_command_waits_while_the_worker_of_another_sidecar_has_its_port() {
    let address = free();
    let script = format!(
        "echo started 1; exec {} demo-worker --listen {address}",
        binary()
    );
    let start = || start_at(&mut Command::new(binary()), &address, &script);
    let logs = |sidecar: &Process, text| {
        wait::until(TIMEOUT, text, || {
            sidecar.output().contains(text).then_some(())
        })
    };
    let first = start();
    logs(&first, "the worker is healthy");
    let second = start();
    logs(&second, "is taken by the worker of another sidecar");
    assert!(!second.output().contains("started 1"));

    send(first.pid(), Signal::KILL);
    logs(&second, "the worker is healthy");
}

#[test]
fn k_end_2_supervisor_ignores_sighup() {
    let script = "trap 'echo stopped 1; exit' TERM; echo pids $PPID; tail -f /dev/null & wait";
    let sidecar = start(&mut Command::new(binary()), script);
    send(printed(&sidecar, "pids ")[0], Signal::HUP);
    send(sidecar.pid(), Signal::TERM);
    assert_eq!(printed(&sidecar, "stopped "), [1]);
}

/// Proves K-END-2b.
#[test]
fn k_end_2_worker_of_the_same_user_cannot_read_the_sidecars_environment_or_memory() {
    // Root can read everything, and another user may not be able to reach the build directory or our PATH.
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new(binary());
    if geteuid().is_root() {
        let copy = directory.path().join("pontoon");
        assert!(
            Command::new("cp")
                .arg(binary())
                .arg(&copy)
                .status()
                .expect("cp")
                .success()
        );
        fs::set_permissions(
            directory.path(),
            std::os::unix::fs::PermissionsExt::from_mode(0o755),
        )
        .expect("our directory");
        command = Command::new(copy);
        command.uid(65534).gid(65534).current_dir("/");
        command.env("PATH", "/usr/bin:/bin");
    }
    let script = r#"sidecar=$(cut -d ' ' -f 4 /proc/$PPID/stat)
        opens() { if (: <"$1") 2>/dev/null; then echo 1; else echo 0; fi; }
        echo found $(cat /proc/$$/environ /proc/$PPID/environ /proc/$sidecar/environ | grep -ac pnt_w_) \
            $(opens /proc/$sidecar/mem) $(opens /proc/$$/environ) $sidecar
        exec tail -f /dev/null"#;
    let sidecar = start(&mut command, script);
    assert_eq!(printed(&sidecar, "found "), [0, 0, 1, sidecar.pid()]);
}

#[test]
fn k_end_4_server_behind_a_start_script_has_time_to_exit() {
    let server = r"trap 'echo stopping \$\$' TERM; trap 'echo saved; kill \$!; exit' USR1
        while :; do tail -f /dev/null & echo ready 1; wait; done";
    let sidecar = start(
        &mut Command::new(binary()),
        &format!("sh -c \"{server}\"; :"),
    );
    printed(&sidecar, "ready ");
    send(sidecar.pid(), Signal::TERM);
    let server = printed(&sidecar, "stopping ")[0];
    wait::emulate_delay(Duration::from_millis(500));
    send(server, Signal::USR1);
    wait::until(TIMEOUT, "the sidecar exits", || sidecar.ended());
    assert!(sidecar.output().contains("saved\n"), "{}", sidecar.output());
}
