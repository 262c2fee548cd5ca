//! Tests that "not found" is final even if the sidecar and one of its nodes haven't learned of the session's end (H-19,
//! C-RSM-10).

use crate::failures::setup::{
    NOT_FOUND, Setup, assert_at_most, assert_between, session_states, unknown_id,
};
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, join};
use pontoon_sim::{Node, Sim, millis, run, secs};
use std::time::Duration;
use tonic::Code;

/// The one-way delay between the sidecar and the nodes that have a quorum.
const DELAY: Duration = millis(400);

/// A session without a connection, on a worker with one slot.
struct Scene {
    setup: Setup,
    id: String,
    leader: Node,
    /// A follower at which the sidecar is attached.
    stale: Node,
}

impl Scene {
    async fn start(sim: &Sim) -> Scene {
        let setup = Setup::one_region(sim, "1").await;
        let [leader, followers @ ..] = setup.leader_first("eu").await;
        let attached = setup.sidecar.attached(2).await;
        let stale = followers.iter().find(|node| attached.contains(&node.name));
        let stale = stale.expect("an attached follower").clone();
        // Each node has validated the client's key, so none needs a quorum for that.
        let mut id = String::new();
        for node in [&stale, &leader] {
            id = setup.client.sum(node, &setup.function, &[]).await.session();
        }
        let is_left = async || (session_states(&stale).await == ["held"]).then_some(());
        sim.until("the client has left", is_left).await;
        sim.advance(secs(1)).await;
        Scene {
            setup,
            id,
            leader,
            stale,
        }
    }

    /// Partitions the stale node from its peers, and delays the sidecar's connections to them.
    fn partition(&self, delay: Duration) {
        let network = self.setup.sim.network();
        let mut peers = self.setup.cluster.nodes();
        peers.retain(|node| node.name != self.stale.name);
        let ips: Vec<_> = peers.iter().map(Node::ip).collect();
        network.partition(&[self.stale.ip()], &ips);
        for connection in network.connections() {
            if peers
                .iter()
                .any(|node| node.address("worker") == connection.to())
            {
                connection.set_delay(delay);
            }
        }
    }

    async fn delete(&self) -> u16 {
        let headers = [("nvcf-reqid", &*self.id), ("x-nvcf-absorb", "true")];
        let setup = &self.setup;
        let address = self.leader.address("client");
        let headers = setup.function.headers(&headers);
        let response = setup.client.http1(address, "DELETE", "/", &headers, "");
        response.await.expect("a response").status().as_u16()
    }

    /// Asserts that a resume at the leader is not found, and returns its duration.
    async fn assert_not_found(&self, id: &str) -> Duration {
        let start = self.setup.sim.elapsed();
        let response = self.setup.call(&self.leader, id).await;
        response.assert_error(Code::NotFound, NOT_FOUND);
        self.setup.sim.elapsed() - start
    }

    /// Runs `end`. Once the leader has applied it, runs `report`, and asserts that the stale node serves no later resume.
    async fn assert_final(&self, end: LocalBoxFuture<'_, ()>, report: LocalBoxFuture<'_, ()>) {
        let Scene { setup, id, .. } = self;
        self.partition(DELAY);
        let resume = async {
            setup.sim.advance(millis(50)).await;
            report.await;
            let response = setup.call(&self.stale, id).await;
            assert_ne!(response.code, Code::Ok, "served after \"not found\"");
        };
        join(end, resume).await;
        let received = setup.sidecar.worker.received();
        let calls = received.iter().filter(|call| call.session == *id);
        assert_eq!(calls.count(), 1);
    }

    fn resume_is_not_found(&self) -> LocalBoxFuture<'_, ()> {
        self.assert_not_found(&self.id).map(drop).boxed_local()
    }

    fn delete_returns(&self, status: u16) -> LocalBoxFuture<'_, ()> {
        let deleted = self.delete();
        (deleted.map(move |actual| assert_eq!(actual, status))).boxed_local()
    }
}

#[test]
fn h_19_c_rsm_10_not_found_is_final_after_a_preemption() {
    run(async |sim| {
        let scene = Scene::start(&sim).await;
        let preempt = scene.setup.open(&scene.leader).map(drop).boxed_local();
        let report = scene.resume_is_not_found();
        scene.assert_final(preempt, report).await;
    });
}

#[test]
fn h_19_c_rsm_10_not_found_is_final_during_a_delete() {
    run(async |sim| {
        let scene = Scene::start(&sim).await;
        let delete = scene.delete_returns(200);
        let report = scene.resume_is_not_found();
        scene.assert_final(delete, report).await;
    });
}

#[test]
fn h_19_c_rsm_10_not_found_of_a_repeated_delete_is_final() {
    run(async |sim| {
        let scene = Scene::start(&sim).await;
        let first = scene.delete_returns(200);
        let second = scene.delete_returns(404);
        scene.assert_final(first, second).await;
    });
}

/// Proves C-RSM-10b.
#[test]
fn c_rsm_10_not_found_waits_briefly_for_an_unreachable_sidecar() {
    run(async |sim| {
        let scene = Scene::start(&sim).await;
        scene.partition(secs(60));
        let mut others = scene.setup.cluster.nodes();
        others.retain(|node| node.name != scene.stale.name);
        let others = Vec::from_iter(others.iter().map(Node::ip));
        sim.network()
            .partition(&[scene.setup.sidecar.worker.machine().ip()], &others);
        let resumes = async {
            sim.advance(millis(50)).await;
            let unknown = scene.assert_not_found(&unknown_id(&scene.id)).await;
            assert_at_most(unknown, millis(50));
            let recent = scene.assert_not_found(&scene.id).await;
            assert_between(recent, secs(2), millis(2_600));
            sim.advance(secs(2)).await;
            assert_at_most(scene.assert_not_found(&scene.id).await, millis(50));
        };
        join(scene.delete_returns(503), resumes).await;
    });
}

/// Proves C-RSM-10b.
#[test]
fn c_rsm_10_not_found_takes_one_round_trip_to_a_reachable_sidecar() {
    run(async |sim| {
        let scene = Scene::start(&sim).await;
        assert_eq!(scene.delete().await, 200);
        assert_at_most(scene.assert_not_found(&scene.id).await, millis(50));
    });
}

#[test]
fn c_rsm_8b_delete_ends_no_session_without_a_quorum() {
    run(async |sim| {
        let scene = Scene::start(&sim).await;
        for node in scene.setup.cluster.nodes() {
            if node.name != scene.leader.name {
                node.kill();
            }
        }
        assert_eq!(scene.delete().await, 503);
        let ended = scene.setup.sidecar.worker.ended();
        assert!(ended.iter().all(|(id, _)| *id != scene.id), "{ended:?}");
    });
}
