//! The command line of `pontoon-chaos`.
//!
//! Results go to stdout, everything else to stderr. Every process that a command starts ends with it, even after Ctrl-C
//! and errors.

use crate::bench::{
    balance, calls, cost, distance, failover, floods, idle, llm, opens, router, scale, sessions,
};
use crate::error::Error;
use crate::part::Part;
use crate::{run, sim, suite};
use clap::Parser;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

/// The exit code after Ctrl-C, by shell convention.
const INTERRUPTED: u8 = 130;

/// Test Pontoon under faults, and benchmark it against other systems, on this machine
#[derive(Parser, Debug)]
#[command(name = "pontoon-chaos", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Benchmark one aspect of Pontoon against comparable systems
    #[command(subcommand)]
    Bench(Bench),
    /// Simulate control planes under faults, each from a seed, and check their invariants
    Sim(sim::Options),
    /// Run a cluster of real processes under faults, and check what its clients saw
    Run(run::Options),
    /// Run every scenario with a new seed, the long ones shortened
    Suite(suite::Options),
    /// Run a helper process of a benchmark
    #[command(subcommand, hide = true)]
    Part(Part),
}

#[derive(clap::Subcommand, Debug)]
enum Bench {
    /// CPU and memory goals under load and when idle, compared with nginx, rathole and HAProxy
    Cost(cost::Options),
    /// CPU time, latency, throughput and memory of proxied calls
    Calls(calls::Options),
    /// Load balancing across workers of different speeds, compared with Envoy
    Balance(balance::Options),
    /// Time of LLM calls to simulated GPUs with prompt caches, compared with HAProxy and the routers of SGLang and vLLM
    Router(router::Options),
    /// Latency of opening a session, and of resuming it
    Sessions(sessions::Options),
    /// Call latency and stream throughput between distant regions
    Distance(distance::Options),
    /// Time to the first token, CPU and memory of LLM calls over TLS to a distant worker, compared with nginx and rathole
    Llm(llm::Options),
    /// Durable session opens per second on three nodes, compared with writes to etcd and NATS
    Opens(opens::Options),
    /// Latency of a client's calls while hostile clients flood the node
    Floods(floods::Options),
    /// Time without a leader after the leader was killed, compared with etcd
    Failover(failover::Options),
    /// Idle CPU usage, and the time for many sidecars to reattach after all nodes restart
    Idle(idle::Options),
    /// Idle traffic between regions, and connections per stateless worker, in simulated clusters of up to 15 nodes
    Scale,
    /// Run the HTTP/1.1 worker of `bench cost`
    #[command(hide = true)]
    EventWorker {
        /// Address to listen on
        listen: SocketAddr,
    },
}

/// Runs the command in this process's arguments.
pub fn main() -> ExitCode {
    let mut cli = Cli::parse();
    if let Command::Sim(options) = &cli.command {
        return finish(sim::command(options).map(Some));
    }
    if let Command::Run(options) = &mut cli.command {
        enter_namespaces(options);
        options.namespaces = std::env::var_os(ENTERED).is_some_and(|entered| entered == "network");
    }
    let mut runtime = match cli.command {
        Command::Bench(Bench::EventWorker { .. }) | Command::Part(_) | Command::Sim(_) => {
            Builder::new_current_thread()
        }
        Command::Bench(_) | Command::Run(_) | Command::Suite(_) => Builder::new_multi_thread(),
    };
    let runtime = runtime.enable_all().build();
    let ended = match runtime {
        Ok(runtime) => runtime.block_on(perform(cli.command)),
        Err(error) => Err(Error(format!("cannot start threads: {error}"))),
    };
    finish(ended)
}

/// The environment variable that records which namespaces the process has entered: `mounts`, or `network` for both.
const ENTERED: &str = "PONTOON_CHAOS_ENTERED";

