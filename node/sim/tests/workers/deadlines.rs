//! Tests first calls to a worker in another region whose deadlines pass while their sessions are being committed: a call that
//! is rejected as retryable has never run, and no call runs twice.

use crate::workers::fixture::Fixture;
use crate::workers::server::GatedServer;
use futures::future::join_all;
use pontoon_sim::{Cluster, Sidecar, Worker, millis, run, secs};

#[test]
fn c_err_7_c_err_11_retryable_rejections_never_run_and_no_call_runs_twice() {
    run(async |sim| {
        let regions = Cluster::THREE_REGIONS.map(|(_, region)| region);
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            sim.network()
                .set_latency(regions[one], regions[other], millis(80));
        }
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture.function(&["--slots", "200"]).await;
        let worker = Worker::new(&sim, "remote", regions[0]);
        let server = GatedServer::start(&worker, Worker::ADDRESS);
        Sidecar::start(&fixture.cluster, &function, &worker, &[])
            .attached(1)
            .await;
        let entry = &fixture.nodes[2];
        // These calls let the nodes measure their distances.
        for _ in 0..2 {
            fixture
                .post(entry, &function, "/warm-up", &[])
                .returns(200)
                .await;
        }

        // From too short to reach the worker up to long enough for the commit.
        let calls = (20..800).step_by(20).map(async |deadline| {
            sim.advance(millis(2 * deadline)).await;
            let path = format!("/within/{deadline}");
            let timeout = format!("{deadline}m");
            let call = fixture.post(entry, &function, &path, &[("grpc-timeout", &timeout)]);
            (call.response().await.status().as_u16(), path)
        });
        // A speculative call outlasts its deadline by a few seconds, so only a longer stall rejects it.
        let stall = async {
            sim.advance(millis(800)).await;
            sim.network().set_isolated(entry.ip(), true);
            sim.advance(secs(5)).await;
            sim.network().heal();
        };
        let (results, ()) = tokio::join!(join_all(calls), stall);
        // A call that is still in flight arrives within this time.
        sim.advance(secs(15)).await;

        for (status, path) in &results {
            let allowed = match status {
                200 => 1..=1,
                502 => 0..=1,
                503 | 504 => 0..=0,
                _ => panic!("{path} returned {status}"),
            };
            let runs = server.count(path);
            assert!(
                allowed.contains(&runs),
                "{path} ran {runs} times: {results:?}"
            );
        }
        let served = results.iter().filter(|(status, _)| *status == 200).count();
        assert!(0 < served && served < results.len(), "{results:?}");
    });
}
