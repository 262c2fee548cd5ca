//! Tests of a region whose directory (its Raft group) has no quorum: calls in flight continue, sidecars confirm resumes, and
//! new sessions are rejected.

use crate::failures::groups;
use crate::failures::setup::{
    LAST_ATTEMPT, NOT_FOUND, OUTAGE, SIX_NODES, Session, Setup, UNAVAILABLE, assert_at_most,
    assert_between, assert_echoes, unknown_id,
};
use futures::FutureExt as _;
use futures::future::join_all;
use pontoon_sim::{Node, Sim, millis, run, secs};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::Code;

/// Proves C-RSM-8b.
#[test]
fn c_err_11_opens_are_rejected_and_pinned_calls_continue() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [leader, follower, survivor] = setup.leader_first("eu").await;
        let pinned = setup.client.connect(&survivor).await;
        let mut session = Session::new(&pinned.sum(&setup.headers(), 1).await);

        leader.kill();
        follower.kill();
        let open = async || setup.client.sum(&survivor, &setup.function, &[]).await;
        let rejected = open().await;
        rejected.assert_error(Code::Unavailable, UNAVAILABLE);
        assert_between(rejected.elapsed, OUTAGE - secs(1), OUTAGE + LAST_ATTEMPT);
        assert!(session.record(&pinned.sum(&setup.headers(), 1).await));

        leader.start();
        let opens = async || open().await.is_ok().then_some(());
        sim.within(secs(8), "opens succeed again", opens).await;
        setup.assert_resume(&survivor, &mut [session]).await;
    });
}

/// Proves C-RSM-8b.
#[test]
fn c_err_11_c_rsm_4_not_found_is_returned_only_if_it_is_certain() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [leader, follower, survivor] = setup.leader_first("eu").await;
        let ended = setup.open(&survivor).await.id;
        survivor.admin(&["session", "end", &ended]).await;
        let unknown = unknown_id(&ended);
        let foreign = "67e55044-10b1-426f-9247-bb680e5fe0c8";
        let assert_not_found = async |id: &str| {
            let response = setup.call(&survivor, id).await;
            response.assert_error(Code::NotFound, NOT_FOUND);
        };
        assert_not_found(&ended).await;

        leader.kill();
        follower.kill();
        let response = setup.call(&survivor, &unknown).await;
        response.assert_error(Code::Unavailable, UNAVAILABLE);
        // The replica has applied the end of the first, and the second is not an id of Pontoon.
        assert_not_found(&ended).await;
        assert_not_found(foreign).await;

        leader.start();
        setup.cluster.settle().await;
        assert_not_found(&ended).await;
        assert_not_found(&unknown).await;
    });
}

#[test]
fn c_err_11_h_5_streams_continue_and_opens_fail_fast() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [leader, follower, entry] = setup.leader_first("eu").await;
        let connection = setup.client.connect(&entry).await;
        let mut session = Session::new(&connection.sum(&setup.headers(), 1).await);
        let (mut stream, _) = setup.stream(&connection).await;
        let mut assert_served = async || {
            let start = sim.elapsed();
            assert_echoes(&mut stream, "message").await;
            assert!(session.record(&connection.sum(&setup.headers(), 1).await));
            assert!(sim.elapsed() - start <= millis(20));
        };

        leader.process().pause();
        follower.process().pause();
        let open = async || setup.client.sum(&entry, &setup.function, &[]).await;
        let (first, ()) = tokio::join!(open(), async {
            for _ in 0..55 {
                assert_served().await;
                sim.advance(millis(200)).await;
            }
        });
        first.assert_error(Code::Unavailable, UNAVAILABLE);
        assert_between(first.elapsed, OUTAGE - secs(1), OUTAGE + LAST_ATTEMPT);
        for _ in 0..3 {
            let later = open().await;
            later.assert_error(Code::Unavailable, UNAVAILABLE);
            assert_at_most(later.elapsed, LAST_ATTEMPT);
        }
        assert_served().await;

        leader.process().resume();
        follower.process().resume();
        setup.cluster.settle().await;
        setup.open(&entry).await;
        assert_served().await;
        stream.close();
        assert!(stream.finish().await.is_ok());
        setup.assert_resume(&follower, &mut [session]).await;
    });
}

