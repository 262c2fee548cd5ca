//! Joins a node with an empty data directory to the cluster, and admits other such nodes.
//!
//! Joining assigns a node id and a data epoch, which counts the data directories that the node has had. An initial member
//! sends its data directory's id to the other initial members, and bootstraps once enough of them have seen no other id
//! under its name. The catalog admits all other nodes, including an initial member that has lost its data or has
//! `cluster.bootstrap = false`. Until a node has joined, its peer port only responds to greetings.

use super::addresses;
use super::error::Error;
use super::upgrade::Upgrade;
use crate::config::Config;
use crate::ops;
use crate::ops::ready::Facts;
use crate::spelling;
use futures::FutureExt as _;
use futures::future::join_all;
use pontoon_net::clock;
use pontoon_net::log::RepeatFilter;
use pontoon_net::socket::TcpListener;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::tls::Certificate;
use pontoon_net::tls::accept::Incoming;
use pontoon_peer::{Handlers, Peers};
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use pontoon_proto::peer::NodeState;
use pontoon_proxy::Counters;
use pontoon_raft::catalog::command::{Admission, Command, Node, NodeStatus, Origin, Reply};
use pontoon_raft::cluster::Cluster;
use pontoon_raft::identity::{GreetOutcome, Identity, IdentityError, may_bootstrap};
use pontoon_raft::member::DataDirId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The timeout of one greeting or admission request. It allows for a leader election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay between rounds. It is short because people wait for a first start.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often a joining node logs what it is waiting for.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Obtains the node id and data epoch for a new data directory; returns immediately if it has them. Hands back the peer and
/// ops listeners. A peer connection that is in its handshake meanwhile is kept, and served after the join.
pub(super) async fn join(
    config: &Config,
    identity: &Arc<Identity>,
    peers: Peers,
    mut incoming: Incoming,
    ops: TcpListener,
) -> Result<(Incoming, TcpListener), Error> {
    if identity.assigned().is_some() {
        return Ok((incoming, ops));
    }
    let probed = ops
        .try_clone()
        .map_err(|error| Error::Start(format!("cannot share a listener: {error}")))?;
    let certificate = Certificate::of(peers.tls().cloned(), None);
    let probes = ops::serve(
        probed,
        config.ops_proxies.clone(),
        ops_sources_while_joining(certificate),
    );
    let probes = tasks::spawn(Kind::Worker, "probes of a fresh node", probes);
    let stop = CancellationToken::new();
    let served_peers = peers.clone();
    let handlers = handlers_while_joining(identity);
    let stopped = stop.clone();
    let serving = tasks::spawn(Kind::Worker, "greetings", async move {
        pontoon_peer::serve(&mut incoming, served_peers, None, handlers, stopped).await;
        incoming
    });
    let initial_member = config.number().filter(|_| config.bootstrap);
    Upgrade::set_founding(&config.data_dir, initial_member.is_some()).await;
    let has_bootstrapped = match initial_member {
        Some(number) => try_bootstrap(config, identity, &peers, number).await?,
        None => false,
    };
    if !has_bootstrapped {
        Upgrade::set_founding(&config.data_dir, false).await;
        request_admission(config, identity, &peers).await?;
    }
    stop.cancel();
    let incoming = serving.await;
    probes.abort();
    let broken = |error| Error::Start(format!("the peer listener failed: {error}"));
    Ok((incoming.map_err(broken)?, ops))
}

/// The ops port's sources during the join: alive, but not ready.
fn ops_sources_while_joining(tls: Option<Certificate>) -> ops::Sources {
    ops::Sources {
        alive: Arc::new(|| Ok(())),
        facts: Arc::new(Facts::default),
        overview: Arc::new(ops::overview::Overview::default),
        readiness: Arc::default(),
        state: Arc::new(NodeState::default),
        metrics: Arc::default(),
        clients: Arc::new(|page| Counters::default().render(page)),
        certificates: Arc::new(Vec::new),
        tls,
        console: None,
    }
}

