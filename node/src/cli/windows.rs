//! The counterpart of `unix.rs`. Nodes do not run on Windows, so their commands accept any arguments, and fail with advice.

pub(super) use {
    Ignored as DevOptions, Ignored as InitOptions, Ignored as NodeOptions,
    Ignored as RecoveryOptions,
};
pub(super) use {init as recover_catalog, reject as dev};

use pontoon_ctl::exit::{Code, CommandError};
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
pub(super) struct Ignored {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    _arguments: Vec<std::ffi::OsString>,
}

// The commands that only Pontoon itself starts.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Internal {
    /// Run the service that `sidecar --install` has created
    #[command(hide = true)]
    HostService,
}

impl Internal {
    pub(super) fn run(&self) -> Result<ExitCode, (u8, String)> {
        pontoon_sidecar::host_service()
            .map(|()| ExitCode::SUCCESS)
            .map_err(|stop| (stop.code, stop.text))
    }
}

pub(super) async fn reject<T>(_options: Ignored) -> Result<T, CommandError> {
    let text = "nodes do not run on Windows: run this command with the Linux binary, on a server or in WSL (`wsl --install`)";
    Err(CommandError::new(Code::Usage, text))
}

pub(super) async fn init(options: Ignored) -> Result<String, CommandError> {
    reject(options).await
}

pub(super) fn node(
    runtime: tokio::runtime::Runtime,
    options: NodeOptions,
) -> Result<u8, CommandError> {
    runtime.block_on(reject(options)).map(|()| 0)
}
