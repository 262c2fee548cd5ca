//! Tests that acknowledged sessions survive, and stale state is cleared, when nodes are killed: a directory's leader, an entry
//! node, or all of them.

use crate::failures::groups;
use crate::failures::setup::{
    LONG_WINDOW, NODE_LOST_AFTER, Session, Setup, assert_at_most, assert_between, is_retryable,
    session_states,
};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use pontoon_sim::{Cluster, Node, Sim, millis, run, secs};
use serde_json::json;
use std::cell::Cell;
use tonic::Code;

/// The number of concurrent opens while a leader is killed.
const BURST: u64 = 64;

#[test]
fn k_att_2_c_rsm_1_opens_continue_and_sessions_survive_a_leader_kill() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "64").await;
        let [leader, entry, other] = setup.leader_first("eu").await;
        let mut sessions = Vec::new();
        for _ in 0..10 {
            sessions.push(setup.open(&entry).await);
        }

        leader.kill();
        let killed = sim.elapsed();
        sessions.push(setup.open(&entry).await);
        // The followers see its connections close, and don't wait for an election timeout.
        assert_at_most(sim.elapsed() - killed, millis(500));
        for _ in 0..5 {
            sessions.push(setup.open(&entry).await);
        }
        setup.assert_resume(&other, &mut sessions).await;
    });
}

/// Sends [`BURST`] opens, and kills the leader after `responses` responses. Returns the acknowledged sessions.
async fn kill_during_opens(
    setup: &Setup,
    leader: &Node,
    follower: &Node,
    responses: usize,
) -> Vec<Session> {
    // Most opens enter at the follower, so that their responses can arrive after the kill.
    let entries = (0..BURST).map(|index| if index % 4 == 0 { leader } else { follower });
    let connections = join_all(entries.map(|node| setup.client.connect(node))).await;
    let headers = &setup.function.headers(&[LONG_WINDOW]);
    let sent = &Cell::new(0);
    let opens = connections
        .iter()
        .zip(0..)
        .map(|(connection, index)| async move {
            // Staggered, so that the kill finds opens in every stage.
            setup.sim.advance(millis(index / 4)).await;
            sent.set(sent.get() + 1);
            connection.sum(headers, 1).await
        });
    let mut opens: FuturesUnordered<_> = opens.collect();
    let mut finished: Vec<_> = opens.by_ref().take(responses).collect().await;

    leader.kill();
    let in_flight = sent.get() - responses;
    assert!(in_flight >= 16, "only {in_flight} opens were in flight");
    finished.extend(opens.collect::<Vec<_>>().await);
    finished.retain(|response| !is_retryable(response));
    finished.iter().map(Session::new).collect()
}

#[test]
fn s_1_leader_kill_during_64_opens_loses_no_acknowledged_session() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "256").await;
        let [leader, follower, _] = setup.leader_first("eu").await;
        let mut sessions = kill_during_opens(&setup, &leader, &follower, 1 + sim.below(24)).await;
        setup.assert_resume(&follower, &mut sessions).await;
        setup.cluster.start_all().await;
        setup.assert_resume(&leader, &mut sessions).await;
        setup.assert_distinct_slots(&sessions).await;
        groups::await_agreement(&setup.cluster).await;
    });
}

#[test]
fn h_15_unacknowledged_session_of_a_lost_node_frees_its_slot_before_its_window_ends() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "2").await;
        let [leader, other, entry] = setup.leader_first("eu").await;
        let first = setup.client.connect(&entry).await;
        let acknowledged = Session::new(&first.sum(&setup.headers(), 1).await);

        // The second session is bound, but its tunnel can't open.
        setup.sidecar.process.pause();
        let second = setup.client.connect(&entry).await;
        let unacknowledged = second.sum(&setup.headers(), 1);
        let both_bound = async || (session_states(&leader).await == ["bound"; 2]).then_some(());
        sim.within(secs(1), "both slots are used", both_bound).await;
        entry.kill();
        let killed = sim.elapsed();
        assert_eq!(unacknowledged.await.code, Code::Unavailable);
        // The sidecar must find the tunnel closed. Otherwise a client might have received the id.
        sim.advance(millis(10)).await;
        setup.sidecar.process.resume();

        // The window is 30 s.
        setup.open(&other).await;
        assert_between(
            sim.elapsed() - killed,
            NODE_LOST_AFTER - secs(1),
            NODE_LOST_AFTER + secs(1),
        );
        setup.assert_resume(&leader, &mut [acknowledged]).await;
    });
}

