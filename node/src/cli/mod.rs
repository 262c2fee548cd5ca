//! The command line: `pontoon dev`, `node`, `sidecar` and the like run something, `pontoon <noun> <verb>` uses a
//! cluster's admin API (the package `ctl`).
//!
//! Only results go to stdout; everything else goes to stderr.

mod groups;
mod manual;
#[cfg(test)]
mod reference;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use clap_complete::Shell;
use pontoon_ctl::exit::{Code, CommandError};
use pontoon_ctl::{NodeVerb, Noun, cert, members, verbs};
use pontoon_dev::demo;
use pontoon_sidecar as sidecar;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use tokio::runtime::Runtime;

/// A multi-region session proxy for gRPC and HTTP workers that accept no inbound connections
#[derive(Parser, Debug)]
#[command(name = "pontoon", version = crate::version::text(), arg_required_else_help = true)]
#[command(after_help = "`pontoon help COMMAND` describes a command.\n\
        To try Pontoon on this machine, run `pontoon dev`.\n\
        If something is wrong, `pontoon cluster health` lists the causes and fixes.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Sets up a server or a cluster: configuration, certificates and an admin key
    ///
    /// It also saves a context, and overwrites nothing. With --public-ip and without --host, it changes the addresses of an existing node.
    #[command(
        after_help = "Examples:\n  pontoon init --host gw.example.com --acme you@example.com --start\n  \
                      pontoon init --join --public-ip $US --region us --print | ssh ubuntu@$US sudo pontoon init --from - --start"
    )]
    Init(system::InitOptions),
    /// Runs a cluster of three regions, with a demo function and its API key
    #[command(after_help = "Examples:\n  \
        pontoon dev\n  \
        pontoon dev --nodes-per-region 3 --data-dir ./cluster\n  \
        pontoon dev kill us-east-1")]
    Dev(system::DevOptions),
    /// Calls the demo function, in a new session or an existing one
    #[command(after_help = "Examples:\n  \
        pontoon call --x 40\n  \
        pontoon call --request-id $ID --x 2")]
    Call(demo::call::Options),
    /// Runs a worker of the demo function, an ordinary gRPC server
    #[command(after_help = "Example:\n  pontoon demo-worker --listen 127.0.0.1:8001")]
    DemoWorker(demo::worker::Options),
    /// Runs beside a worker, attaches it to the nodes, and forwards calls to it
    #[command(after_help = "Examples:\n  \
        pontoon sidecar --worker 127.0.0.1:8000 --worker-token-file worker.token\n  \
        PONTOON_WORKER_TOKEN=... pontoon sidecar --worker 127.0.0.1:8000 --check")]
    Sidecar(sidecar::Options),
    /// Makes a function available on a local port, in one session, for unmodified clients
    ///
    /// It adds TLS, the credential and the function to HTTP, gRPC and WebSocket calls, and resumes the session at another node after a
    /// failure. Exit codes: 64 wrong options or function, 69 no node is reachable, 77 the credential was rejected.
    #[command(
        after_help = "Example:\n  PONTOON_API_KEY=... pontoon connect https://gw.example.com \\\n    --function spark --listen 15002"
    )]
    Connect(pontoon_connect::Options),
    #[command(flatten)]
    Internal(system::Internal),
    /// Creates a CA, and issues or renews certificates
    #[command(subcommand)]
    Cert(cert::Verb),
    /// Runs a node, or lists, drains and removes nodes
    #[command(after_help = "Examples:\n  \
        pontoon node --config node.toml\n  \
        pontoon node --config node.toml --check\n  \
        pontoon node list")]
    Node(Node),
    #[command(flatten)]
    Noun(Noun),
    /// Prints a shell completion script: source <(pontoon completion bash)
    Completion {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Print the manual page
    #[command(hide = true)]
    Man,
}

/// `pontoon node --config FILE` runs a node; `pontoon node list` asks the admin API.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct Node {
    #[command(subcommand)]
    command: Option<NodeCommand>,
    #[command(flatten)]
    run: Option<system::NodeOptions>,
}

#[derive(clap::Subcommand, Debug)]
enum NodeCommand {
    #[command(flatten)]
    Verb(NodeVerb),
    /// Recovers the catalog from this stopped node, after a majority of its voters is permanently lost.
    ///
    /// The catalog continues from this node's replica, and the surviving nodes follow once this node is started. The command
    /// fails if the catalog can still reach a quorum.
    #[command(after_help = "Examples:\n  \
        pontoon node recover-catalog --config node.toml --dry-run\n  \
        pontoon node recover-catalog --config node.toml --accept-loss")]
    RecoverCatalog(system::RecoveryOptions),
}

