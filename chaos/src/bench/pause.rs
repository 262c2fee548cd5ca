//! `bench pause`: the time to the first token from a remote worker after an idle period, compared with nginx in front of a
//! rathole tunnel.
//!
//! The emulator delays the bytes and the dials between the worker's machine and the server. It has no congestion window, so
//! large requests are faster than in a real network.

use super::calls::http1_client::Caller;
use super::calls::load::{CHAT, Endpoint, failed};
use super::{CommonOptions, Other, report};
use crate::cluster::folder::Folder;
use crate::cluster::plan::{Plan, Workers};
use crate::cluster::pontoon::program;
use crate::cluster::proxies::Proxy;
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
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The number of calls in a burst, and of the worker's slots.
const BURST: u32 = 8;

/// The time for the systems to connect and to measure their round trips.
const SETTLE: Duration = Duration::from_secs(5);

/// The arguments of this benchmark.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Round trip between the worker's machine and the server
    #[arg(long, default_value = "80ms", value_name = "DURATION", value_parser = pontoon_net::duration::parse)]
    pub rtt: Duration,
    /// Pauses before a call, one result for each; a burst follows another pause like the last
    #[arg(long, value_delimiter = ',', default_values = ["3s", "15s"], value_name = "DURATION", value_parser = pontoon_net::duration::parse)]
    pub pauses: Vec<Duration>,
    /// rathole binary, from `cargo install rathole` [default: rathole on PATH]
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
    /// Milliseconds until the last call receives its first bytes: through Pontoon, and through nginx and rathole.
    ms: Vec<f64>,
}

/// Runs the benchmark, and returns its results as text.
pub async fn run(options: &Options) -> Result<String, Error> {
    let (home, program) = (
        options.common.home()?,
        program(options.common.pontoon.clone())?,
    );
    let plan = Plan {
        tls: true,
        ..Plan::single(Workers::Openai, BURST)
    };
    let world = World::start(&home, &program, &plan).await?;
    let (server, machine) = (Site::Node(0), Site::Sidecar(0));
    world.emulator.change(|links| {
        for (from, to) in [(server, machine), (machine, server)] {
            links.change(from, to, |link| {
                link.delay_ms = options.rtt.as_millis() as u64 / 2
            });
        }
    });
    let mut endpoints = vec![Endpoint::of_openai(
        world.nodes[0].listen.client.port(),
        &world.function.key,
    )?];
    let (folder, mut links, mut chain) = (Folder::inside(&home)?, JoinSet::new(), Vec::new());
    if options.common.wants(Other::Nginx) && options.common.wants(Other::Rathole) {
        let mut ports = Ports::default();
        let (port, listen, control, dialed) =
            (ports.take()?, ports.take()?, ports.take()?, ports.take()?);
        let listening = world.emulator.listen(
            local(dialed),
            Some(machine),
            server,
            local(control),
            &mut links,
        );
        listening.await.map_err(failed)?;
        let worker = world.workers[0].address().port();
        chain.extend(
            Rathole {
                listen,
                control,
                dialed,
                worker,
            }
            .start(options.rathole.as_deref(), &folder)?,
        );
        chain.push(Proxy::Nginx.start(&home, &folder, port, &[listen]).await?);
        endpoints.push(Endpoint::of_openai(port, &world.function.key)?);
    }
    let after = options
        .pauses
        .iter()
        .map(|pause| (format!("one call after {pause:?}"), *pause, 1));
    let burst = options
        .pauses
        .last()
        .map(|pause| (format!("{BURST} calls after {pause:?}"), *pause, BURST));
    let mut rows = Vec::new();
    for (what, pause, calls) in [("the first call".to_owned(), SETTLE, 1)]
        .into_iter()
        .chain(after)
        .chain(burst)
    {
        eprintln!("{what}");
        sleep(pause).await;
        let mut ms = Vec::new();
        for endpoint in &endpoints {
            ms.push(first_bytes(endpoint, calls).await?.as_secs_f64() * 1e3);
        }
        rows.push(Row { what, ms });
    }
    let figures = Figures {
        date: clock::today(),
        machine: report::machine(),
        rtt_ms: options.rtt.as_millis(),
        rows,
    };
    Ok(options.common.format(&figures, figures.text()))
}

/// Makes `calls` concurrent calls, each on a new connection. The worker responds immediately.
async fn first_bytes(endpoint: &Endpoint, calls: u32) -> Result<Duration, Error> {
    let began = clock::now();
    let call = async |_| {
        Caller::connect(endpoint)
            .await?
            .ask(&CHAT)
            .await?
            .collect()
            .await
            .map_err(failed)
    };
    try_join_all((0..calls).map(call)).await?;
    Ok(began.elapsed())
}

impl Figures {
    fn text(&self) -> String {
        let cell = |ms: &f64| format!("{ms:.0} ({:.2})", ms / self.rtt_ms.max(1) as f64);
        let row = |row: &Row| {
            [row.what.clone()]
                .into_iter()
                .chain(row.ms.iter().map(cell))
                .collect()
        };
        let rows: Vec<Vec<String>> = self.rows.iter().map(row).collect();
        let heads = &["ms (round trips)", "pontoon", "nginx + rathole"][..rows[0].len()];
        format!(
            "{}, {}; round trip {} ms\n\n{}",
            self.date,
            self.machine,
            self.rtt_ms,
            report::table(heads, &rows)
        )
    }
}
