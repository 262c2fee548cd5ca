//! Tests that a node that was paused, and whose replicas lag, gives no stale responses: it serves no deleted session, and
//! rejects no live session or new key.

use crate::failures::setup::{
    NODE_LOST_AFTER, NOT_FOUND, Session, Setup, assert_between, assert_echoes, is_retryable,
    session_states, text,
};
use futures::FutureExt as _;
use futures::future::join_all;
use pontoon_sim::{Cluster, Function, Node, SUM, millis, run, secs};
use serde_json::json;
use tonic::Code;

#[test]
fn h_19_c_abs_2_lagging_node_serves_no_resume_after_an_acknowledged_delete() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [leader, entry, lagging] = setup.leader_first("eu").await;
        let late = setup.client.connect(&lagging).await;
        late.sum(&setup.headers(), 1).await.sum();
        for _ in 0..5 {
            let owner = setup.client.connect(&entry).await;
            let id = owner.sum(&setup.headers(), 1).await.session();
            setup.call(&lagging, &id).await.sum();
            let has_idle_tunnel = async || {
                let shown = leader.admin(&["session", "show", &id]).await;
                let tunnels = "nvcf_grpc_proxy_service_worker_connections_active";
                let has_left = shown["entered_at"] == json!([entry.name]);
                (has_left && lagging.metric(tunnels).await == 2.0).then_some(())
            };
            sim.until("an idle tunnel remains", has_idle_tunnel).await;
            let received = setup.sidecar.worker.received().len();

            lagging.process().pause();
            let absorb = [("nvcf-reqid", id.as_str()), ("x-nvcf-absorb", "true")];
            let address = entry.address("client");
            let absorb = setup.function.headers(&absorb);
            let deleted = setup
                .client
                .http1(address, "DELETE", "/", &absorb, "")
                .await;
            assert_eq!(deleted.unwrap().status(), 200);
            // The call waits in the node's socket, beside the log entries that it has missed.
            let mut resume = late.sum(&setup.headers_for(&id), 1);
            sim.advance(millis(100)).await;
            assert!((&mut resume).now_or_never().is_none());
            lagging.process().resume();

            let resume = resume.await;
            let is_rejected = [Code::NotFound, Code::Unavailable].contains(&resume.code);
            assert!(is_rejected, "{resume:?}");
            let again = late.sum(&setup.headers_for(&id), 1).await;
            again.assert_error(Code::NotFound, NOT_FOUND);
            assert_eq!(setup.sidecar.worker.received().len(), received);
        }
    });
}

#[test]
fn s_2_c_rsm_4_lagging_node_resumes_a_session_that_it_last_saw_queued() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "1").await;
        let [leader, _, lagging] = setup.leader_first("eu").await;
        let first = setup.client.connect(&leader).await;
        let first_id = first.sum(&setup.headers(), 1).await.session();
        let second = setup.client.connect(&leader).await;
        let queued = second.sum(&setup.headers(), 1);
        let is_queued =
            async || (session_states(&lagging).await == ["bound", "queued"]).then_some(());
        sim.until("the second open is queued", is_queued).await;
        let connection = setup.client.connect(&lagging).await;

        lagging.process().pause();
        leader.admin(&["session", "end", &first_id]).await;
        let response = queued.await;
        let mut session = Session::new(&response);
        let id = response.session();
        let resume = connection.sum(&setup.headers_for(&id), 1);
        // Long enough for its peers to close their connections, so that no entries wait in its sockets.
        sim.advance(secs(8)).await;
        lagging.process().resume();

        // "Unavailable" is allowed until it has caught up. `record` rejects "not found".
        if !session.record(&resume.await) {
            setup.cluster.settle().await;
        }
        setup.assert_resume(&lagging, &mut [session]).await;
    });
}

#[test]
fn s_2_h_10_entry_node_paused_for_12_s_reenters_its_sessions() {
    run(async |sim| {
        // The hold begins when the node is declared lost, and lasts 10 s plus a margin of 5 s.
        let policy = ["--slots", "4", "--window", "1s"];
        let setup = Setup::start(&sim, &Cluster::ONE_REGION, &policy).await;
        let [leader, _, entry] = setup.leader_first("eu").await;
        let (mut stream, id) = setup.stream(&setup.client.connect(&entry).await).await;
        let entered = json!([entry.name]);
        assert_eq!(setup.session(&id).await["entered_at"], entered);

        entry.process().pause();
        let paused = sim.elapsed();
        let shown = setup.await_session(&id, "entered_at", json!([])).await;
        assert_eq!(shown["state"], "held");
        let lost_after = sim.elapsed() - paused;
        assert_between(
            lost_after,
            NODE_LOST_AFTER - secs(1),
            NODE_LOST_AFTER + secs(1),
        );
        stream.send("delayed");
        sim.advance(secs(12) - lost_after).await;
        assert_eq!(stream.receive().now_or_never(), None);

        entry.process().resume();
        assert_eq!(stream.receive().await.as_deref(), Some("delayed"));
        let shown = setup
            .await_session(&id, "entered_at", entered.clone())
            .await;
        assert_eq!(shown["state"], "bound");
        while sim.elapsed() - paused < secs(25) {
            assert_echoes(&mut stream, "later").await;
            sim.advance(secs(1)).await;
        }
        assert_eq!(setup.session(&id).await["entered_at"], entered);
        let elsewhere = setup.call(&leader, &id).await;
        assert_eq!((elsewhere.session(), elsewhere.sum()), (id, 1));
    });
}

/// The function with a client key that is created at this node.
async fn with_new_key(function: &Function, node: &Node) -> Function {
    let create = [
        "key",
        "create",
        "--kind",
        "client",
        "--tenant",
        &function.tenant,
    ];
    Function {
        bearer: format!("Bearer {}", text(&node.admin(&create).await["secret"])),
        ..function.clone()
    }
}

#[test]
fn h_7_new_key_works_immediately_at_every_node() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "64").await;
        let nodes = setup.cluster.nodes();
        for creator in &nodes {
            let function = with_new_key(&setup.function, creator).await;
            let calls = nodes
                .iter()
                .map(|node| setup.client.sum(node, &function, &[]));
            for response in join_all(calls).await {
                assert!(response.is_ok(), "{response:?}");
            }
        }
    });
}

#[test]
fn h_7_lagging_node_does_not_reject_a_new_key_or_function() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "64").await;
        let [leader, _, lagging] = setup.leader_first("catalog").await;
        let connection = setup.client.connect(&lagging).await;

        lagging.process().pause();
        let new_key = with_new_key(&setup.function, &leader).await;
        let create = ["function", "create", "new", "--tenant", &new_key.tenant];
        let function = text(&leader.admin(&create).await["id"]);
        let create = ["version", "create", "--function", &function];
        let new_function = Function {
            version: text(&leader.admin(&create).await["id"]),
            function,
            ..new_key.clone()
        };
        let calls = [&new_key, &new_function].map(|function| {
            connection.unary(SUM, &function.headers(&[("grpc-timeout", "3S")]), "1")
        });
        sim.advance(millis(10)).await;
        lagging.process().resume();

        // The new function has no worker, so its call can only time out.
        for response in join_all(calls).await {
            assert!(response.is_ok() || is_retryable(&response), "{response:?}");
            assert!(!response.details.contains("not found"), "{response:?}");
        }
        setup.cluster.settle().await;
        assert!(connection.sum(&new_key.headers(&[]), 1).await.is_ok());
    });
}
