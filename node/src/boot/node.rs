//! The main sequence of a node: binds its ports, opens its data directory, joins the cluster, and serves until it has to exit.

use super::error::Error;
use super::listeners::Listeners;
use super::parts::{Clients, Parts};
use super::upgrade::Upgrade;
use super::{addresses, exit, joining, lost_disk, registration};
use crate::config::Config;
use crate::config::raw::TimingName;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use pontoon_admin::UpgradeWait;
use pontoon_net::drain::Stage;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::tls::{Tls, reload};
use pontoon_net::{cores, random, traces};
use pontoon_peer::{LocalNode, Peers};
use pontoon_proto::id::NodeId;
use pontoon_raft::cluster::{self, Cluster, StartError};
use pontoon_raft::group::Timing;
use pontoon_raft::identity::Identity;
use pontoon_raft::placement::RoundTrip;
use std::sync::Arc;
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
    run(Arc::new(config), tls, front, start_groups).boxed()
}

async fn run(
    config: Arc<Config>,
    tls: Option<Tls>,
    frontend: Option<FrontendTls>,
    start_groups: StartGroups,
) -> Result<(), Error> {
    let listeners = Listeners::bind(&config, tls.clone()).await?;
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
        tasks::spawn(Kind::Worker, "certificates", reload::follow(tls.clone()));
    }
    if let Some(frontend) = &frontend {
        tasks::spawn(
            Kind::Worker,
            "certificate for clients",
            reload::follow(frontend.clone()),
        );
    }
    let asking = peers(&config, &identity, tls.clone());
    let (peer, ops) =
        joining::join(&config, &identity, asking, listeners.peer, listeners.ops).await?;
    let listeners = Listeners {
        peer,
        ops,
        ..listeners
    };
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
    let parts = Parts::start(
        config.clone(),
        cluster.clone(),
        peers.clone(),
        activity,
        upgrade,
        clients,
        (&cores, &stop),
    );
    parts.serve(listeners, cores, &stop)?;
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
        () = exit::drain_on_signal(&parts) => Ok(()),
        error = expelled => Err(error),
        why = exit::outdated(&peers, &cluster) => Err(Error::Start(why)),
        why = exit::second_cluster(&peers, &cluster) => Err(Error::Start(why)),
        why = lost_disk::wait_for_restart(&parts) => Err(Error::Storage(why)),
    };
    if ended.is_ok() {
        super::key_uses::flush(&cluster, &parts.counters.key_uses).await;
    }
    stop.cancel();
    cluster.stop().await;
    threads.stop().await;
    parts.activity.traffic.daily.save().await;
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
