//! The instructions that a node runs per operation, counted by callgrind. Unlike CPU time, they hardly vary between runs and hosts.
//!
//! The node has the settings of its own binary's `init`, so it logs each call, and its tunnels use TLS. The instructions of an idle
//! node in the same time are subtracted. With a baseline, [`increases`] decides which counts fail.

use super::server::Server;
use super::traffic::EventStreams;
use super::worker::SPREAD;
use super::{Figures, Options, increases};
use crate::bench::calls::http1_client;
use crate::bench::calls::load::{self, Caller, failed};
use crate::bench::report::{self, Goal};
use crate::cluster::{self, process};
use crate::error::Error;
use crate::net::{self, local};

use pontoon_net::clock;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use tokio_rustls::rustls::crypto::{CryptoProvider, SupportedKxGroup};
use tokio_rustls::rustls::pki_types::ServerName;

/// The id of the goals.
pub(super) const GOAL: &str = "instructions";

/// The groups of a client that sends only an X25519 key, as OpenSSL 3.0 does.
const CLASSICAL: &[&dyn SupportedKxGroup] =
    &[kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];

/// The groups of a client that sends keys for X25519MLKEM768 and X25519, as Chromium and grpcio do.
const HYBRID: &[&dyn SupportedKxGroup] = &[
    kx_group::X25519MLKEM768,
    kx_group::X25519,
    kx_group::SECP256R1,
    kx_group::SECP384R1,
];

/// The number of operations that are counted, after a tenth as many to warm up. They run one at a time.
const CALLS: u64 = 3_000;
const SLOW_OPERATIONS: u64 = 300;

/// The slots for sessions. The warm-up uses all, so that each counted open takes the slot of an earlier session.
const SESSION_SLOTS: u32 = 16;

/// The number of event streams. Under callgrind a node keeps up with their 400 tokens a second.
const STREAMS: u32 = 20;

/// The count of one operation.
#[derive(Debug, Serialize)]
pub(super) struct Count {
    operation: &'static str,
    pontoon: f64,
    baseline: Option<f64>,
}

pub(super) async fn measure(options: &Options, figures: &mut Figures) -> Result<(), Error> {
    let version = process::run(Command::new("valgrind").arg("--version")).await;
    version.map_err(|error| {
        Error(format!(
            "{error}; install valgrind, or select other rows with --only"
        ))
    })?;
    let program = cluster::program(options.common.pontoon.clone())?;
    let ours = count_all(options, &program, "pontoon").await?;
    let mut theirs = Vec::new();
    if let Some(baseline) = &options.baseline {
        theirs = count_all(options, baseline, "baseline").await?;
        let versions = (&*version_of(baseline).await?, &*version_of(&program).await?);
        for ((operation, ours), (_, theirs)) in ours.iter().zip(&theirs) {
            let (limit, reason) = increases::limit(versions, operation);
            let reason = reason.map_or(String::new(), |reason| format!(" ({reason})"));
            let what = format!("{operation} / {}{reason}", versions.0);
            figures.record(Goal::at_most(GOAL, what, ours / theirs, limit));
        }
    }
    for (index, (operation, pontoon)) in ours.into_iter().enumerate() {
        figures.instructions.push(Count {
            operation,
            pontoon,
            baseline: theirs.get(index).map(|(_, count)| *count),
        });
    }
    Ok(())
}

/// The number in a binary's `--version`.
async fn version_of(program: &Path) -> Result<String, Error> {
    let line = process::output(Command::new(program).arg("--version")).await?;
    Ok(line
        .split_whitespace()
        .nth(1)
        .unwrap_or_default()
        .to_owned())
}

/// Each operation with its count for one binary.
async fn count_all(
    options: &Options,
    program: &Path,
    name: &str,
) -> Result<Vec<(&'static str, f64)>, Error> {
    eprintln!("counting the instructions of {}", program.display());
    let mut node = Profiled::start(options, program, name).await?;
    let pool = node.server.publish_pool(2 * STREAMS).await?;
    let sessions = node.server.publish_sessions(SESSION_SLOTS).await?;
    node.measure_idle(options.span()).await?;
    let mut counts = Vec::new();

    for (operation, body, times) in [
        ("OpenAI request", load::CHAT, CALLS),
        ("prompt of 200 KB", load::prompt(200_000), SLOW_OPERATIONS),
    ] {
        let mut caller = http1_client::Caller::connect(&pool).await?;
        let call = async || load::Calls::call(&mut caller, &body).await;
        counts.push((operation, node.repeat(times, call).await?));
    }

    let mut streams = EventStreams::open(&pool, STREAMS, SPREAD).await?;
    counts.push((
        "token",
        node.per_operation(streams.count(options.span())).await?,
    ));
    drop(streams);

    let message = load::message(16);
    let mut caller = Caller::connect(&sessions).await?;
    let call = async || caller.call(&message).await.map(drop);
    counts.push(("gRPC call", node.repeat(CALLS, call).await?));
    drop(caller);
    let open = async || {
        Caller::connect(&sessions)
            .await?
            .call(&message)
            .await
            .map(drop)
    };
    counts.push(("new session", node.repeat(SLOW_OPERATIONS, open).await?));

    for (operation, groups) in [
        ("classical handshake", CLASSICAL),
        ("hybrid handshake", HYBRID),
    ] {
        let connector = connector(&node.server, groups)?;
        let port = node.server.tls_port;
        let connect = async || handshake(&connector, port).await;
        counts.push((operation, node.repeat(SLOW_OPERATIONS, connect).await?));
    }
    Ok(counts)
}