/// Runs the command in this process's arguments, and returns its exit code.
pub fn main() -> ExitCode {
    if let Err(error) = pontoon_net::shutdown::end_process_one_on_signals() {
        let _ = writeln!(
            std::io::stderr(),
            "pontoon: cannot install signal handlers: {error}"
        );
    }
    let matches = groups::apply(Cli::command()).try_get_matches();
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return usage(&error),
    };
    if let Command::Internal(command) = &cli.command {
        return command.run().unwrap_or_else(|(code, text)| {
            let _ = writeln!(std::io::stderr(), "pontoon: {text}");
            ExitCode::from(code)
        });
    }
    // A panic has already printed its message. This sets the exit code.
    let result = catch_unwind(AssertUnwindSafe(|| run(cli.command))).unwrap_or_else(|_| {
        Err(CommandError::new(
            Code::Bug,
            "this is a bug; please report it",
        ))
    });
    pontoon_net::log::flush();
    match result {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            // If the output is closed, the exit code still reports the failure.
            let _ = std::io::stdout().write_all(failure.output.as_bytes());
            pontoon_net::log::print(format_args!("pontoon: {failure}"));
            pontoon_net::log::flush();
            failure.code.into()
        }
    }
}

/// Maximum number of threads that serve a sidecar's tunnels.
const SIDECAR_THREADS_MAX: usize = 4;

/// The command's main runtime.
fn runtime(command: &Command) -> std::io::Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = match command {
        // Clients and sidecars are served on other threads. Every further thread that wakes costs an idle node CPU.
        Command::Node(_) => cores.div_ceil(2),
        // One thread copies a gigabyte per second, and the worker needs the cores.
        Command::Sidecar(_) => cores.div_ceil(2).min(SIDECAR_THREADS_MAX),
        Command::Connect(_) => 1,
        _ => return Runtime::new(),
    };
    pontoon_net::cores::runtime(threads).build()
}

/// Returns the exit code.
fn run(command: Command) -> Result<u8, CommandError> {
    #[cfg(unix)]
    pontoon_raft::wakes::begin();
    let runtime = runtime(&command).map_err(|error| {
        CommandError::new(Code::Other, format!("cannot start threads: {error}"))
    })?;
    if let Command::Node(Node {
        command: None,
        run: Some(options),
    }) = command
    {
        return system::node(runtime, options);
    }
    let ended = runtime.block_on(async {
        match command {
            Command::Call(options) => demo::call::run(options).await.map_err(|error| {
                let code = match error {
                    demo::call::Error::Connect { .. } => Code::Unreachable,
                    _ => Code::of(error.exit_code()),
                };
                CommandError::new(code, error.to_string())
            }),
            Command::Connect(options) => {
                pontoon_net::log::start_from_environment().map_err(|text| CommandError::new(Code::Usage, text))?;
                pontoon_net::descriptors::raise();
                pontoon_connect::run(options, |line| drop(print(line))).await
            }
            Command::Cert(verb) => cert::run(&verb).await.and_then(|made| print(&made)),
            Command::DemoWorker(options) => demo::worker::run(options)
                .await
                .map_err(|error| CommandError::new(Code::Other, error.to_string())),
            Command::Dev(options) => system::dev(options).await,
            Command::Sidecar(options) => sidecar::run(options)
                .await
                .map_err(|stop| CommandError::new(Code::of(stop.code), stop.text)),
            Command::Node(Node {
                command: Some(command),
                ..
            }) => print(&match command {
                NodeCommand::Verb(verb) => members::node(verb).await?,
                NodeCommand::RecoverCatalog(options) => system::recover_catalog(options).await?,
            }),
            Command::Node(_) => {
                let hint = "missing arguments: use `pontoon node --config FILE` to run a node, or `pontoon node list` to list nodes";
                Err(CommandError::new(Code::Usage, hint))
            }
            Command::Init(options) => print(&system::init(options).await?),
            Command::Noun(noun) => print(&verbs::run(noun).await?),
            Command::Completion { shell } => print(&manual::completion(shell, &Cli::command())),
            Command::Man => print(&manual::page(&Cli::command())),
            // Handled in `main`.
            Command::Internal(_) => Ok(()),
        }
    });
    ended.map(|()| 0)
}

/// Prints a result. A closed pipe (`| head`) is not an error.
fn print(answer: &str) -> Result<(), CommandError> {
    match std::io::stdout().write_all(answer.as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(CommandError::new(
            Code::Other,
            format!("cannot write to stdout: {error}"),
        )),
        _ => Ok(()),
    }
}

/// Prints clap's message. Help and version exit successfully, and anything else is a usage error.
fn usage(error: &clap::Error) -> ExitCode {
    // If the terminal is closed, there is nowhere to report that.
    let _ = error.print();
    if error.use_stderr() {
        Code::Usage.into()
    } else {
        ExitCode::SUCCESS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn help_has_each_command_in_a_group() {
        let command = Cli::command();
        let visible = BTreeSet::from_iter(manual::visible(&command).map(clap::Command::get_name));
        assert_eq!(visible, groups::names().collect());
        let help = groups::apply(Cli::command()).render_help().to_string();
        assert!(help.contains("\n\nGet started:\n  init "), "{help}");
        assert!(help.contains("\n\nGive access:\n  key "), "{help}");
    }

    #[test]
    fn each_flag_of_the_sidecar_is_in_a_group() {
        let command = Cli::command();
        let sidecar = command.find_subcommand("sidecar").expect("a command");
        for flag in sidecar.get_arguments() {
            let is_exempt = flag.is_hide_set() || flag.is_positional();
            assert!(
                is_exempt || flag.get_help_heading().is_some(),
                "{}",
                flag.get_id()
            );
        }
    }
}
