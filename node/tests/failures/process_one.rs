//! Tests that commands end on SIGTERM and SIGINT as process 1 of a container, which gets only the signals that it handles.

use crate::support::cluster::{binary, folder};
use crate::support::member::{ADMIN_TOKEN, free};
use crate::support::process::{self, Process, descendants};
use crate::support::small_cluster::{WITHIN, members};
use crate::support::{cli, skipped, turn, wait};
use rustix::process::Signal;
use std::path::Path;
use std::process::Command;

/// Runs a program as the first process of a new PID namespace.
fn contained(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--pid", "--fork", "--kill-child"]);
    command.arg(program);
    command
}

/// Starts a command as process 1, signals it as soon as it `is_waiting`, and returns its exit code.
fn signalled(
    arguments: &str,
    signal: Signal,
    is_waiting: impl Fn(&Process) -> bool,
) -> Option<i32> {
    let mut command = contained(binary().as_ref());
    command
        .args(arguments.split(' '))
        .env("PONTOON_TOKEN", ADMIN_TOKEN);
    let parent = Process::start("contained", &folder(), &mut command);
    wait::until(WITHIN, "the command waits", || {
        is_waiting(&parent).then_some(())
    });
    process::send(descendants(parent.pid())[0].pid, signal);
    parent.wait(WITHIN).code()
}

/// Proves O-DRN-1g.
#[test]
fn o_drn_1_commands_end_on_signals_as_process_1() {
    let _turn = turn();
    if !cli::finish(&mut contained(Path::new("true")))
        .status
        .success()
    {
        return skipped("a PID namespace needs unshare and user namespaces");
    }
    let first_of = |count| {
        let folder = folder();
        let settings = members(&folder, count).remove(0);
        let command = format!("node --config {}", settings.write("n1", &folder).display());
        (command, settings.address("admin"))
    };
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        let awaits_members = |node: &Process| node.output().contains("n2");
        assert_eq!(
            signalled(&first_of(3).0, signal, awaits_members),
            Some(code)
        );

        let watch = format!("node list --watch=1s --endpoint http://{}", free());
        let retries = |watch: &Process| !watch.output().is_empty();
        assert_eq!(signalled(&watch, signal, retries), Some(code));

        // A node that serves drains instead.
        let (sole, admin) = first_of(1);
        let is_healthy = |_: &Process| {
            let mut health = cli::pontoon(&admin, ADMIN_TOKEN, &["cluster", "health"]);
            cli::finish(&mut health).status.success()
        };
        assert_eq!(signalled(&sole, signal, is_healthy), Some(0));
    }
}
