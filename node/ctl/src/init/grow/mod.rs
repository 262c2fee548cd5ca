//! `pontoon init` on an existing node: gives it its own addresses, so that other nodes can join it, or a function domain (O-INI-4).
//!
//! [`edit`] changes the text of its configuration. This file checks the result, reloads or restarts the node, and reverts a change that fails.

mod edit;

use super::files::{self, NewFiles, Owner};
use super::options::Options;
use super::process::Service;
use super::source::{self, Source};
use super::{machine, next_steps, usage};
use crate::args::ApiArgs;
use crate::client;
use crate::exit::{Code, CommandError};
use crate::reply::{CommandResult, into_reply, note};
use crate::table::printable;
use crate::target::Target;
use edit::Change;
use pontoon_net::text;
use pontoon_proto::admin as pb;
use pontoon_proto::reload::{Reply, reply::Result as Outcome};
use pontoon_schema::node_config::Raw;
use semver::Version;
use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

pub(super) async fn run(options: &Options, directory: &Path) -> CommandResult {
    let public_ip = options.new_address()?;
    let domain = options.public.function_domain()?;
    let path = directory.join("node.toml");
    if !path.exists() {
        return Err(usage(format!(
            "{} has no node: for a new cluster, give its name with --host; otherwise give the node's directory with --dir",
            directory.display()
        )));
    }
    let source = Source::config_in(directory)?;
    let api = Target::local(&path).api();
    let is_advertised = check_running(&api, public_ip).await?;
    let old = text::read(&path).map_err(files::failed(&path))?;
    let mut new = old.clone();
    let mut changes = Vec::new();
    if let Some(public_ip) = public_ip {
        let change = addresses(options, source.config(), public_ip)?;
        new = edit::apply(&new, source.config(), &change).map_err(|why| unchanged(&why))?;
        changes.push(format!("advertise {public_ip}"));
    }
    if let Some(domain) = &domain {
        new = edit::set_function_domain(&new, source.config(), domain)
            .map_err(|why| unchanged(&why))?;
        changes.push(format!("serve functions below {domain}"));
    }
    let config = source::parse(&new);
    let mut report = match public_ip {
        None if new == old => format!(
            "Node {} is already configured to {}. If it has not been reloaded since, run `pontoon node reload`.\n",
            config.name, changes[0]
        ),
        Some(public_ip) if new == old && is_advertised => {
            format!("Node {} already advertises {public_ip}.\n", config.name)
        }
        _ => {
            let restarted = replace(directory, &new, &config, public_ip, &api).await?;
            format!(
                "Node {} is configured to {}. Its URL, tokens and certificates stay valid.\n{restarted}",
                config.name,
                changes.join(", and to ")
            )
        }
    };
    if let Some(domain) = domain {
        if let Some(previous) = source
            .config()
            .clients
            .function_domain
            .as_ref()
            .filter(|previous| **previous != domain)
        {
            report += &format!("Links and hosts below {previous} no longer work.\n");
        }
        report += &format!(
            "Create a DNS record for *.{domain}, and repeat --function-domain on any other nodes.\n"
        );
    }
    if public_ip.is_some() {
        report += &next_steps::of_node(&config);
        report += "\nNext: pontoon init --join --public-ip IP --print | ssh USER@IP sudo pontoon init --from - --start\n";
    }
    Ok(report)
}

fn addresses(options: &Options, config: &Raw, public_ip: IpAddr) -> Result<Change, CommandError> {
    let dns = &config.dns_service;
    let dns_port = dns.listen.map(|listen| listen.port()).or(options
        .serve_dns
        .then_some(pontoon_schema::node_config::DNS_PORT));
    let address = |port| {
        machine::dns_address(dns, public_ip, dns.listen.map(|listen| listen.ip()))
            .map(|ip| SocketAddr::new(ip, port))
    };
    let dns_address = dns_port.map(address).transpose()?;
    Ok(Change {
        public_ip,
        private_ip: options.single_private_ip()?,
        dns: dns_address
            .filter(|address| dns.listen != Some(*address))
            .map(require_free)
            .transpose()?,
    })
}

fn unchanged(why: &str) -> CommandError {
    usage(format!("nothing was changed, because {why}"))
}

