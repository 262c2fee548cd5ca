//! `pontoon node recover-catalog`: recovers the catalog from a stopped node's data directory, after most of its voters
//! are permanently lost or damaged.
//!
//! It first contacts all other nodes in the catalog and the configuration, and fails if the recovery is unnecessary or
//! another node has a newer catalog.

use super::addresses;
use super::command::open_tls;
use super::error::Error;
use super::options::{self, Loaded};
use crate::config::{Config, ConfigError};
use pontoon_ctl::exit::{Code, CommandError};
use pontoon_net::clock;
use pontoon_peer::{LocalNode, PeerAddress, Peers};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::PingReply;
use pontoon_raft::catalog::command::{HighestNumbers, Node};
use pontoon_raft::catalog::recovery::{FOUNDED, GenerationRelation, begun_from, kinship};
use pontoon_raft::cluster::recovery::Survivor;
use pontoon_raft::identity::Identity;
use pontoon_raft::member::data_epoch_of;
use rustix::process::geteuid;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The timeout for contacting other nodes. It is long enough for one that has just restarted.
const ASK_WITHIN: Duration = Duration::from_secs(5);

/// The delay before retrying a node.
const PAUSE: Duration = Duration::from_millis(500);

/// The options of `pontoon node recover-catalog`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Configuration file of the stopped node (TOML)
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Override a configuration key; repeatable
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Allow plaintext on non-loopback addresses, like `insecure = true` in the configuration
    #[arg(long)]
    insecure: bool,
    /// Confirm that catalog changes which this node has not received are lost permanently
    #[arg(long)]
    accept_loss: bool,
    /// Show what would be recovered, without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Runs the command, and returns the text for stdout.
pub async fn run(options: Options) -> Result<String, CommandError> {
    let accept_loss = options.accept_loss;
    let dry_run = options.dry_run;
    let (config, survivor, peers) = open(options).await?;
    let others = ask(&peers).await;
    let refused = |why: String| CommandError::new(Code::Other, why);
    check(&survivor, &others.responses).map_err(refused)?;
    let found = describe(&config, &survivor, &others);
    if dry_run {
        return Ok(format!("{found}Nothing was changed.\n"));
    }
    if !accept_loss {
        let text = format!(
            "catalog changes that this node has not received are lost permanently: new tenants, functions and keys, \
             and revocations, so revoked keys may work again. Pass --accept-loss to confirm. {}",
            found.trim_end().replace('\n', ". ")
        );
        return Err(CommandError::new(Code::Usage, text));
    }
    let generations = others.responses.values();
    let generations = generations.flat_map(|said| &said.catalog_generations);
    let generations: Vec<u64> = generations.copied().collect();
    let held = held(&others.responses);
    let recovered = survivor.recover(held, &generations, "recover-catalog");
    let generation = recovered
        .await
        .map_err(|error| refused(error.to_string()))?;
    Ok(format!(
        "{found}The catalog was recovered from this node, as generation {generation}. Start this node now. Repeat any \
         recent revocations. Then recover the regions that have no quorum (`pontoon region recover`), and finally \
         start new nodes with empty data directories.\n"
    ))
}

/// Reads the configuration and the data directory, and finds the other nodes.
async fn open(options: Options) -> Result<(Config, Survivor, Peers), CommandError> {
    let node = options::Options {
        successor: false,
        config: options.config,
        set: options.set,
        insecure: options.insecure,
        check: false,
        print_config: false,
        exit_with_stdin: false,
        certified: None,
    };
    let of_config = |error: ConfigError| {
        let error = Error::from(error);
        CommandError::new(Code::of(error.exit_code()), error.to_string())
    };
    let Loaded { layers, config, .. } = options::load(&node, None).map_err(of_config)?;
    let tls = open_tls(&config).map_err(|error| of_config(layers.locate(error)))?;
    if !config.dns.servers.is_empty() {
        pontoon_net::discovery::set_servers(&config.dns.servers);
    }
    let refused = |why: String| CommandError::new(Code::Other, why);
    check_user(&config).map_err(refused)?;
    let tokens = config.join_tokens;
    let number = config.number();
    let identity = Identity::open_stopped(&config.data_dir, tokens, &config.name, number);
    let identity = identity.map_err(|error| refused(error.to_string()))?;
    let me = LocalNode {
        cluster: identity.cluster(),
        join_tokens: tokens,
        name: config.name.clone(),
        at: identity.at(),
    };
    let nobody = Arc::new(Peers::new(me.clone(), None));
    let survivor = Survivor::open(identity, nobody).await;
    let survivor = survivor.map_err(|error| refused(error.to_string()))?;
    let peers = Peers::new(me, tls);
    peers.set_addresses(places(&config, &survivor));
    Ok((config, survivor, peers))
}

/// Rejects any user but the node's, because the node could not write to the files that this process creates.
fn check_user(config: &Config) -> Result<(), String> {
    // The node rewrites this file at each start. If it is missing, opening the data directory reports that.
    let Ok(record) = fs::metadata(config.data_dir.join("identity")) else {
        return Ok(());
    };
    let user = record.uid();
    if user == geteuid().as_raw() {
        return Ok(());
    }
    Err(format!(
        "node {} runs as user {user}, and could not access files written by another user: run this command as that \
         user, for example with `sudo -u '#{user}'`",
        config.name
    ))
}

