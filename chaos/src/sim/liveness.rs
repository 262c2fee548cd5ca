//! Liveness checks after all faults are healed: the groups recover, all slots can be used, and the nodes become idle.

use super::clients::Clients;
use super::deployment::Deployment;
use super::world::World;
use futures::future::join_all;
use pontoon_raft::directory::session::KEPT;
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;
use pontoon_sim::{Call, Client, ECHO, Function, Node, millis, secs};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// The time limit of each check. The slowest recoveries take 30 s: a node drains, or probes a worker that it has been avoiding.
pub(super) const LIMIT: Duration = secs(60);

/// How long a node keeps a relay that its entry node has closed, if the sidecar is unresponsive: `LEFT_MAX` of the proxy's relays.
const RELAY_LINGER: Duration = secs(60);

/// How long a node may keep the calls of an HTTP/2 client whose connection was dropped silently (C-LSN-4): 15 s until its next
/// PING, and a TCP user timeout of 120 s. The PING's own timeout is longer after a large response. A client with a session stays
/// until that session ends, which `capacity` causes unless it is dormant.
const VANISHED_CLIENT_KEPT: Duration = secs(135);

/// How much longer a strict pin keeps such a connection without its calls (C-LSN-4g): TCP retransmits the PING for 925 s instead of 120 s.
const STRICT_PIN_EXTRA: Duration = secs(925 - 120);

/// The timeout of a call that takes a slot. It is longer than the version's `--wait`.
const CALL_TIMEOUT: Duration = secs(4);

/// The gauges that are 0 on an idle node: client connections, calls and tunnels.
const IDLE_GAUGES: [&str; 3] = [
    "nvcf_grpc_proxy_service_active_connections_total",
    "nvcf_grpc_proxy_service_active_http_requests_total",
    "nvcf_grpc_proxy_service_worker_connections_active",
];

/// The client connections that were dropped silently.
#[derive(Clone, Default)]
pub(super) struct VanishedClients {
    /// The node's address of each connection.
    addresses: Vec<SocketAddr>,
    /// The time by which their calls must have ended.
    pub(super) excused_until: Duration,
    /// They may have called a version with `--pin strict`.
    pub(super) has_strict_pins: bool,
}

impl VanishedClients {
    pub(super) fn record(&mut self, address: SocketAddr, now: Duration) {
        self.addresses.push(address);
        self.excused_until = now + VANISHED_CLIENT_KEPT;
    }

    /// How many of these connections a node may keep for strict pins, or for dormant sessions, which no open can preempt (C-LSN-4d, K-ATT-9).
    fn kept_by(&self, node: &Node) -> u64 {
        let regions = node.groups().map(|groups| groups.regions());
        let mut directories = regions.iter().flatten().map(|(_, group)| group.state());
        let has_dormant =
            directories.any(|directory| directory.dormant_sessions().next().is_some());
        if !has_dormant && !self.has_strict_pins {
            return 0;
        }
        let address = node.address("client");
        self.addresses.iter().filter(|to| **to == address).count() as u64
    }
}

/// Polls `probe` until it succeeds. The check fails with its last error [`LIMIT`] after `excused_until`, or after its start if that
/// is later.
async fn eventually(
    world: &World,
    check: &str,
    excused_until: Duration,
    mut probe: impl AsyncFnMut() -> Result<(), String>,
) {
    let start = world.now();
    let limit = LIMIT + excused_until.saturating_sub(start);
    while let Err(problem) = probe().await {
        let waited = world.now() - start;
        if waited > limit {
            return world.fail(check, format!("after {limit:?}, {problem}"));
        }
        world
            .sim
            .advance((waited / 5).clamp(millis(200), secs(2)))
            .await;
    }
    world.trace(format_args!("{check} has passed"));
}

/// Waits until each node is ready and has a quorum in each group, and the replicas are equal.
pub(super) async fn check_groups(world: &World, check: &str, nodes: &[Node]) {
    let probe = async || {
        let mut states = BTreeMap::new();
        for node in nodes {
            let groups = node
                .groups()
                .ok_or(format!("{} is not running", node.name))?;
            let catalog = groups.catalog();
            let regions = groups.regions();
            if regions.len() != catalog.state().regions().count() {
                return Err(format!("{} runs {} regions", node.name, regions.len()));
            }
            check_replica(node, catalog, &mut states)?;
            regions
                .iter()
                .try_for_each(|(_, group)| check_replica(node, group, &mut states))?;
        }
        for node in nodes {
            if !node.is_ready().await {
                return Err(format!(
                    "{} is not ready: {:?}",
                    node.name,
                    node.page("/readyz").await
                ));
            }
        }
        Ok(())
    };
    eventually(world, check, Duration::ZERO, probe).await;
}

