//! `pontoon dev`: runs a whole cluster on this machine, as real processes on loopback.
//!
//! [`plan`] defines the processes and their configuration, and [`ports`] chooses their ports. [`data_dir`] and [`saved`]
//! keep the state on disk. [`children`] starts and stops processes. [`setup`] creates the demo's tenant, function and
//! keys, and waits until calls succeed. [`network`] emulates latency between regions. [`ready`] and [`screen`] produce
//! the output, and [`control`] serves `pontoon dev stop|start|kill NAME`.
//!
//! A process that exits is reported, but is only restarted by `pontoon dev start`.

mod children;
mod control;
mod data_dir;
mod network;
mod plan;
mod ports;
mod ready;
mod saved;
mod screen;
mod setup;

use children::{Children, Spec};
use control::{Request, Verb};
use data_dir::DevDataDir;
use futures::future::LocalBoxFuture;
use network::{Conditions, EmulatedNetwork};
use parking_lot::Mutex;
use plan::{Layout, Node, Size, Worker};
use pontoon_net::shutdown;
use pontoon_net::socket::UnixListener;
use pontoon_net::stdout;
use pontoon_net::tasks::{self, Kind};
use saved::Saved;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How many lines of a dead process's log are shown.
const TAIL_LINES: usize = 8;

/// The options of `pontoon dev`.
#[derive(Clone, Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Options {
    #[command(subcommand)]
    action: Option<Action>,
    /// Number of nodes in each of the three regions [default: 1, or the value saved in --data-dir]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=5))]
    nodes_per_region: Option<u32>,
    /// Number of workers in each region, each with its sidecar [default: 1, or the value saved in --data-dir]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=20))]
    workers_per_region: Option<u32>,
    /// Maximum number of concurrent sessions per worker [default: 8, or the value saved in --data-dir]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16384))]
    slots: Option<u32>,
    /// Data directory, which keeps the cluster's state between runs [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// File to write once the cluster is ready: addresses, process ids, API key and admin token, as JSON
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// Ports to use: fixed ports for the first node of each region, any free ports, or free ports in a range
    #[arg(long, value_name = "default|auto|FROM-TO", default_value = "default")]
    ports: ports::Choice,
    /// Use TLS between nodes, for sidecars, for the admin API and on a second port for clients, with certificates
    /// that are created in the data directory
    #[arg(long)]
    tls: bool,
    /// Round-trip time between any two regions, for example 80ms; clients are in the region that they call [Linux only]
    #[arg(long, value_name = "TIME", value_parser = pontoon_net::duration::parse)]
    rtt: Option<Duration>,
    /// Packet loss between regions, for example 1% [Linux only]
    #[arg(long, value_name = "PERCENT", value_parser = network::percent)]
    loss: Option<f64>,
    /// Exit when standard input closes, so that this process never outlives its parent
    #[arg(long)]
    exit_with_stdin: bool,
}

/// What to do with a running cluster.
#[derive(Clone, Debug, clap::Subcommand)]
enum Action {
    /// Stop a node, worker or sidecar of the running cluster (SIGTERM)
    Stop(Target),
    /// Start a stopped node, worker or sidecar
    Start(Target),
    /// Kill a node, worker or sidecar (SIGKILL)
    Kill(Target),
    /// Simulate a network outage between a worker's sidecar and all nodes; returns immediately
    Cut {
        #[command(flatten)]
        target: Target,
        /// Duration of the outage; sessions and streams of the demo function survive up to 60s
        #[arg(long = "for", value_name = "DURATION", default_value = "20s", value_parser = pontoon_net::duration::parse)]
        time: Duration,
    },
}

/// Which process, of which cluster.
#[derive(Clone, Debug, clap::Args)]
struct Target {
    /// Name of the process, such as us-east-1, us-east-worker-1 or us-east-sidecar-1
    name: String,
    /// Data directory of the cluster [default: the most recently started cluster]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// Why a command failed, in one line for the user.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    fn file(verb: &str, path: &Path, error: &std::io::Error) -> Self {
        Self(format!("cannot {verb} {}: {error}", path.display()))
    }
}

/// Runs a cluster until Ctrl-C, SIGTERM or, if requested, EOF on standard input. With a subcommand, controls a running
/// one.
pub fn run(options: Options) -> LocalBoxFuture<'static, Result<(), Error>> {
    Box::pin(execute(options))
}