/// A TLS client with these groups, which never resumes a TLS session.
fn connector(
    server: &Server,
    groups: &[&'static dyn SupportedKxGroup],
) -> Result<TlsConnector, Error> {
    let provider = CryptoProvider {
        kx_groups: groups.to_vec(),
        ..default_provider()
    };
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .map_err(failed)?
        .with_root_certificates(server.roots()?)
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Connects with TLS, and closes the connection without a request.
async fn handshake(connector: &TlsConnector, port: u16) -> Result<(), Error> {
    let address = local(port);
    let name = ServerName::from(address.ip());
    let mut stream = connector.connect(name, net::dial(address).await?).await?;
    stream.shutdown().await?;
    // The node has done all its work once it closes, with or without an alert.
    let _closed = stream.read_to_end(&mut Vec::new()).await;
    Ok(())
}

/// One node under callgrind.
struct Profiled {
    server: Server,
    /// The prefix of its profiles, which stay for `callgrind_annotate`.
    profiles: PathBuf,
    dumps: u32,
    idle_per_second: f64,
}

impl Profiled {
    async fn start(options: &Options, program: &Path, name: &str) -> Result<Self, Error> {
        let home = options.common.home()?;
        let profiles = home.join(format!("callgrind-{name}"));
        let file = format!("--callgrind-out-file={}", profiles.display());
        let launcher = ["valgrind", "--tool=callgrind", "--fair-sched=yes", &file];
        Ok(Self {
            server: Server::start(&home, program, &launcher.map(str::to_owned)).await?,
            profiles,
            dumps: 0,
            idle_per_second: 0.0,
        })
    }

    async fn measure_idle(&mut self, span: Duration) -> Result<(), Error> {
        // The workers' first links are being dialed.
        sleep(Duration::from_secs(2)).await;
        let seconds = async {
            sleep(span).await;
            Ok(span.as_secs())
        };
        self.idle_per_second = self.per_operation(seconds).await?;
        Ok(())
    }

    /// The instructions of one `operation`, averaged over `times` runs.
    async fn repeat(
        &mut self,
        times: u64,
        mut operation: impl AsyncFnMut() -> Result<(), Error>,
    ) -> Result<f64, Error> {
        let mut run = async |times| {
            for _ in 0..times {
                operation().await?;
            }
            Ok(times)
        };
        run(times / 10).await?;
        self.per_operation(run(times)).await
    }

    /// The instructions per operation of `work`, which returns their number.
    async fn per_operation(
        &mut self,
        work: impl Future<Output = Result<u64, Error>>,
    ) -> Result<f64, Error> {
        self.command("zero").await?;
        let began = clock::now();
        let operations = work.await?;
        let idle = self.idle_per_second * began.elapsed().as_secs_f64();
        self.command("dump").await?;
        self.dumps += 1;
        let file = self.profiles.with_extension(self.dumps.to_string());
        let profile =
            std::fs::read_to_string(&file).map_err(|error| Error::file("read", &file, &error))?;
        let total = profile
            .lines()
            .find_map(|line| line.strip_prefix("totals: ")?.parse::<f64>().ok());
        let total = total.ok_or_else(|| Error(format!("{} has no totals", file.display())))?;
        Ok((total - idle) / operations.max(1) as f64)
    }

    async fn command(&self, command: &str) -> Result<(), Error> {
        let pid = format!("--pid={}", self.server.node().pid());
        // The node's timers wake it often enough, so vgdb need not interrupt it with ptrace.
        process::run(Command::new("vgdb").args([&pid, "--max-invoke-ms=0", command])).await
    }
}

/// Formats the counts; empty if there are none.
pub(super) fn table(counts: &[Count]) -> String {
    let row = |count: &Count| {
        let baseline = count.baseline.map(|count| format!("{count:.0}"));
        vec![
            count.operation.to_owned(),
            format!("{:.0}", count.pontoon),
            baseline.unwrap_or_default(),
        ]
    };
    let rows: Vec<_> = counts.iter().map(row).collect();
    if rows.is_empty() {
        return String::new();
    }
    report::table(&["instructions of a node", "pontoon", "baseline"], &rows)
}
