//! `pontoon init`: sets up a cluster, or a further node for one.
//!
//! `options` validates the flags, `config` renders a node's configuration, `files` writes files without overwriting any, and
//! `process` starts a node.
//!
//! A single node is founded here, by a short first run with `bootstrap = true` and a temporary admin token on its command
//! line. So its configuration file can't found a second cluster, and its admin key can be revoked. Several nodes found their
//! cluster together when they first meet, and vouch for each other's data directories afterwards.

mod config;
mod files;
mod options;
mod process;

pub use options::Options;

use super::args::{ApiArgs, Output};
use super::catalog::DEFAULT_TENANT;
use super::exit::{Code, Failure};
use super::reply::{CommandResult, into_reply};
use super::target::{self, Contexts, Target};
use super::{cert, client, ensure};
use config::{Cluster, Node, Paths};
use files::NewFiles;
use options::{SYSTEM_DATA, SYSTEM_DIRECTORY};
use pontoon_net::text::shell_word;
use pontoon_net::tls::make::{self, Authority, Validity};
use pontoon_net::{clock, random, text};
use pontoon_proto::admin as pb;
use pontoon_proto::key::{self, KeyClass};
use process::Service;
use std::path::Path;

const CA_DAYS: u64 = 3650;
const NODE_DAYS: u64 = 365;

/// Runs the command, and returns the text to print.
///
/// # Errors
///
/// Whatever it has written is removed, unless only `--start` has failed.
pub async fn run(options: Options) -> CommandResult {
    // Dropping the future stops the first run, and removes the files.
    tokio::select! {
        result = set_up(&options) => result,
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::new(Code::Other, "interrupted")),
    }
}

async fn set_up(options: &Options) -> CommandResult {
    let directory = options.directory()?;
    if options.join {
        return join(options, &directory);
    }
    let nodes = options.nodes(1)?;
    let name = &options.cluster;
    files::require_absent(&directory.join("node.toml"))?;
    files::require_absent(&directory.join("admin-key"))?;
    let mut contexts = Contexts::read(&target::path())?;
    if contexts.contexts.contains_key(name) {
        return Err(usage(format!(
            "the context {name} exists: choose another name with --cluster, or remove it with `pontoon context delete {name}`"
        )));
    }

    let ca =
        make::authority(name, Validity::of_days(clock::unix_seconds(), CA_DAYS)).map_err(usage)?;
    let authority = Authority::parse(&ca.cert, &ca.key).map_err(usage)?;
    let mut files = NewFiles::default();
    files.write(&directory.join("ca/ca.key"), &ca.key, files::SECRET)?;
    files.write(&directory.join("ca/ca.pem"), &ca.cert, files::PUBLIC)?;
    let first_token = key::mint(KeyClass::Admin, random::bytes());
    let admin_key = directory.join("admin-key");
    files.write(&admin_key, first_token.expose(), files::SECRET)?;
    let token_hash = hex::encode(key::hash(first_token.expose()));
    let cluster = Cluster {
        name: name.clone(),
        members: nodes.iter().map(Node::member).collect(),
        admin_token_sha256: (nodes.len() > 1).then(|| token_hash.clone()),
    };
    let secrets = Secrets {
        authority,
        ca: ca.cert,
        join_token: hex::encode(random::bytes::<32>()),
    };
    let endpoints: Vec<String> = nodes.iter().map(Node::admin_url).collect();
    let target = Target {
        endpoint: endpoints.join(","),
        dns: Vec::new(),
        ca_file: Some(directory.join(if nodes.len() > 1 {
            "ca/ca.pem"
        } else {
            "ca.pem"
        })),
        token_file: Some(admin_key),
    };
    contexts.set(name, target.clone())?;
    contexts.current = Some(name.clone());
    let mut report = format!(
        "Cluster {name} is set up in {}, and commands now go to it. Keep admin-key and ca/ca.key secret.\n",
        directory.display()
    );

    let [node] = &nodes[..] else {
        for node in &nodes {
            report += &prepare_remote(&mut files, &directory, node, &cluster, &secrets)?;
        }
        contexts.write(&target::path())?;
        files.keep();
        return Ok(report + REMOTE_STEPS);
    };
    let is_system = directory == Path::new(SYSTEM_DIRECTORY);
    let data = if is_system {
        SYSTEM_DATA.into()
    } else {
        directory.join("data")
    };
    let service = Service::new(&directory, &data, is_system)?;
    files.claim_data_directory(&data, service.owner())?;
    let paths = Paths {
        config: &directory,
        data: &data,
    };
    let config = config::render(node, &cluster, &paths);
    write_node(
        &mut files,
        &directory,
        node,
        &config,
        &secrets,
        service.owner(),
    )?;
    files.write(&service.log, "", files::SECRET)?;
    found(&service, &target, &token_hash).await?;
    contexts.write(&target::path())?;
    files.keep();

    report += &match options.start {
        true => service
            .start(&api(&target))
            .await
            .map_err(|failure| Failure {
                answer: report.clone(),
                ..failure
            })?,
        false => format!("Start the node with: {}\n", service.start_command()),
    };
    Ok(format!(
        "{report}Open TCP ports {} (clients) and {} (sidecars) of {} in your firewall.\n\n\
         Next: pontoon publish llm --api openai --slots 8\n",
        config::CLIENT_TLS,
        config::WORKER,
        node.host
    ))
}

