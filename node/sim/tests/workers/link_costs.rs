//! Tests that reusing links (the connections that sidecars dial to nodes) saves dials, and that their buffers stay within the
//! memory budget (K-CON-8).

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY, SIDECAR_TUNNELS, worker_ports};
use crate::workers::server::{RequestHeaders, listen, respond};
use futures::future::join_all;
use pontoon_sim::{Cluster, Worker, run, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const ADOPTED: &str = "pontoon_spare_tunnels_total{result=\"adopted\"}";

#[test]
fn k_con_8_sessions_reuse_links() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        let function = f.function(&["--slots", "4"]).await;
        let worker = Worker::start_http1(&sim, "worker", "eu");
        let sidecar = f.sidecar_via(&function, &worker, &worker_ports(&f.nodes));
        sidecar.attached(1).await;
        for _ in 0..3 {
            f.post(&f.nodes[0], &function, pontoon_sim::SUM, &[])
                .returns(200)
                .await;
            f.wait(PROMPTLY, "the tunnel closes", async || {
                sidecar.metric(SIDECAR_TUNNELS).await == 0.0
            })
            .await;
        }
        assert_eq!(f.connects(&sidecar).len(), 1);
        assert_eq!(f.total(ADOPTED).await, 2.0);
    });
}

#[test]
fn k_con_8_new_sessions_take_the_links_of_those_that_have_not_returned() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        let function = f.function(&["--slots", "200"]).await;
        let worker = Worker::start(&sim, "worker", "eu");
        let sidecar = f.sidecar_via(&function, &worker, &worker_ports(&f.nodes));
        sidecar.attached(1).await;
        let call =
            async |headers: &[(&str, &str)]| f.client.sum(&f.nodes[0], &function, headers).await;
        let regular = call(&[]).await.session();
        assert_eq!(call(&[("nvcf-reqid", &regular)]).await.sum(), 2);
        let once = call(&[]).await.session();

        for _ in 0..100 {
            assert_eq!(call(&[]).await.sum(), 1);
        }

        let links = f.connects(&sidecar).len();
        assert!(links < 40, "{links}");
        let opened = async || sidecar.metric("pontoon_sidecar_tunnels_opened_total").await;
        let before = opened().await;
        assert_eq!(call(&[("nvcf-reqid", &regular)]).await.sum(), 3);
        assert_eq!(opened().await, before, "its tunnel was parked");
        assert_eq!(call(&[("nvcf-reqid", &once)]).await.sum(), 2);
        assert_eq!(opened().await, before + 1.0);
    });
}

#[test]
fn k_con_8_slow_readers_stay_within_the_budget_and_keep_their_links() {
    const BUDGET: u32 = 2 << 20;
    const BODY: usize = 2 << 20;
    run(async |sim| {
        let cluster = Cluster::new(&sim, &ONE_NODE);
        cluster.set("limits.window_bytes", BUDGET);
        let f = Fixture::of(cluster).await;
        let function = f.function(&["--slots", "16"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        listen(&worker, Worker::ADDRESS, async |mut stream| {
            let request = RequestHeaders::read(&mut stream).await?;
            let length = if request.path() == "/large" { BODY } else { 0 };
            respond(&mut stream, 200, &"x".repeat(length)).await
        });
        let sidecar = f.sidecar_via(&function, &worker, &worker_ports(&f.nodes));
        sidecar.attached(1).await;
        let mut request = "GET /large HTTP/1.1\r\nhost: pontoon\r\n".to_owned();
        for (name, value) in function.headers(&[("connection", "close")]) {
            request += &format!("{name}: {value}\r\n");
        }
        request += "\r\n";
        let mut readers = Vec::new();
        for _ in 0..12 {
            let stream = f.client.dial(f.nodes[0].address("client")).await;
            let mut stream = stream.expect("a connection");
            stream
                .write_all(request.as_bytes())
                .await
                .expect("a request");
            readers.push(stream);
        }

        sim.advance(secs(15)).await;

        let booked = f.total("pontoon_window_bytes").await / f64::from(BUDGET);
        assert!((0.5..=1.0).contains(&booked), "{booked}");
        let read = readers.into_iter().map(async |mut stream| {
            let mut response = String::new();
            stream
                .read_to_string(&mut response)
                .await
                .expect("a response");
            response.split_once("\r\n\r\n").expect("headers").1.len()
        });
        assert_eq!(join_all(read).await, [BODY; 12]);
        let resumed = sidecar.metric("pontoon_sidecar_tunnels_resumed_total");
        assert_eq!(resumed.await, 0.0);
    });
}
