//! Calls over HTTP/1.1 on both sides, as clients of OpenAI's API and most web servers speak it.

use super::load::{self, Calls, Endpoint, failed};
use super::systems::{Launcher, Route, System};
use super::{Cost, Load, Options, in_turns, others};
use crate::cluster::proxies::Proxy;
use crate::error::Error;
use crate::net::{self, local};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use std::time::Duration;

/// Number of connections, each with one call at a time.
const CONNECTIONS: u32 = 32;

/// Sizes of the messages, in bytes.
const SIZES: [u32; 2] = [5, 65_536];

/// Measures CPU time per call, beside nginx.
pub(super) async fn measure(options: &Options, launcher: &Launcher) -> Result<Vec<Cost>, Error> {
    let beside = others(&options.common).any(|route| route == Route::Other(Proxy::Nginx));
    let beside = beside.then_some(Route::Other(Proxy::NginxHttp1));
    let mut systems = Vec::new();
    for route in beside.into_iter().chain([Route::PontoonHttp1]) {
        eprintln!("starting {}, HTTP/1.1", route.name());
        systems.push(launcher.start(route).await?);
    }
    let systems: Vec<&System> = systems.iter().collect();
    let span = Duration::from_millis(options.span_ms);
    let mut rows = Vec::new();
    for bytes in SIZES {
        eprintln!("http1: {bytes} B");
        let once = async |system: &System| once(system, bytes, span).await;
        let seen = in_turns(options.rounds, &systems, once).await?;
        rows.extend(seen.iter().map(|seen| Cost::median(seen)));
    }
    Ok(rows)
}

async fn once(system: &System, bytes: u32, span: Duration) -> Result<Cost, Error> {
    let mut callers = Vec::new();
    for _ in 0..CONNECTIONS {
        callers.push(Caller::connect(&system.endpoint).await?);
    }
    let message = Bytes::from(vec![7; bytes as usize]);
    let counted = load::call_all(callers, &message, span, || system.cpu()).await?;
    let load = Load {
        bytes,
        streams: CONNECTIONS,
        connections: CONNECTIONS,
    };
    Ok(Cost::new(system, load, span, &counted))
}

/// A client's connection.
pub(super) struct Caller {
    sender: SendRequest<Full<Bytes>>,
    headers: HeaderMap,
}

impl Caller {
    pub(super) async fn connect(endpoint: &Endpoint) -> Result<Self, Error> {
        let stream = net::dial(local(endpoint.port)).await.map_err(failed)?;
        let made = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = made.map_err(failed)?;
        load::drive(connection);
        let mut headers = endpoint.headers.clone();
        let host = local(endpoint.port).to_string();
        headers.insert("host", HeaderValue::from_str(&host).map_err(failed)?);
        Ok(Self { sender, headers })
    }

    /// Makes a call, and returns the body of its answer as soon as that begins.
    pub(super) async fn ask(&mut self, message: &Bytes) -> Result<Incoming, Error> {
        let mut request = Request::post("/echo").body(Full::new(message.clone()));
        if let Ok(request) = &mut request {
            *request.headers_mut() = self.headers.clone();
        }
        self.sender.ready().await.map_err(failed)?;
        let answer = self.sender.send_request(request.map_err(failed)?).await;
        let (head, body) = answer.map_err(failed)?.into_parts();
        match head.status.is_success() {
            true => Ok(body),
            false => Err(Error(format!("the answer is {}", head.status))),
        }
    }
}

impl Calls for Caller {
    async fn call(&mut self, message: &Bytes) -> Result<(), Error> {
        let answer = self.ask(message).await?.collect().await;
        match answer.map_err(failed)?.to_bytes() == message {
            true => Ok(()),
            false => Err(Error("the answer differs from the message".to_owned())),
        }
    }
}
