//! Clients that use a node over TLS until they are stopped, and panic at the first thing that they notice.

use super::server::events;
use crate::support::small_cluster::WITHIN;
use crate::support::wait::pace;
use crate::support::worker::Function;
use bytes::Bytes;
use futures::StreamExt as _;
use http::{Request, Response, request};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioIo;
use pontoon_net::tasks::{self, Executor, Kind};
use pontoon_net::tls::dial::Trust;
use pontoon_net::{random, socket};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

type Body = BoxBody<Bytes, !>;

/// The events of a completion that takes about two seconds.
const LONG_EVENTS: usize = 40;

#[derive(Clone, Copy, Debug)]
pub(super) enum Protocol {
    Http1,
    Http2,
}

/// A client of one function at one node.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) address: String,
    pub(super) trust: Trust,
    pub(super) function: Function,
    pub(super) stop: CancellationToken,
}

enum Connection {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

impl Connection {
    /// Returns the response, which must have this status. The connection must not have closed.
    async fn send(
        &mut self,
        request: request::Builder,
        body: Body,
        status: u16,
    ) -> Response<Incoming> {
        let request = request.body(body).expect("a request");
        let response = async {
            match self {
                Self::Http1(sender) => {
                    sender
                        .ready()
                        .await
                        .map(|()| sender.send_request(request))?
                        .await
                }
                Self::Http2(sender) => {
                    sender
                        .ready()
                        .await
                        .map(|()| sender.send_request(request))?
                        .await
                }
            }
        };
        let response = timeout(WITHIN, response)
            .await
            .expect("a response in time")
            .expect("a response");
        if response.status() != status {
            panic!("{:?}: {}", response.status(), text(response).await);
        }
        response
    }
}

async fn text(response: Response<Incoming>) -> String {
    let body = timeout(WITHIN, response.into_body().collect())
        .await
        .expect("a body in time")
        .expect("a whole body");
    String::from_utf8_lossy(&body.to_bytes()).into_owned()
}

fn below(limit: usize) -> usize {
    (random::fraction() * limit as f64) as usize
}

async fn pause() {
    pace(Duration::from_millis(below(200) as u64)).await;
}

impl Client {
    async fn connect(&self, protocol: Protocol) -> Connection {
        let stream = socket::dial(&self.address, WITHIN)
            .await
            .expect("a connection");
        match protocol {
            Protocol::Http1 => {
                let stream = self
                    .trust
                    .ingress(stream, &self.address)
                    .await
                    .expect("TLS");
                let (sender, connection) = http1::handshake(TokioIo::new(stream))
                    .await
                    .expect("HTTP/1.1");
                tasks::spawn(Kind::Worker, "client", connection.with_upgrades());
                Connection::Http1(sender)
            }
            Protocol::Http2 => {
                let stream = self
                    .trust
                    .ingress_http2(stream, &self.address)
                    .await
                    .expect("TLS");
                let (sender, connection) = http2::handshake(Executor, TokioIo::new(stream))
                    .await
                    .expect("HTTP/2");
                tasks::spawn(Kind::Worker, "client", connection);
                Connection::Http2(sender)
            }
        }
    }

    fn request(&self, method: &str, path: &str) -> request::Builder {
        let request = Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.address))
            .header("host", &self.address);
        self.function
            .keys(&[])
            .into_iter()
            .fold(request, |request, (name, value)| {
                request.header(name, value)
            })
    }

    /// Relies on its pin: it sends no id and no cookie. Returns the number of its calls.
    pub(super) async fn pinned(self, protocol: Protocol) -> u64 {
        let mut connection = self.connect(protocol).await;
        let mut count = 0;
        while !self.stop.is_cancelled() {
            count += 1;
            let response = connection
                .send(self.request("POST", "/count"), Empty::new().boxed(), 200)
                .await;
            assert_eq!(
                response.headers().contains_key("set-cookie"),
                count == 1,
                "{protocol:?}"
            );
            assert_eq!(text(response).await, count.to_string(), "{protocol:?}");
            pause().await;
        }
        count
    }

    /// Opens one WebSocket after the other in one session. Returns the number of echoes.
    pub(super) async fn websockets(self) -> u64 {
        let mut session = None;
        let mut count = 0;
        while !self.stop.is_cancelled() {
            let request = self
                .request("GET", "/echo")
                .header("connection", "upgrade")
                .header("upgrade", "websocket");
            let request = session
                .iter()
                .fold(request, |request, id| request.header("nvcf-reqid", id));
            let response = self
                .connect(Protocol::Http1)
                .await
                .send(request, Empty::new().boxed(), 101)
                .await;
            session = response.headers().get("nvcf-reqid").cloned();
            let mut socket = TokioIo::new(hyper::upgrade::on(response).await.expect("an upgrade"));
            for _ in 0..=below(30) {
                count += 1;
                socket.write_u64(count).await.expect("an open WebSocket");
                socket.flush().await.expect("an open WebSocket");
                assert_eq!(
                    timeout(WITHIN, socket.read_u64())
                        .await
                        .expect("an echo in time")
                        .expect("an echo"),
                    count
                );
                pause().await;
            }
        }
        count
    }

    /// Streams completions of random lengths, with slow uploads. Returns the number of their output tokens.
    pub(super) async fn completions(self, protocol: Protocol) -> u64 {
        let mut tokens = 0;
        while !self.stop.is_cancelled() {
            let count = 1 + below(30);
            let body = format!(
                r#"{{"model":"m","stream":true,"messages":[{{"role":"user","content":"{}"}}]}}"#,
                "x".repeat(below(200_000))
            );
            let pieces = Vec::from_iter(body.as_bytes().chunks(50_000).map(Bytes::copy_from_slice));
            let upload = futures::stream::iter(pieces).then(async |piece| {
                pause().await;
                Ok(Frame::data(piece))
            });
            let request = self
                .request("POST", "/v1/chat/completions")
                .header("content-type", "application/json")
                .header("x-events", count);
            let response = self
                .connect(protocol)
                .await
                .send(request, BodyExt::boxed(StreamBody::new(upload)), 200)
                .await;
            assert_eq!(text(response).await, events(count, body.len()).concat());
            tokens += count as u64;
        }
        tokens
    }

    /// Streams completions that take seconds, so that other such clients queue for long. Returns the number of its calls.
    pub(super) async fn long_completions(self) -> u64 {
        let mut calls = 0;
        while !self.stop.is_cancelled() {
            let request = self
                .request("POST", "/v1/chat/completions")
                .header("x-events", LONG_EVENTS);
            let mut connection = self
                .connect([Protocol::Http1, Protocol::Http2][below(2)])
                .await;
            let response = connection.send(request, Empty::new().boxed(), 200).await;
            assert_eq!(text(response).await, events(LONG_EVENTS, 0).concat());
            calls += 1;
        }
        calls
    }

    /// Lists the models on new connections. Returns the number of its calls.
    pub(super) async fn model_lists(self) -> u64 {
        let mut count = 0;
        while !self.stop.is_cancelled() {
            let response = self
                .connect(Protocol::Http1)
                .await
                .send(self.request("GET", "/v1/models"), Empty::new().boxed(), 200)
                .await;
            assert!(text(response).await.contains("\"m\""));
            count += 1;
            pause().await;
        }
        count
    }
}