/// Returns whether the running node already advertises the address. Fails if another does, or if it is of an older release, which may
/// reject the new settings.
async fn check_running(api: &ApiArgs, public_ip: Option<IpAddr>) -> Result<bool, CommandError> {
    let mut client = client::connect(api).await.map_err(|failure| CommandError {
        text: format!(
            "nothing was changed, because the node must be running, with this release: {}",
            failure.text
        ),
        ..failure
    })?;
    let own = into_reply(api, client.get_cluster(pb::GetClusterRequest {}).await)?.answered_by;
    let nodes = into_reply(api, client.list_nodes(pb::ListNodesRequest {}).await)?.nodes;
    let node = nodes
        .iter()
        .find(|node| node.name == own && node.standing != "removed");
    let build = node.map_or("", |node| &node.build);
    let current = env!("CARGO_PKG_VERSION");
    if Version::parse(build).ok() < Version::parse(current).ok() {
        return Err(unchanged(&format!(
            "the running node is of the older release {}: upgrade it to {current}, restart it, and repeat this command",
            printable(build)
        )));
    }
    let Some(public_ip) = public_ip else {
        return Ok(false);
    };
    // Nodes on one machine differ in their ports.
    let port = node.and_then(|node| node.client.rsplit_once(':')?.1.parse().ok());
    let address = SocketAddr::new(public_ip, port.unwrap_or_default()).to_string();
    let mut members = nodes.iter().filter(|node| node.standing != "removed");
    match members.find(|node| node.client == address) {
        Some(other) if other.name != own => Err(unchanged(&format!(
            "{public_ip} is the address of {}: give this server's own, or add a node with --join",
            printable(&other.name)
        ))),
        found => Ok(found.is_some()),
    }
}

/// Tries the DNS server's address first, because a failed restart is an outage.
fn require_free(address: SocketAddr) -> Result<SocketAddr, CommandError> {
    let bound = UdpSocket::bind(address).and_then(|_| TcpListener::bind(address));
    bound.map(|_| address).map_err(|error| {
        unchanged(&format!("the DNS server can't listen on {address}: {error}; stop the program that uses that port, or allow this user to bind it (CAP_NET_BIND_SERVICE)"))
    })
}

/// Checks and installs the new configuration, and returns a line about the reload or restart.
async fn replace(
    directory: &Path,
    new: &str,
    config: &Raw,
    public_ip: Option<IpAddr>,
    api: &ApiArgs,
) -> CommandResult {
    let path = directory.join("node.toml");
    let path = path.canonicalize().map_err(files::failed(&path))?;
    let old = text::read(&path).map_err(files::failed(&path))?;
    let service = Service::new(directory, config)?;
    let staged = Staged::write(&path, new)?;
    let warnings = service
        .check(&staged.path, &[])
        .map_err(|why| unchanged(&format!("the new configuration is invalid: {why}")))?;
    if let Some(public_ip) = public_ip {
        service.check(&staged.path, &["--certified", &public_ip.to_string()]).map_err(|why| {
        unchanged(&format!(
            "the node can't add the address to its certificate. Fix that, and repeat this command: {why}"
        ))
    })?;
    }
    for warning in warnings.lines() {
        note(&format!(
            "warning: {}",
            warning.replace(&*staged.path.to_string_lossy(), "node.toml")
        ));
    }
    staged.install(&path)?;
    let reply = crate::reload::request(&path, None)
        .await
        .unwrap_or_else(|error| Reply::new(Outcome::Failed, error.text));
    match reply.result() {
        Outcome::Reloaded => {
            return Ok("The node was reloaded, and its streams continue.\n".to_owned());
        }
        Outcome::Invalid | Outcome::Failed => {
            Staged::write(&path, &old)?.install(&path)?;
            return Err(CommandError::new(
                Code::Other,
                format!("{}\nThe old configuration is back.", reply.text),
            ));
        }
        Outcome::NotNow | Outcome::NeedsRestart | Outcome::Unchanged => note(&format!(
            "cannot reload the node: {}",
            reply.text.lines().next().unwrap_or_default()
        )),
    }
    let Some(manager) = service.manager().await else {
        return Ok("Neither systemd nor `pontoon init` has started the node as this user, so restart it yourself now.\n".to_owned());
    };
    note(&format!(
        "restarting the node, which first waits for its calls in flight; if you interrupt this, start it with: {}",
        service.start_command()
    ));
    let failure = match service.restart(manager, api).await {
        Ok(started) => return Ok(started),
        Err(failure) => failure,
    };
    Staged::write(&path, &old)?.install(&path)?;
    let outcome = match service.restart(manager, api).await {
        Ok(started) => format!("The old configuration is back. {}", started.trim_end()),
        Err(again) => format!("The old configuration is back, but {again}"),
    };
    Err(CommandError::new(
        Code::Other,
        format!("{failure}\n{outcome}"),
    ))
}

/// The next version of a file, beside it and with its owner and mode. Dropping it removes it.
struct Staged {
    path: std::path::PathBuf,
    files: NewFiles,
}

impl Staged {
    fn write(original: &Path, content: &str) -> Result<Self, CommandError> {
        let metadata = original.metadata().map_err(files::failed(original))?;
        let path = original.with_extension(format!("{}.new", std::process::id()));
        let mut files = NewFiles::default();
        files.write(&path, content, metadata.mode() & 0o777)?;
        let owner = Owner {
            uid: metadata.uid(),
            gid: metadata.gid(),
        };
        files::give(&path, Some(owner))?;
        Ok(Self { path, files })
    }

    fn install(self, original: &Path) -> Result<(), CommandError> {
        fs::rename(&self.path, original).map_err(files::failed(original))?;
        self.files.keep();
        Ok(())
    }
}
