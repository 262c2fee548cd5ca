//! Tests of sessions whose worker was unreachable for longer than its grace period: they end only if a call needs them (K-ATT-9).

use crate::failures::setup::{
    NOT_FOUND, Session, Setup, assert_at_most, assert_echoes, session_states,
};
use pontoon_sim::{Sim, millis, run, secs};
use serde_json::json;
use tonic::Code;

const ONE_NODE: [(&str, &str); 1] = [("eu-1", "eu")];
const CONTINENTS: [(&str, &str); 3] = [("eu-1", "eu"), ("us-1", "us"), ("ap-1", "ap")];

impl Setup {
    fn set_uplink(&self, is_up: bool) {
        self.sim
            .network()
            .set_isolated(self.sidecar.worker.machine().ip(), !is_up);
    }

    /// Cuts the worker's uplink, and waits for the end of its grace period.
    async fn outlast_grace(&self) {
        self.set_uplink(false);
        self.sim.advance(secs(15)).await;
        assert_eq!(self.sidecar.listed().await, None);
    }

    async fn restore_uplink(&self) {
        self.set_uplink(true);
        self.sidecar.attached(1).await;
    }

    /// Separates the first node and the worker from the other nodes. Clients reach all.
    fn partition_home(&self) {
        let nodes = self.cluster.nodes();
        let ips = Vec::from_iter(nodes.iter().map(|node| node.ip()));
        let home = [ips[0], self.sidecar.worker.machine().ip()];
        self.sim.network().partition(&home, &ips[1..]);
    }

    fn released(&self) -> Vec<String> {
        self.sidecar
            .worker
            .ended()
            .into_iter()
            .map(|(id, _)| id)
            .collect()
    }
}

async fn one_node(sim: &Sim, policy: &[&str]) -> Setup {
    Setup::start(sim, &ONE_NODE, &[&["--slots", "4"], policy].concat()).await
}

/// Proves K-ATT-9b and K-ATT-9c.
#[test]
fn k_att_9_worker_returns_after_lunch_with_the_sessions_that_no_call_needed() {
    run(async |sim| {
        let setup = one_node(&sim, &["--protect", "8h"]).await;
        let node = &setup.cluster.node("eu-1");
        let worker = setup.sidecar.listed().await.expect("a worker")["id"].clone();
        let kept = setup.open(node).await;
        let needed = setup.open(node).await;
        let ended = setup.open(node).await;
        setup.outlast_grace().await;
        assert_eq!(session_states(node).await, [""; 0]);
        assert_eq!(setup.session(&kept.id).await["state"], "dormant");

        let keepalive = [
            ("nvcf-reqid", &*kept.id),
            ("x-pontoon-keepalive", "true"),
            ("x-nvcf-absorb", "true"),
            ("grpc-timeout", "3S"),
        ];
        let response = setup.client.sum(node, &setup.function, &keepalive).await;
        response.assert_error(Code::DeadlineExceeded, "failed to establish link to worker");
        let response = setup.call(node, &needed.id).await;
        response.assert_error(Code::NotFound, NOT_FOUND);
        assert_at_most(response.elapsed, millis(100));
        node.admin(&["session", "end", &ended.id]).await;

        sim.advance(secs(900)).await;
        setup.restore_uplink().await;
        assert_eq!(
            setup.sidecar.listed().await.expect("a worker")["id"],
            worker
        );
        let mut released = setup.released();
        released.sort_by_key(|id| *id == ended.id);
        assert_eq!(released, [&*needed.id, &*ended.id]);
        setup.assert_resume(node, &mut [kept]).await;
        setup
            .call(node, &needed.id)
            .await
            .assert_error(Code::NotFound, NOT_FOUND);
    });
}

