//! A sidecar that restarts while its worker's process lives on (K-ATT-8).

use crate::workers::fixture::{
    Fixture, ONE_NODE, PROMPTLY, assert_echoes, close_stream, open_stream,
};
use pontoon_sim::{Cluster, Function, Sidecar, Worker, millis, run, secs};

impl Fixture {
    /// Starts a sidecar without `--on-end`.
    fn plain_sidecar(&self, function: &Function, worker: &Worker) -> Sidecar {
        Sidecar::start_without_on_end(&self.cluster, function, worker, &[])
    }

    /// A worker with a grace period of 60 s, and a session whose sum is 1.
    async fn worker_with_session(&self) -> (Function, Sidecar, String) {
        let function = self.function(&["--slots", "4", "--grace", "60s"]).await;
        let sidecar = self.plain_sidecar(&function, &Worker::start(&self.sim, "worker", "eu"));
        sidecar.attached(self.nodes.len()).await;
        let id = self.left_session(&function).await;
        (function, sidecar, id)
    }

    async fn await_exit(&self, sidecar: &Sidecar) -> u8 {
        let exit = async || sidecar.process.exit();
        self.sim
            .within(secs(5), "the sidecar exits", exit)
            .await
            .code
    }

    async fn worker_count(&self) -> usize {
        let workers = self.cluster.admin(&["worker", "list"]).await;
        workers.as_array().expect("a list").len()
    }
}

#[test]
fn k_att_8_sessions_survive_repeated_kills_of_their_sidecar() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, mut sidecar, left) = fixture.worker_with_session().await;
        let (connection, pinned) = fixture.open(&fixture.nodes[1], &function).await;
        for (sum, downtime) in [(2, 0), (3, 7_000), (4, 0)] {
            sidecar.process.kill();
            sim.advance(millis(downtime)).await;
            sidecar = fixture.plain_sidecar(&function, &sidecar.worker);
            sim.advance(millis(10)).await;
            assert_eq!(
                fixture.resume(&fixture.nodes[2], &function, &left).await,
                sum
            );
            let response = connection.sum(&function.headers(&[]), 1).await;
            assert_eq!((&response.session(), response.sum()), (&pinned, sum));
            sidecar.attached(3).await;
        }
        fixture.open(&fixture.nodes[0], &function).await;
        assert_eq!(fixture.worker_count().await, 1);
    });
}

#[test]
fn k_att_3_k_att_8_sigterm_waits_only_for_connected_sessions_and_a_successor_clears_the_drain() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, sidecar, left) = fixture.worker_with_session().await;
        let (connection, connected) = fixture.open(&fixture.nodes[1], &function).await;
        let mut stream = open_stream(&connection, &function.headers(&[])).await;
        sidecar.process.terminate();
        fixture
            .await_worker(&sidecar, "draining (sidecar)", PROMPTLY)
            .await;
        sim.advance(secs(10)).await;
        assert_echoes(&mut stream, "still open").await;
        close_stream(stream).await;
        drop(connection);
        assert_eq!(fixture.await_exit(&sidecar).await, 0);

        sim.advance(secs(7)).await;
        fixture
            .plain_sidecar(&function, &sidecar.worker)
            .attached(3)
            .await;
        for id in [left, connected] {
            assert_eq!(fixture.resume(&fixture.nodes[2], &function, &id).await, 2);
        }
    });
}

#[test]
fn k_att_3_c_rsm_5_sessions_end_8_s_after_a_final_stop_whatever_the_grace_period() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, sidecar, id) = fixture.worker_with_session().await;
        sidecar.process.terminate();
        fixture.await_exit(&sidecar).await;
        fixture.await_not_found(&function, &id, millis(8_500)).await;
    });
}

#[test]
fn c_rsm_7_restarted_worker_gets_no_session_of_its_predecessor() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, sidecar, id) = fixture.worker_with_session().await;
        sidecar.process.kill();
        sidecar.worker.process().kill();
        sidecar.worker.restart();
        fixture.plain_sidecar(&function, &sidecar.worker);
        fixture
            .wait(PROMPTLY, "a second worker", async || {
                fixture.worker_count().await == 2
            })
            .await;
        let resume = [("nvcf-reqid", &*id), ("grpc-timeout", "3S")];
        let response = fixture
            .client
            .sum(&fixture.nodes[0], &function, &resume)
            .await;
        assert_eq!(response.code, tonic::Code::DeadlineExceeded);
    });
}

#[test]
fn h_21_paused_predecessor_exits_without_ending_sessions_of_its_successor() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&["--grace", "60s"]).await;
        let old = fixture.attach(&function, "worker", &[]).await;
        let id = fixture.left_session(&function).await;
        old.process.pause();
        Sidecar::start(
            &fixture.cluster,
            &function,
            &old.worker,
            &["--ops", "0.0.0.0:9091"],
        );
        sim.advance(secs(7)).await;
        assert_eq!(fixture.worker_count().await, 1);
        old.process.resume();
        assert_eq!(fixture.await_exit(&old).await, 78);
        assert_eq!(fixture.resume(&fixture.nodes[0], &function, &id).await, 2);
        assert!(old.worker.ended().is_empty());
    });
}

#[test]
fn second_sidecar_of_a_running_one_becomes_a_separate_worker() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, first, id) = fixture.worker_with_session().await;
        Sidecar::start(
            &fixture.cluster,
            &function,
            &first.worker,
            &["--ops", "0.0.0.0:9091"],
        );
        fixture
            .wait(secs(7), "a second worker", async || {
                fixture.worker_count().await == 2
            })
            .await;
        assert_eq!(fixture.resume(&fixture.nodes[0], &function, &id).await, 2);
    });
}

#[test]
fn k_att_8_stateless_stream_of_a_killed_sidecar_fails_when_its_successor_attaches() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture
            .function(&["--stateless", "--slots", "1", "--grace", "60s"])
            .await;
        let sidecar = fixture.plain_sidecar(&function, &Worker::start(&sim, "worker", "eu"));
        sidecar.attached(3).await;
        let connection = fixture.client.connect(&fixture.nodes[1]).await;
        let mut stream = open_stream(&connection, &function.headers(&[])).await;
        sidecar.process.kill();
        let (_successor, started) = (
            fixture.plain_sidecar(&function, &sidecar.worker),
            sim.elapsed(),
        );
        assert_eq!(stream.receive().await, None);
        assert!(!stream.finish().await.is_ok());
        assert!(connection.sum(&function.headers(&[]), 1).await.is_ok());
        assert!(
            sim.elapsed() - started < secs(10),
            "{:?}",
            sim.elapsed() - started
        );
        assert_eq!(fixture.worker_count().await, 1);
    });
}
