//! Tests how a request body of unknown length is framed for an HTTP/1.1 worker: buffered with a length, or chunked (C-FWD-10).

use crate::workers::fixture::{Fixture, Headers, ONE_NODE};
use crate::workers::http_client::{HttpConnection, Protocol, Upload};
use crate::workers::server::{RequestHeaders, Stream, listen, read_text, respond};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use http::{HeaderMap, HeaderValue};
use hyper::body::Frame;
use parking_lot::Mutex;
use pontoon_sim::{Function, Sidecar, Sim, Worker, millis, run};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncBufReadExt as _;

/// The longest body that gets a length.
const LIMIT: usize = 64 << 10;

const PROTOCOLS: [Protocol; 2] = [Protocol::Http1, Protocol::Http2];

/// A request as the worker has received it so far.
#[derive(Clone, Debug, Default)]
struct Received {
    content_length: Option<usize>,
    chunked: bool,
    body: String,
    trailers: Vec<String>,
}

async fn read_line(stream: &mut Stream) -> io::Result<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    Ok(line.trim_end().to_owned())
}

async fn serve(mut stream: Stream, latest: Arc<Mutex<Received>>) -> io::Result<()> {
    loop {
        let request = RequestHeaders::read(&mut stream).await?;
        let content_length = request.content_length();
        let chunked = request.get("transfer-encoding").is_some();
        let body = read_text(&mut stream, content_length.unwrap_or(0)).await?;
        *latest.lock() = Received {
            content_length,
            chunked,
            body,
            trailers: Vec::new(),
        };
        if chunked {
            while let Ok(size @ 1..) = usize::from_str_radix(&read_line(&mut stream).await?, 16) {
                let chunk = read_text(&mut stream, size + 2).await?;
                latest.lock().body.push_str(&chunk[..size]);
            }
            while let Some(line) =
                Some(read_line(&mut stream).await?).filter(|line| !line.is_empty())
            {
                latest.lock().trailers.push(line);
            }
        }
        respond(&mut stream, 200, "").await?;
    }
}

struct Recording {
    fixture: Fixture,
    function: Function,
    latest: Arc<Mutex<Received>>,
}

impl Recording {
    async fn start(sim: &Sim, policy: &[&str]) -> Recording {
        let fixture = Fixture::start(sim, &ONE_NODE).await;
        let function = fixture
            .function(&[&["--slots", "64"], policy].concat())
            .await;
        let worker = Worker::new(sim, "worker", "eu");
        let latest = Arc::default();
        let recorded = Arc::clone(&latest);
        listen(&worker, Worker::ADDRESS, move |stream| {
            serve(stream, Arc::clone(&recorded))
        });
        Sidecar::start(&fixture.cluster, &function, &worker, &[])
            .attached(1)
            .await;
        Recording {
            fixture,
            function,
            latest,
        }
    }

    async fn send(&self, protocol: Protocol, headers: Headers<'_>, upload: Upload) -> Received {
        let mut connection =
            HttpConnection::open(&self.fixture.client, &self.fixture.nodes[0], protocol).await;
        let response = connection
            .upload(&self.function.headers(headers), upload)
            .await;
        assert_eq!(response.status(), 200, "{response:?}");
        let received = std::mem::take(&mut *self.latest.lock());
        assert_ne!(
            received.chunked,
            received.content_length.is_some(),
            "{protocol:?}"
        );
        received
    }

    /// A body whose second part follows after `delay`. `at_worker` is the body that the worker must have by then.
    fn slow_upload(&self, delay: Duration, at_worker: &'static str) -> Upload {
        let sim = self.fixture.sim.clone();
        let latest = Arc::clone(&self.latest);
        let second = stream::once(async move {
            sim.advance(delay).await;
            assert_eq!(latest.lock().body, at_worker);
            upload(" second")
        });
        upload("first").chain(second.flatten()).boxed()
    }
}

/// Text in which a lost or repeated part is noticed.
fn digits(length: usize) -> String {
    let digits = (0_u32..).flat_map(|number| number.to_string().into_bytes());
    digits.take(length).map(char::from).collect()
}

/// A body in several frames, all of which are ready when the headers are sent.
fn upload(body: &str) -> Upload {
    let parts = body.as_bytes().chunks(10_000).map(Bytes::copy_from_slice);
    stream::iter(parts.map(Frame::data).collect::<Vec<_>>()).boxed()
}

#[test]
fn c_fwd_10_body_of_up_to_64_kib_gets_a_length() {
    for policy in [&[][..], &["--stateless"]] {
        run(async |sim| {
            let recording = Recording::start(&sim, policy).await;
            for protocol in PROTOCOLS {
                for length in [100, 0, 1, LIMIT] {
                    let body = digits(length);
                    let received = recording.send(protocol, &[], upload(&body)).await;
                    assert_eq!(received.content_length, Some(length), "{protocol:?}");
                    assert!(received.body == body, "{length} bytes over {protocol:?}");
                }
            }
        });
    }
}

#[test]
fn c_fwd_10_body_that_takes_longer_than_50_ms_is_streamed() {
    run(async |sim| {
        let recording = Recording::start(&sim, &[]).await;
        for protocol in PROTOCOLS {
            for (delay, at_worker, chunked) in [(45, "", false), (80, "first", true)] {
                let upload = recording.slow_upload(millis(delay), at_worker);
                let received = recording.send(protocol, &[], upload).await;
                assert_eq!(
                    (received.chunked, &*received.body),
                    (chunked, "first second"),
                    "{protocol:?}"
                );
            }
        }
    });
}

#[test]
fn c_fwd_10_long_bodies_and_bodies_with_trailers_are_streamed() {
    run(async |sim| {
        let recording = Recording::start(&sim, &[]).await;
        for protocol in PROTOCOLS {
            for length in [LIMIT + 1, 16 * LIMIT] {
                let body = digits(length);
                let received = recording.send(protocol, &[], upload(&body)).await;
                assert!(
                    received.chunked && received.body == body,
                    "{length} bytes over {protocol:?}"
                );
            }
            let mut trailers = HeaderMap::new();
            trailers.insert("x-sum", HeaderValue::from_static("7"));
            let body = upload("short").chain(stream::iter([Frame::trailers(trailers)]));
            let received = recording
                .send(protocol, &[("trailer", "x-sum")], body.boxed())
                .await;
            assert!(
                received.chunked && received.body == "short",
                "{protocol:?}: {received:?}"
            );
            assert_eq!(received.trailers, ["x-sum: 7"], "{protocol:?}");
        }
    });
}
