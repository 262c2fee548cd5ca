//! The server of a conversation. It also responds to the sidecar's own requests.

use super::draw::{End, Protocol};
use super::play::{CallId, Run, Side};
use super::wire::{self, Framing, Receiver, Sender};
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tasks::{self, Kind};
use pontoon_sim::secs;
use std::future::ready;
use std::sync::Arc;
use tokio::io::AsyncWriteExt as _;
use tokio_util::io::InspectWriter;
use tokio_util::sync::CancellationToken;

/// The response to any request that is no call of the conversation.
const MODELS: &str = r#"{"data":[{"id":"m"}]}"#;

pub async fn serve(run: Arc<Run>, listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let run = Arc::clone(&run);
        tasks::spawn(Kind::Worker, "connection", async move {
            let mut start = [0; 3];
            stream.peek(&mut start).await.ok()?;
            if start == *b"PRI" && run.talk.server.has_http2 {
                serve_http2(run, stream).await
            } else {
                serve_http1(&run, stream).await
            }
        });
    }
}

async fn serve_http2(run: Arc<Run>, stream: TcpStream) -> Option<()> {
    let settings = run.talk.server;
    let close = CancellationToken::new();
    // h2 refuses a stream beyond its limit by itself, so only the frame shows that.
    let stream = InspectWriter::new(stream, |bytes: &[u8]| {
        let is_refusal = |frame: &[u8]| frame[..5] == [0, 0, 4, 3, 0] && frame[9..] == [0, 0, 0, 7];
        if settings.streams <= 100 && bytes.windows(13).any(is_refusal) {
            close.cancel();
        }
    });
    let mut connection = h2::server::Builder::new()
        .max_concurrent_streams(settings.streams)
        .initial_window_size(settings.window)
        .initial_connection_window_size(settings.connection_window)
        .reset_stream_duration(secs(86_400))
        .max_concurrent_reset_streams(10_000)
        .max_pending_accept_reset_streams(10_000)
        .handshake(stream)
        .await
        .ok()?;
    for _ in 0..settings.calls_per_connection {
        let (request, responder) = tokio::select! {
            biased;
            () = close.cancelled() => return None,
            accepted = connection.accept() => accepted?.ok()?,
        };
        let respond = respond_over_http2(Arc::clone(&run), request, responder, close.clone());
        tasks::spawn(Kind::Worker, "call", respond);
    }
    connection.accept().await.map(drop)
}

async fn respond_over_http2(
    run: Arc<Run>,
    request: Request<RecvStream>,
    mut responder: SendResponse<Bytes>,
    close: CancellationToken,
) -> Option<()> {
    let (head, body) = request.into_parts();
    let Some(call) = CallId::of(&head.headers) else {
        let mut stream = responder.send_response(Response::new(()), false).ok()?;
        return stream.send_data(MODELS.into(), true).ok();
    };
    let sender = async {
        let group = run.group(call);
        let mut response = Response::builder().status(group.status).body(()).ok()?;
        *response.headers_mut() = run.headers(call, &group.response, true);
        let stream = responder.send_response(response, false).ok()?;
        Some(Sender::http2(stream))
    };
    let path = head.uri.path().to_owned();
    let request = ready(Some((path, head.headers, Receiver::Http2(body))));
    run.play((call, Side::Server), sender, request).await;
    (run.group(call).response.end == End::Close).then(|| close.cancel())
}

async fn serve_http1(run: &Run, stream: TcpStream) -> Option<()> {
    let (mut input, mut output) = wire::split(stream);
    loop {
        let (path, request) = wire::read_head(&mut input).await?;
        let Some(call) = CallId::of(&request) else {
            let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{MODELS}");
            return output.write_all(response.as_bytes()).await.ok();
        };
        let group = run.group(call);
        let mut headers = run.headers(call, &group.response, false);
        let player = (call, Side::Server);
        if run.talk.protocol == Protocol::Upgrade {
            accept_websocket(&request, &mut headers);
            wire::write_head(&mut output, "HTTP/1.1 101 Switching Protocols", &headers).await?;
            let sender = ready(Some(Sender::Http1(&mut output, Framing::Raw)));
            let request = (path, request, Receiver::Http1(&mut input, Framing::Raw));
            run.play(player, sender, ready(Some(request))).await;
            return None;
        }
        let output = &mut output;
        let sender = async move {
            let status = format!("HTTP/1.1 {} Status", group.status);
            wire::write_head(output, &status, &headers).await?;
            Some(Sender::Http1(output, Framing::of(&headers)))
        };
        let body = Receiver::Http1(&mut input, Framing::of(&request));
        let request = ready(Some((path, request, body)));
        run.play(player, sender, request).await.then_some(())?;
    }
}

/// Adds the proof of RFC 6455 4.2.2, if the request has a key.
fn accept_websocket(request: &HeaderMap, response: &mut HeaderMap) {
    if let Some(key) = request.get("sec-websocket-key") {
        let text = [key.as_bytes(), b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"].concat();
        let proof = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &text));
        response.insert("sec-websocket-accept", proof.parse().expect("base64"));
    }
}
