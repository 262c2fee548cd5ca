//! `pontoon init --from`: sets up this machine's node from a [`block`](super::block) (O-INI-3).
//!
//! It writes nothing until the cluster has confirmed that the node can join, so a failed command can be repeated.

use super::block::Files;
use super::check_join::Client;
use super::files::{self, NewFiles};
use super::named_file::NamedFile;
use super::options::{Options, SYSTEM_DIRECTORY, data_directory};
use super::process::Service;
use super::source::Source;
use super::{layout, machine, next_steps, node_files, unit, usage};
use crate::exit::{Code, CommandError};
use crate::reply::CommandResult;
use crate::table::printable;
use crate::target::{self, Contexts, Target};
use pontoon_net::discovery::is_label;
use pontoon_net::socket::TcpListener;
use pontoon_net::{clock, text};
use pontoon_schema::node_config::{Raw, host_of};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

/// The file that lists what this command has written. Its first line is the node's name.
pub(super) const RECORD: &str = "from-block";

/// How long the cluster's connection may take to arrive after its response, as through a TCP proxy.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);

/// The node that an earlier `--from` of this cluster has set up here.
struct Earlier {
    name: String,
    files: Vec<String>,
}

pub(super) async fn run(options: &Options, directory: &Path, mut contents: Files) -> CommandResult {
    let (mut config, explicit) = configuration(&contents, directory)?;
    let earlier = find_earlier(directory, &contents)?;
    let client = Client::new(&config, &contents)?;
    let is_system = directory == Path::new(SYSTEM_DIRECTORY);
    if let Some(earlier) = &earlier {
        require_never_admitted(&client, &earlier.name, directory).await?;
        // Also a unit that keeps failing. If the node survives this, its port is still in use below.
        if is_system && unit::has_systemd() && unit::control("stop").is_ok() {
            require_never_admitted(&client, &earlier.name, directory).await?;
        }
    }
    let accepted_at = require_can_join(&client, &config).await?;
    if let Some(listen) = config.dns_service.listen {
        let ip_of = |address: &Option<String>| host_of(address.as_deref()?)?.parse::<IpAddr>().ok();
        let public = ip_of(&config.advertise.client).unwrap_or(listen.ip());
        let arrival = accepted_at.filter(|_| ip_of(&config.advertise.peer) == Some(public));
        let ip = machine::dns_address(&config.dns_service, public, arrival)?;
        config.dns_service.listen = Some((ip, listen.port()).into());
    }
    contents.insert("node.toml".to_owned(), layout::render(&config, &explicit)?);
    if let Some(earlier) = &earlier {
        remove(earlier, directory)?;
    }

    if options.start && is_system {
        unit::install()?;
    }
    let service = Service::new(directory, &config)?;
    let mut files = NewFiles::default();
    files.claim_data_directory(&config.data_dir, service.owner())?;
    node_files::write(&mut files, directory, &contents, service.owner())?;
    let record = [&config.name].into_iter().chain(contents.keys());
    let record = String::from_iter(record.map(|line| format!("{line}\n")));
    files.write(&directory.join(RECORD), &record, files::PUBLIC)?;
    files.write(&service.log, "", files::SECRET)?;
    let target = Target::local(&directory.join("node.toml"));
    // Commands find the node in /etc/pontoon without a context.
    if !is_system {
        add_context(&config.cluster.name, &target)?;
    }
    files.keep();

    let report = format!(
        "Node {} of cluster {} is set up in {}.\n",
        config.name,
        config.cluster.name,
        directory.display()
    );
    let started = service.start_if(options.start, &target.api()).await;
    let started = started.map_err(|failure| CommandError {
        output: report.clone(),
        ..failure
    })?;
    Ok(report + &started + &next_steps::of_node(&config))
}

/// The block's configuration with the paths of this machine, and the keys that it states.
fn configuration(contents: &Files, directory: &Path) -> Result<(Raw, toml::Table), CommandError> {
    let unknown = || {
        usage("--from: the block has settings or files that this release doesn't know: install the cluster's release".to_owned())
    };
    let text = contents.get("node.toml").ok_or_else(unknown)?;
    let explicit: toml::Table = text.parse().map_err(|_| unknown())?;
    let mut config: Raw = explicit.clone().try_into().map_err(|_| unknown())?;
    if !contents.keys().all(|name| is_node_file(name))
        || !is_label(&config.name)
        || !is_label(&config.cluster.name)
    {
        return Err(unknown());
    }
    config.data_dir = data_directory(directory);
    for file in NamedFile::ALL {
        let name = file.path(&config).and_then(Path::file_name);
        let path = name.map(|name| directory.join(name));
        file.set_path(&mut config, path);
    }
    Ok((config, explicit))
}

