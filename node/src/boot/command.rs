//! `pontoon node`: reads the configuration and the certificates, sets up the process, and runs the node.

use super::binary::Binary;
use super::error::Error;
use super::node::{self, Process};
use super::options::{self, Loaded, Options};
use super::reload::parent::ParentLink;
use super::reload::{Lineage, Predecessor, Retiring};
use super::stops::Stops;
use crate::config::{Config, ConfigError, MissingNames};
use pontoon_net::tls::Tls;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::{stdout, traces};
use pontoon_raft::cluster::Cluster;
use std::io;
use tokio::signal::unix::{SignalKind, signal};

/// Runs a node until it shuts down, or a reload makes this process retire.
///
/// # Errors
/// If the node can't start, which leaves its data intact, or has to exit by itself.
pub async fn run(options: Options) -> Result<Option<Retiring>, Error> {
    // SIGHUP reloads certificates. This handler keeps it from killing the process, even one without certificates.
    let _hangup = signal(SignalKind::hangup());
    if options.print_config {
        stdout::line(options::layers(&options, &options::read_file(&options)?)?.print()?);
        return Ok(None);
    }
    let cannot_start =
        |error: io::Error| Error::Start(format!("cannot set up the process: {error}"));
    if !options.successor {
        return start(
            options,
            ParentLink::of_first_process().map_err(cannot_start)?,
            None,
        )
        .await;
    }
    let stops = Stops::new(true).map_err(cannot_start)?;
    let (predecessor, parent) = Predecessor::connect().await?;
    let ended = start(options, parent, Some((&predecessor, stops))).await;
    if let Err(error) = &ended {
        predecessor.fail(error).await;
    }
    ended
}

async fn start(
    options: Options,
    parent: ParentLink,
    succession: Option<(&Predecessor, Stops)>,
) -> Result<Option<Retiring>, Error> {
    let (predecessor, stops) = succession.unzip();
    let mut saved = None;
    if let Some(predecessor) = predecessor {
        predecessor.check_release()?;
        match &predecessor.offer.settings {
            Some(old) if !predecessor.offer.is_fallback => options::check_reload(&options, old)?,
            old => saved = old.as_ref(),
        }
    }
    let Loaded {
        layers,
        mut config,
        settings,
    } = options::load(&options, saved)?;
    if let Some(tls) = &mut config.tls {
        tls.renewal.is_read_only = options.check;
    }
    if let Some(dns) = &mut config.dns_service {
        dns.set_default_geo_file(&options.config);
    }
    let tls = open_tls(&config).map_err(|error| layers.locate(error))?;
    let front = open_front(&config, tls.clone()).map_err(|error| layers.locate(error))?;
    let missing = config.missing_names(tls.as_ref(), front.as_ref());
    let describe =
        |MissingNames { warning, .. }: &MissingNames| format!("{}: {}", warning.what, warning.cure);
    if let Some(address) = options.certified
        && let Some(missing) = missing
            .iter()
            .find(|one| one.names.contains(&address.to_string()))
    {
        return Err(Error::Start(describe(missing)));
    }
    let warnings = Vec::from_iter(
        config
            .likely_mistakes()
            .into_iter()
            .chain(missing.iter().map(describe)),
    );
    for warning in &warnings {
        eprintln!("pontoon: {}: {warning}", options.config.display());
    }
    pontoon_net::log::start(&config.log.filter, config.log.format)
        .map_err(|text| layers.locate(ConfigError(text)))?;
    start_traces(&config).map_err(|error| layers.locate(error))?;
    if options.check {
        stdout::line(format_args!("{}: good", options.config.display()));
        return Ok(None);
    }
    // A successor exits with the first process.
    if options.exit_with_stdin && predecessor.is_none() {
        pontoon_net::shutdown::exit_with_stdin();
    }
    if !config.dns.servers.is_empty() {
        pontoon_net::discovery::set_servers(&config.dns.servers);
    }
    let binary = predecessor.map_or_else(Binary::of_first_process, Predecessor::binary);
    let process = Process {
        lineage: Some(Lineage {
            options,
            settings,
            binary,
            parent,
        }),
        predecessor,
        stops,
        warnings,
    };
    Box::pin(node::run(
        config,
        (tls, front),
        Box::new(Cluster::start),
        process,
    ))
    .await
}

/// Starts tracing, if the configuration or the environment names a collector.
fn start_traces(config: &Config) -> Result<(), ConfigError> {
    let settings = traces::Settings {
        collector: config.traces.collector.as_deref(),
        share: config.traces.share,
        node: &config.name,
        region: &config.region,
    };
    traces::start(&settings).map_err(|why| {
        ConfigError(format!(
            "traces.collector: {why}: use a URL such as http://127.0.0.1:4317"
        ))
    })
}

/// Loads the node's certificates. Failures are configuration errors.
pub(super) fn open_tls(config: &Config) -> Result<Option<Tls>, ConfigError> {
    let Some(tls) = &config.tls else {
        return Ok(None);
    };
    Tls::open_renewing(
        tls.files.clone(),
        tls.renewal.clone(),
        &config.name,
        &tls.cluster,
    )
    .map(Some)
    .map_err(|problem| ConfigError(problem.0))
}

/// Loads the certificate for clients. Failures are configuration errors.
fn open_front(config: &Config, node: Option<Tls>) -> Result<Option<FrontendTls>, ConfigError> {
    let front = config
        .frontend
        .clone()
        .map(|files| FrontendTls::open_beside(files, node))
        .transpose();
    front.map_err(|problem| ConfigError(problem.0))
}
