//! `bench router`: the mean time of LLM calls to a pool of simulated GPUs, through Pontoon and through other routers.
//!
//! Each system gets GPUs of its own (`gpu`), and the same calls (`workloads`) at the same time. Clients send no affinity header, and
//! all systems have their default settings. `chart` draws the results.

mod chart;
mod gpu;
mod workloads;

use super::calls::http1_client::Caller;
use super::calls::load::Endpoint;
use super::report::{self, Goal};
use super::{CommonOptions, Other};
use crate::cluster;
use crate::cluster::folder::{self, Folder};
use crate::cluster::pontoon::Pontoon;
use crate::cluster::process::Process;
use crate::cluster::{proxies, pypi, wait_for};
use crate::error::Error;
use crate::net::{Ports, local};
use futures::future::try_join_all;
use gpu::{Chat, Gpu, MODELS, Message};
use http_body_util::BodyExt as _;
use pontoon_net::clock;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;
use workloads::{Conversation, Workload};

const PONTOON: &str = "Pontoon";

/// The arguments of this benchmark.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Time in which conversations begin, in seconds
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub seconds: u64,
    /// Number of Pontoon's three nodes that receive calls
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub nodes: u8,
    /// Seed of the conversations
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Also draw the results into this SVG file
    #[arg(long, value_name = "PATH")]
    pub chart: Option<PathBuf>,
    /// Options of all benchmarks.
    #[command(flatten)]
    pub common: CommonOptions,
}

#[derive(Debug, Serialize)]
struct Figures {
    date: String,
    machine: String,
    rows: Vec<Row>,
    goals: Vec<Goal>,
}

#[derive(Debug, Serialize)]
struct Row {
    workload: &'static str,
    system: &'static str,
    mean_seconds: f64,
    to_best_peer: f64,
    /// The share of the prompts' bytes that were cached.
    cached: f64,
}

/// A router with its GPUs.
struct System {
    name: &'static str,
    entries: Vec<Endpoint>,
    gpus: Vec<Arc<Gpu>>,
    _servers: JoinSet<()>,
    _processes: Vec<Process>,
    _cluster: Option<Pontoon>,
    // Dropped last: the processes write into it.
    _folder: Folder,
}

/// Runs the benchmark, and returns its results as text.
pub async fn run(options: &Options) -> Result<String, Error> {
    let peers = [Other::Haproxy, Other::Sglang, Other::Vllm]
        .into_iter()
        .filter(|peer| options.common.wants(*peer));
    let kinds = Vec::from_iter([None].into_iter().chain(peers.map(Some)));
    let mut pools = Vec::new();
    for workload in &workloads::ALL {
        eprintln!("starting the systems for {}", workload.name);
        let mut systems = Vec::new();
        for kind in &kinds {
            systems.push(System::start(options, workload, *kind).await?);
        }
        pools.push((workload, systems));
    }
    let measured = pools
        .iter()
        .map(|(workload, systems)| compare(options, workload, systems));
    let rows = Vec::from_iter(try_join_all(measured).await?.into_iter().flatten());
    if let Some(path) = &options.chart {
        folder::write(path, &chart::svg(&rows))?;
    }
    let ours = rows
        .iter()
        .filter(|row| row.system == PONTOON && kinds.len() > 1);
    let goals = ours.map(|row| {
        Goal::at_most(
            "router",
            format!("{} / best peer", row.workload),
            row.to_best_peer,
            1.15,
        )
    });
    let figures = Figures {
        date: clock::today(),
        machine: report::machine(),
        goals: goals.collect(),
        rows,
    };
    Ok(options.common.format(&figures, figures.text()))
}

async fn compare(
    options: &Options,
    workload: &Workload,
    systems: &[System],
) -> Result<Vec<Row>, Error> {
    let conversations = workload.draw(options.seed, Duration::from_secs(options.seconds));
    let means = try_join_all(
        systems
            .iter()
            .map(|system| system.mean_seconds(&conversations)),
    )
    .await?;
    let best_peer = means[1..]
        .iter()
        .copied()
        .reduce(f64::min)
        .unwrap_or(means[0]);
    let row = |(system, mean_seconds): (&System, f64)| Row {
        workload: workload.name,
        system: system.name,
        mean_seconds,
        to_best_peer: mean_seconds / best_peer,
        cached: system.total(|gpu| &gpu.cached_bytes) / system.total(|gpu| &gpu.prompt_bytes),
    };
    Ok(systems.iter().zip(means).map(row).collect())
}

