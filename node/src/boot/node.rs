//! The main sequence of a node: binds its ports, opens its data directory, joins the cluster, and serves until it has to exit.

use super::error::Error;
use super::listeners::{Binder, Listeners};
use super::parts::{Clients, Parts};
use super::reload::{self, Lineage, Predecessor, Retiring};
use super::stops::Stops;
use super::upgrade::Upgrade;
use super::{addresses, exit, joining, lost_disk, registration};
use crate::config::Config;
use crate::config::raw::TimingName;
use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt as _, TryFutureExt as _};
use pontoon_admin::UpgradeWait;
use pontoon_net::drain::Stage;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::tls::{Tls, reload::follow};
use pontoon_net::{cores, random, traces};
use pontoon_peer::{LocalNode, Peers};
use pontoon_proto::id::NodeId;
use pontoon_raft::cluster::{self, Cluster, StartError};
use pontoon_raft::group::Timing;
use pontoon_raft::identity::Identity;
use pontoon_raft::placement::RoundTrip;
use pontoon_schema::node_config::{ADMIN_SOCKET, RELOAD_SOCKET};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio_util::sync::CancellationToken;

/// Opens the log and starts the Raft groups: [`Cluster::start`], or the same on a simulated disk.
pub type StartGroups = Box<
    dyn FnOnce(Arc<Identity>, cluster::Options) -> BoxFuture<'static, Result<Cluster, StartError>>
        + Send,
>;

/// Runs a node until a signal has drained it. `tls` is for the cluster's own ports, `frontend` for clients.
///
/// # Errors
///
/// If the node can't start, or has to exit by itself.
pub fn serve(
    config: Config,
    tls: Option<Tls>,
    front: Option<FrontendTls>,
    start_groups: StartGroups,
) -> BoxFuture<'static, Result<(), Error>> {
    run(config, (tls, front), start_groups, Process::default())
        .map_ok(drop)
        .boxed()
}

/// The process that runs a node. That of a simulated host is the default, and can't be reloaded.
#[derive(Default)]
pub(super) struct Process<'a> {
    pub(super) lineage: Option<Lineage>,
    pub(super) predecessor: Option<&'a Predecessor>,
    /// Set for a successor. Signals end any other process until it serves.
    pub(super) stops: Option<Stops>,
    /// The likely mistakes in its configuration.
    pub(super) warnings: Vec<String>,
}

