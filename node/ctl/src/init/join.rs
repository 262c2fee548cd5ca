//! `pontoon init --join`: prepares further nodes for an existing cluster.
//!
//! It gets the list of nodes from the cluster. If that is unreachable, it falls back to the configurations in `--dir`.

use super::config::{Node, Ports};
use super::files::{self, NewFiles};
use super::named_file::NamedFile;
use super::node_files::{self, REMOTE_STEPS};
use super::options::{Defaults, Options, SYSTEM_DIRECTORY};
use super::source::{self, Source};
use super::{block, usage};
use crate::client;
use crate::exit::CommandError;
use crate::reply::{CommandResult, into_reply, note};
use crate::table::printable;
use crate::target::{self, Contexts, Target};
use pontoon_findings::node_names;
use pontoon_net::{clock, text};
use pontoon_proto::admin as pb;
use pontoon_schema::node_config::is_public_name;
use pontoon_schema::node_config::{Member, Seed, host_of};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// How long the cluster may take to list its nodes.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The subdirectory with an empty file for each printed block, which reserves its node's name.
pub(super) const PRINTED: &str = "printed";

pub(super) async fn run(options: &Options, directory: &Path) -> CommandResult {
    let mut source = Source::read(directory)?;
    let members = source.config().cluster.members.clone();
    if members.is_empty() {
        return Err(source::missing("cluster.members"));
    }
    options.check_cluster_host(source.config().cluster_host().as_ref())?;
    let mut contexts = Contexts::read(&target::path())?;
    let is_this_cluster = |target: &&mut Target| {
        let ca = target
            .ca_file
            .as_deref()
            .and_then(|file| text::read(file).ok());
        ca.is_some_and(|ca| source.file(NamedFile::Ca).contains(ca.trim()))
    };
    let mut targets: Vec<&mut Target> = contexts
        .contexts
        .values_mut()
        .filter(is_this_cluster)
        .collect();
    let context = targets.first().map(|target| &**target);
    let mut listed = list_nodes(context).await;
    if listed.is_empty() {
        listed = list_nodes(Some(&Target::local(&directory.join("node.toml")))).await;
    } else if let Some(token) = context.and_then(|target| client::token(target).ok()) {
        // The list proves that the cluster still accepts the token.
        source.keep_admin_token(&token);
    }
    if listed.is_empty() {
        note("cannot ask the cluster for its nodes: using those that this directory knows");
    }
    let mut known = known_nodes(&source, directory, &listed);
    require_reachable(&known)?;
    let numbers = known
        .iter()
        .map(|node| &node.name)
        .chain(listed.iter().map(|node| &node.name));
    let last = numbers
        .filter_map(|name| name.strip_prefix("node-")?.parse::<usize>().ok())
        .max();
    let mut first = last.unwrap_or(0).max(members.len()).saturating_add(1);
    let printed = directory.join(PRINTED);
    let is_taken = |name: String| directory.join(&name).exists() || printed.join(&name).exists();
    while is_taken(format!("node-{first}")) {
        first += 1;
    }
    let replaced = listed
        .iter()
        .find(|node| Some(&node.name) == options.name.as_ref());
    let as_member = members
        .iter()
        .find(|member| Some(&member.name) == options.name.as_ref());
    let region = replaced
        .map(|node| node.region.clone())
        .or(as_member.map(|member| member.region.clone()));
    let nodes = options.nodes(&Defaults {
        first,
        region: region
            .or_else(|| Some(source.config().region.clone()).filter(|own| !own.is_empty())),
        ports: Ports::of(&source.config().listen),
        ..Defaults::default()
    })?;

    // Initial members at their original addresses are contacted anyway, so they need no seed entry.
    let is_listed_member = |seed: &Seed| {
        members
            .iter()
            .any(|member| (&member.name, &member.peer) == (&seed.name, &seed.peer))
    };
    let is_removed = |seed: &Seed| {
        listed
            .iter()
            .any(|node| node.name == seed.name && node.standing == "removed")
    };
    known.retain(|seed| {
        !is_listed_member(seed)
            && !is_removed(seed)
            && !nodes.iter().any(|node| node.name == seed.name)
    });
    source.cluster_name()?;
    let mut secrets = source.secrets()?;
    let regional = nodes
        .iter()
        .filter_map(|node| source.config().regional_host(&node.region));
    secrets.names.extend(regional);
    let gets_ca_key = !options.offline_ca;
    let mut files = NewFiles::default();
    let mut report = String::new();
    let mut block = None;
    for node in &nodes {
        let mut shared = source.settings(&node.region, node.peer_ip());
        if shared.config.acme.email.is_some() {
            shared.config.acme.hosts = Some(source.acme_hosts(node));
        }
        // An initial member that is replaced must not bootstrap a second cluster.
        shared.config.cluster.bootstrap = members
            .iter()
            .any(|member| member.name == node.name)
            .then_some(false);
        let siblings = nodes
            .iter()
            .filter(|other| other.name != node.name)
            .map(Node::member);
        shared.config.cluster.seeds = known
            .iter()
            .cloned()
            .chain(siblings.map(|Member { name, peer, .. }| Seed { name, peer }))
            .collect();
        let contents = node_files::of_remote(node, &shared, &secrets, gets_ca_key)?;
        if options.print {
            let reservation = printed.join(&node.name);
            if options.name.is_none() || !reservation.exists() {
                files.write(&reservation, "", files::PUBLIC)?;
            }
            report += &format!(
                "the block for {} holds the cluster's secrets, and never expires: give it only to `pontoon init --from` on {}\n",
                node.name, node.host
            );
            block = Some(block::encode(contents)?);
        } else {
            report += &node_files::prepare_remote(&mut files, directory, node, &contents)?;
            if options.public_ip.is_some() && shared.config.dns_service.listen.is_some() {
                report += "Set dns_service.listen there to the machine's address at which its public one arrives; with --print, --from does that.\n";
            }
        }
    }
    for target in &mut targets {
        // The admin port of a node without a private address is on loopback.
        let reachable = nodes.iter().filter(|node| node.public_peer.is_none());
        reachable.for_each(|node| target.add(&node.admin_url()));
        if let Some(old) = replaced.filter(|old| {
            let shares = |other: &pb::Node| other.name != old.name && other.admin == old.admin;
            !nodes
                .iter()
                .any(|node| node.admin_url().ends_with(&old.admin))
                && !listed.iter().any(shares)
        }) {
            target.remove(&old.admin);
        }
    }
    if !targets.is_empty() {
        contexts.write(&target::path())?;
    }
    files.keep();
    if listed.is_empty() && options.name.is_none() {
        report += if options.print {
            "If the cluster already has a node of that name, discard the block, and choose a name with --name.\n"
        } else {
            "If the cluster already has a node of that name, delete the directory, and choose a name with --name.\n"
        };
    }
    if secrets
        .files
        .iter()
        .any(|(file, _)| *file == NamedFile::ClientCert)
    {
        report += "They include a copy of the certificate for clients: install its renewals on those machines too.\n";
    }
    report += &own_address_step(&source, directory, &listed, &nodes).unwrap_or_default();
    let Some(block) = block else {
        return Ok(report + REMOTE_STEPS);
    };
    note(report.trim_end());
    Ok(block)
}