const REMOTE_STEPS: &str = "\nOn each machine, copy the files to /etc/pontoon, then:\n  \
    chown -R pontoon: /etc/pontoon && systemctl enable --now pontoon\nCheck with: pontoon cluster health\n";

/// What all nodes of a cluster share, and what issues their certificates.
struct Secrets {
    authority: Authority,
    /// The CA certificate, PEM.
    ca: String,
    join_token: String,
}

/// Prepares further nodes for the cluster that was set up in `directory`.
fn join(options: &Options, directory: &Path) -> CommandResult {
    let first = [directory.to_owned(), directory.join("node-1")]
        .into_iter()
        .find(|first| first.join("node.toml").exists());
    let first = first.ok_or_else(|| {
        usage(format!(
            "{} has no cluster: give the directory that `pontoon init` has written with --dir",
            directory.display()
        ))
    })?;
    let read = |name: &str| {
        let path = first.join(name);
        text::read(&path).map_err(|error| usage(format!("cannot read {}: {error}", path.display())))
    };
    let cluster = Cluster::to_join(&read("node.toml")?)
        .map_err(|why| usage(format!("{}: {why}", first.join("node.toml").display())))?;
    let secrets = Secrets {
        authority: cert::read_authority(&directory.join("ca"))
            .map_err(|error| usage(error.to_string()))?,
        ca: read("ca.pem")?,
        join_token: read("join-token")?,
    };
    let mut number = cluster.members.len() + 1;
    while directory.join(format!("node-{number}")).exists() {
        number += 1;
    }
    let mut options = options.clone();
    if options.region.is_empty() {
        options
            .region
            .extend(cluster.members.first().map(|member| member.region.clone()));
    }
    let (mut files, mut report) = (NewFiles::default(), String::new());
    for node in options.nodes(number)? {
        report += &prepare_remote(&mut files, directory, &node, &cluster, &secrets)?;
    }
    files.keep();
    Ok(report + REMOTE_STEPS)
}

/// Writes the directory of a node that runs on another machine, and returns a line about it.
fn prepare_remote(
    files: &mut NewFiles,
    directory: &Path,
    node: &Node,
    cluster: &Cluster,
    secrets: &Secrets,
) -> CommandResult {
    let paths = Paths {
        config: Path::new(SYSTEM_DIRECTORY),
        data: Path::new(SYSTEM_DATA),
    };
    let own = directory.join(&node.name);
    write_node(
        files,
        &own,
        node,
        &config::render(node, cluster, &paths),
        secrets,
        None,
    )?;
    Ok(format!(
        "The files for {} are in {}\n",
        node.host,
        shell_word(&own.to_string_lossy())
    ))
}

fn write_node(
    files: &mut NewFiles,
    directory: &Path,
    node: &Node,
    config: &str,
    secrets: &Secrets,
    owner: Option<files::Owner>,
) -> Result<(), Failure> {
    let names = [node.host.clone(), node.private_ip.to_string()];
    let (pair, ..) =
        cert::issue(&secrets.authority, &node.name, &names, NODE_DAYS).map_err(usage)?;
    for (name, content, mode) in [
        ("node.toml", config, files::PUBLIC),
        ("ca.pem", &secrets.ca, files::PUBLIC),
        ("node.pem", &pair.cert, files::PUBLIC),
        ("node.key", &pair.key, files::SECRET),
        ("join-token", &secrets.join_token, files::SECRET),
    ] {
        let path = directory.join(name);
        files.write(&path, content, mode)?;
        if mode == files::SECRET {
            files::give(&path, owner)?;
        }
    }
    Ok(())
}

/// Founds a cluster of one node, creates the default tenant, and replaces the temporary token with an admin key.
async fn found(service: &Service, target: &Target, token_hash: &str) -> Result<(), Failure> {
    let api = &api(target);
    let _running = service.first_run(api, token_hash).await?;
    let client = &mut client::connect(api).await?;
    ensure::tenant(api, client, DEFAULT_TENANT).await?;
    let request = pb::CreateKeyRequest {
        kind: "admin".into(),
        subject: "init".into(),
        ..Default::default()
    };
    let secret = into_reply(api, client.create_key(request).await)?.secret;
    target
        .token_file
        .iter()
        .try_for_each(|file| files::replace(file, &(secret.clone() + "\n"), files::SECRET))
}

fn api(target: &Target) -> ApiArgs {
    ApiArgs {
        endpoint: Some(target.endpoint.clone()),
        context: None,
        dns: Vec::new(),
        ca_file: target.ca_file.clone(),
        token_file: target.token_file.clone(),
        output: Output::Table,
    }
}

fn usage(text: String) -> Failure {
    Failure::new(Code::Usage, text)
}