#[test]
fn c_rsm_1_held_session_resumes_while_the_directory_has_no_leader() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [leader, entry, survivor] = setup.leader_first("eu").await;
        setup.sidecar.attached(3).await;
        let mut session = setup.open(&entry).await;
        let id = session.id.clone();
        setup.await_session(&id, "state", json!("held")).await;

        // The slot of a held session can be reassigned, and no quorum can confirm that it was not.
        leader.process().pause();
        entry.process().pause();
        let connection = setup.client.connect(&survivor).await;
        let response = connection.sum(&setup.headers_for(&id), 1).await;
        assert!(session.record(&response), "{response:?}");
        assert_at_most(response.elapsed, millis(500));

        leader.process().resume();
        entry.process().resume();
        let shown = setup.await_session(&id, "state", json!("bound")).await;
        assert_eq!(shown["entered_at"], json!([survivor.name]));
        assert!(session.record(&connection.sum(&setup.headers_for(&id), 1).await));
    });
}

#[test]
fn c_rsm_4_h_20_session_of_a_dead_worker_is_unavailable_until_a_quorum_ends_it() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [leader, follower, entry] = setup.leader_first("eu").await;
        let connection = setup.client.connect(&entry).await;
        let id = connection.sum(&setup.headers(), 1).await.session();

        leader.process().pause();
        follower.process().pause();
        setup.sidecar.process.kill();
        setup.sidecar.worker.process().kill();
        for _ in 0..4 {
            let response = setup.call(&entry, &id).await;
            assert_eq!(response.code, Code::Unavailable, "{response:?}");
        }

        leader.process().resume();
        follower.process().resume();
        let has_ended = async || {
            let response = setup.call(&entry, &id).await;
            (response.code != Code::Unavailable).then_some(response)
        };
        let first = sim.within(secs(20), "the session ends", has_ended).await;
        for response in [first, setup.call(&entry, &id).await] {
            response.assert_error(Code::NotFound, NOT_FOUND);
        }
    });
}

#[test]
fn s_1_c_rsm_1_resumes_wait_through_5_s_without_a_leader() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [leader, follower, entry] = setup.leader_first("eu").await;
        let mut session = setup.open(&follower).await;
        let connection = setup.client.connect(&entry).await;

        leader.process().pause();
        follower.process().pause();
        let known = connection.sum(&setup.headers_for(&session.id), 1);
        let mut unknown = connection.sum(&setup.headers_for(&unknown_id(&session.id)), 1);
        sim.advance(millis(4_800)).await;
        assert!((&mut unknown).now_or_never().is_none(), "it needs a quorum");

        leader.process().resume();
        follower.process().resume();
        assert!(session.record(&known.await));
        unknown.await.assert_error(Code::NotFound, NOT_FOUND);
    });
}

/// Starts six nodes. Returns one voter of the worker's group in each region, which are a majority, and the other three nodes.
async fn start_and_choose_majority(sim: &Sim) -> (Setup, Vec<Node>, Vec<Node>) {
    let setup = Setup::start(sim, &SIX_NODES, &["--slots", "8"]).await;
    let voters = &groups::await_voters(&setup.cluster, 5).await["us-east"].voters;
    let mut regions = BTreeSet::new();
    let (majority, others): (Vec<_>, Vec<_>) = (setup.cluster.nodes().into_iter())
        .partition(|node| voters.contains(&node.name) && regions.insert(node.region.clone()));
    assert_eq!(majority.len(), 3);
    (setup, majority, others)
}

async fn await_quorum_loss(setup: &Setup, node: &Node) {
    let is_lost = |all: &groups::Groups| !all[&setup.sidecar.worker.region].connected;
    groups::until(&setup.cluster, node, "the quorum is lost", is_lost).await;
}

#[test]
fn c_rsm_8_sessions_resume_without_a_quorum_except_at_a_restarted_node() {
    run(async |sim| {
        let (setup, majority, survivors) = start_and_choose_majority(&sim).await;
        let mut sessions = Vec::new();
        for _ in 0..4 {
            sessions.push(setup.open(&survivors[0]).await);
        }
        for node in &survivors {
            node.admin(&["session", "show", &sessions[3].id]).await;
        }

        majority.iter().for_each(Node::kill);
        for node in &survivors {
            await_quorum_loss(&setup, node).await;
        }
        // Nodes notify their sidecars of the loss every 2 s.
        sim.advance(secs(2)).await;
        for node in &survivors {
            for session in &mut sessions {
                let response = setup.call(node, &session.id).await;
                assert!(session.record(&response), "{response:?}");
                assert_at_most(response.elapsed, millis(50));
            }
        }

        // A restarted node doesn't know how stale its replicas are, and may have missed a revocation.
        let restarted = &survivors[2];
        restarted.kill();
        restarted.start();
        let is_rejected = async || {
            let response = setup.call(restarted, &sessions[0].id).await;
            assert_eq!(response.code, Code::Unavailable, "{response:?}");
            (response.details == UNAVAILABLE).then_some(())
        };
        sim.until("the restarted node responds", is_rejected).await;

        setup.cluster.start_all().await;
        for node in setup.cluster.nodes() {
            setup.assert_resume(&node, &mut sessions).await;
        }
    });
}

