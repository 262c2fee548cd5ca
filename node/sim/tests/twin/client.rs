//! The client of a conversation.

use super::draw::{AMPLE_WINDOW, Protocol};
use super::play::{CallId, Run, Side};
use super::wire::{self, Framing, Input, Output, Receiver, Sender};
use bytes::Bytes;
use futures::future::join_all;
use h2::client::SendRequest;
use http::{HeaderMap, Method, Request};
use pontoon_net::socket::TcpStream;
use pontoon_net::tasks::{self, Kind};
use pontoon_sim::secs;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::sleep;

pub const PATH: &str = "/v1/embeddings";

pub struct Client {
    pub run: Arc<Run>,
    pub address: SocketAddr,
    pub is_http2: bool,
    /// Pontoon's headers.
    pub headers: HeaderMap,
}

impl Client {
    /// Makes all calls. The connections stay open afterwards.
    pub async fn converse(self) {
        let client = Arc::new(self);
        let talk = &client.run.talk;
        let shared = client.connect(talk.client.connections).await;
        let groups = talk.groups.iter().enumerate().map(async |(index, group)| {
            sleep(group.delay).await;
            let connections = if group.has_own_connection {
                client.connect(1).await
            } else {
                shared.clone()
            };
            let lanes = (0..group.concurrency).map(|lane| {
                let http2 = connections.iter().cycle().nth(lane).cloned();
                let calls = Arc::clone(&client).call_in_turn(index, lane, http2);
                tasks::spawn(Kind::Worker, "calls", calls)
            });
            join_all(lanes).await;
            if index + 1 == talk.groups.len() {
                client.run.last_group.cancel();
            }
        });
        join_all(Vec::from_iter(groups)).await;
    }

    /// HTTP/2 connections that have received the server's settings; none for an HTTP/1.1 client.
    async fn connect(&self, count: usize) -> Vec<SendRequest<Bytes>> {
        let mut senders = Vec::new();
        while self.is_http2 && senders.len() < count {
            let stream = TcpStream::connect(self.address).await.expect("a listener");
            let (sender, mut connection) = h2::client::Builder::new()
                .initial_window_size(self.run.talk.client.window)
                .initial_connection_window_size(AMPLE_WINDOW)
                .reset_stream_duration(secs(86_400))
                .max_concurrent_reset_streams(10_000)
                .handshake(stream)
                .await
                .expect("a handshake");
            let mut pings = connection.ping_pong().expect("the first handle");
            tasks::spawn(Kind::Worker, "connection", connection);
            pings.ping(h2::Ping::opaque()).await.expect("a pong");
            senders.push(sender);
        }
        senders
    }

    /// Makes one lane's share of a group's calls, one after another.
    async fn call_in_turn(
        self: Arc<Self>,
        group: usize,
        lane: usize,
        http2: Option<SendRequest<Bytes>>,
    ) {
        let settings = self.run.talk.groups[group];
        let mut idle = None;
        for number in (lane..settings.calls).step_by(settings.concurrency) {
            let call = CallId { group, number };
            if let Some(sender) = &http2 {
                self.over_http2(call, sender.clone()).await;
                continue;
            }
            let mut connection = match idle.take() {
                Some(connection) => connection,
                None => wire::split(TcpStream::connect(self.address).await.expect("a listener")),
            };
            if self.over_http1(call, &mut connection).await == Some(true) {
                idle = Some(connection);
            }
        }
    }

    fn request_headers(&self, call: CallId) -> HeaderMap {
        let body = &self.run.group(call).request;
        let mut headers = self.run.headers(call, body, self.is_http2);
        headers.extend(self.headers.clone());
        headers
    }

    async fn over_http2(&self, call: CallId, sender: SendRequest<Bytes>) -> Option<bool> {
        let is_upgrade = self.run.talk.protocol == Protocol::Upgrade;
        let mut request = Request::post(format!("http://pontoon{PATH}"));
        if is_upgrade {
            request = request
                .method(Method::CONNECT)
                .extension(h2::ext::Protocol::from_static("websocket"));
        }
        let mut request = request.body(()).ok()?;
        *request.headers_mut() = self.request_headers(call);
        let mut sender = sender.ready().await.ok()?;
        let (response, stream) = sender.send_request(request, false).ok()?;
        let response = async {
            let (head, body) = response.await.ok()?.into_parts();
            let status = head.status.as_str().to_owned();
            Some((status, head.headers, Receiver::Http2(body)))
        };
        let sender = ready(Some(Sender::http2(stream)));
        Some(self.run.play((call, Side::Client), sender, response).await)
    }

    /// Returns whether the connection can be reused.
    async fn over_http1(
        &self,
        call: CallId,
        (input, output): &mut (Input, Output),
    ) -> Option<bool> {
        let mut headers = self.request_headers(call);
        headers.insert("host", "pontoon".parse().ok()?);
        let player = (call, Side::Client);
        if self.run.talk.protocol == Protocol::Upgrade {
            wire::write_head(output, &format!("GET {PATH} HTTP/1.1"), &headers).await?;
            let (status, headers) = wire::read_head(input).await?;
            // The status with which HTTP/2 accepts an upgrade.
            let status = status.replace("101", "200");
            let response = (status, headers, Receiver::Http1(input, Framing::Raw));
            let sender = ready(Some(Sender::Http1(output, Framing::Raw)));
            self.run.play(player, sender, ready(Some(response))).await;
            return Some(false);
        }
        wire::write_head(output, &format!("POST {PATH} HTTP/1.1"), &headers).await?;
        let response = async move {
            let (status, headers) = wire::read_head(input).await?;
            let body = Receiver::Http1(input, Framing::of(&headers));
            Some((status, headers, body))
        };
        let sender = ready(Some(Sender::Http1(output, Framing::of(&headers))));
        Some(self.run.play(player, sender, response).await)
    }
}
