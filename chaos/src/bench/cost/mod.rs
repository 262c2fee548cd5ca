//! The cost of Pontoon, compared with the proxies and the tunnel that it replaces.
//!
//! `instructions` counts those of a `server`, and `increases` limits their growth. `traffic` measures CPU time under load, `chunks` that of single clients,
//! `idle` the
//! cost of stored state, and `churn` memory over hours. [`worker`] is the HTTP/1.1 worker. [`train`] runs the same loads for a profile-guided build.

pub(super) mod audio;
mod chunks;
mod churn;
mod idle;
mod increases;
mod instructions;
mod server;
pub(super) mod traffic;
pub mod train;
pub mod worker;

use super::CommonOptions;
use super::calls::systems::Launcher;
use super::report::{self, Goal};
use crate::error::Error;
use pontoon_net::clock;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// A measurement.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Row {
    /// Instructions of a node per call, token, new session and TLS handshake; fails at 10 % more than --baseline; needs valgrind
    Instructions,
    /// CPU per small HTTP/1.1 request: node plus sidecar, relative to nginx plus rathole
    Http1Chain,
    /// CPU per small HTTP/1.1 request: node, relative to nginx
    Http1Node,
    /// CPU per token of 200 event streams: node plus sidecar, relative to nginx plus rathole
    Tokens,
    /// Time of an export of 20,000 rows, each in a chunk of its own, beside nginx plus rathole
    Export,
    /// CPU per token for each of two clients that take turns, beside nginx
    Turns,
    /// CPU per small gRPC call: node, relative to HAProxy
    Grpc,
    /// Resident memory of an idle node
    IdleMemory,
    /// Idle CPU with 5,000 functions and 20,000 keys, relative to an empty catalog
    IdleCatalog,
    /// Idle CPU of a node with 2,000 attached sidecars
    IdleSidecars,
    /// Memory growth under session churn
    Churn,
}

/// The arguments of this benchmark.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Rows to measure [default: all; churn takes --churn-minutes]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "ROW")]
    pub only: Vec<Row>,
    /// Number of interleaved rounds; results are medians over all rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=50))]
    pub rounds: u32,
    /// Duration of each measurement in a round, in seconds
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Duration of the churn row, in minutes; its goal needs at least 120
    #[arg(long, default_value_t = 120, value_name = "MINUTES",
          value_parser = clap::value_parser!(u32).range(4..=2_880))]
    pub churn_minutes: u32,
    /// rathole binary; docs/benchmarks.md says how to build it [default: rathole on PATH]
    #[arg(long, value_name = "PATH")]
    pub rathole: Option<PathBuf>,
    /// Second `pontoon` binary to measure in the same rounds, for the instruction, HTTP/1.1, token and gRPC rows
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<PathBuf>,
    /// Options of all benchmarks.
    #[command(flatten)]
    pub common: CommonOptions,
}

impl Options {
    fn wants(&self, row: Row) -> bool {
        self.only.is_empty() || self.only.contains(&row)
    }

    fn span(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// The results.
#[derive(Debug, Default, Serialize)]
struct Figures {
    date: String,
    machine: String,
    rounds: u32,
    seconds: u64,
    instructions: Vec<instructions::Count>,
    cpu: Vec<traffic::Cpu>,
    /// The results without a goal, and the measurements behind the idle and churn goals, one line each.
    details: Vec<String>,
    goals: Vec<Goal>,
}

/// Runs the benchmark, and returns its results as text. Fails if a count of instructions is too far above the baseline's.
pub async fn run(options: &Options) -> Result<String, Error> {
    let mut launcher = Launcher::new(&options.common)?;
    launcher.log_calls = 0.0;
    launcher.use_event_worker = true;
    launcher.baseline.clone_from(&options.baseline);
    launcher.rathole.clone_from(&options.rathole);
    let mut figures = Figures {
        date: clock::today(),
        machine: report::machine(),
        rounds: options.rounds,
        seconds: options.seconds,
        ..Figures::default()
    };
    if options.wants(Row::Instructions) {
        Box::pin(instructions::measure(options, &mut figures)).await?;
    }
    Box::pin(traffic::http1(options, &launcher, &mut figures)).await?;
    Box::pin(chunks::measure(options, &launcher, &mut figures)).await?;
    if options.wants(Row::Grpc) {
        Box::pin(traffic::grpc(options, &launcher, &mut figures)).await?;
    }
    if options.wants(Row::IdleMemory) {
        Box::pin(idle::memory(options, &mut figures)).await?;
    }
    if options.wants(Row::IdleCatalog) {
        Box::pin(idle::catalog(options, &mut figures)).await?;
    }
    if options.wants(Row::IdleSidecars) {
        Box::pin(idle::sidecars(options, &mut figures)).await?;
    }
    if options.wants(Row::Churn) {
        Box::pin(churn::measure(
            options.churn_minutes,
            &launcher,
            &mut figures,
        ))
        .await?;
    }
    let output = options.common.format(&figures, figures.text());
    let has_grown = |goal: &Goal| goal.id == instructions::GOAL && !goal.met;
    if figures.goals.iter().any(has_grown) {
        print!("{output}");
        return Err(Error(
            "a count of instructions has grown: find the cause with callgrind_annotate, or record the increase and its reason in \
             chaos/src/bench/cost/increases.rs"
                .to_owned(),
        ));
    }
    Ok(output)
}

impl Figures {
    /// Adds a goal, and logs it so that an interrupted run keeps its finished rows.
    fn record(&mut self, goal: Goal) {
        eprintln!("{} {}: {:.2}", goal.id, goal.what, goal.value);
        self.goals.push(goal);
    }

    /// Adds a result that has no goal.
    fn note(&mut self, what: &str, value: f64) {
        eprintln!("{what}: {value:.2}");
        self.details.push(format!("{what}: {value:.2}"));
    }

    fn text(&self) -> String {
        let header = format!(
            "{}, {}; median of {} x {} s\n",
            self.date, self.machine, self.rounds, self.seconds
        );
        let details = self.details.iter().flat_map(|line| [line.as_str(), "\n"]);
        let mut sections = vec![
            header,
            instructions::table(&self.instructions),
            traffic::table(&self.cpu),
            details.collect::<String>(),
            report::goals(&self.goals),
        ];
        sections.retain(|section| !section.is_empty());
        sections.join("\n")
    }
}
