//! Builds and runs `grpc_go.go`, a client with Go's gRPC library.

use super::load::{Endpoint, failed};
use crate::cluster::folder::{self, Folder};
use crate::cluster::process;
use crate::error::Error;
use crate::net::local;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

/// Where Debian's packages put the sources of Go libraries.
const LIBRARIES: &str = "/usr/share/gocode";

/// The program, in its folder.
pub(super) struct GrpcGo(Folder);

impl GrpcGo {
    /// Compiles it below `home`.
    pub(super) async fn build(home: &Path) -> Result<Self, Error> {
        let folder = Folder::inside(home)?;
        folder::write(&folder.path().join("client.go"), include_str!("grpc_go.go"))?;
        let mut go = Command::new("go");
        go.args(["build", "client.go"])
            .envs([("GO111MODULE", "off"), ("GOPATH", LIBRARIES)])
            .current_dir(folder.path());
        let help = "install Debian's golang-go and golang-google-grpc-dev";
        let built = process::run(&mut go).await;
        built.map_err(|error| Error(format!("{error}; {help}")))?;
        Ok(Self(folder))
    }

    /// Makes calls for a span, each over a connection of its own, and returns their number.
    pub(super) async fn run(
        &self,
        endpoint: &Endpoint,
        at_once: u32,
        span: Duration,
    ) -> Result<u32, Error> {
        let mut client = Command::new(self.0.path().join("client"));
        client.args([
            format!("-address={}", local(endpoint.port)),
            format!("-clients={at_once}"),
            format!("-span={}ms", span.as_millis()),
        ]);
        for (name, value) in &endpoint.headers {
            client.args([name.as_str(), value.to_str().map_err(failed)?]);
        }
        let said = process::output(&mut client).await?;
        said.trim().parse().map_err(failed)
    }
}
