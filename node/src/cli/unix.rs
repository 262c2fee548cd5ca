//! The commands that only Unix systems have. `windows.rs` has the same items.

pub(super) use crate::boot::Options as NodeOptions;
pub(super) use crate::boot::recovery::{Options as RecoveryOptions, run as recover_catalog};
pub(super) use pontoon_ctl::init::{Options as InitOptions, run as init};
pub(super) use pontoon_dev::cluster::Options as DevOptions;

use pontoon_ctl::exit::{Code, CommandError};
use pontoon_sidecar as sidecar;
use std::process::ExitCode;

// The commands that only Pontoon itself starts.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Internal {
    /// Run a command, and kill all its descendants when it or the parent exits; a sidecar runs its worker this way
    #[command(hide = true)]
    Supervise(Child),
    /// Execute a command that is killed when its parent exits
    #[command(hide = true)]
    Leashed(Child),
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

pub(super) async fn node(options: NodeOptions) -> Result<(), CommandError> {
    match crate::boot::run(options).await {
        Err(error) if error.exit_code() == 0 => {
            pontoon_net::log::print(format_args!("pontoon: {error}"));
            Ok(())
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