#[test]
fn c_rsm_8_session_resumed_without_a_quorum_keeps_its_slot_after_its_old_window() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "1").await;
        let [leader, follower, survivor] = setup.leader_first("eu").await;
        setup.sidecar.attached(3).await;
        let client = &setup.client;
        let function = &setup.function;
        let window = [("x-nvcf-reconnect-window-secs", "8")];
        let mut session = Session::new(&client.sum(&leader, function, &window).await);
        let id = session.id.clone();
        setup.await_session(&id, "state", json!("held")).await;

        leader.kill();
        follower.kill();
        await_quorum_loss(&setup, &survivor).await;
        let connection = client.connect(&survivor).await;
        assert!(session.record(&connection.sum(&setup.headers_for(&id), 1).await));

        setup.cluster.start_all().await;
        // Another client waits for the only slot for longer than the old window and its margin of 5 s.
        let timeout = [("grpc-timeout", "15S")];
        let waiting = client.sum(&follower, function, &timeout).await;
        assert_eq!(waiting.code, Code::DeadlineExceeded, "{waiting:?}");
        assert_between(waiting.elapsed, secs(15), millis(15_100));
        assert!(session.record(&connection.sum(&setup.headers_for(&id), 1).await));
        let shown = setup.session(&id).await;
        assert_eq!(shown["entered_at"], json!([survivor.name]));
    });
}

/// How long a sidecar may act on a node's last heartbeat: that counts for 3 s, the node notifies it once a second, and a
/// resume asks it four times a second.
const QUORUM_REPORTED: Duration = millis(4_250);

fn heartbeat_age(node: &Node) -> Duration {
    let (_, group) = &node.groups().expect("a running node").regions()[0];
    group.heartbeat_age().expect("a heartbeat")
}

/// The quorum comes and goes, and each node notices that at a different time. Clients pause for longer than their slots are
/// protected, so some protections end just as the quorum is lost.
#[test]
#[ignore = "slow"]
fn c_rsm_8_sessions_resume_while_disks_stall_at_random() {
    check_resumes_while_disks_stall(secs(120));
}

#[test]
fn c_rsm_8_sessions_resume_while_disks_stall_for_half_a_minute() {
    check_resumes_while_disks_stall(secs(30));
}

fn check_resumes_while_disks_stall(duration: Duration) {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "48").await;
        let nodes = setup.cluster.nodes();
        let open = async |_| Session::new(&setup.client.sum(&nodes[0], &setup.function, &[]).await);
        let sessions = join_all((0..48).map(open)).await;

        let end = sim.elapsed() + duration;
        let pause = || sim.advance(millis(sim.below(12_000) as u64));
        let stall = async {
            while sim.elapsed() < end {
                let sync = secs([0, 1, 2, 3, 10][sim.below(5)]);
                sim.note(format_args!("syncs take {sync:?}"));
                nodes.iter().for_each(|node| node.disk().slow(sync));
                pause().await;
            }
        };
        let resume = async |mut session: Session| {
            while sim.elapsed() < end {
                pause().await;
                let node = &nodes[sim.below(3)];
                let id = [("nvcf-reqid", &*session.id)];
                let response = setup.client.sum(node, &setup.function, &id).await;
                if !session.record(&response) {
                    // The only exception: the quorum has returned at another node first.
                    response.assert_error(Code::Unavailable, UNAVAILABLE);
                    assert!(heartbeat_age(node) >= OUTAGE, "{response:?}");
                    let mut ages = nodes.iter().map(heartbeat_age);
                    assert!(ages.any(|age| age < QUORUM_REPORTED), "{response:?}");
                }
            }
            session
        };
        let ((), mut sessions) = tokio::join!(stall, join_all(sessions.into_iter().map(resume)));

        nodes.iter().for_each(|node| node.disk().slow(secs(0)));
        let is_recent = |node| heartbeat_age(node) < secs(2);
        let has_recovered = async || nodes.iter().all(is_recent).then_some(());
        sim.within(secs(30), "the quorum returns", has_recovered)
            .await;
        for node in &nodes {
            setup.assert_resume(node, &mut sessions).await;
        }
    });
}

