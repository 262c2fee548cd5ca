//! `bench floods`: the latency of a client's calls while hostile clients flood the node.
//!
//! One client calls through a node at a steady rate while others flood the same port. All processes share one machine, so as
//! a control the same flood is also sent to a server that only reads. The difference is the flood's cost to the node.

use super::CommonOptions;
use super::calls::load;
use super::calls::systems::{Launcher, Route, System};
use super::numbers::{median, percentile};
use super::report::{self, Goal};
use crate::error::Error;
use crate::net;
use crate::scenario::Flood;
use crate::workload::flood;
use pontoon_net::clock;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;

/// Number of calls per second of the measured client.
const RATE: f64 = 500.0;

/// Number of its connections.
const CONNECTIONS: usize = 4;

/// The arguments of this benchmark.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Floods to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [
        Flood::RapidReset, Flood::Continuation, Flood::Settings, Flood::Ping, Flood::Headers,
        Flood::ZeroWindow, Flood::SlowHead, Flood::Idle,
    ])]
    pub only: Vec<Flood>,
    /// Number of rounds; results are medians over all rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=50))]
    pub rounds: u32,
    /// Duration of each measurement, in milliseconds
    #[arg(long, default_value_t = 2_000, value_name = "MS",
          value_parser = clap::value_parser!(u64).range(100..=60_000))]
    pub span_ms: u64,
    /// Options of all benchmarks.
    #[command(flatten)]
    pub common: CommonOptions,
}

/// The results.
#[derive(Clone, Debug, Serialize)]
struct Figures {
    date: String,
    machine: String,
    rounds: u32,
    span_ms: u64,
    rows: Vec<Row>,
    goals: Vec<Goal>,
}

/// The medians for one flood.
#[derive(Clone, Debug, Serialize)]
struct Row {
    flood: Flood,
    /// The latency of calls while the flood goes to the control.
    control_p99_us: f64,
    /// The latency of calls while the flood goes to the node.
    p99_us: f64,
    /// Growth of the node's memory until the end of the last round.
    grown_mib: f64,
}

/// Runs the benchmark, and returns its results as text.
pub async fn run(options: &Options) -> Result<String, Error> {
    let launcher = Launcher::new(&options.common)?;
    let system = launcher.start(Route::Pontoon).await?;
    let mut sink = launcher.start_sink()?;
    let mut rows = Vec::new();
    for flood in &options.only {
        eprintln!("{flood:?}");
        rows.push(row(options, &system, sink.port, *flood).await?);
    }
    sink.process.check_running()?;
    let goals = rows.iter().map(|row| {
        let what = format!("p99 latency / control, {:?}", row.flood);
        Goal::at_most("S-9", what, row.p99_us / row.control_p99_us, 1.5)
    });
    let figures = Figures {
        date: clock::today(),
        machine: report::machine(),
        rounds: options.rounds,
        span_ms: options.span_ms,
        goals: goals.collect(),
        rows,
    };
    Ok(options.common.format(&figures, figures.text()))
}

async fn row(options: &Options, system: &System, sink: u16, flood: Flood) -> Result<Row, Error> {
    let span = Duration::from_millis(options.span_ms);
    let message = load::message(16);
    let before = system.memory();
    let mut seen = [Vec::new(), Vec::new()];
    for _ in 0..options.rounds {
        for (seen, port) in seen.iter_mut().zip([sink, system.endpoint.port]) {
            // The client connects first: a connection flood must not close existing connections.
            let mut callers = system.connect(CONNECTIONS).await?;
            for caller in &mut callers {
                caller.call(&message).await?;
            }
            let mut attackers = flood::start(flood, net::local(port), &Arc::default()).await?;
            let took = load::open_loop(&callers, RATE, &message, span).await?;
            attackers.shutdown().await;
            seen.push(f64::from(percentile(&took, 0.99)));
        }
    }
    let grown = system.memory().saturating_sub(before) as f64 / f64::from(1 << 20);
    let [control, flooded] = seen.map(median);
    Ok(Row {
        flood,
        control_p99_us: control,
        p99_us: flooded,
        grown_mib: grown,
    })
}

impl Figures {
    fn text(&self) -> String {
        let rows: Vec<Vec<String>> = self
            .rows
            .iter()
            .map(|row| {
                vec![
                    format!("{:?}", row.flood),
                    format!("{:.2}", row.control_p99_us / 1e3),
                    format!("{:.2}", row.p99_us / 1e3),
                    format!("{:.1}", row.grown_mib),
                ]
            })
            .collect();
        let heads = [
            "flood",
            "control, p99 ms",
            "node, p99 ms",
            "memory growth, MiB",
        ];
        format!(
            "{}, {}; median of {} x {} ms; {RATE:.0} calls/s\n\n{}\n{}",
            self.date,
            self.machine,
            self.rounds,
            self.span_ms,
            report::table(&heads, &rows),
            report::goals(&self.goals),
        )
    }
}