impl System {
    /// Starts a peer, or Pontoon for `None`.
    async fn start(
        options: &Options,
        workload: &Workload,
        peer: Option<Other>,
    ) -> Result<Self, Error> {
        let home = options.common.home()?;
        let folder = Folder::inside(&home)?;
        let mut ports = Ports::default();
        let mut servers = JoinSet::new();
        let mut gpus = Vec::new();
        let mut to = Vec::new();
        for slowdown in workload.gpus {
            let port = ports.take()?;
            gpus.push(Gpu::start(port, workload.slots, *slowdown, &mut servers).await?);
            to.push(port);
        }
        let port = ports.take()?;
        let mut entries = vec![Endpoint::of_openai(port, "unused")?];
        let mut cluster = None;
        let (name, processes) = match peer {
            Some(Other::Sglang) => (
                "SGLang",
                vec![
                    python_router(
                        options,
                        &folder,
                        pypi::SGLANG_ROUTER,
                        [port, ports.take()?],
                        &to,
                    )
                    .await?,
                ],
            ),
            Some(Other::Vllm) => (
                "vLLM",
                vec![
                    python_router(
                        options,
                        &folder,
                        pypi::VLLM_ROUTER,
                        [port, ports.take()?],
                        &to,
                    )
                    .await?,
                ],
            ),
            Some(_) => (
                "HAProxy",
                vec![
                    proxies::start_http1_haproxy(&home, &folder, port, &to, workload.slots).await?,
                ],
            ),
            None => {
                let program = cluster::program(options.common.pontoon.clone())?;
                let nodes = cluster.insert(Pontoon::start(&home, &program).await?);
                let function = nodes.openai_function(workload.slots).await?;
                nodes.add_aliases(&function, &MODELS).await?;
                let key = function.key;
                let entry = |node| Endpoint::of_openai(nodes.client(node), &key);
                entries = (0..options.nodes.into())
                    .map(entry)
                    .collect::<Result<_, _>>()?;
                let sidecars = to.iter().map(|port| nodes.attach(*port, workload.slots));
                (PONTOON, sidecars.collect::<Result<_, _>>()?)
            }
        };
        let system = Self {
            name,
            entries,
            gpus,
            _servers: servers,
            _processes: processes,
            _cluster: cluster,
            _folder: folder,
        };
        wait_for(name, || system.reaches_all_gpus()).await?;
        Ok(system)
    }

    /// Makes a few short calls that have nothing in common.
    async fn reaches_all_gpus(&self) -> Result<(), Error> {
        let call = async |number| {
            let content = u64::from_le_bytes(pontoon_net::random::bytes()).to_string();
            let chat = Chat {
                model: MODELS[0].to_owned(),
                messages: vec![Message {
                    role: "user".to_owned(),
                    content,
                }],
                prompt: None,
                max_tokens: 10,
                stream: true,
            };
            self.call(number, &chat).await
        };
        try_join_all((0..8).map(call)).await?;
        let is_unused = self
            .gpus
            .iter()
            .any(|gpu| gpu.prompt_bytes.load(Ordering::Relaxed) == 0);
        if is_unused {
            Err(Error("a GPU has got no call".to_owned()))
        } else {
            Ok(())
        }
    }

    async fn mean_seconds(&self, conversations: &[Conversation]) -> Result<f64, Error> {
        let play = async |(first, conversation): (usize, &Conversation)| {
            let mut total = Duration::ZERO;
            for (number, (pause, chat)) in (first..).zip(conversation) {
                sleep(*pause).await;
                total += self.call(number, chat).await?;
            }
            Ok::<_, Error>(total)
        };
        let totals = try_join_all(conversations.iter().enumerate().map(play)).await?;
        let calls: usize = conversations.iter().map(Vec::len).sum();
        Ok(totals.iter().sum::<Duration>().as_secs_f64() / calls as f64)
    }

    /// The duration of a call. Its number selects the node.
    async fn call(&self, number: usize, chat: &Chat) -> Result<Duration, Error> {
        let failed = |error: &dyn std::fmt::Display| {
            Error(format!("a call through {} has failed: {error}", self.name))
        };
        let request = serde_json::to_vec(chat).map_err(|error| failed(&error))?;
        let mut entry = self.entries[number % self.entries.len()].clone();
        if chat.prompt.is_some() {
            entry.path = http::Uri::from_static("/v1/completions");
        }
        let mut caller = Caller::connect(&entry).await?;
        let began = clock::now();
        let response = caller
            .ask(&request.into())
            .await
            .map_err(|error| failed(&error))?;
        response.collect().await.map_err(|error| failed(&error))?;
        Ok(began.elapsed())
    }

    fn total(&self, counter: fn(&Gpu) -> &AtomicU64) -> f64 {
        self.gpus
            .iter()
            .map(|gpu| counter(gpu).load(Ordering::Relaxed) as f64)
            .sum()
    }
}

/// Starts SGLang's or vLLM's router with its cache-aware policy. Neither can turn its metrics port off.
async fn python_router(
    options: &Options,
    folder: &Folder,
    router: pypi::Module,
    [port, metrics]: [u16; 2],
    to: &[u16],
) -> Result<Process, Error> {
    let python = pypi::python_with(&options.common.home()?, router).await?;
    let urls = String::from_iter(to.iter().map(|port| format!(" http://{}", local(*port))));
    let arguments = format!(
        "-m {}.launch_router --policy cache_aware --host 127.0.0.1 --port {port} --prometheus-host 127.0.0.1 --prometheus-port {metrics} \
         --worker-startup-check-interval 1 --worker-urls{urls}",
        router.name
    );
    let offline = [("HF_HUB_OFFLINE", "1".into())];
    Process::start_with(
        router.name,
        folder.path(),
        (&[], &python),
        arguments.split(' '),
        &offline,
    )
}

impl Figures {
    fn text(&self) -> String {
        let rows = Vec::from_iter(self.rows.iter().map(|row| {
            vec![
                row.workload.to_owned(),
                row.system.to_owned(),
                format!("{:.2}", row.mean_seconds),
                format!("{:.2}", row.to_best_peer),
                format!("{:.0} %", 100.0 * row.cached),
            ]
        }));
        let table = report::table(
            &[
                "workload",
                "system",
                "mean call, s",
                "to best peer",
                "cached",
            ],
            &rows,
        );
        format!(
            "{}, {}; simulated GPUs\n\n{table}\n{}",
            self.date,
            self.machine,
            report::goals(&self.goals)
        )
    }
}
