//! Tests of the bytes before a failure, beyond those of the random comparison in [`crate::twin`].

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY};
use crate::workers::server::{RequestHeaders, listen, respond};
use bytes::Bytes;
use http::Request;
use pontoon_sim::{Sidecar, Worker, run, secs};
use tokio::io::AsyncWriteExt as _;

/// More than HTTP/2's default window, and less than that with the node's buffer.
const SENT: usize = 200_000;

/// Proves C-FWD-8b.
#[test]
fn c_fwd_8_failed_workers_bytes_wait_for_their_reader_without_a_slot() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--stateless", "--slots", "1"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        listen(&worker, Worker::ADDRESS, async |mut stream| {
            if RequestHeaders::read(&mut stream).await?.path() != "/fails" {
                return respond(&mut stream, 200, "done").await;
            }
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", SENT + 1);
            stream
                .write_all(&[head.as_bytes(), &[7; SENT]].concat())
                .await
        });
        Sidecar::start(&fixture.cluster, &function, &worker, &[])
            .attached(1)
            .await;
        let stream = fixture
            .client
            .dial(node.address("client"))
            .await
            .expect("a connection");
        let handshake = h2::client::Builder::new().handshake::<_, Bytes>(stream);
        let (mut sender, connection) = handshake.await.expect("a handshake");
        fixture.client.process.spawn(connection);
        let mut request = Request::post("http://pontoon/fails");
        for (name, value) in function.headers(&[]) {
            request = request.header(name, value);
        }
        let sent = sender.send_request(request.body(()).expect("a request"), true);
        let mut body = sent
            .expect("a stream")
            .0
            .await
            .expect("a response")
            .into_body();

        let other = fixture.post(node, &function, "/", &[]);
        fixture
            .wait(PROMPTLY, "the slot is free", async || other.is_finished())
            .await;
        other.returns(200).await;
        // Longer than a connection without calls stays open.
        sim.advance(secs(120)).await;
        let mut received = 0;
        while let Ok(data) = body.data().await.expect("an aborted body has no end") {
            received += data.len();
            let _or_reset = body.flow_control().release_capacity(data.len());
        }
        assert_eq!(received, SENT);
    });
}

#[test]
fn c_fwd_8d_request_that_is_unread_after_its_response_releases_its_slot() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--stateless", "--slots", "1"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        listen(&worker, Worker::ADDRESS, async |stream| {
            let handshake = h2::server::Builder::new()
                .initial_connection_window_size(1 << 20)
                .handshake::<_, Bytes>(stream);
            let mut connection = handshake.await.map_err(std::io::Error::other)?;
            // A request that is dropped would be reset.
            let mut unread = Vec::new();
            while let Some(Ok((request, mut responder))) = connection.accept().await {
                let _or_closed = responder.send_response(http::Response::new(()), true);
                unread.push(request);
            }
            Ok(())
        });
        Sidecar::start(&fixture.cluster, &function, &worker, &["--health", "tcp"])
            .attached(1)
            .await;
        let headers = function.headers(&[]);
        let body = "x".repeat(SENT);
        let upload = fixture
            .client
            .http1(node.address("client"), "POST", "/", &headers, &body);
        assert_eq!(upload.await.expect("a response").status(), 200);
        fixture.post(node, &function, "/", &[]).returns(200).await;
    });
}
