//! Tests of workers that close their port or their connections in an orderly way (K-HLT-1, C-FWD-15).

use crate::workers::fixture::{
    Fixture, ONE_NODE, PROMPTLY, SIDECAR_TUNNELS, assert_echoes, close_stream, open_stream,
};
use crate::workers::server::{RequestHeaders, listen};
use pontoon_sim::{Sidecar, Worker, millis, run, secs};
use tokio::io::AsyncWriteExt as _;
use tonic::Code;

/// Proves K-HLT-1d and K-HLT-1e.
#[test]
fn k_hlt_1_stream_outlives_its_port_while_a_successor_serves_other_sessions() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "us"), ("n3", "asia")]).await;
        let function = fixture.function(&["--slots", "2"]).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        let node = &fixture.nodes[2];
        let connection = fixture.client.connect(node).await;
        let mut stream = open_stream(&connection, &function.headers(&[])).await;
        let session = stream.session().await.expect("a session");

        sidecar.worker.stop_gracefully();
        sim.advance(millis(100)).await;
        sidecar.worker.start_successor();
        sim.advance(secs(5)).await;
        let resume = fixture
            .client
            .sum(node, &function, &[("nvcf-reqid", &session)])
            .await;
        assert_eq!(resume.code, Code::NotFound);
        assert!(fixture.client.sum(node, &function, &[]).await.is_ok());
        sim.advance(secs(120)).await;
        assert_echoes(&mut stream, "late").await;
        close_stream(stream).await;
    });
}

/// Proves K-HLT-1d.
#[test]
fn k_hlt_1_calls_of_a_stopped_worker_end_at_the_drain_timeout() {
    for policy in [&["--slots", "2"][..], &["--stateless"]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture.function(policy).await;
            let sidecar = fixture
                .attach(&function, "worker", &["--drain-timeout", "60s"])
                .await;
            let connection = fixture.client.connect(&fixture.nodes[0]).await;
            let mut stream = open_stream(&connection, &function.headers(&[])).await;
            sidecar.worker.stop_gracefully();
            sim.advance(secs(55)).await;
            assert_echoes(&mut stream, "in time").await;
            assert_eq!(sidecar.metric(SIDECAR_TUNNELS).await, 1.0);
            sim.advance(secs(10)).await;
            assert_eq!(stream.exchange("late").await, None);
        });
    }
}

#[test]
fn c_fwd_15_worker_that_closes_after_streams_fails_only_one_call_that_way() {
    const STREAM: &[u8] =
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nHi\r\n0\r\n\r\n";
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&["--stateless", "--slots", "1"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        listen(&worker, Worker::ADDRESS, |mut stream| async move {
            RequestHeaders::read(&mut stream).await?;
            stream.write_all(STREAM).await?;
            tokio::time::sleep(millis(20)).await;
            Ok(())
        });
        Sidecar::start(&fixture.cluster, &function, &worker, &[])
            .attached(1)
            .await;
        sim.advance(PROMPTLY).await;
        let calls = [(); 12].map(|()| fixture.post(&fixture.nodes[0], &function, "/", &[]));
        let mut failures = 0;
        for call in calls {
            failures += usize::from(call.response().await.status() != 200);
        }
        assert_eq!(failures, 1);
    });
}
