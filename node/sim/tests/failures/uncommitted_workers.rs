//! Tests of stateless workers that attach while nothing can be committed. `pontoon-chaos sim --outages` checks random sequences.

use crate::calls::support::{Fixture, Llm, ONE_NODE, bearer_only};
use crate::failures::setup::Setup;
use pontoon_sim::{Cluster, Function, Node, Sidecar, Sim, Worker, run, secs};
use tonic::Code;

const STATELESS: [&str; 5] = ["--stateless", "--slots", "2", "--wait", "3s"];

async fn start(sim: &Sim) -> (Setup, [Node; 3]) {
    let setup = Setup::start(sim, &Cluster::ONE_REGION, &STATELESS).await;
    setup.sidecar.attached(3).await;
    let nodes = setup.leader_first("eu").await;
    (setup, nodes)
}

async fn await_call(setup: &Setup, node: &Node, worker: &str) {
    let call = async || match setup.client.sum(node, &setup.function, &[]).await {
        response if response.is_ok() && response.worker() == worker => Ok(()),
        response => Err(response),
    };
    setup.sim.retry(secs(15), "a call succeeds", call).await;
}

/// Proves C-ANY-13b.
#[test]
fn c_any_13_restarted_sidecar_serves_without_a_quorum_and_is_recorded_later() {
    run(async |sim| {
        let (setup, [leader, follower, survivor]) = start(&sim).await;
        leader.kill();
        follower.kill();
        setup.sidecar.process.kill();
        let worker = &setup.sidecar.worker;
        let sidecar = Sidecar::start(&setup.cluster, &setup.function, worker, &[]);
        await_call(&setup, &survivor, "worker").await;

        let connection = setup.client.connect(&survivor).await;
        let held = setup.function.headers(&[("x-hold", "1")]);
        let calls = [(); 2].map(|()| connection.sum(&held, 1));
        let beyond_the_slots = connection.sum(&held, 1).await;
        assert_eq!((beyond_the_slots.is_ok(), worker.peak()), (false, 2));

        setup.cluster.start_all().await;
        worker.release();
        for call in calls {
            assert!(call.await.is_ok());
        }
        let is_listed_once = async || {
            let workers = leader.admin(&["worker", "list"]).await;
            (workers.as_array()?.len() == 1).then_some(())
        };
        sim.until("the predecessor is gone", is_listed_once).await;
        sidecar.attached(3).await;
        await_call(&setup, &leader, "worker").await;
    });
}

/// Proves C-ANY-13b.
#[test]
fn c_any_13_known_drain_and_revocation_apply_without_a_quorum() {
    run(async |sim| {
        let (setup, [leader, follower, survivor]) = start(&sim).await;
        let other = setup.function.add_version(&setup.cluster, &STATELESS).await;
        survivor.admin(&["worker", "drain", "worker"]).await;
        survivor
            .admin(&["key", "revoke", &other.worker_key_id])
            .await;
        sim.advance(secs(1)).await;
        leader.kill();
        follower.kill();

        setup.sidecar.process.kill();
        Sidecar::start(&setup.cluster, &setup.function, &setup.sidecar.worker, &[]);
        let revoked = Worker::start(&sim, "revoked", "eu");
        Sidecar::start(&setup.cluster, &other, &revoked, &[]);
        sim.advance(secs(20)).await;
        for function in [&setup.function, &other] {
            assert!(!setup.client.sum(&survivor, function, &[]).await.is_ok());
        }
        assert!(setup.sidecar.worker.received().is_empty() && revoked.received().is_empty());
    });
}

#[test]
fn c_any_13_worker_with_sessions_still_needs_a_quorum() {
    run(async |sim| {
        let (setup, [leader, follower, survivor]) = start(&sim).await;
        let kept = Function::create(&setup.cluster, "kept", &[]).await;
        sim.advance(secs(1)).await;
        leader.kill();
        follower.kill();
        let sidecar = Sidecar::start(
            &setup.cluster,
            &kept,
            &Worker::start(&sim, "kept", "eu"),
            &[],
        );
        sim.advance(secs(20)).await;
        assert_eq!(sidecar.page("/readyz").await.expect("a response").0, 503);
        assert_eq!(
            setup.client.sum(&survivor, &kept, &[]).await.code,
            Code::Unavailable
        );
    });
}

#[test]
fn c_any_13_models_of_a_new_worker_are_routed_on_a_full_disk() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture
            .create("llm", &["--api", "openai", "--models", "auto"])
            .await;
        Llm::attach(&fixture, &llm, "old", &["small"]).await;
        sim.advance(secs(5)).await;
        fixture.nodes[0].disk().limit(Some(0));
        let new = Llm::with_flags(&fixture, &llm, "new", &[]);
        let key = bearer_only(&llm);
        for model in ["large", "pulled"] {
            new.set_models(&[model]);
            sim.advance(secs(20)).await;
            for (model, worker) in [(model, "new"), ("small", "old")] {
                let body = format!(r#"{{"model":"{model}"}}"#);
                let reply = fixture
                    .http(0)
                    .await
                    .post("/v1/chat/completions", &key, body)
                    .await;
                assert_eq!(reply.json()["worker"], worker);
                assert!(
                    fixture
                        .get(0, "/v1/models", &key)
                        .await
                        .body
                        .contains(model)
                );
            }
        }
    });
}

#[test]
fn c_key_9_node_that_restarts_without_a_quorum_serves_and_keeps_a_revocation() {
    run(async |sim| {
        let (setup, nodes) = start(&sim).await;
        let node = &nodes[2];
        let revoked = Function::create(&setup.cluster, "other", &STATELESS).await;
        node.admin(&["key", "revoke", &revoked.key_id]).await;
        let is_rejected =
            async || setup.client.sum(node, &revoked, &[]).await.code == Code::Unauthenticated;
        sim.until("the key is rejected", async || {
            is_rejected().await.then_some(())
        })
        .await;
        for node in &nodes {
            node.power_off();
        }
        node.start();
        await_call(&setup, node, "worker").await;
        assert!(is_rejected().await);
    });
}