/// `applied` has the generation and index of the replicas that were checked before.
fn check_replica<M: Machine>(
    node: &Node,
    group: &Group<M>,
    applied: &mut BTreeMap<u16, (u64, u64)>,
) -> Result<(), String> {
    let status = group.status();
    let this = (group.generation(), status.applied);
    let other = *applied.entry(group.id().number()).or_insert(this);
    if group.connected() && this == other {
        Ok(())
    } else {
        Err(format!(
            "{} has no quorum in {}, or is not at {other:?}: {status:?}",
            node.name,
            group.id()
        ))
    }
}

/// Checks that all slots of each version can be used concurrently, the stateless ones through a single node. Calls of
/// vanished clients may keep their slots until `excused_until`.
pub(super) async fn check_capacity(
    world: &World,
    deployment: &Deployment,
    clients: &Clients,
    excused_until: Duration,
) {
    let sessions = fill(
        world,
        &deployment.stateful,
        deployment.slots(false),
        &deployment.nodes,
        excused_until,
    );
    let stateless = async {
        if let Some(function) = &deployment.stateless {
            let node = world.random.pick(&deployment.nodes).clone();
            fill(
                world,
                function,
                deployment.slots(true),
                &[node],
                excused_until,
            )
            .await;
        }
    };
    let (sessions, ()) = tokio::join!(sessions, stateless);
    join_all(
        sessions
            .iter()
            .filter_map(|id| Some(clients.delete(id.parse().ok()?))),
    )
    .await;
}

