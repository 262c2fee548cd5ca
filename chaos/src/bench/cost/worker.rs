//! The HTTP/1.1 worker of `bench cost`: it echoes requests and WebSocket messages, streams server-sent events at the rate of an LLM,
//! exports rows, or discards audio.

use crate::error::Error;
use crate::net::{self, TcpStream};
use crate::part::TOKENS;
use bytes::Bytes;
use futures::stream;

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use pontoon_net::clock::{self, Instant};
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{shutdown, socket};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, interval_at};

/// Number of concurrent event streams.
pub(super) const STREAMS: u32 = 200;

/// Interval between the tokens of a stream: 20 per second.
const PERIOD: Duration = Duration::from_millis(50);

/// One token, in the format of OpenAI's API.
pub(super) const EVENT: &str = concat!(
    r#"data: {"id":"chatcmpl-0123456789abcdef","object":"chat.completion.chunk","created":1700000000,"#,
    r#""model":"bench","choices":[{"index":0,"delta":{"content":" token"},"finish_reason":null}]}"#,
    "\n\n"
);

/// The value of the header [`TOKENS`] that asks for an endless stream whose phase differs from that of the others.
pub(in crate::bench) const SPREAD: &str = "yes";

/// The one for a stream that gets its tokens together with all others, as from an LLM server's decode steps.
pub(in crate::bench) const STEPS: &str = "steps";
const STEP_PERIOD: Duration = Duration::from_millis(25);

/// The one for a WebSocket whose messages are discarded.
pub(super) const SINK: &str = "sink";

/// The values of the header [`TOKENS`] that ask for a finite response, in place of the endless one.
pub(super) const EXPORT: &str = "export";
pub(super) const ANSWER: &str = "answer";

/// An export has this number of events without a pause, each in a chunk of its own.
pub(super) const EXPORT_ROWS: usize = 20_000;

/// An answer has this number of events, with this interval.
pub(super) const ANSWER_TOKENS: usize = 300;
const ANSWER_PERIOD: Duration = Duration::from_millis(3);

/// The length of each WebSocket message. It fits into a frame's second byte.
pub(super) const MESSAGE: u8 = 100;

/// The distance between the phases of consecutive streams. It is coprime to [`STREAMS`], so fewer streams are spread too.
const PHASE_STEP: u32 = 77;

/// The phase of the next stream.
static STARTED: AtomicU32 = AtomicU32::new(0);

/// Serves until standard input closes.
pub async fn run(listen: SocketAddr) -> Result<(), Error> {
    let listener = socket::listen("the event worker", &listen.to_string()).await?;
    let origin = clock::now();
    let mut connections = JoinSet::new();
    let mut parent_exit = pin!(shutdown::stdin_closed());
    loop {
        tokio::select! {
            _ = &mut parent_exit => return Ok(()),
            accepted = net::accept(&listener) => {
                // The load generator reports a failed connection.
                if let Ok(stream) = accepted {
                    connections.spawn(serve(stream, origin));
                }
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn serve(stream: TcpStream, origin: Instant) {
    let service = service_fn(move |request| respond(request, origin));
    // The client may close its connection at any time.
    http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await
        .ok();
}

type Body = BoxBody<Bytes, !>;

async fn respond(mut request: Request<Incoming>, origin: Instant) -> hyper::Result<Response<Body>> {
    let wanted = request.headers().get(TOKENS).cloned();
    if request.headers().contains_key(UPGRADE) {
        let is_sink = wanted.is_some_and(|wanted| wanted == SINK);
        tasks::spawn(
            Kind::Worker,
            "websocket",
            read_messages(hyper::upgrade::on(&mut request), is_sink),
        );
        let mut response = Response::new(Full::default().boxed());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        return Ok(response);
    }
    let body = request.into_body().collect().await?.to_bytes();
    let (mut ticks, count) = match wanted {
        None => return Ok(Response::new(Full::new(body).boxed())),
        Some(wanted) if wanted == EXPORT => (None, EXPORT_ROWS),
        Some(wanted) if wanted == ANSWER => (Some(interval(ANSWER_PERIOD)), ANSWER_TOKENS),
        Some(wanted) if wanted == STEPS => (Some(interval_at(origin, STEP_PERIOD)), usize::MAX),
        Some(_) => {
            // Streams are spread evenly over the period, so that batching does not depend on how fast a system opened them.
            let phase =
                PERIOD * (STARTED.fetch_add(PHASE_STEP, Ordering::Relaxed) % STREAMS) / STREAMS;
            (Some(interval_at(origin + phase, PERIOD)), usize::MAX)
        }
    };
    if let Some(ticks) = &mut ticks {
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    }
    let events = stream::poll_fn(move |cx| {
        if let Some(ticks) = &mut ticks {
            ready!(ticks.poll_tick(cx));
        }
        let event = Frame::data(Bytes::from_static(EVENT.as_bytes()));
        Poll::Ready(Some(Ok::<_, !>(event)))
    });
    let events = futures::StreamExt::take(events, count);
    let mut response = Response::new(StreamBody::new(events).boxed());
    let headers = response.headers_mut();
    headers.insert(
        "content-type",
        HeaderValue::from_static("text/event-stream"),
    );
    // Sets nginx's `proxy_buffering off` for this response only.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// Discards or returns each message of a client whose masks are zero.
async fn read_messages(upgrade: OnUpgrade, is_sink: bool) -> io::Result<()> {
    let mut socket = TokioIo::new(upgrade.await.map_err(io::Error::other)?);
    if is_sink {
        return tokio::io::copy(&mut socket, &mut tokio::io::sink())
            .await
            .map(drop);
    }
    let mut frame = [0; 6 + MESSAGE as usize];
    loop {
        socket.read_exact(&mut frame).await?;
        frame[4..6].copy_from_slice(&[0x82, MESSAGE]);
        socket.write_all(&frame[4..]).await?;
    }
}