fn is_node_file(name: &str) -> bool {
    name == "node.toml" || NamedFile::ALL.iter().any(|file| file.name() == name)
}

/// Fails if the directory has a node that this command must not replace.
fn find_earlier(directory: &Path, contents: &Files) -> Result<Option<Earlier>, CommandError> {
    if !directory.join("node.toml").exists() {
        return Ok(None);
    }
    let existing = Source::config_in(directory)?;
    let existing = existing.config();
    let record = text::read(&directory.join(RECORD)).unwrap_or_default();
    let mut lines = record.lines();
    let is_same = |file: NamedFile| {
        text::read_token(&directory.join(file.name())).ok().as_ref() == contents.get(file.name())
    };
    if lines.next() != Some(&existing.name)
        || existing.data_dir != data_directory(directory)
        || !is_same(NamedFile::JoinToken)
    {
        return Err(usage(format!(
            "nothing was changed, because {} already has the node {}, which no block of this cluster has set up: run this command on the \
             new server. If that node's cluster is gone, {}",
            directory.display(),
            printable(&existing.name),
            clearing(directory, &existing.data_dir)
        )));
    }
    Ok(Some(Earlier {
        name: existing.name.clone(),
        files: lines
            .filter(|name| is_node_file(name))
            .map(str::to_owned)
            .collect(),
    }))
}

/// The steps that make room for a new node.
fn clearing(directory: &Path, data: &Path) -> String {
    format!(
        "stop the node, move {} and {} away, and repeat this command",
        directory.display(),
        data.display()
    )
}

async fn require_never_admitted(
    client: &Client,
    name: &str,
    directory: &Path,
) -> Result<(), CommandError> {
    let reply = client.check(name, "").await?;
    if !reply.was_admitted {
        return Ok(());
    }
    let why = if reply.is_running {
        "which is a running member of the cluster: no further step is needed".to_owned()
    } else {
        format!(
            "which the cluster has admitted: start it, unless you have removed it. To replace it, {}",
            clearing(directory, &data_directory(directory))
        )
    };
    Err(usage(format!(
        "nothing was changed, because {} already has the node {name}, {why}",
        directory.display()
    )))
}

/// Listens on the node's peer port, and has the cluster connect to it. Returns the local address of that connection, unless it has come
/// through a proxy on this machine.
async fn require_can_join(client: &Client, config: &Raw) -> Result<Option<IpAddr>, CommandError> {
    let listen = config.listen.peer;
    let peer = config.advertise.peer.clone().unwrap_or(listen.to_string());
    let listener = TcpListener::bind(listen);
    let reply = client
        .check(&config.name, if listener.is_ok() { &peer } else { "" })
        .await?;
    if reply.is_running {
        return Err(usage(format!(
            "nothing was changed, because the block's node, {}, is already running: print a new block for each server",
            config.name
        )));
    }
    let listener = listener.map_err(|error| {
        usage(format!(
            "nothing was changed, because this machine can't listen on {listen}: {error}; stop any node that runs here, and check that the \
             block is for this machine"
        ))
    })?;
    if !reply.dial_error.is_empty() {
        let text = format!(
            "nothing was changed, because the cluster can't connect to {peer}: {}. Check that the address leads to this machine, and open \
             that TCP port for the other nodes. Then repeat this command",
            printable(&reply.dial_error)
        );
        return Err(CommandError::new(Code::Unreachable, text));
    }
    let Some(accepted) = clock::within(ACCEPT_TIMEOUT, listener.accept()).await else {
        return Err(usage(format!(
            "nothing was changed, because {peer} leads to another machine: print a block with this machine's address"
        )));
    };
    let local = accepted.and_then(|(stream, _)| stream.local_addr()).ok();
    Ok(local
        .map(|local| local.ip().to_canonical())
        .filter(|ip| !ip.is_loopback()))
}

fn remove(earlier: &Earlier, directory: &Path) -> Result<(), CommandError> {
    let data = files::entries(&data_directory(directory)).unwrap_or_default();
    let names = earlier.files.iter().map(String::as_str).chain([RECORD]);
    for path in data
        .into_iter()
        .chain(names.map(|name| directory.join(name)))
    {
        files::remove(&path).map_err(files::failed(&path))?;
    }
    Ok(())
}

/// Adds a context for this node's socket, unless the cluster has one.
fn add_context(name: &str, target: &Target) -> Result<(), CommandError> {
    let mut contexts = Contexts::read(&target::path())?;
    contexts
        .contexts
        .entry(name.to_owned())
        .or_insert_with(|| target.clone());
    contexts.current.get_or_insert_with(|| name.to_owned());
    contexts.write(&target::path())
}