async fn execute(options: Options) -> Result<(), Error> {
    let (verb, target) = match options.action {
        None => return up(options).await,
        Some(Action::Stop(target)) => (Verb::Stop, target),
        Some(Action::Start(target)) => (Verb::Start, target),
        Some(Action::Kill(target)) => (Verb::Kill, target),
        Some(Action::Cut { target, time }) => (Verb::Cut(time), target),
    };
    let socket = data_dir::find_socket(target.data_dir.as_deref())?;
    let request = Request {
        verb,
        name: target.name,
    };
    stdout::line(control::ask(&socket, &request).await?);
    Ok(())
}

/// A cluster that is being run.
struct Dev {
    layout: Layout,
    nodes: Vec<Node>,
    workers: Vec<Worker>,
    saved: Saved,
    children: Children,
    network: EmulatedNetwork,
    ready_file: Option<PathBuf>,
    ready_turn: Mutex<()>,
    node_ids: BTreeMap<String, u64>,
}

async fn up(options: Options) -> Result<(), Error> {
    let folder = DevDataDir::open(options.data_dir.as_deref())?;
    let socket = folder.socket()?;
    let outcome = run_in(&folder, &socket, options).await;
    match &outcome {
        Err(StartError::AfterStart(_)) if folder.temporary => {
            // Keep the logs, which explain the failure.
            let logs = folder.layout.root.join("logs");
            progress(&format!("the logs are kept in {}", logs.display()));
        }
        _ => folder.leave(&socket),
    }
    outcome.map_err(|failure| match failure {
        StartError::BeforeStart(error) | StartError::AfterStart(error) => error,
    })
}

/// Whether a failed start left logs to read.
enum StartError {
    BeforeStart(Error),
    AfterStart(Error),
}

impl From<Error> for StartError {
    fn from(error: Error) -> Self {
        Self::BeforeStart(error)
    }
}

async fn run_in(folder: &DevDataDir, socket: &Path, options: Options) -> Result<(), StartError> {
    let program = std::env::current_exe()
        .map_err(|error| Error::new(format!("cannot find the path of this executable: {error}")))?;
    let mut layout = folder.layout.clone();
    layout.tls = options.tls;
    layout.is_emulated = options.rtt.is_some() || options.loss.is_some();
    let mut saved = match Saved::load(&layout)? {
        Some(saved) => saved,
        None => Saved::new(Size {
            nodes_per_region: options.nodes_per_region.unwrap_or(1),
            workers_per_region: options.workers_per_region.unwrap_or(1),
            slots: options.slots.unwrap_or(8),
        }),
    };
    saved.size = saved.resized(
        options.nodes_per_region,
        options.workers_per_region,
        options.slots,
    )?;
    let (nodes, workers) = ports::choose(saved.size, &options.ports, &saved).await?;
    saved.remember_ports(&nodes, &workers);
    saved.store(&layout)?;
    write_files(&layout, &nodes, &workers, &saved, &program)?;
    let listener = control::listen(socket)?;
    let way = layout.is_emulated.then(|| Conditions {
        rtt: options.rtt.unwrap_or_default(),
        loss: options.loss.unwrap_or_default(),
    });
    let network = EmulatedNetwork::begin(way, &nodes, &workers).await?;
    let (children, mut exits) = Children::new(program.clone());
    let mut dev = Dev {
        layout,
        nodes,
        workers,
        saved,
        children: children.clone(),
        network,
        ready_file: options.ready_file,
        ready_turn: Mutex::new(()),
        node_ids: BTreeMap::new(),
    };
    let mut told = std::pin::pin!(shutdown::requested(options.exit_with_stdin));
    let started = tokio::select! {
        started = dev.start(folder, socket) => started.map(|()| true),
        _ = &mut told => Ok(false),
    };
    if let Ok(true) = started {
        stdout::line(screen::screen(&dev.ready(), &dev.layout, &program));
        let dev = Arc::new(dev);
        tokio::select! {
            _ = &mut told => {}
            () = answer(listener, dev) => {}
            () = report(&mut exits, &folder.layout.root) => {}
        }
    }
    progress("stopping all processes");
    children.end_all().await;
    started.map(drop).map_err(StartError::AfterStart)
}

