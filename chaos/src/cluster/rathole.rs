//! rathole, a reverse tunnel that benchmarks compare with the sidecar.

use super::folder::{Folder, write};
use super::process::Process;
use crate::error::Error;
use crate::net::local;
use std::path::Path;

/// The ports of a tunnel over plain TCP.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rathole {
    /// The server's port for callers.
    pub(crate) listen: u16,
    /// The server's control port, for the rathole client.
    pub(crate) control: u16,
    /// The port that the rathole client dials to reach `control`.
    pub(crate) dialed: u16,
    pub(crate) worker: u16,
}

impl Rathole {
    /// Starts the server and the client. Without a `program`, it searches `PATH`.
    pub(crate) fn start(
        self,
        program: Option<&Path>,
        folder: &Folder,
    ) -> Result<[Process; 2], Error> {
        let [listen, control, dialed, worker] =
            [self.listen, self.control, self.dialed, self.worker].map(local);
        let config = format!(
            r#"[server]
bind_addr = "{control}"
transport = {{ type = "tcp", tcp = {{ nodelay = true }} }}
services.worker = {{ token = "bench", bind_addr = "{listen}", nodelay = true }}

[client]
remote_addr = "{dialed}"
transport = {{ type = "tcp", tcp = {{ nodelay = true }} }}
services.worker = {{ token = "bench", local_addr = "{worker}", nodelay = true }}
"#
        );
        let file = folder.path().join("rathole.toml");
        write(&file, &config)?;
        let program = program.unwrap_or(Path::new("rathole"));
        let start = |side: &str| {
            let arguments = [format!("--{side}"), file.display().to_string()];
            let started = Process::start(
                &format!("rathole-{side}"),
                folder.path(),
                program,
                arguments,
            );
            started.map_err(|error| {
                Error(format!(
                    "{error}; run `cargo install rathole`, or use --rathole PATH or --skip rathole"
                ))
            })
        };
        Ok([start("server")?, start("client")?])
    }
}