/// The first step of the guide to adding nodes, if an existing node still advertises the cluster's name (O-TLS-2d).
fn own_address_step(
    source: &Source,
    directory: &Path,
    listed: &[pb::Node],
    new: &[Node],
) -> Option<String> {
    let config = source.config();
    let host = config.cluster_host().filter(|host| is_public_name(host))?;
    let is_shared = |address: &str| host_of(address).as_ref() == Some(&host);
    // Nodes behind one load balancer all advertise its name.
    if new.iter().all(|node| node.host.eq_ignore_ascii_case(&host)) {
        return None;
    }
    let name = if listed.is_empty() {
        let mut own = [&config.advertise.client, &config.advertise.worker]
            .into_iter()
            .flatten();
        own.any(|address| is_shared(address))
            .then_some(&config.name)?
    } else {
        let mut staying = listed.iter().filter(|old| {
            old.standing != "removed" && new.iter().all(|node| node.name != old.name)
        });
        &staying
            .find(|node| is_shared(&node.client) || is_shared(&node.worker))?
            .name
    };
    let flag = if *name == config.name && directory != Path::new(SYSTEM_DIRECTORY) {
        format!(" --dir {}", text::shell_word(&directory.to_string_lossy()))
    } else {
        String::new()
    };
    Some(format!(
        "\n{name} advertises the cluster's name {host}. Before that name leads to other nodes too, run this on {name},\n\
         with its public address in place of ADDRESS:\n  \
         pontoon init --public-ip ADDRESS{flag}\n",
        name = printable(name),
    ))
}

/// The cluster's nodes, one for each name; none if it does not respond.
async fn list_nodes(target: Option<&Target>) -> Vec<pb::Node> {
    let list = async {
        let api = &target?.api();
        let mut client = client::connect(api).await.ok()?;
        into_reply(api, client.list_nodes(pb::ListNodesRequest {}).await).ok()
    };
    let reply = clock::within(LIST_TIMEOUT, list).await.flatten();
    node_names::current(reply.unwrap_or_default().nodes)
}

/// One address for each name: the cluster's, else that of the directories that were prepared here, else that of the configuration.
fn known_nodes(source: &Source, directory: &Path, listed: &[pb::Node]) -> Vec<Seed> {
    let listed = listed.iter().map(|node| Seed {
        name: node.name.clone(),
        peer: node.peer.clone(),
    });
    let prepared = source::prepared(directory).into_iter();
    let prepared = prepared.filter_map(|own| {
        Source::config_in(&own)
            .ok()?
            .known_nodes()
            .into_iter()
            .next()
    });
    let mut names = BTreeSet::new();
    listed
        .chain(prepared)
        .chain(source.known_nodes())
        .filter(|node| names.insert(node.name.clone()))
        .collect()
}

fn require_reachable(known: &[Seed]) -> Result<(), CommandError> {
    match known {
        [only]
            if only
                .peer
                .parse()
                .is_ok_and(|peer: SocketAddr| peer.ip().is_loopback()) =>
        {
            Err(usage(format!(
                "other machines can't reach the peer port, {}: first run `pontoon init --public-ip IP` with this server's address, and \
             with --private-ip if the nodes share a network",
                only.peer
            )))
        }
        _ => Ok(()),
    }
}