/// The other nodes' addresses, from the catalog and the configuration.
fn places(config: &Config, survivor: &Survivor) -> BTreeMap<NodeId, PeerAddress> {
    let mut places = addresses::configured(config);
    for node in survivor.catalog().members() {
        let place = PeerAddress {
            name: node.name.clone(),
            address: node.peer.clone(),
        };
        places.insert(node.at.node, place);
    }
    places.remove(&survivor.node());
    places
}

/// The results of pinging the other nodes.
struct PingResults {
    /// The responses.
    responses: BTreeMap<NodeId, PingReply>,
    /// The error for each node that did not respond.
    errors: BTreeMap<NodeId, String>,
}

async fn ask(peers: &Peers) -> PingResults {
    let deadline = clock::now() + ASK_WITHIN;
    let asked = peers.ask_all(|node| async move {
        loop {
            let left = deadline.saturating_duration_since(clock::now());
            match peers.hello(node, left).await {
                Ok((said, _)) => return Ok(said),
                Err(_) if left > PAUSE => tokio::time::sleep(PAUSE).await,
                Err(error) => return Err(error.cause),
            }
        }
    });
    let mut others = PingResults {
        responses: BTreeMap::new(),
        errors: BTreeMap::new(),
    };
    for (node, answer) in asked.await {
        match answer {
            Ok(said) => drop(others.responses.insert(node, said)),
            Err(cause) => drop(others.errors.insert(node, cause)),
        }
    }
    others
}

/// Fails if the catalog was already recovered, if starting this node would restore its quorum, or if another node has a
/// newer one.
fn check(survivor: &Survivor, answers: &BTreeMap<NodeId, PingReply>) -> Result<(), String> {
    let generations = survivor.catalog().generations();
    let present = generations.last().copied().unwrap_or(FOUNDED);
    let kinship = |said: &PingReply| kinship(present, &generations, &said.catalog_generations);
    let later = |said: &&PingReply| {
        matches!(
            kinship(said),
            GenerationRelation::Later | GenerationRelation::Foreign
        )
    };
    if let Some(said) = answers.values().find(later) {
        let step = survivor.damaged().map_or(
            "",
            |_| "write `no` to the file sole-voter in the data directory, ",
        );
        let from = said.catalog_generations.last().copied();
        let from = from.and_then(begun_from);
        let from = from.and_then(|node| survivor.catalog().node(node));
        return Err(format!(
            "node {} already has a catalog that was recovered from {}: {step}start this node, and it will follow",
            said.name,
            from.map_or("another node", |node| node.name.as_str())
        ));
    }
    let lives = |node: &Node| {
        let said = answers.get(&node.at.node);
        said.is_some_and(|said| said.folder[..] == node.data_dir_id)
    };
    if !survivor.is_recovering() && survivor.has_quorum(lives) {
        return Err(format!(
            "the catalog has a quorum with this node: start it. Its voters are {}. If it still elects no leader, stop \
             all nodes except the one to recover from",
            names(survivor.voters())
        ));
    }
    let same = answers.values();
    let same = same.filter(|said| kinship(said) == GenerationRelation::Same);
    match same.max_by_key(|said| said.catalog_applied) {
        Some(most) if most.catalog_applied > survivor.last() => Err(format!(
            "node {} has a newer catalog, up to entry {}, and this node only up to entry {}: stop that node, and \
             recover from it",
            most.name,
            most.catalog_applied,
            survivor.last()
        )),
        _ => Ok(()),
    }
}

/// Describes the catalog that would be recovered, and the state of the other nodes.
fn describe(config: &Config, survivor: &Survivor, others: &PingResults) -> String {
    let catalog = survivor.catalog();
    let mut text = format!(
        "Node {} has the catalog up to entry {}; tenants: {}, functions: {}, keys: {}\nPrevious voters: {}\n",
        config.name,
        survivor.last(),
        catalog.tenants().count(),
        catalog.functions().count(),
        catalog.keys().count(),
        names(survivor.voters()),
    );
    if let Some(aside) = survivor.damaged() {
        text.push_str(&format!(
            "Its files are damaged, so later entries are lost. A copy of them is in {}\n",
            aside.display()
        ));
    }
    let places = places(config, survivor);
    for (node, place) in &places {
        let says = match others.errors.get(node) {
            Some(cause) => format!("does not respond ({cause})"),
            None => "responds".to_owned(),
        };
        text.push_str(&format!("Node {} {says}\n", place.name));
    }
    let first = |node: &NodeId| (1..=config.members.len()).contains(&(node.0 as usize));
    if !first(&survivor.node()) && !others.responses.keys().any(first) {
        text.push_str(
            "No initial member is left: name this node in cluster.seeds of the new nodes, as `pontoon init --join` does\n",
        );
    }
    text
}

fn names(nodes: Vec<&Node>) -> String {
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    names.join(", ")
}

/// The highest node id, data epoch and region id that the responding nodes use.
fn held(answers: &BTreeMap<NodeId, PingReply>) -> HighestNumbers {
    let regions = answers
        .values()
        .flat_map(|said| said.regions_applied.keys());
    HighestNumbers {
        node: answers.keys().next_back().map_or(0, |node| node.0),
        data_epoch: answers
            .values()
            .map(|said| data_epoch_of(said.boot))
            .max()
            .unwrap_or(0),
        region: regions
            .max()
            .map_or(0, |region| u16::try_from(*region).unwrap_or(0)),
    }
}