#[test]
fn c_rsm_8_session_of_a_distant_worker_resumes_late_in_an_outage() {
    run(async |sim| {
        let (setup, majority, survivors) = start_and_choose_majority(&sim).await;
        let attached = setup.sidecar.attached(2).await;
        let is_attached = |node: &Node| attached.contains(&node.name);
        assert!(!survivors.iter().all(is_attached), "one must ask a peer");
        let mut sessions = [setup.open(&survivors[0]).await];
        let machine = setup.sidecar.worker.machine().ip();
        sim.network().set_delay(machine, millis(300));
        for node in &survivors {
            node.admin(&["session", "show", &sessions[0].id]).await;
        }

        majority.iter().for_each(Node::kill);
        sim.advance(2 * OUTAGE).await;
        for node in &survivors {
            setup.assert_resume(node, &mut sessions).await;
        }
    });
}

#[test]
fn c_err_11_resume_fails_fast_at_a_node_that_reaches_neither_quorum_nor_sidecar() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "1").await;
        let [leader, follower, entry] = setup.leader_first("eu").await;
        let session = setup.open(&entry).await;
        let machine = setup.sidecar.worker.machine().ip();
        let others = [leader.ip(), follower.ip(), machine];
        sim.network().partition(&[entry.ip()], &others);
        sim.advance(2 * OUTAGE).await;

        let response = setup.call(&entry, &session.id).await;
        response.assert_error(Code::Unavailable, UNAVAILABLE);
        assert_at_most(response.elapsed, LAST_ATTEMPT + millis(10));
    });
}

/// Proves C-RSM-8c.
#[test]
fn c_rsm_8_sidecar_attaches_again_without_a_quorum_and_confirms_only_unnamed_sessions() {
    run(async |sim| {
        let setup = Setup::start(
            &sim,
            &pontoon_sim::Cluster::ONE_REGION,
            &["--slots", "8", "--grace", "10m"],
        )
        .await;
        let [leader, follower, survivor] = setup.leader_first("eu").await;
        let mut sessions = [setup.open(&survivor).await];
        let call_by_name = async || {
            setup
                .client
                .sum(
                    &survivor,
                    &setup.function,
                    &[("x-pontoon-session", "notebook")],
                )
                .await
        };
        let mut named = Session::new(&call_by_name().await);
        leader.kill();
        follower.kill();
        sim.advance(secs(20)).await;
        assert!(named.record(&call_by_name().await));

        let machine = setup.sidecar.worker.machine().ip();
        sim.network().set_isolated(machine, true);
        sim.advance(secs(8)).await;
        sim.network().set_isolated(machine, false);
        sim.advance(secs(6)).await;
        setup.assert_resume(&survivor, &mut sessions).await;
        call_by_name()
            .await
            .assert_error(Code::Unavailable, UNAVAILABLE);

        leader.start();
        setup.cluster.settle().await;
        assert!(named.record(&call_by_name().await));
        setup.assert_resume(&leader, &mut sessions).await;
        setup.open(&survivor).await;
    });
}

#[test]
fn c_rsm_11_session_is_not_preempted_while_a_node_without_peers_carries_its_call() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "1").await;
        let [leader, follower, isolated] = setup.leader_first("eu").await;
        let connection = setup.client.connect(&isolated).await;
        let (mut stream, id) = setup.stream(&connection).await;
        sim.network()
            .partition(&[leader.ip(), follower.ip()], &[isolated.ip()]);
        for _ in 0..8 {
            sim.advance(secs(10)).await;
            let rival = setup
                .client
                .sum(&leader, &setup.function, &[("grpc-timeout", "3S")])
                .await;
            assert!(!rival.is_ok(), "{rival:?}");
            assert_echoes(&mut stream, "still here").await;
        }

        drop((stream, connection));
        let opens = async || {
            Some(setup.client.sum(&leader, &setup.function, &[]).await)
                .filter(|response| response.is_ok())
        };
        assert_ne!(
            sim.within(secs(60), "the slot is free", opens)
                .await
                .session(),
            id
        );
    });
}

/// Proves O-STA-1d.
#[test]
fn status_of_an_isolated_node_speaks_for_itself_and_omits_slots_that_it_cannot_reach() {
    run(async |sim| {
        let setup = Setup::start(
            &sim,
            &pontoon_sim::Cluster::THREE_REGIONS,
            &["--slots", "3"],
        )
        .await;
        let nodes = setup.cluster.nodes();
        let worker = setup.sidecar.worker.machine().ip();
        let isolated = &nodes[2];
        sim.network()
            .partition(&[isolated.ip()], &[nodes[0].ip(), nodes[1].ip(), worker]);
        sim.advance(secs(30)).await;
        let status = isolated.admin(&["status"]).await;
        let headline = status["verdict"]["text"].as_str().expect("a text");
        assert!(
            headline.ends_with("new sessions fail at this node"),
            "{status}"
        );
        assert_eq!(status["services"][0]["slots"], 0, "{status}");
        assert_eq!(nodes[0].admin(&["status"]).await["services"][0]["slots"], 3);
    });
}
