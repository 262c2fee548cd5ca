//! Tests real node processes under signals: sessions survive SIGKILL, a leader is replaced during SIGSTOP, and SIGTERM lets
//! calls finish.

use crate::support::cluster::folder;
use crate::support::gated_worker::GatedWorker;
use crate::support::member::{ADMIN_TOKEN, Member, Settings};
use crate::support::process::Process;
use crate::support::small_cluster::{
    self, Call, REGION, WITHIN, attach, await_readiness, create_function, members, sidecar,
};
use crate::support::worker::Function;
use crate::support::{groups, turn, wait};
use rustix::process::Signal;
use std::path::PathBuf;

/// Three nodes, and a worker with sessions.
struct Setup {
    folder: PathBuf,
    settings: Vec<Settings>,
    worker: GatedWorker,
    function: Function,
    sessions: Vec<String>,
    _sidecar: Process,
}

impl Setup {
    /// Also returns the nodes, beginning with the directory's leader.
    fn start() -> (Setup, [Member; 3]) {
        let folder = folder();
        let worker = GatedWorker::start();
        let settings = members(&folder, 3);
        let mut nodes = small_cluster::start(&folder, &settings);
        let function = create_function(&nodes[0], "web", &["--slots", "64"]);
        let mut command = sidecar(&settings, "web", &worker.address, &function);
        let mut setup = Setup {
            _sidecar: attach(&nodes[0], &folder, "web", &mut command),
            sessions: Vec::new(),
            folder,
            settings,
            worker,
            function,
        };
        nodes.iter().for_each(|node| setup.open(node));
        let leader = wait::until(WITHIN, "the directory has a leader", || {
            let leader = &groups::seen(&nodes[0].admin, ADMIN_TOKEN)?[REGION].leader;
            ["n1", "n2", "n3"].iter().position(|name| name == leader)
        });
        nodes.swap(0, leader);
        (setup, nodes.try_into().ok().expect("three nodes"))
    }

    /// Repeats a call while it is unavailable or times out, and returns the id of its session. "Not found" fails the test.
    #[track_caller]
    fn call(&self, node: &Member, id: Option<&str>) -> String {
        let mut headers = vec![("x-nvcf-reconnect-window-secs", "300")];
        headers.extend(id.map(|id| ("nvcf-reqid", id)));
        let response = wait::until(WITHIN, "a call succeeds", || {
            let call = Call::send(&node.client, "/work", &self.function.keys(&headers));
            let (status, response) = call.response();
            assert!([200, 502, 503, 504].contains(&status), "{response}");
            (status == 200).then_some(response)
        });
        let id = response
            .lines()
            .find_map(|line| line.strip_prefix("nvcf-reqid: "));
        id.expect("a session").to_owned()
    }

    #[track_caller]
    fn open(&mut self, node: &Member) {
        self.sessions.push(self.call(node, None));
    }

    #[track_caller]
    fn assert_all_resume(&self, node: &Member) {
        for id in &self.sessions {
            assert_eq!(self.call(node, Some(id)), *id);
        }
    }
}

#[test]
fn k_att_2_c_rsm_1_sessions_survive_sigkill_of_the_leader_and_then_of_all_nodes() {
    let _turn = turn();
    let (mut setup, [leader, second, third]) = Setup::start();

    leader.kill();
    setup.open(&second);
    setup.assert_all_resume(&third);

    third.process().signal(Signal::KILL);
    second.kill();
    third.kill();
    let nodes = [0, 1, 2].map(|index| {
        setup.settings[index].start(&format!("n{}-restarted", index + 1), &setup.folder)
    });
    for node in &nodes {
        await_readiness(node, 200);
        setup.open(node);
        setup.assert_all_resume(node);
    }
}

#[test]
fn s_2_c_rsm_1_leader_is_replaced_during_sigstop_and_catches_up_after_sigcont() {
    let _turn = turn();
    let (mut setup, [leader, second, third]) = Setup::start();

    leader.process().signal(Signal::STOP);
    setup.open(&second);
    setup.assert_all_resume(&third);

    leader.process().signal(Signal::CONT);
    setup.assert_all_resume(&leader);
}

#[test]
fn o_drn_1_sigterm_lets_a_call_finish_and_exits_with_0() {
    let _turn = turn();
    let (setup, [leader, second, _third]) = Setup::start();
    let headers = setup.function.keys(&[("nvcf-reqid", &setup.sessions[0])]);
    let in_flight = Call::send(&leader.client, "/held", &headers);
    setup.worker.await_held("/held");

    leader.process().signal(Signal::TERM);
    await_readiness(&leader, 503);
    setup.worker.release("/held");
    in_flight.returns(200);
    assert_eq!(leader.process().wait(WITHIN).code(), Some(0));
    setup.assert_all_resume(&second);
}
