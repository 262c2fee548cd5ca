//! `bench llm`: an OpenAI client calls a distant worker through one node, compared with nginx in front of a rathole tunnel.
//!
//! Both systems encrypt the client's connection and the tunnel, and log each call. The benchmark measures the time to the first
//! token after a pause, then CPU time and memory under load.
//!
//! The emulator delays the bytes and the dials between the worker's machine and the server. It has no congestion window, so
//! large requests are faster than in a real network.

use super::calls::http1_client::Caller;
use super::calls::load::{self, CHAT, Endpoint, failed};
use super::cost::audio::AudioStreams;
use super::cost::traffic::EventStreams;
use super::cost::worker::{SPREAD, STEPS};
use super::numbers::median;
use super::{CommonOptions, Other, report};
use crate::cluster::folder::Folder;
use crate::cluster::plan::{Plan, Workers};
use crate::cluster::process::Process;
use crate::cluster::program;
use crate::cluster::proxies::start_public_nginx;
use crate::cluster::rathole::Rathole;
use crate::cluster::world::World;
use crate::error::Error;
use crate::net::{Ports, local};
use futures::future::try_join_all;
use http_body_util::BodyExt as _;
use pontoon_net::clock;
use pontoon_netem::Site;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const SERVER: Site = Site::Node(0);
const MACHINE: Site = Site::Sidecar(0);

/// The number of calls in a burst.
const BURST: u32 = 8;

/// The number of concurrent requests or streams under load.
const CONCURRENCY: u32 = 100;

/// The numbers of streams in a decode step. The worker has twice as many slots as the larger one.
const BATCHES: [u32; 2] = [64, 256];

const AUDIO_STREAMS: u32 = 200;

/// The time for the systems to connect and to measure their round trips.
const SETTLE: Duration = Duration::from_secs(5);

/// The duration of each measurement under load.
const SPAN: Duration = Duration::from_secs(3);

/// The arguments of this benchmark.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Round trip between the worker's machine and the server
    #[arg(long, default_value = "80ms", value_name = "DURATION", value_parser = pontoon_net::duration::parse)]
    pub rtt: Duration,
    /// Pauses before a call, one result for each; a burst follows another pause like the last
    #[arg(long, value_delimiter = ',', default_values = ["3s", "15s"], value_name = "DURATION", value_parser = pontoon_net::duration::parse)]
    pub pauses: Vec<Duration>,
    /// Number of interleaved rounds under load; their results are medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=50))]
    pub rounds: u32,
    /// rathole binary; docs/benchmarks.md says how to build it [default: rathole on PATH]
    #[arg(long, value_name = "PATH")]
    pub rathole: Option<PathBuf>,
    /// Options of all benchmarks.
    #[command(flatten)]
    pub common: CommonOptions,
}

/// The results.
#[derive(Debug, Serialize)]
struct Figures {
    date: String,
    machine: String,
    rtt_ms: u128,
    rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    what: String,
    /// The value for Pontoon, and for nginx with rathole.
    values: Vec<f64>,
}

/// The processes between the client and the worker.
struct System<'a> {
    endpoint: Endpoint,
    hops: Vec<&'a Process>,
}

/// Runs the benchmark, and returns its results as text.
pub async fn run(options: &Options) -> Result<String, Error> {
    let home = options.common.home()?;
    let plan = Plan {
        tls: true,
        ..Plan::single(Workers::Openai, 2 * BATCHES[1])
    };
    let world = World::start(&home, &program(options.common.pontoon.clone())?, &plan).await?;
    world.emulator.change(|links| {
        for (from, to) in [(SERVER, MACHINE), (MACHINE, SERVER)] {
            links.change(from, to, |link| {
                link.delay_ms = options.rtt.as_millis() as u64 / 2
            });
        }
    });
    let certificates = world.certificates.as_ref();
    let certificates = certificates.ok_or_else(|| failed("the node has no certificate"))?;
    let node = &world.nodes[0];
    let tls = Arc::new(certificates.client_config()?);
    let endpoint = |port| {
        Ok::<_, Error>(Endpoint {
            tls: Some(Arc::clone(&tls)),
            ..Endpoint::of_openai(port, &world.function.key)?
        })
    };
    let mut systems = vec![System {
        endpoint: endpoint(node.listen.client_tls.port())?,
        hops: vec![&node.process, &world.workers[0].sidecar],
    }];
    let folder = Folder::inside(&home)?;
    let mut links = JoinSet::new();
    let mut chain = Vec::new();
    if options.common.wants(Other::Nginx) && options.common.wants(Other::Rathole) {
        let mut ports = Ports::default();
        let port = ports.take()?;
        let rathole = Rathole {
            listen: ports.take()?,
            control: ports.take()?,
            dialed: ports.take()?,
            worker: world.workers[0].address().port(),
            encrypted: true,
        };
        let from = local(rathole.dialed);
        let to = local(rathole.control);
        let emulator = &world.emulator;
        let listening = emulator.listen(from, Some(MACHINE), SERVER, to, &mut links);
        listening.await.map_err(failed)?;
        chain.extend(rathole.start(options.rathole.as_deref(), &folder)?);
        let files = certificates.config(&node.name);
        chain.push(start_public_nginx(&home, &folder, (port, rathole.listen), &files).await?);
        systems.push(System {
            endpoint: endpoint(port)?,
            hops: chain.iter().collect(),
        });
    }
    let mut rows = after_pauses(options, &systems).await?;
    rows.extend(Box::pin(under_load(options, &systems)).await?);
    let figures = Figures {
        date: clock::today(),
        machine: report::machine(),
        rtt_ms: options.rtt.as_millis(),
        rows,
    };
    Ok(options.common.format(&figures, figures.text()))
}

