//! Real sidecars as tasks of this process, because a small machine can't run thousands of processes.

use crate::error::Error;
use clap::Parser;
use pontoon_net::drain::Drain;
use tokio::runtime::{Builder, Runtime};

/// The command line of a sidecar.
#[derive(Parser)]
struct SidecarCommand {
    #[command(flatten)]
    options: pontoon_sidecar::Options,
}

/// Sidecars in this process. They have their own runtime, so that dropping this ends all their tasks.
pub(in crate::bench) struct Fleet {
    runtime: Option<Runtime>,
    drain: Drain,
}

impl Fleet {
    pub(in crate::bench) fn new() -> Result<Self, Error> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        Ok(Self {
            runtime: Some(runtime),
            drain: Drain::default(),
        })
    }

    pub(in crate::bench) fn start_sidecar(
        &self,
        number: u64,
        flags: &[String],
    ) -> Result<(), Error> {
        let words = ["sidecar".to_owned(), format!("--name=worker-{number}")];
        let command = SidecarCommand::try_parse_from(words.iter().chain(flags));
        let mut options = command.map_err(|error| Error(error.to_string()))?.options;
        // PONTOON_CA_FILE would enable TLS, or replace the CA of a worker token.
        options.ca_file = None;
        let mut settings = options.settings().map_err(|stop| Error(stop.text))?;
        settings.state_directory = None;
        // All share one worker process, so a node would make each wait 6 s for a possible predecessor.
        settings.sends_fingerprint = false;
        let drain = self.drain.listener();
        if let Some(runtime) = &self.runtime {
            runtime.spawn(async move {
                if let Err(stop) = pontoon_sidecar::serve(settings, drain).await {
                    eprintln!("sidecar {number} stopped: {stop}");
                }
            });
        }
        Ok(())
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which panics in an async context.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
