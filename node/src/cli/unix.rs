//! The commands that only Unix systems have. `windows.rs` has the same items.

pub(super) use crate::boot::Options as NodeOptions;
pub(super) use crate::boot::recovery::{Options as RecoveryOptions, run as recover_catalog};
pub(super) use pontoon_ctl::init::{Options as InitOptions, run as init};
pub(super) use pontoon_dev::cluster::Options as DevOptions;

use crate::boot::Error;
use pontoon_ctl::exit::{Code, CommandError};
use pontoon_sidecar as sidecar;
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::Runtime;

// The commands that only Pontoon itself starts.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Internal {
    /// Run a command, and kill all its descendants when it or the parent exits; a sidecar runs its worker this way
    #[command(hide = true)]
    Supervise(Child),
    /// Execute a command that is killed when its parent exits
    #[command(hide = true)]
    Leashed(Child),
    /// Forward signals to a node's active process, and exit with it
    #[command(hide = true)]
    NodeParent {
        active: i32,
        #[arg(long)]
        exit_with_stdin: bool,
    },
}

/// A command, and the process that it must not outlive.
#[derive(clap::Args, Debug)]
pub(super) struct Child {
    parent: u32,
    #[arg(last = true)]
    command: Vec<std::ffi::OsString>,
}

impl Internal {
    /// Call this before any threads start, because it may execute another program. An error has an exit code and its cause.
    pub(super) fn run(&self) -> Result<ExitCode, (u8, String)> {
        match self {
            Self::Leashed(child) => Err(sidecar::exec_with_parent(child.parent, &child.command)),
            Self::NodeParent {
                active,
                exit_with_stdin,
            } => {
                let ended = pontoon_net::cores::runtime(1).build().and_then(|runtime| {
                    runtime.block_on(crate::boot::run_parent(*active, *exit_with_stdin))
                });
                ended.map(ExitCode::from).map_err(|error| {
                    (
                        71,
                        format!("cannot supervise the node's processes: {error}"),
                    )
                })
            }
            Self::Supervise(child) => {
                let supervised = pontoon_net::cores::runtime(1).build().and_then(|runtime| {
                    runtime.block_on(sidecar::supervise(child.parent, &child.command))
                });
                pontoon_net::log::flush();
                supervised
                    .map(ExitCode::from)
                    .map_err(|error| (71, format!("cannot start the worker: {error}")))
            }
        }
    }
}

/// How long a retiring process waits for its blocking tasks. Some write to the data directory, and others may hang in a name lookup.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a node on `runtime`, and returns its exit code.
pub(super) fn node(runtime: Runtime, options: NodeOptions) -> Result<u8, CommandError> {
    let ended = runtime
        .block_on(crate::boot::run(options))
        .and_then(|retiring| {
            let Some(retiring) = retiring else {
                return Ok(0);
            };
            // This ends every task that acts for the node. Connections and their tunnels run on other threads.
            runtime.shutdown_timeout(BLOCKING_TIMEOUT);
            let runtime = pontoon_net::cores::runtime(1)
                .build()
                .map_err(|error| Error::Start(format!("cannot start threads: {error}")))?;
            runtime.block_on(retiring.run())
        });
    match ended {
        Err(error) if error.exit_code() == 0 => {
            pontoon_net::log::print(format_args!("pontoon: {error}"));
            Ok(0)
        }
        ended => {
            ended.map_err(|error| CommandError::new(Code::of(error.exit_code()), error.to_string()))
        }
    }
}

pub(super) async fn dev(options: DevOptions) -> Result<(), CommandError> {
    pontoon_dev::cluster::run(options)
        .await
        .map_err(|error| CommandError::new(Code::Other, error.to_string()))
}