/// Greets the other initial members until they accept this data directory (true) or report an earlier one (false).
async fn try_bootstrap(
    config: &Config,
    identity: &Arc<Identity>,
    peers: &Peers,
    number: NodeId,
) -> Result<bool, Error> {
    let members = config.members.len();
    let mut outcomes: BTreeMap<NodeId, GreetOutcome> = BTreeMap::new();
    let mut causes: BTreeMap<NodeId, String> = BTreeMap::new();
    let began = clock::now();
    let log = RepeatFilter::every(LOG_INTERVAL);
    loop {
        let known: Vec<GreetOutcome> = outcomes.values().copied().collect();
        match may_bootstrap(members, &known) {
            Some(true) => {
                store_assignment(identity, number, 1).await?;
                return Ok(true);
            }
            Some(false) => {
                tracing::warn!(
                    "this node's name was previously used with another data directory: requesting readmission to the cluster"
                );
                return Ok(false);
            }
            None => {}
        }
        let missing = (1..=members as u32)
            .map(NodeId)
            .filter(|node| *node != number && !outcomes.contains_key(node));
        let missing: Vec<NodeId> = missing.collect();
        let requests = missing
            .iter()
            .map(|node| peers.greet(*node, number, identity.data_dir_id(), REQUEST_TIMEOUT));
        for (node, answer) in missing.iter().zip(join_all(requests).await) {
            match answer {
                Ok(Some(outcome)) => {
                    outcomes.insert(*node, outcome);
                }
                Ok(None) => {}
                Err(error) => {
                    causes.insert(*node, error.cause);
                }
            }
        }
        if began.elapsed() >= LOG_INTERVAL && log.is_due("founding") {
            let names = missing.iter().filter(|node| !outcomes.contains_key(node));
            let names = names.filter_map(|node| {
                let member = config.members.get(node.0 as usize - 1)?;
                let cause = causes.get(node).map_or("not contacted yet", String::as_str);
                Some(format!("{} ({cause})", member.name))
            });
            let names: Vec<String> = names.collect();
            tracing::warn!(
                "first boot: waiting for more of the cluster's initial members; not reached yet: {}. Start them with \
                 the same join token and the same cluster.members",
                names.join(", ")
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Requests admission from the initial members and the seeds in turn, until one returns the catalog's decision.
async fn request_admission(
    config: &Config,
    identity: &Arc<Identity>,
    peers: &Peers,
) -> Result<(), Error> {
    let request = pb::AdmitRequest {
        envelope: None,
        name: config.name.clone(),
        region: config.region.clone(),
        folder: identity.data_dir_id().to_vec().into(),
        founder: config.number().map_or(0, |number| u64::from(number.0)),
        format: u32::from(config.max_format),
        client: config.advertise.client.clone(),
        worker: config.advertise.worker.clone(),
        peer: config.advertise.peer.clone(),
        admin: config.advertise.admin.clone(),
        ops: config.advertise.ops.clone(),
        new_region: config.new_region,
    };
    let log = RepeatFilter::every(LOG_INTERVAL);
    loop {
        // A sole initial member may know no other node, so it also asks those that contact it.
        let mut addresses = peers.callers();
        addresses.extend(addresses::configured(config));
        addresses.extend(addresses::seeds(config));
        peers.set_addresses(addresses);
        let mut causes = Vec::new();
        for node in peers.known() {
            match peers.admit_me(node, request.clone(), REQUEST_TIMEOUT).await {
                Ok(reply) if !reply.refused.is_empty() => {
                    let held_back = u32::from(config.max_format) + 1..=u32::from(FORMAT);
                    let is_held = held_back.contains(&reply.format);
                    let advice = if is_held {
                        ", or remove cluster.max_format"
                    } else {
                        ""
                    };
                    return Err(Error::Start(format!(
                        "the cluster does not admit this node: {}{advice}",
                        reply.refused
                    )));
                }
                Ok(reply) => {
                    store_cluster_id(identity, &reply.cluster).await?;
                    let number = NodeId(u32::try_from(reply.node).unwrap_or(0));
                    return store_assignment(identity, number, reply.life).await;
                }
                Err(error) => causes.push(error.to_string()),
            }
        }
        if log.is_due("admission") {
            if causes.is_empty() {
                causes.push(
                    "cluster.bootstrap is false, and no node has contacted this one yet".to_owned(),
                );
            }

            tracing::warn!(
                "waiting to be admitted to the cluster: {}. A node in cluster.members or cluster.seeds must be running with a \
                 quorum, and with this node's join token and cluster.members. Add any running node to cluster.seeds; if all \
                 nodes are lost, use `pontoon init --restore`",
                causes.join("; ")
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Stores the cluster id from the admission response. A new node can't derive it from a join token that has been
/// rotated.
async fn store_cluster_id(identity: &Arc<Identity>, received: &[u8]) -> Result<(), Error> {
    match <[u8; 16]>::try_from(received) {
        Ok(id) if id != identity.cluster() => {
            let learnt = blocking(identity, move |identity| identity.set_cluster(id)).await;
            learnt.map_err(|error| Error::Start(error.to_string()))
        }
        _ => Ok(()),
    }
}

async fn store_assignment(
    identity: &Arc<Identity>,
    number: NodeId,
    data_epoch: u32,
) -> Result<(), Error> {
    let settled = blocking(identity, move |identity| {
        identity.assign(number, data_epoch)
    })
    .await;
    let at = settled.map_err(|error| Error::Start(error.to_string()))?;
    tracing::info!(%at, life = data_epoch, "node number assigned to this data directory");
    Ok(())
}

async fn blocking<T: Send + 'static>(
    identity: &Arc<Identity>,
    work: impl FnOnce(&Identity) -> Result<T, IdentityError> + Send + 'static,
) -> Result<T, IdentityError> {
    let dir = identity.dir().to_owned();
    let identity = identity.clone();
    let done = tasks::blocking(move || work(&identity)).await;
    done.unwrap_or_else(|error| {
        Err(IdentityError::Files {
            dir,
            source: std::io::Error::other(error),
        })
    })
}

/// The peer port's handlers during the join.
fn handlers_while_joining(identity: &Arc<Identity>) -> Handlers {
    Handlers {
        pass: Arc::new(|_, _, _| async { pb::pass_reply::Outcome::NotAttached }.boxed()),
        relay: pontoon_peer::reject_relays(),
        reach: pontoon_peer::reject_remote_tunnels(),
        greet: greet_handler(identity),
        admit: Arc::new(|_| {
            let status = Status::unavailable("this node has not been admitted itself yet");
            async { Err(status) }.boxed()
        }),
        data_dir_id: identity.data_dir_id(),
        closes: Arc::new(|_| pb::ClosesReply::default()),
        end_calls: Arc::new(|_| Default::default()),
        budgets: Arc::new(|_| Default::default()),
        usage: Arc::new(|_| async { Ok(pb::UsageRows::default()) }.boxed()),
        traffic: Arc::new(|_| pb::TrafficReply::default()),
        calls: Arc::new(|_| pb::CallsReply::default()),
        recall: Arc::new(|_| ()),
        hand_over: Arc::new(|_, _| async { Err("it is starting".to_owned()) }.boxed()),
        diagnose: Arc::new(Vec::new),
        switch: pontoon_net::drain::DrainControl::default(),
    }
}

/// Handles the greeting in which another initial member presents its data directory's id.
pub(super) fn greet_handler(identity: &Arc<Identity>) -> pontoon_peer::GreetHandler {
    let identity = identity.clone();
    Arc::new(move |node, data_dir_id| {
        let identity = identity.clone();
        async move {
            let outcome =
                blocking(&identity, move |identity| identity.greet(node, data_dir_id)).await;
            outcome.map_err(|error| Status::unavailable(error.to_string()))
        }
        .boxed()
    })
}

/// Handles the admission request of a node with an empty data directory.
pub(super) fn admit_handler(
    config: &Arc<Config>,
    cluster: &Cluster,
    peers: &Peers,
) -> pontoon_peer::AdmitHandler {
    let config = config.clone();
    let cluster = cluster.clone();
    let peers = peers.clone();
    Arc::new(move |request| {
        let config = config.clone();
        let cluster = cluster.clone();
        let peers = peers.clone();
        async move { handle_admission(&config, &cluster, &peers, request).await }.boxed()
    })
}

async fn handle_admission(
    config: &Config,
    cluster: &Cluster,
    peers: &Peers,
    request: pb::AdmitRequest,
) -> Result<pb::AdmitReply, Status> {
    let data_dir_id = DataDirId::try_from(&request.folder[..])
        .map_err(|_| Status::invalid_argument("a data directory id must have 16 bytes"))?;
    let unavailable = || Status::unavailable("this node cannot reach the catalog's leader");
    let catalog = cluster.catalog().read(REQUEST_TIMEOUT).await;
    let catalog = catalog.map_err(|_| unavailable())?;
    // Until the first regions are created, their names and numbers are reserved (H-3).
    let exists = |name: &str| catalog.all_regions().any(|region| region.name == name);
    if !config.members.iter().all(|member| exists(&member.region)) {
        return Err(Status::unavailable(
            "the cluster is still creating its first regions",
        ));
    }
    if let Some(known) = catalog.node_by_name(&request.name)
        && known.data_dir_id != data_dir_id
        && is_alive(known, cluster, peers).await
    {
        return Ok(pb::AdmitReply {
            refused: format!(
                "a node named {} is already running at {}: stop it first, or give this node a different name",
                known.name, known.peer
            ),
            ..pb::AdmitReply::default()
        });
    }
    if request.founder == 0
        && !request.new_region
        && catalog.region_by_name(&request.region).is_none()
        && let Some(meant) =
            spelling::meant(&request.region, catalog.regions().map(|one| &*one.name))
    {
        return Ok(pb::AdmitReply {
            refused: format!(
                "there is no region {:?}; did you mean {meant:?}? Correct the node's region, or set \
                 cluster.new_region = true in its configuration to create the region",
                request.region
            ),
            ..pb::AdmitReply::default()
        });
    }
    let admission = admission_of(config, &request, data_dir_id)?;
    let origin = Origin {
        unix_ms: clock::unix_ms(),
        ..Origin::default()
    };
    let command = catalog.with_origin(Command::AdmitNode(admission), origin);
    let proposed = cluster.catalog().propose(command, REQUEST_TIMEOUT);
    let proposed = proposed.await.map_err(|_| unavailable())?;
    match proposed.reply {
        Reply::Admitted { node, data_epoch } => Ok(pb::AdmitReply {
            node: u64::from(node.0),
            life: data_epoch,
            cluster: peers.me().cluster.to_vec().into(),
            ..pb::AdmitReply::default()
        }),
        Reply::Conflict(text) | Reply::Invalid(text) | Reply::Refused(text) => Ok(pb::AdmitReply {
            refused: text,
            format: cluster.catalog().state().format().into(),
            ..pb::AdmitReply::default()
        }),
        other => Err(Status::internal(format!(
            "unexpected response from the catalog: {other}"
        ))),
    }
}

fn admission_of(
    config: &Config,
    request: &pb::AdmitRequest,
    data_dir_id: DataDirId,
) -> Result<Admission, Status> {
    let number = u32::try_from(request.founder)
        .map_err(|_| Status::invalid_argument("a node number must fit in 32 bits"))?;
    Ok(Admission {
        data_dir_id,
        initial_member: (number > 0).then_some(NodeId(number)),
        initial_member_count: config.members.len() as u32,
        region: request.region.clone(),
        survive: config.survive,
        node: Node {
            at: pontoon_proto::id::NodeBoot {
                node: NodeId(number),
                boot: 0,
            },
            name: request.name.clone(),
            region: pontoon_proto::id::RegionId(0),
            client: request.client.clone(),
            worker: request.worker.clone(),
            peer: request.peer.clone(),
            admin: request.admin.clone(),
            ops: request.ops.clone(),
            data_dir_id,
            data_epoch: 0,
            format: request.format.try_into().unwrap_or(u16::MAX),
            status: NodeStatus::Member,
        },
    })
}

/// Whether the node is running with the data directory that the catalog has recorded for it.
async fn is_alive(known: &Node, cluster: &Cluster, peers: &Peers) -> bool {
    if known.at.node == cluster.at().node {
        return true;
    }
    let answer = peers.data_dir_id(known.at.node, REQUEST_TIMEOUT).await;
    answer.is_ok_and(|data_dir_id| data_dir_id == known.data_dir_id)
}