async fn after_pauses(options: &Options, systems: &[System<'_>]) -> Result<Vec<Row>, Error> {
    let mut steps = vec![("the first call".to_owned(), SETTLE, 1)];
    for pause in &options.pauses {
        steps.push((format!("one call after {pause:?}"), *pause, 1));
    }
    if let Some(pause) = options.pauses.last() {
        steps.push((format!("{BURST} calls after {pause:?}"), *pause, BURST));
    }
    let mut rows = Vec::new();
    for (what, pause, calls) in steps {
        eprintln!("{what}");
        sleep(pause).await;
        let mut values = Vec::new();
        for system in systems {
            values.push(system.first_token(calls).await?.as_secs_f64() * 1e3);
        }
        let what = format!("{what}, ms");
        rows.push(Row { what, values });
    }
    Ok(rows)
}

async fn under_load(options: &Options, systems: &[System<'_>]) -> Result<Vec<Row>, Error> {
    let mut samples = vec![Vec::new(); systems.len()];
    for round in 1..=options.rounds {
        eprintln!("under load: round {round} of {}", options.rounds);
        for (system, samples) in systems.iter().zip(&mut samples) {
            let request = system.request_cpu_us().await?;
            let token = system.token_cpu_us(CONCURRENCY, SPREAD).await?;
            let memory = system.memory_mb();
            let small_step = system.token_cpu_us(BATCHES[0], STEPS).await?;
            let large_step = system.token_cpu_us(BATCHES[1], STEPS).await?;
            samples.push([
                request,
                token,
                small_step,
                large_step,
                system.audio_cpu_us().await?,
                memory,
            ]);
        }
    }
    let names = [
        "CPU per request, us",
        "CPU per token, us",
        "the same in decode steps of 64 streams",
        "the same with 256 streams",
        "CPU per message of 200 audio streams, us",
        "memory, MB",
    ];
    let row = |(index, what): (usize, &str)| Row {
        what: what.to_owned(),
        values: samples
            .iter()
            .map(|rounds| median(rounds.iter().map(|sample| sample[index])))
            .collect(),
    };
    Ok(names.into_iter().enumerate().map(row).collect())
}

impl System<'_> {
    /// The time for `calls` concurrent calls, each on a new connection. The worker responds immediately.
    async fn first_token(&self, calls: u32) -> Result<Duration, Error> {
        let began = clock::now();
        let call = async |_| {
            let mut caller = Caller::connect(&self.endpoint).await?;
            caller.ask(&CHAT).await?.collect().await.map_err(failed)
        };
        try_join_all((0..calls).map(call)).await?;
        Ok(began.elapsed())
    }

    async fn request_cpu_us(&self) -> Result<f64, Error> {
        let connect = |_| Caller::connect(&self.endpoint);
        let callers = try_join_all((0..CONCURRENCY).map(connect)).await?;
        let counted = load::call_all(callers, &CHAT, SPAN, || self.cpu_us()).await?;
        Ok((counted.after - counted.before) / counted.calls as f64)
    }

    async fn token_cpu_us(&self, count: u32, timing: &'static str) -> Result<f64, Error> {
        let mut streams = EventStreams::open(&self.endpoint, count, timing).await?;
        let before = self.cpu_us();
        let tokens = streams.count(SPAN).await?;
        Ok((self.cpu_us() - before) / tokens as f64)
    }

    async fn audio_cpu_us(&self) -> Result<f64, Error> {
        let mut streams = AudioStreams::open(&self.endpoint, AUDIO_STREAMS).await?;
        streams.send(SPAN / 3).await?;
        let before = self.cpu_us();
        let messages = streams.send(SPAN).await?;
        Ok((self.cpu_us() - before) / messages as f64)
    }

    fn cpu_us(&self) -> f64 {
        let total: Duration = self.hops.iter().filter_map(|hop| hop.cpu()).sum();
        total.as_secs_f64() * 1e6
    }

    fn memory_mb(&self) -> f64 {
        self.hops.iter().filter_map(|hop| hop.memory()).sum::<u64>() as f64 / 1e6
    }
}

impl Figures {
    fn text(&self) -> String {
        let row = |row: &Row| {
            let cells = row.values.iter().map(|value| format!("{value:.0}"));
            [row.what.clone()].into_iter().chain(cells).collect()
        };
        let rows: Vec<Vec<String>> = self.rows.iter().map(row).collect();
        let heads = &["", "pontoon", "nginx + rathole"][..rows[0].len()];
        format!(
            "{}, {}; round trip {} ms\n\n{}",
            self.date,
            self.machine,
            self.rtt_ms,
            report::table(heads, &rows)
        )
    }
}
