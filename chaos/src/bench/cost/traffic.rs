//! CPU time per request and per token. Only the processes between client and worker are counted.

use super::worker::{EVENT, SPREAD, STREAMS};
use super::{Figures, Options, Row};
use crate::bench::Other;
use crate::bench::calls::load::{self, Counted, Endpoint, failed};
use crate::bench::calls::systems::{Launcher, Route, System};
use crate::bench::calls::{http1_client, in_turns};
use crate::bench::numbers::median;
use crate::bench::report;
use crate::cluster::proxies::Proxy;
use crate::error::Error;
use crate::part::TOKENS;
use bytes::Bytes;
use futures::future::try_join_all;
use http::HeaderValue;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// Number of concurrent requests. Over HTTP/1.1 each has its own connection.
const CONCURRENCY: usize = 32;

/// Number of connections that the gRPC calls share.
const GRPC_CONNECTIONS: usize = 4;

/// Time between opening the event streams and measuring, in which the previous system closes its streams.
const STREAM_WARM_UP: Duration = Duration::from_secs(1);

const NGINX: Route = Route::Other(Proxy::Nginx);
const HAPROXY: Route = Route::Other(Proxy::Haproxy);

/// The medians of one system under one load.
#[derive(Debug, Serialize)]
pub(super) struct Cpu {
    load: &'static str,
    system: &'static str,
    #[serde(flatten)]
    median: Sample,
}

/// One round of one system. An operation is a request or a token.
#[derive(Debug, Serialize)]
struct Sample {
    per_second: f64,
    /// CPU time per operation of the process that accepts client connections.
    front_us: f64,
    /// CPU time per operation of all processes between client and worker.
    total_us: f64,
}

impl Sample {
    fn new(counted: &Counted<Vec<Duration>>, span: Duration) -> Result<Self, Error> {
        if counted.calls == 0 {
            return Err(Error("no operation completed in a round".to_owned()));
        }
        let operations = counted.calls as f64;
        let used = counted.after.iter().zip(&counted.before);
        let used: Vec<f64> = used
            .map(|(after, before)| after.saturating_sub(*before).as_secs_f64() * 1e6 / operations)
            .collect();
        Ok(Self {
            per_second: operations / span.as_secs_f64(),
            front_us: used.first().copied().unwrap_or_default(),
            total_us: used.iter().sum(),
        })
    }
}

/// All rounds of one load, by system. The first system is Pontoon.
struct Rounds(Vec<(Route, Vec<Sample>)>);

impl Rounds {
    /// The median over the rounds of Pontoon's value divided by the peer's; `None` if the peer was skipped.
    fn ratio(&self, peer: Route, value: fn(&Sample) -> f64) -> Option<f64> {
        let (_, ours) = self.0.first()?;
        let (_, theirs) = self.0.iter().find(|(route, _)| *route == peer)?;
        let pairs = ours.iter().zip(theirs);
        Some(median(
            pairs.map(|(ours, theirs)| value(ours) / value(theirs)),
        ))
    }
}

/// Measures the selected rows that use HTTP/1.1.
pub(super) async fn http1(
    options: &Options,
    launcher: &Launcher,
    figures: &mut Figures,
) -> Result<(), Error> {
    let wants_requests = options.wants(Row::Http1Chain) || options.wants(Row::Http1Node);
    if !wants_requests && !options.wants(Row::Tokens) {
        return Ok(());
    }
    let mut peers = Vec::new();
    if options.common.wants(Other::Nginx) {
        let wants_chain = options.wants(Row::Http1Chain) || options.wants(Row::Tokens);
        if wants_chain && options.common.wants(Other::Rathole) {
            peers.push(Route::NginxRathole);
        }
        if options.wants(Row::Http1Node) {
            peers.push(NGINX);
        }
    }
    let mut systems = start(launcher, Route::PontoonHttp1Stateless, &peers).await?;
    if wants_requests {
        let once = async |system: &System| requests(system, options.span()).await;
        let rounds = compare("HTTP/1.1 request", options, &systems, figures, once).await?;
        let chain = rounds.ratio(Route::NginxRathole, |sample| sample.total_us);
        if let Some(ratio) = chain.filter(|_| options.wants(Row::Http1Chain)) {
            figures.note(
                "http1-chain: CPU of node and sidecar / nginx and rathole",
                ratio,
            );
        }
        if let Some(ratio) = rounds.ratio(NGINX, |sample| sample.front_us) {
            figures.note("http1-node: CPU of the node / nginx", ratio);
        }
    }
    if options.wants(Row::Tokens) {
        systems.retain(|system| system.route != NGINX);
        let once = async |system: &System| tokens(system, options.span()).await;
        let rounds = compare("token", options, &systems, figures, once).await?;
        if let Some(ratio) = rounds.ratio(Route::NginxRathole, |sample| sample.total_us) {
            figures.note("tokens: CPU of node and sidecar / nginx and rathole", ratio);
        }
    }
    Ok(())
}

/// Measures [`Row::Grpc`].
pub(super) async fn grpc(
    options: &Options,
    launcher: &Launcher,
    figures: &mut Figures,
) -> Result<(), Error> {
    let peer = options.common.wants(Other::Haproxy).then_some(HAPROXY);
    let systems = start(launcher, Route::Pontoon, peer.as_slice()).await?;
    let once = async |system: &System| calls(system, options.span()).await;
    let rounds = compare("gRPC call", options, &systems, figures, once).await?;
    if let Some(ratio) = rounds.ratio(HAPROXY, |sample| sample.front_us) {
        figures.note("grpc: CPU of the node / HAProxy", ratio);
    }
    Ok(())
}