/// Stops all nodes with `stop`, starts them again, and resumes every session at each of them.
async fn restart_all_nodes(sim: &Sim, members: &[(&str, &str)], stop: fn(&Node)) {
    let setup = Setup::start(sim, members, &["--slots", "64"]).await;
    let nodes = setup.cluster.nodes();
    let mut sessions = Vec::new();
    for node in nodes.iter().cycle().take(9) {
        sessions.push(setup.open(node).await);
    }

    nodes.iter().for_each(stop);
    for node in &nodes {
        node.start();
    }
    // Calls begin before the nodes are ready. `record` rejects "not found".
    for node in &nodes {
        let session = &mut sessions[0];
        let resumes = async || {
            let response = setup.call(node, &session.id).await;
            session.record(&response).then_some(())
        };
        sim.within(secs(15), "a session resumes", resumes).await;
    }
    for node in &nodes {
        setup.assert_resume(node, &mut sessions).await;
    }
    setup.open(&nodes[2]).await;
    assert_eq!(setup.sidecar.process.exit(), None);
}

#[test]
fn c_rsm_1_sessions_survive_a_kill_of_all_nodes() {
    run(async |sim| restart_all_nodes(&sim, &Cluster::THREE_REGIONS, Node::kill).await);
}

#[test]
fn c_rsm_1_sessions_survive_a_power_loss_of_all_nodes() {
    run(async |sim| {
        restart_all_nodes(&sim, &Cluster::ONE_REGION, |node| _ = node.power_off()).await
    });
}

#[test]
fn h_8_c_rsm_1_restart_clears_the_entries_attachments_and_queued_opens_of_a_node() {
    run(async |sim| {
        // The node is never declared lost, so only its restart can clear its state.
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        cluster.set("cluster.node_lost_after_ms", 300_000);
        cluster.start_all().await;
        groups::await_voters(&cluster, 3).await;
        let setup = Setup::attach(&cluster, "eu", &["--slots", "1"]).await;
        setup.sidecar.attached(3).await;
        let [leader, _, entry] = setup.leader_first("eu").await;
        let first = setup.client.connect(&entry).await;
        let mut sessions = [Session::new(&first.sum(&setup.headers(), 1).await)];
        let id = sessions[0].id.clone();
        let queued = setup.client.connect(&entry).await.sum(&setup.headers(), 1);
        let is_queued =
            async || (session_states(&leader).await == ["bound", "queued"]).then_some(());
        sim.until("the second open is queued", is_queued).await;
        assert_eq!(setup.session(&id).await["entered_at"], json!([entry.name]));

        // A running sidecar would attach again before the removal is visible.
        setup.sidecar.process.pause();
        entry.kill();
        entry.start();
        let is_cleared = async || {
            let workers = leader.admin(&["worker", "list"]).await;
            let is_attached = workers[0]["attached_at"]
                .as_array()?
                .contains(&json!(entry.name));
            (!is_attached && session_states(&leader).await == ["held"]).then_some(())
        };
        sim.within(secs(2), "its state is cleared", is_cleared)
            .await;
        setup.sidecar.process.resume();
        assert_eq!(queued.await.code, Code::Unavailable);
        cluster.settle().await;
        assert_eq!(setup.session(&id).await["entered_at"], json!([]));
        for node in [&leader, &entry] {
            setup.assert_resume(node, &mut sessions).await;
        }

        // The queued open of the killed process does not take the only slot.
        leader.admin(&["session", "end", &id]).await;
        let next = setup.client.connect(&entry).await;
        let response = next.sum(&setup.headers(), 1).await;
        assert_eq!(response.sum(), 1);
        assert_at_most(response.elapsed, millis(100));
        assert_eq!(session_states(&leader).await, ["bound"]);
    });
}

#[test]
fn unreachable_node_causes_few_log_lines() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        groups::await_voters(&cluster, 3).await;
        let nodes = cluster.nodes();
        let lines = || nodes[0].log().lines().count() + nodes[2].log().lines().count();
        let before = lines();
        nodes[1].kill();
        sim.advance(secs(10)).await;
        // 4 groups * 2 nodes * 10 s * 2 attempts per second * 3 lines per attempt.
        let added = lines() - before;
        assert!((1..=480).contains(&added), "{added} lines");
    });
}
