//! Tests the `TMPDIR` of a worker with `--recycle` (K-END-5), and the shell commands that restore and save it (K-SAV).

use super::fixtures::{RequestHeaders, TIMEOUT, listen, respond};
use super::shared;
use crate::support::process::{Process, is_alive};
use crate::support::worker::{Function, Sidecar};
use crate::support::{raw, skipped, wait};
use rustix::process::Signal;
use std::fs;
use std::io::BufReader;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

/// Records its `TMPDIR`, and writes a last line there when it is stopped.
const WORKER: &str = r#"trap 'echo stopped >>"$TMPDIR/state"; exit' TERM; echo "$TMPDIR" >>runs; tail -f /dev/null & wait"#;

const RESTORE: &str =
    r#"env >environment; cat newest >"$TMPDIR/state"; echo restored >>"$TMPDIR/state""#;
const SAVE: &str =
    r#"[ ! -e down ] || { echo no bucket >&2; exit 1; }; cp "$TMPDIR/state" new; mv new newest"#;

/// A function, and the machine of its only worker.
struct Machine {
    name: &'static str,
    function: Function,
    address: String,
    directory: tempfile::TempDir,
}

impl Machine {
    fn new(name: &'static str, policy: &[&str]) -> Self {
        let address = listen(|stream| {
            let mut stream = BufReader::new(stream);
            RequestHeaders::read(&mut stream)?;
            respond(stream.get_mut(), 200, "")
        });
        let policy = [
            &["--slots=1", "--session-key=subject", "--wait=60s"],
            policy,
        ]
        .concat();
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::write(directory.path().join("newest"), "").expect("a writable directory");
        Self {
            name,
            function: Function::create(shared(), name, &policy),
            address,
            directory,
        }
    }

    fn command(&self, name: &str, flags: &[&str], script: &str) -> Command {
        let mut command = Sidecar::command(
            shared(),
            name,
            "us-east",
            &self.address,
            &self.function.worker_key,
        );
        command
            .arg("--recycle")
            .args(flags)
            .args(["--", "sh", "-c", script]);
        command
    }

    fn run(&self, mut command: Command) -> Process {
        let directory = self.directory.path();
        command
            .current_dir(directory)
            .env("TMPDIR", directory)
            .env("STATE_DIRECTORY", directory.join("state"));
        Process::start(self.name, &shared().data().join("logs"), &mut command)
    }

    fn start(&self, flags: &[&str]) -> Process {
        self.run(self.command(self.name, flags, WORKER))
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.directory.path().join(file)).unwrap_or_default()
    }

    /// Waits for a line of a file, counted from 0.
    #[track_caller]
    fn line(&self, file: &str, number: usize) -> String {
        wait::until(TIMEOUT, file, || {
            let text = self.read(file);
            Some(
                text.split_inclusive('\n')
                    .nth(number)?
                    .strip_suffix('\n')?
                    .to_owned(),
            )
        })
    }

    fn temporary(&self, run: usize) -> PathBuf {
        self.line("runs", run).into()
    }

    fn request(&self, method: &str, more: &[(&str, &str)]) -> u16 {
        raw::exchange(
            shared().client_address("us-east"),
            method,
            "/",
            &self.function.keys(more),
        )
        .status
        .as_u16()
    }

    #[track_caller]
    fn call(&self) {
        assert_eq!(self.request("POST", &[]), 200);
    }

    #[track_caller]
    fn end(&self) {
        assert_eq!(self.request("DELETE", &[("x-nvcf-absorb", "true")]), 200);
    }
}

#[test]
fn k_end_5_directory_is_deleted_after_its_run_or_after_a_crash() {
    let machine = Machine::new("run-directories", &[]);
    let sidecar = machine.start(&[]);
    machine.call();
    let first = machine.temporary(0);
    assert_eq!(
        fs::metadata(&first)
            .expect("a directory")
            .permissions()
            .mode()
            & 0o777,
        0o700
    );
    machine.end();
    let second = machine.temporary(1);
    assert!(!first.exists() && second.exists());

    sidecar.signal(Signal::KILL);
    sidecar.wait(TIMEOUT);
    let other = machine.run(machine.command("another-name", &[], WORKER));
    let of_other = machine.temporary(2);
    assert!(second.exists());
    other.signal(Signal::KILL);
    other.wait(TIMEOUT);
    let _restarted = machine.start(&[]);
    machine.temporary(3);
    assert!(!second.exists() && of_other.exists());
}

#[test]
fn k_end_5_deletion_crosses_no_mount() {
    const UNSHARE: [&str; 2] = ["--map-root-user", "--mount"];
    if !Command::new("unshare")
        .args(UNSHARE)
        .arg("true")
        .status()
        .is_ok_and(|status| status.success())
    {
        return skipped("a mount needs unshare and user namespaces");
    }
    let machine = Machine::new("run-mounts", &[]);
    let script = format!(
        r#"mkdir -p data "$TMPDIR/a/b"; echo >>data/file; mount --bind data "$TMPDIR/a/b"; {WORKER}"#
    );
    let sidecar = machine.command(machine.name, &[], &script);
    let mut command = Command::new("unshare");
    command
        .args(UNSHARE)
        .arg(sidecar.get_program())
        .args(sidecar.get_args());
    command.env("PONTOON_WORKER_KEY", &machine.function.worker_key);
    let _sidecar = machine.run(command);
    let first = machine.temporary(0);
    machine.call();
    machine.end();
    machine.temporary(1);
    assert_eq!(machine.read("data/file"), "\n\n");
    assert!(!first.join("state").exists());
}

/// Proves K-SAV-2.
#[test]
fn k_sav_3_save_follows_the_exit_and_a_restarted_sidecar_saves_before_its_command() {
    let machine = Machine::new("run-saves", &["--saved"]);
    let flags = ["--restore", RESTORE, "--save", SAVE];
    let sidecar = machine.start(&flags);
    let first = machine.temporary(0);
    machine.call();
    assert!(
        !machine
            .read("environment")
            .contains(&machine.function.worker_key)
    );
    machine.end();
    machine.call();
    assert_eq!(machine.read("newest"), "restored\nstopped\n");
    assert!(!first.exists());

    let down = machine.directory.path().join("down");
    fs::write(&down, "").expect("a writable directory");
    let second = machine.temporary(1);
    sidecar.signal(Signal::KILL);
    sidecar.wait(TIMEOUT);
    let _restarted = machine.start(&flags);
    wait::until(TIMEOUT, "status names the save", || {
        shared()
            .ask(&["status"])
            .to_string()
            .contains("no bucket")
            .then_some(())
    });
    assert!(second.exists() && machine.read("runs").lines().count() == 2);
    fs::remove_file(down).expect("a writable directory");
    machine.call();
    assert_eq!(machine.read("newest"), "restored\nstopped\nrestored\n");
    assert!(!second.exists());
}

#[test]
fn k_sav_1_restore_is_killed_at_its_sessions_end_and_nothing_is_saved() {
    let machine = Machine::new("run-restores", &["--saved"]);
    let _sidecar = machine.start(&[
        "--restore",
        "echo $$ >pid; exec tail -f /dev/null",
        "--save",
        "echo >saved",
    ]);
    wait::until(TIMEOUT, "the restore begins", || {
        assert_eq!(machine.request("POST", &[("grpc-timeout", "1S")]), 504);
        (!machine.read("pid").is_empty()).then_some(())
    });
    let pid = machine.line("pid", 0).parse().expect("a number");
    assert!(is_alive(pid));
    machine.end();
    machine.temporary(1);
    assert!(!is_alive(pid) && machine.read("saved").is_empty());
}