/// Writes all files that the processes read, before any of them starts.
fn write_files(
    layout: &Layout,
    nodes: &[Node],
    workers: &[Worker],
    saved: &Saved,
    program: &Path,
) -> Result<(), Error> {
    use sha2::Digest as _;
    saved::write_private(&layout.join_token(), &saved.join_token)?;
    if layout.tls {
        let names = nodes.iter().map(|node| node.name.clone());
        pontoon_ctl::cert::create_for_development(&layout.certificates(), plan::CLUSTER, names)
            .map_err(|error| Error::new(error.to_string()))?;
    }
    let hash = hex::encode(sha2::Sha256::digest(saved.admin_token.as_bytes()));
    let script = |name: &str, arguments: &[String]| {
        saved::write(
            &layout.script(name),
            &plan::script(program, arguments),
            0o700,
        )
    };
    for node in nodes {
        let text = plan::config(layout, node, nodes, &hash)
            .map_err(|error| Error::new(format!("cannot write a configuration: {error}")))?;
        saved::write_private(&layout.config(&node.name), &text)?;
        script(&node.name, &plan::node_arguments(layout, node))?;
    }
    for worker in workers {
        script(&worker.name, &plan::worker_arguments(worker))?;
        script(
            &worker.sidecar,
            &plan::sidecar_arguments(layout, worker, nodes),
        )?;
    }
    Ok(())
}

impl Dev {
    /// Starts all processes in order, and returns once the first call will succeed.
    async fn start(&mut self, folder: &DevDataDir, socket: &Path) -> Result<(), Error> {
        let began = pontoon_net::clock::now();
        for node in &self.nodes {
            self.spawn(&node.name, plan::node_arguments(&self.layout, node))?;
        }
        progress(&format!(
            "{} nodes started; waiting for leader election",
            self.nodes.len()
        ));
        for node in &self.nodes {
            setup::ready(node, || self.alive()).await?;
        }
        progress("all nodes are ready; creating the demo tenant, function and keys");
        let admins = setup::Admins::new(&self.layout, &self.nodes, &self.saved.admin_token)?;
        admins.prepare(&mut self.saved).await?;
        self.saved.store(&self.layout)?;
        let worker_key = self.saved.worker_key.clone().unwrap_or_default();
        saved::write_private(&self.layout.worker_key(), &worker_key)?;
        self.node_ids = admins.node_ids().await?;
        let earlier = admins
            .evict_earlier_workers(&self.saved, &self.workers)
            .await?;
        for worker in &self.workers {
            self.spawn(&worker.name, plan::worker_arguments(worker))?;
        }
        for worker in &self.workers {
            let address = worker.address.to_string();
            setup::listening(&worker.name, &address, || self.alive()).await?;
        }
        // After all chosen ports are bound, because the emulator takes free ones.
        for worker in &self.workers {
            let mut arguments = plan::sidecar_arguments(&self.layout, worker, &self.nodes);
            arguments.extend(self.network.sidecar_flags(&worker.sidecar).await?);
            self.spawn(&worker.sidecar, arguments)?;
        }
        progress(&format!(
            "{} workers and sidecars started; waiting for them to attach",
            self.workers.len()
        ));
        let workers = self.workers.len();
        admins
            .all_know(&self.saved, workers, &earlier, || self.alive())
            .await?;
        admins.newest_format().await?;
        for node in &self.nodes {
            setup::serves_calls(node).await?;
        }
        admins.fault_tolerant().await?;
        folder.announce(socket)?;
        self.write_ready_file()?;
        progress(&format!(
            "up after {:.1} s\n",
            began.elapsed().as_secs_f64()
        ));
        Ok(())
    }

    fn spawn(&self, name: &str, arguments: Vec<String>) -> Result<(), Error> {
        let spec = Spec {
            name: name.to_owned(),
            arguments,
            log: self.layout.log(name),
        };
        let pid = self.children.add(spec)?;
        self.network.started(name, pid);
        Ok(())
    }