/// Starts streaming calls until `slots` of them are in flight. Then it ends them, and returns their request ids.
async fn fill(
    world: &World,
    function: &Function,
    slots: usize,
    nodes: &[Node],
    excused_until: Duration,
) -> Vec<String> {
    let confirm = async |mut call: Call| {
        timeout(CALL_TIMEOUT, call.exchange("ping"))
            .await
            .ok()?
            .map(|_| call)
    };
    let start = async |_| {
        let address = world.random.pick(nodes).address("client");
        let connection = Client::new(&world.sim).try_connect(address).await.ok()?;
        confirm(connection.start(ECHO, &function.headers(&[]))).await
    };
    let mut calls: Vec<Call> = Vec::new();
    let probe = async || {
        let started = join_all((calls.len()..slots).map(&start)).await;
        let all = calls.drain(..).chain(started.into_iter().flatten());
        calls = join_all(all.map(&confirm))
            .await
            .into_iter()
            .flatten()
            .collect();
        if calls.len() == slots {
            Ok(())
        } else {
            Err(format!(
                "version {} serves {} calls and has {slots} slots",
                function.version,
                calls.len()
            ))
        }
    };
    eventually(world, "capacity", excused_until, probe).await;
    let finish = async |mut call: Call| {
        let id = call.session().await;
        call.close();
        timeout(CALL_TIMEOUT, call.finish()).await.ok();
        id
    };
    join_all(calls.into_iter().map(finish))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Checks that the nodes have no connections, calls or tunnels, and then that they relay only idle links. Vanished clients
/// extend the time limit.
pub(super) async fn check_idle(world: &World, nodes: &[Node], vanished: &VanishedClients) {
    let has_no_work = async |excuses_kept: bool| {
        for node in nodes {
            let mut values = gauges(node, IDLE_GAUGES).await?;
            if excuses_kept {
                let [connections, ..] = &mut values;
                *connections = connections.saturating_sub(vanished.kept_by(node));
            }
            if let Some((name, value)) =
                IDLE_GAUGES.iter().zip(values).find(|(_, value)| *value > 0)
            {
                return Err(format!("{name} of {} is {value}", node.name));
            }
        }
        Ok(())
    };
    let until = vanished.excused_until;
    eventually(world, "idle", until, async || has_no_work(true).await).await;
    if !vanished.addresses.is_empty() {
        // Without a strict pin, the end of the session must close the connection, before TCP does after 15 minutes.
        let kept = if vanished.has_strict_pins {
            STRICT_PIN_EXTRA
        } else {
            KEPT
        };
        let probe = async || has_no_work(false).await;
        eventually(world, "idle", until + kept, probe).await;
    }

    let relays_only_idle_links = async || {
        let mut relays = 0;
        let mut spares = 0;
        for node in nodes {
            let [active, idle] =
                gauges(node, ["pontoon_relays_active", "pontoon_spare_tunnels"]).await?;
            relays += active;
            spares += idle;
        }
        if relays <= spares {
            Ok(())
        } else {
            Err(format!(
                "the nodes have {relays} relays and {spares} idle links"
            ))
        }
    };
    eventually(
        world,
        "idle",
        world.now() + RELAY_LINGER,
        relays_only_idle_links,
    )
    .await;
}

/// The values of these gauges at a node.
async fn gauges<const N: usize>(node: &Node, names: [&str; N]) -> Result<[u64; N], String> {
    let (_, page) = node
        .page("/metrics")
        .await
        .ok_or(format!("{} has no metrics", node.name))?;
    let mut values = [0; N];
    for (value, name) in values.iter_mut().zip(names) {
        let found = page.lines().find_map(|line| {
            line.strip_prefix(name)?
                .strip_prefix(' ')?
                .parse::<u64>()
                .ok()
        });
        *value = found.ok_or(format!("{} has no {name}", node.name))?;
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world::failed_check;
    use pontoon_sim::{Cluster, Sidecar};

    /// One node, and a worker with one slot.
    async fn serve(world: &World) -> (Vec<Node>, Function) {
        let cluster = Cluster::start(&world.sim, &[("n1", "a")]).await;
        let function = Function::create(&cluster, "load", &[]).await;
        Sidecar::attach(&cluster, &function, "w1", "a", &[]).await;
        (cluster.nodes(), function)
    }

    #[test]
    fn node_without_a_quorum_is_rejected() {
        let failed = failed_check(async |world| {
            let nodes = Cluster::start(&world.sim, &Cluster::ONE_REGION)
                .await
                .nodes();
            check_groups(world, "founding", &nodes).await;
            nodes[1..].iter().for_each(Node::kill);
            world.sim.advance(secs(10)).await;
            check_groups(world, "liveness", &nodes[..1]).await;
        });
        assert_eq!(failed.as_deref(), Some("liveness"));
    }

    #[test]
    fn missing_slot_is_rejected() {
        for (slots, check) in [(1, None), (2, Some("capacity"))] {
            let failed = failed_check(async |world| {
                let (nodes, function) = serve(world).await;
                fill(world, &function, slots, &nodes, Duration::ZERO).await;
            });
            assert_eq!(failed.as_deref(), check);
        }
    }

    #[test]
    fn remaining_call_is_rejected() {
        let failed = failed_check(async |world| {
            let (nodes, function) = serve(world).await;
            check_idle(world, &nodes, &VanishedClients::default()).await;
            assert!(!world.has_failed());
            let connection = Client::new(&world.sim).connect(&nodes[0]).await;
            let mut call = connection.start(ECHO, &function.headers(&[]));
            call.exchange("ping").await.expect("an echo");
            check_idle(world, &nodes, &VanishedClients::default()).await;
        });
        assert_eq!(failed.as_deref(), Some("idle"));
    }

    #[test]
    fn dormant_session_or_strict_pin_excuses_only_a_vanished_client_and_only_for_a_time() {
        for (window, pin, is_recorded, has_strict_pins, check) in [
            ("2s", "connection", true, false, None),
            ("2s", "connection", false, false, Some("idle")),
            ("1h", "connection", true, false, Some("idle")),
            ("2s", "strict", true, true, None),
            ("2s", "strict", true, false, Some("idle")),
            ("2s", "strict", false, true, Some("idle")),
        ] {
            let failed = failed_check(async |world| {
                let network = world.sim.network();
                let cluster = Cluster::start(&world.sim, &[("n1", "a")]).await;
                let function =
                    Function::create(&cluster, "load", &["--window", window, "--pin", pin]).await;
                let sidecar = Sidecar::attach(&cluster, &function, "w1", "a", &[]).await;
                let nodes = cluster.nodes();
                let connection = Client::new(&world.sim).connect(&nodes[0]).await;
                let mut call = connection.start(ECHO, &function.headers(&[]));
                call.exchange("ping").await.expect("an echo");

                let address = nodes[0].address("client");
                for one in network.connections() {
                    if one.to() == address {
                        one.drop_silently();
                    }
                }
                network.set_isolated(sidecar.worker.machine().ip(), true);
                let mut vanished = VanishedClients::default();
                vanished.record(address, world.now());
                vanished.has_strict_pins = has_strict_pins;
                if !is_recorded {
                    vanished.addresses.clear();
                }
                check_idle(world, &nodes, &vanished).await;
            });
            assert_eq!(
                failed.as_deref(),
                check,
                "{window}, {pin}, {is_recorded}, {has_strict_pins}"
            );
        }
    }
}
