//! An HTTP/2 client for plain (non-gRPC) requests to a simulated node.

use super::Headers;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use h2::SendStream;
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use pontoon_net::clock;
use pontoon_sim::{Client, Node};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// A connection. It closes when it and its requests are dropped.
pub struct Http {
    sender: SendRequest<Bytes>,
    driver: Arc<AbortOnDropHandle<()>>,
}

/// A complete response.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: String,
    /// Whether its HEADERS frame has ended the stream.
    pub is_headers_only: bool,
    pub elapsed: Duration,
}

impl Http {
    pub async fn connect(client: &Client, node: &Node) -> Http {
        let stream = client
            .dial(node.address("client"))
            .await
            .expect("a connection");
        let (sender, connection) = h2::client::handshake(stream).await.expect("a handshake");
        let driver = client.process.spawn(connection.map(drop));
        Http {
            sender,
            driver: Arc::new(AbortOnDropHandle::new(driver)),
        }
    }

    /// Sends a request without a body immediately. The future waits for its response. `target` is a path or a URL.
    pub fn send(
        &self,
        method: &str,
        target: &str,
        headers: Headers<'_>,
    ) -> BoxFuture<'static, Reply> {
        self.request(method, target, headers, true).1
    }

    /// Sends a POST with a body.
    pub fn post(
        &self,
        target: &str,
        headers: Headers<'_>,
        body: impl Into<Bytes>,
    ) -> BoxFuture<'static, Reply> {
        self.send_body("POST", target, headers, body)
    }

    /// Sends a request with a body.
    pub fn send_body(
        &self,
        method: &str,
        target: &str,
        headers: Headers<'_>,
        body: impl Into<Bytes>,
    ) -> BoxFuture<'static, Reply> {
        let (mut stream, reply) = self.request(method, target, headers, false);
        stream.send_data(body.into(), true).expect("an open stream");
        reply
    }

    /// Sends the headers of a POST.
    pub fn start(
        &self,
        target: &str,
        headers: Headers<'_>,
    ) -> (SendStream<Bytes>, BoxFuture<'static, Reply>) {
        self.request("POST", target, headers, false)
    }

    fn request(
        &self,
        method: &str,
        target: &str,
        headers: Headers<'_>,
        ends: bool,
    ) -> (SendStream<Bytes>, BoxFuture<'static, Reply>) {
        let origin = if target.starts_with('/') {
            "http://pontoon"
        } else {
            ""
        };
        let request = Request::builder()
            .method(method)
            .uri(format!("{origin}{target}"));
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, value.as_bytes())
        });
        let request = request.body(()).expect("a valid request");
        let (response, body) = self
            .sender
            .clone()
            .send_request(request, ends)
            .expect("an open connection");
        let driver = Arc::clone(&self.driver);
        let start = clock::now();
        let reply = async move {
            let _connection = driver;
            let (parts, mut stream) = response.await.expect("a response").into_parts();
            let is_headers_only = stream.is_end_stream();
            let mut body = String::new();
            while let Some(data) = stream.data().await {
                let data = data.expect("a complete body");
                stream.flow_control().release_capacity(data.len()).ok();
                body += &String::from_utf8_lossy(&data);
            }
            Reply {
                status: parts.status.as_u16(),
                headers: parts.headers,
                body,
                is_headers_only,
                elapsed: start.elapsed(),
            }
        };
        (body, reply.boxed())
    }
}

impl Reply {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The `nvcf-reqid` of a successful response.
    #[track_caller]
    pub fn id(&self) -> String {
        assert_eq!(self.status, 200, "{self:?}");
        self.header("nvcf-reqid").expect("an id").to_owned()
    }

    /// The body of a successful response.
    #[track_caller]
    pub fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{self:?}");
        serde_json::from_str(&self.body).expect("JSON")
    }

    #[track_caller]
    pub fn assert_error(&self, status: u16, text: &str) {
        assert_eq!(
            (self.status, self.body.as_str()),
            (status, text),
            "{self:?}"
        );
    }
}
