//! `pontoon node`: reads the configuration and the certificates, sets up the process, and runs the node.

use super::error::Error;
use super::node;
use crate::config::raw::Raw;
use crate::config::{Config, ConfigError, Layers, MissingNames};
use crate::waits::Secrets;
use pontoon_net::stdout;
use pontoon_net::tls::Tls;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::{text, traces};
use pontoon_raft::cluster::Cluster;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use tokio::signal::unix::{SignalKind, signal};

/// The options of `pontoon node`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Override a configuration key, for example listen.client=127.0.0.1:1; repeatable
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Allow plaintext on non-loopback addresses, like `insecure = true` in the configuration
    #[arg(long)]
    pub insecure: bool,
    /// Validate the configuration and exit
    #[arg(long)]
    pub check: bool,
    /// With --check, fail if the certificate lacks this advertised address, and the node can't add it
    #[arg(long, hide = true, requires = "check", value_name = "IP")]
    pub certified: Option<IpAddr>,
    /// Print the effective configuration with the source of each value, and exit
    #[arg(long)]
    pub print_config: bool,
    /// Exit immediately when standard input closes, so that this process never outlives its parent
    #[arg(long)]
    pub exit_with_stdin: bool,
}

/// Runs a node until it shuts down.
///
/// # Errors
/// If the node can't start, which leaves its data intact, or has to exit by itself.
pub async fn run(options: Options) -> Result<(), Error> {
    // SIGHUP reloads certificates. This handler keeps it from killing the process, even one without certificates.
    let _hangup = signal(SignalKind::hangup());
    if options.print_config {
        stdout::line(layers(&options)?.print()?);
        return Ok(());
    }
    let layers = layers(&options)?;
    let mut config = read_config(&layers)?;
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
    for warning in config
        .likely_mistakes()
        .into_iter()
        .chain(missing.iter().map(describe))
    {
        eprintln!("pontoon: {}: {warning}", options.config.display());
    }
    pontoon_net::log::start(&config.log.filter, config.log.format)
        .map_err(|text| layers.locate(ConfigError(text)))?;
    start_traces(&config).map_err(|error| layers.locate(error))?;
    if options.check {
        stdout::line(format_args!("{}: good", options.config.display()));
        return Ok(());
    }
    if options.exit_with_stdin {
        pontoon_net::shutdown::exit_with_stdin();
    }
    if !config.dns.servers.is_empty() {
        pontoon_net::discovery::set_servers(&config.dns.servers);
    }
    node::serve(config, tls, front, Box::new(Cluster::start)).await
}

/// Checks the configuration, and reads the secrets that it names.
pub(super) fn read_config(layers: &Layers) -> Result<Config, ConfigError> {
    let raw = layers.raw()?;
    let checked = || {
        check_name(&raw)?;
        let token = read(&raw.cluster.join_token_file, "cluster.join_token_file")?;
        let old = raw.cluster.old_join_token_file.as_ref();
        let old = old.map(|path| read(path, "cluster.old_join_token_file"));
        let old = old.transpose()?;
        let config = Config::validate(raw.clone(), &token, old.as_deref())?;
        if let Some(webhook) = &config.webhook {
            Secrets::read(&webhook.secret_file)
                .map_err(|why| ConfigError(format!("webhook.secret_file: {why}")))?;
        }
        Ok(config)
    };
    checked().map_err(|error| layers.locate(error))
}

/// Rejects an empty name for a new cluster. Clusters that 0.1.0 created without a name keep working.
fn check_name(raw: &Raw) -> Result<(), ConfigError> {
    let is_new = !raw.cluster.join
        && raw.cluster.bootstrap != Some(false)
        && !raw.data_dir.join("identity").exists();
    if raw.cluster.name.trim().is_empty() && is_new {
        Err(ConfigError(
            "cluster.name is empty: set the same name on every node. For an existing cluster without a name, set \
             cluster.join = true for this node's first start"
                .into(),
        ))
    } else {
        Ok(())
    }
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

pub(super) fn layers(options: &Options) -> Result<Layers, ConfigError> {
    let path = &options.config;
    let text = text::read(path).map_err(|error| {
        ConfigError(format!("--config: cannot read {}: {error}", path.display()))
    })?;
    let environment: Vec<(String, String)> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let path = options.config.display().to_string();
    let mut layers = Layers::new(&path, &text, &environment, &options.set)?;
    if options.insecure {
        layers.flag("insecure", "true", "--insecure")?;
    }
    Ok(layers)
}

fn read(path: &Path, key: &str) -> Result<String, ConfigError> {
    text::read_token(path)
        .map_err(|error| ConfigError(format!("{key}: cannot read {}: {error}", path.display())))
}