    /// Fails if any process has exited, which aborts the startup.
    fn alive(&self) -> Result<(), Error> {
        let workers = self
            .workers
            .iter()
            .flat_map(|worker| [&worker.name, &worker.sidecar]);
        for name in self.nodes.iter().map(|node| &node.name).chain(workers) {
            if let Some(how) = self.children.ended(name) {
                let log = self.layout.log(name);
                return Err(Error::new(format!(
                    "{name} exited with {how}; last lines of {}:\n{}",
                    log.display(),
                    tail(&log)
                )));
            }
        }
        Ok(())
    }

    fn ready(&self) -> ready::Ready {
        ready::ready(
            &self.layout,
            &self.nodes,
            &self.workers,
            &self.saved,
            |name| self.node_ids.get(name).copied().unwrap_or_default(),
            |name| self.children.pid(name).unwrap_or_default(),
        )
    }

    fn write_ready_file(&self) -> Result<(), Error> {
        let Some(path) = &self.ready_file else {
            return Ok(());
        };
        // Requests run concurrently. The lock ensures that the last write has the newest state.
        let _turn = self.ready_turn.lock();
        let text = serde_json::to_string_pretty(&self.ready())
            .map_err(|error| Error::new(error.to_string()))?;
        saved::write_private(path, &(text + "\n"))
    }

    /// Cuts the uplink of a worker, which may also be named by its sidecar.
    fn cut(&self, name: &str, time: Duration) -> Result<String, Error> {
        let mut workers = self.workers.iter();
        let Some(worker) = workers.find(|one| one.name == name || one.sidecar == name) else {
            let names: Vec<&str> = self.workers.iter().map(|one| &*one.name).collect();
            return Err(Error::new(format!(
                "there is no worker {name}; the names are {}",
                names.join(", ")
            )));
        };
        self.network.cut(&worker.sidecar, time);
        Ok(format!(
            "{} is disconnected from all nodes for {time:?}",
            worker.name
        ))
    }

    /// Executes `pontoon dev stop|start|kill|cut`, and updates the ready file.
    async fn act(&self, request: Request) -> Result<String, Error> {
        let Request { verb, name } = request;
        let text = match verb {
            Verb::Stop => {
                let how = self
                    .children
                    .end(&name, rustix::process::Signal::TERM)
                    .await?;
                format!("{name} has stopped ({how})")
            }
            Verb::Kill => {
                let how = self
                    .children
                    .end(&name, rustix::process::Signal::KILL)
                    .await?;
                format!("{name} was killed ({how})")
            }
            Verb::Cut(time) => self.cut(&name, time)?,
            Verb::Start => {
                self.children.settle(&name).await;
                let pid = self.children.start(&name)?;
                self.network.started(&name, pid);
                let gone = || match self.children.ended(&name) {
                    None => Ok(()),
                    Some(how) => {
                        let log = self.layout.log(&name);
                        Err(Error::new(format!(
                            "{name} exited with {how}; {}",
                            tail(&log)
                        )))
                    }
                };
                if let Some(node) = self.nodes.iter().find(|node| node.name == name) {
                    setup::ready(node, gone).await?;
                } else if let Some(worker) = self.workers.iter().find(|worker| worker.name == name)
                {
                    setup::listening(&name, &worker.address.to_string(), gone).await?;
                }
                format!("{name} is running as process {pid}")
            }
        };
        self.write_ready_file()?;
        eprintln!("pontoon dev: {text}");
        Ok(text)
    }
}

/// Serves the control socket, with a task for each connection. Never returns.
async fn answer(listener: UnixListener, dev: Arc<Dev>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let dev = dev.clone();
                let one = control::serve(stream, async move |request| dev.act(request).await);
                drop(tasks::spawn(Kind::Worker, "dev control", one));
            }
            Err(error) => {
                eprintln!("pontoon dev: the control socket failed: {error}");
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
        }
    }
}

/// Prints each unexpected exit.
async fn report(exits: &mut tokio::sync::mpsc::Receiver<children::Exit>, root: &Path) {
    while let Some(exit) = exits.recv().await {
        eprintln!(
            "pontoon dev: {} (process {}) exited: {}; its log is {}; `pontoon dev start {} --data-dir {}` restarts it",
            exit.name,
            exit.pid,
            exit.how,
            exit.log.display(),
            exit.name,
            pontoon_net::text::shell_word(&root.to_string_lossy())
        );
    }
}

fn progress(text: &str) {
    eprintln!("pontoon dev: {text}");
}

/// The last lines of a log.
fn tail(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}