#[test]
fn k_att_9_region_keeps_its_sessions_and_streams_through_a_partition() {
    run(async |sim| {
        let setup = Setup::start(&sim, &CONTINENTS, &["--slots", "4"]).await;
        let home = &setup.cluster.node("eu-1");
        let remote = &setup.cluster.node("us-1");
        let connection = setup.client.connect(home).await;
        let (mut stream, _) = setup.stream(&connection).await;
        let mut sessions = [setup.open(home).await];
        let needed = setup.open(home).await;
        setup.partition_home();
        for second in 0..40 {
            sim.advance(secs(1)).await;
            assert_echoes(&mut stream, "during").await;
            if second > 5 {
                setup.assert_resume(home, &mut sessions).await;
            }
        }
        setup
            .call(remote, &needed.id)
            .await
            .assert_error(Code::NotFound, NOT_FOUND);

        sim.network().heal();
        for _ in 0..100 {
            assert_echoes(&mut stream, "after").await;
            // A resume may have to be retried just as the quorum returns (C-RSM-8).
            let response = setup.call(home, &sessions[0].id).await;
            sessions[0].record(&response);
            sim.advance(millis(100)).await;
        }
        setup.assert_resume(remote, &mut sessions).await;
        assert_eq!(setup.released(), [&*needed.id]);
        setup
            .call(home, &needed.id)
            .await
            .assert_error(Code::NotFound, NOT_FOUND);
    });
}

#[test]
fn k_att_9_name_of_a_dormant_session_opens_on_another_worker_despite_a_limit() {
    run(async |sim| {
        let setup = one_node(&sim, &["--protect", "8h"]).await;
        let node = &setup.cluster.node("eu-1");
        node.admin(&["tenant", "limit", &setup.function.tenant, "--sessions", "2"])
            .await;
        let name = [("x-pontoon-session", "notebook")];
        let old = Session::new(&setup.client.sum(node, &setup.function, &name).await);
        let unneeded = setup.open(node).await;
        setup.outlast_grace().await;

        let _other =
            pontoon_sim::Sidecar::attach(&setup.cluster, &setup.function, "other", "eu", &[]).await;
        let new = Session::new(&setup.client.sum(node, &setup.function, &name).await);
        assert_ne!(new.id, old.id);
        setup.open(node).await;
        setup.restore_uplink().await;
        assert_eq!(setup.released(), [old.id]);
        setup.assert_resume(node, &mut [unneeded]).await;
    });
}

/// Proves K-ATT-9c.
#[test]
fn k_att_9_operator_commands_end_dormant_sessions_permanently() {
    for command in ["drain", "drain --wait", "evict", "delete", "end"] {
        run(async |sim| {
            let setup = one_node(&sim, &["--protect", "8h"]).await;
            let node = &setup.cluster.node("eu-1");
            let name = [("x-pontoon-session", "notebook")];
            let session = Session::new(&setup.client.sum(node, &setup.function, &name).await);
            if command == "drain --wait" {
                setup.set_uplink(false);
            } else {
                setup.outlast_grace().await;
            }
            match command {
                "end" => node.admin(&["session", "end", "notebook"]).await,
                "delete" => {
                    node.admin(&["key", "revoke", &setup.function.worker_key_id])
                        .await;
                    node.admin(&["version", "delete", &setup.function.version])
                        .await
                }
                _ => {
                    node.admin(
                        &[
                            &["worker"],
                            &Vec::from_iter(command.split(' '))[..],
                            &["worker"],
                        ]
                        .concat(),
                    )
                    .await
                }
            };
            setup
                .await_session(&session.id, "state", json!("ended (worker lost)"))
                .await;
        });
    }
}

/// Proves C-QUE-2c.
#[test]
fn user_holds_one_protected_slot_after_her_machine_has_returned() {
    run(async |sim| {
        let policy = [
            "--slots",
            "1",
            "--per-user",
            "1",
            "--protect",
            "8h",
            "--grace",
            "5s",
            "--wait",
            "3s",
        ];
        let setup = Setup::start(&sim, &pontoon_sim::Cluster::ONE_REGION, &policy).await;
        let node = &setup.cluster.nodes()[0];
        let open = async |function| setup.client.sum(node, function, &[]).await;
        let old = open(&setup.function).await.session();
        let machine = setup.sidecar.worker.machine().ip();
        sim.advance(secs(1)).await;
        sim.network().set_isolated(machine, true);
        pontoon_sim::Sidecar::attach(&setup.cluster, &setup.function, "other", "eu", &[]).await;
        sim.advance(secs(30)).await;
        let new = open(&setup.function).await.session();
        sim.network().set_isolated(machine, false);
        sim.advance(secs(30)).await;
        assert_eq!(setup.session(&old).await["state"], "held");
        let bob = setup.function.for_user(&setup.cluster, "bob").await;
        assert_eq!(open(&bob).await.worker(), "worker");
        assert_eq!(setup.call(node, &new).await.sum(), 2);
    });
}