/// Starts Pontoon, the baseline if there is one, and the peers, in this order.
pub(super) async fn start(
    launcher: &Launcher,
    ours: Route,
    peers: &[Route],
) -> Result<Vec<System>, Error> {
    let mut systems = vec![launcher.start(ours).await?];
    systems.extend(launcher.start_baseline(ours).await?);
    for peer in peers {
        systems.push(launcher.start(*peer).await?);
    }
    Ok(systems)
}

/// Runs one load against all systems in interleaved rounds, and adds their medians to `figures`.
async fn compare(
    load: &'static str,
    options: &Options,
    systems: &[System],
    figures: &mut Figures,
    once: impl AsyncFn(&System) -> Result<Sample, Error>,
) -> Result<Rounds, Error> {
    eprintln!("measuring CPU per {load}");
    let systems: Vec<&System> = systems.iter().collect();
    let samples = in_turns(options.rounds, &systems, once).await?;
    for (system, samples) in systems.iter().zip(&samples) {
        figures.cpu.push(Cpu {
            load,
            system: system.name,
            median: Sample {
                per_second: median(samples.iter().map(|sample| sample.per_second)),
                front_us: median(samples.iter().map(|sample| sample.front_us)),
                total_us: median(samples.iter().map(|sample| sample.total_us)),
            },
        });
    }
    let routes = systems.iter().map(|system| system.route);
    Ok(Rounds(routes.zip(samples).collect()))
}

async fn requests(system: &System, span: Duration) -> Result<Sample, Error> {
    let connect = |_| http1_client::Caller::connect(&system.endpoint);
    let callers = try_join_all((0..CONCURRENCY).map(connect)).await?;
    let message = Bytes::from_static(b"hello");
    let counted = load::call_all(callers, &message, span, || system.cpu()).await?;
    Sample::new(&counted, span)
}

async fn calls(system: &System, span: Duration) -> Result<Sample, Error> {
    let mut callers = system.connect(GRPC_CONNECTIONS).await?;
    let message = load::message(16);
    // The first call of a connection opens its session.
    for caller in &mut callers {
        caller.call(&message).await?;
    }
    let counted = load::closed_loop(&callers, CONCURRENCY, &message, span, || system.cpu()).await?;
    Sample::new(&counted, span)
}

async fn tokens(system: &System, span: Duration) -> Result<Sample, Error> {
    let mut streams = EventStreams::open(&system.endpoint, STREAMS, SPREAD).await?;
    let before = system.cpu();
    let calls = streams.count(span).await?;
    Sample::new(
        &Counted {
            calls,
            before,
            after: system.cpu(),
        },
        span,
    )
}

/// Endless event streams, which are being read.
pub(in crate::bench) struct EventStreams {
    bytes: Arc<AtomicUsize>,
    readers: JoinSet<Result<!, Error>>,
}

impl EventStreams {
    /// `timing` is the value of the header [`TOKENS`].
    pub(in crate::bench) async fn open(
        endpoint: &Endpoint,
        count: u32,
        timing: &'static str,
    ) -> Result<Self, Error> {
        let mut endpoint = endpoint.clone();
        endpoint
            .headers
            .insert(TOKENS, HeaderValue::from_static(timing));
        let bytes = Arc::new(AtomicUsize::new(0));
        let open = |_| async {
            let mut caller = http1_client::Caller::connect(&endpoint).await?;
            caller.ask(&load::CHAT).await
        };
        let bodies = load::open_streams(count, open).await?;
        let readers = bodies
            .into_iter()
            .map(|body| read(body, Arc::clone(&bytes)))
            .collect();
        tokio::time::sleep(STREAM_WARM_UP).await;
        Ok(Self { bytes, readers })
    }

    /// The number of tokens that arrive in the next `span`.
    pub(in crate::bench) async fn count(&mut self, span: Duration) -> Result<u64, Error> {
        self.bytes.store(0, Ordering::Relaxed);
        if let Ok(Some(ended)) = tokio::time::timeout(span, self.readers.join_next()).await {
            ended.map_err(failed)??;
        }
        Ok((self.bytes.load(Ordering::Relaxed) / EVENT.len()) as u64)
    }
}

/// Counts the bytes of an endless stream. A proxy may merge or split events, so frames are not tokens.
async fn read(mut body: Incoming, bytes: Arc<AtomicUsize>) -> Result<!, Error> {
    while let Some(frame) = body.frame().await {
        let length = frame.map_err(failed)?.data_ref().map_or(0, Bytes::len);
        bytes.fetch_add(length, Ordering::Relaxed);
    }
    Err(Error("an event stream ended early".to_owned()))
}

/// Formats the medians; empty if there are none.
pub(super) fn table(cpu: &[Cpu]) -> String {
    if cpu.is_empty() {
        return String::new();
    }
    let rows = cpu.iter().map(|row| {
        vec![
            row.load.to_owned(),
            row.system.to_owned(),
            format!("{:.0}", row.median.per_second),
            format!("{:.1}", row.median.front_us),
            format!("{:.1}", row.median.total_us),
        ]
    });
    let heads = [
        "operation",
        "system",
        "per second",
        "front proxy CPU us",
        "total CPU us",
    ];
    report::table(&heads, &rows.collect::<Vec<_>>())
}
