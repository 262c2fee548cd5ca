//! After a reload, the first process still stands for the node: in signals, in its exit status, and in a crash.

use super::{Node, Single};
use crate::support::process::{Process, is_alive, send};
use crate::support::small_cluster::{Call, WITHIN, await_readiness};
use crate::support::{turn, wait};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;

#[track_caller]
fn await_exits(pids: &[u32]) {
    wait::until(WITHIN, "all processes have exited", || {
        (!pids.iter().any(|pid| is_alive(*pid))).then_some(())
    });
}

/// A node with a parent, a retired process that carries a call, and an active one.
fn with_three_processes() -> (Single, Call) {
    let mut single = Single::start(&["--stateless", "--slots", "2"]);
    single.node.reload();
    let call = single.hold("/held");
    single.node.reload();
    single.node.await_retired(1);
    (single, call)
}

#[test]
fn o_rld_6_signal_to_every_process_drains_once() {
    let _turn = turn();
    for signal in [Signal::TERM, Signal::INT] {
        let (single, call) = with_three_processes();
        let first = single.node.member.process();
        let later = single.node.later_processes();
        for signal in [Signal::HUP, signal] {
            later
                .iter()
                .chain([&first.pid()])
                .for_each(|pid| send(*pid, signal));
        }
        single.node.member.says(&["stopping: no other node"]);
        single.call("/short").returns(200);

        single.worker.release("/held");
        call.returns(200);
        assert_eq!(first.wait(WITHIN).code(), Some(0));
        await_exits(&later);
        assert!(!first.output().contains("second shutdown signal"));
        assert!(!single.node.settings.data().join("admin.sock").exists());
    }
}

#[test]
fn o_rld_6_second_signal_to_the_first_process_aborts_the_drain() {
    let _turn = turn();
    let (single, _call) = with_three_processes();
    let first = single.node.member.process();
    let later = single.node.later_processes();
    first.signal(Signal::TERM);
    single.node.member.says(&["stopping: no other node"]);
    first.signal(Signal::TERM);
    assert_eq!(first.wait(WITHIN).code(), Some(0));
    await_exits(&later);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Check,
    Start,
    Retired,
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Parent,
    Old,
    Successor,
}

/// Kills a process during the second reload. The node then either serves on, or exits completely, and its session survives.
fn kill_at(step: Step, victim: Victim) {
    let mut single = Single::start(&["--slots", "4", "--window", "5m"]);
    single.node.reload();
    single.node.await_retired(0);
    let response = single.call("/first").returns(200);
    let session = response
        .lines()
        .find_map(|line| line.strip_prefix("nvcf-reqid: "))
        .expect("a session");
    let _carried = single.hold("/held");
    let Single {
        mut node,
        function,
        worker: _worker,
        _sidecar,
    } = single;
    node.install("kill -STOP $$; exec \"$PONTOON\" \"$@\"");

    let command = Process::start("reload", &node.folder.clone(), &mut node.changed());
    let later = wait::until(WITHIN, "the successor has started", || {
        Some(node.later_processes()).filter(|later| later.len() >= 2)
    });
    wait::until(WITHIN, "the successor has stopped", || {
        fs::read_to_string(format!("/proc/{}/stat", later[1]))
            .ok()
            .filter(|stat| stat.contains(") T "))
    });
    let resume = || {
        let _or_killed = Pid::from_raw(later[1] as i32).map(|pid| kill_process(pid, Signal::CONT));
    };
    let first = node.member.process();
    if !matches!(step, Step::Check) {
        resume();
        wait::until(WITHIN, "the handover has begun", || {
            (first.output().matches("handing over").count() == 2).then_some(())
        });
    }
    if matches!(step, Step::Retired) {
        assert!(command.wait(WITHIN).success(), "{}", command.output());
    }
    let all = [first.pid(), later[0], later[1]];
    send(all[victim as usize], Signal::KILL);
    resume();
    command.wait(WITHIN);

    // A kill at the start may come just after it.
    let has_taken_over = command.ended().is_some_and(|status| status.success());
    let must_exit = match victim {
        Victim::Parent => true,
        Victim::Old => {
            !matches!(step, Step::Retired)
                && first.output().matches("this process serves now").count() < 2
        }
        Victim::Successor => has_taken_over || command.output().contains("after the handover"),
    };
    if must_exit {
        let status = first.wait(WITHIN);
        assert!(!status.success(), "{step:?}, {victim:?}: {status}");
        await_exits(&all);
        node = Node::start(node.folder.clone(), "n1", node.settings.clone());
    }
    await_readiness(&node.member, 200);
    Call::send(
        &node.member.client,
        "/again",
        &function.keys(&[("nvcf-reqid", session)]),
    )
    .returns(200);
}

#[test]
fn o_rld_7_successor_is_killed_at_its_start_and_after_it() {
    let _turn = turn();
    kill_at(Step::Start, Victim::Successor);
    kill_at(Step::Retired, Victim::Successor);
}

#[test]
#[ignore = "slow"]
fn o_rld_7_each_process_is_killed_at_each_step() {
    let _turn = turn();
    for step in [Step::Check, Step::Start, Step::Retired] {
        for victim in [Victim::Parent, Victim::Old, Victim::Successor] {
            kill_at(step, victim);
        }
    }
}
