//! The HTTP/1.1 worker of `bench cost`: it echoes requests, or streams server-sent events at the rate of an LLM.

use crate::error::Error;
use crate::net::{self, TcpStream};
use crate::part::TOKENS;
use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use pontoon_net::clock::{self, Instant};
use pontoon_net::{shutdown, socket};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval_at};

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
        .await
        .ok();
}

type Body = BoxBody<Bytes, Infallible>;

async fn respond(request: Request<Incoming>, origin: Instant) -> hyper::Result<Response<Body>> {
    let wants_events = request.headers().contains_key(TOKENS);
    let body = request.into_body().collect().await?.to_bytes();
    if !wants_events {
        return Ok(Response::new(Full::new(body).boxed()));
    }
    // Streams are spread evenly over the period, so that batching does not depend on how fast a system opened them.
    let phase = PERIOD * (STARTED.fetch_add(PHASE_STEP, Ordering::Relaxed) % STREAMS) / STREAMS;
    let mut ticks = interval_at(origin + phase, PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let event = |_| {
        Some(Ok::<_, Infallible>(Frame::data(Bytes::from_static(
            EVENT.as_bytes(),
        ))))
    };
    let events = stream::poll_fn(move |cx| ticks.poll_tick(cx).map(event));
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