/// Like [`serve`], but also returns if a reload makes the process retire.
pub(super) async fn run(
    config: Config,
    (tls, frontend): (Option<Tls>, Option<FrontendTls>),
    start_groups: StartGroups,
    process: Process<'_>,
) -> Result<Option<Retiring>, Error> {
    let config = Arc::new(config);
    let Process {
        lineage,
        predecessor,
        stops,
        warnings,
    } = process;
    let binder = Binder {
        offered: predecessor
            .map(|old| old.sockets.clone())
            .unwrap_or_default(),
        ..Binder::default()
    };
    let (listeners, peer) = binder.bind(&config).await?;
    let mut inheritance = OptionFuture::from(predecessor.map(|old| old.await_release(warnings)))
        .await
        .transpose()?;
    let peer = pontoon_peer::incoming(peer, tls.clone());
    let descriptors = pontoon_net::descriptors::raise();
    let identity = Identity::open(
        &config.data_dir,
        config.join_tokens,
        &config.name,
        config.number(),
        random::bytes(),
    )
    .map_err(|error| Error::Start(error.to_string()))?;
    let identity = Arc::new(identity);
    if let Some(tls) = &tls {
        tasks::spawn(Kind::Worker, "certificates", follow(tls.clone()));
    }
    if let Some(frontend) = &frontend {
        tasks::spawn(
            Kind::Worker,
            "certificate for clients",
            follow(frontend.clone()),
        );
    }
    let asking = peers(&config, &identity, tls.clone());
    let (peer, ops) = joining::join(&config, &identity, asking, peer, listeners.ops).await?;
    let listeners = Listeners { ops, ..listeners };
    let at = identity.at();
    tracing::info!(node = %config.name, number = at.node.0, boot = at.boot, region = %config.region, "starting");
    let peers = peers(&config, &identity, tls);
    let upgrade = Upgrade::begin(&config.data_dir, at.boot).await;
    let activity = super::gossip::start(&peers);
    let cluster = start_groups(identity, cluster_options(&config, &peers, upgrade))
        .await
        .map_err(|error| Error::Start(error.to_string()))?;
    peers.set_catalog(cluster.catalog().state(), false);
    let (cores, threads) =
        cores::start().map_err(|error| Error::Start(format!("cannot start threads: {error}")))?;
    let stop = CancellationToken::new();
    let clients = Clients {
        frontend,
        descriptors,
    };
    let mut parts = Parts::start(
        config.clone(),
        cluster.clone(),
        peers.clone(),
        activity,
        upgrade,
        clients,
        (&cores, &stop),
    );
    parts.binary = lineage.as_ref().map(|lineage| lineage.binary.clone());
    parts.sockets = binder.own.clone();
    parts
        .reloading
        .store(predecessor.is_some(), Ordering::Release);
    if predecessor.is_none() {
        parts.is_active.cancel();
    }
    let admin_socket = binder.unix(&config.data_dir, ADMIN_SOCKET);
    let reload_socket = binder.unix(&config.data_dir, RELOAD_SOCKET);
    let servers = parts.serve(
        (listeners, peer, admin_socket),
        cores,
        inheritance.as_mut(),
        &stop,
    )?;
    let mut stops = stops
        .map_or_else(|| Stops::new(false), Ok)
        .map_err(|error| Error::Start(format!("cannot install signal handlers: {error}")))?;
    let serve = async {
        if let Some((predecessor, inheritance)) = predecessor.zip(inheritance) {
            predecessor
                .take_over(&parts, &servers, inheritance, &mut stops)
                .await?;
        }
        let reloads = reload_socket
            .as_ref()
            .zip(lineage.as_ref())
            .map(|(socket, lineage)| reload::serve(socket, &parts, lineage));
        tokio::select! {
            biased;
            () = exit::drain_on_signal(&parts, &mut stops) => Ok(None),
            Some(handover) = OptionFuture::from(reloads) => Ok(Some(handover)),
        }
    };
    let expelled = registration::keep(config.clone(), cluster.clone(), peers.clone());
    let expelled = async {
        let expelled = expelled.await;
        if expelled.removed {
            exit::drain_before_exit(&parts).await;
            parts.drain.stages().enter(Stage::Stopped);
            return Error::Removed(expelled.why);
        }
        Error::Start(expelled.why)
    };
    let ended = tokio::select! {
        ended = serve => ended,
        error = expelled => Err(error),
        why = exit::outdated(&peers, &cluster) => Err(Error::Start(why)),
        why = exit::second_cluster(&peers, &cluster) => Err(Error::Start(why)),
        why = lost_disk::wait_for_restart(&parts) => Err(Error::Storage(why)),
    };
    let ended = match (ended, lineage) {
        (Ok(Some(handover)), Some(lineage)) => {
            let retiring =
                reload::release(parts, servers, handover, (lineage, stops), at.boot, &stop).await;
            return retiring
                .map(Some)
                .map_err(|error| Error::Start(format!("the reload has failed: {error}")));
        }
        (ended, _) => ended.map(|_| None),
    };
    if !parts.is_active.is_cancelled()
        && let Err(error) = &ended
        && let Some(predecessor) = predecessor
    {
        // The old process starts its fallback sooner.
        predecessor.fail(error).await;
    } else if !pontoon_net::host::is_simulated() && parts.is_active.is_cancelled() {
        parts.retired.await_exits().await;
        for name in [ADMIN_SOCKET, RELOAD_SOCKET] {
            let _or_absent = std::fs::remove_file(config.data_dir.join(name));
        }
    }
    if ended.is_ok() {
        super::key_uses::flush(&cluster, &parts.counters.key_uses).await;
    }
    parts.sockets.retain(|_| false);
    stop.cancel();
    cluster.stop().await;
    threads.stop().await;
    parts.activity.traffic.daily.save().await;
    parts.activity.budgets.save().await;
    traces::stop().await;
    tracing::info!("stopped");
    ended
}

/// Creates the peer table with the initial members. The catalog adds more nodes later.
fn peers(config: &Config, identity: &Arc<Identity>, tls: Option<Tls>) -> Peers {
    let mut at = identity.at();
    if let Some(number) = config.number() {
        at.node = number;
    }
    let me = LocalNode {
        cluster: identity.cluster(),
        join_tokens: config.join_tokens,
        name: config.name.clone(),
        at,
    };
    let peers = Peers::new(me, tls);
    peers.set_identity(Arc::clone(identity));
    peers.set_addresses(addresses::configured(config));
    peers
}

fn cluster_options(config: &Config, peers: &Peers, upgrade: Upgrade) -> cluster::Options {
    cluster::Options {
        data_dir: config.data_dir.clone(),
        members: config
            .members
            .iter()
            .enumerate()
            .map(|(index, member)| cluster::Member {
                node: NodeId(index as u32 + 1),
                name: member.name.clone(),
                region: member.region.clone(),
            })
            .collect(),
        timing: match config.timing {
            TimingName::Auto => None,
            TimingName::Wan => Some(Timing::WAN),
            TimingName::Lan => Some(Timing::LAN),
        },
        survive: config.survive,
        node_lost_after: config.node_lost_after,
        node_dead_after: config.node_dead_after,
        may_finish_upgrade: {
            let peers = peers.clone();
            let own = peers.at().node;
            let report = move |node| {
                if node == own {
                    Some(upgrade.report())
                } else {
                    peers.state(node)?.upgrade
                }
            };
            Arc::new(move |catalog| UpgradeWait::of(catalog, own, &report).is_none())
        },
        transport: Arc::new(peers.clone()),
        distance: {
            let peers = peers.clone();
            Arc::new(move |node| {
                Some(RoundTrip {
                    time: peers.rtt(node)?,
                    floor: peers.rtt_floor(node).unwrap_or_default(),
                    is_detour: peers.detour(node).is_some(),
                })
            })
        },
    }
}