/// Re-executes this process in new mount and network namespaces, if permitted. The mounts and network devices of a run are
/// then invisible to other processes, and disappear however the run ends.
fn enter_namespaces(options: &run::Options) {
    let Ok(own) = std::env::current_exe() else {
        return;
    };
    if std::env::var_os(ENTERED).is_some() {
        return;
    }
    let mounts = ["--mount", "--propagation", "private"];
    let network = ["--net", "--mount", "--propagation", "private"];
    let is_allowed = |words: &[&str], attempt: &str| {
        let mut unshare = std::process::Command::new("unshare");
        let tried = unshare.args(words).args(["sh", "-c", attempt]).output();
        tried.is_ok_and(|tried| tried.status.success())
    };
    // Probes some of the operations that `cluster::namespaces` needs.
    let create_devices = "ip link set lo up && ip link add name b0 type bridge && \
                          ip link add name v0 type veth peer name v1";
    let (words, entered) = if !options.loopback && is_allowed(&network, create_devices) {
        (&network[..], "network")
    } else if is_allowed(&mounts, "true") {
        (&mounts[..], "mounts")
    } else {
        return;
    };
    let runtime = Builder::new_current_thread().enable_all().build();
    // An error recurs when the missing file is needed, and is reported then.
    if let Ok(runtime) = runtime {
        runtime.block_on(run::prepare(options)).ok();
    }
    let mut command = std::process::Command::new("unshare");
    command
        .args(words)
        .arg(own)
        .args(std::env::args_os().skip(1));
    // `exec` returns only on failure. The run then continues without namespaces.
    let failed = command.env(ENTERED, entered).exec();
    eprintln!("pontoon-chaos: {failed}");
}

/// Prints the result, and returns the exit code. `None` stands for an interrupted command.
fn finish(ended: Result<Option<String>, Error>) -> ExitCode {
    match ended {
        Ok(Some(text)) => match std::io::stdout().write_all(text.as_bytes()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::FAILURE,
        },
        Ok(None) => ExitCode::from(INTERRUPTED),
        Err(error) => {
            eprintln!("pontoon-chaos: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the command until it ends or a signal arrives; then its result is `None`. Its processes end when their owners
/// are dropped.
async fn perform(command: Command) -> Result<Option<String>, Error> {
    let broken = |error: std::io::Error| Error(format!("cannot wait for signals: {error}"));
    let mut terminate = signal(SignalKind::terminate()).map_err(broken)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(broken)?;
    let work = async {
        match command {
            Command::Sim(options) => sim::command(&options),
            Command::Part(part) => part.run().await.map(|()| String::new()),
            Command::Run(options) => run::run(&options).await,
            Command::Suite(options) => suite::run(&options).await,
            Command::Bench(Bench::Cost(options)) => cost::run(&options).await,
            Command::Bench(Bench::EventWorker { listen }) => {
                cost::worker::run(listen).await.map(|()| String::new())
            }
            Command::Bench(Bench::Calls(options)) => calls::run(&options).await,
            Command::Bench(Bench::Balance(options)) => balance::run(&options).await,
            Command::Bench(Bench::Sessions(options)) => sessions::run(&options).await,
            Command::Bench(Bench::Distance(options)) => distance::run(&options).await,
            Command::Bench(Bench::Llm(options)) => llm::run(&options).await,
            Command::Bench(Bench::Opens(options)) => opens::run(&options).await,
            Command::Bench(Bench::Floods(options)) => floods::run(&options).await,
            Command::Bench(Bench::Failover(options)) => failover::run(&options).await,
            Command::Bench(Bench::Idle(options)) => idle::run(&options).await,
            Command::Bench(Bench::Router(options)) => router::run(&options).await,
            Command::Bench(Bench::Scale) => scale::run(),
        }
    };
    tokio::select! {
        done = work => done.map(Some),
        _ = terminate.recv() => Ok(None),
        _ = interrupt.recv() => Ok(None),
    }
}
