//! Runs a cluster of one to three nodes through a failure that Raft does not mask: a `lasting` loss of the quorum or of disks, `damage`
//! of the catalog, or a `restore` of disks from earlier copies.

mod damage;
mod findings;
mod lasting;
mod restore;

use super::random::Random;
use super::world::World;
use pontoon_sim::{Client, Cluster, Function, Node, Response, Sidecar, millis, secs};
use std::time::Duration;
use tokio::time::timeout;

/// The share of the ordinary seeds that run this scenario instead.
const PERCENT: usize = 15;

/// The share of the runs with a lasting loss that end with a check of the `findings`.
const FINDINGS_PERCENT: usize = 50;

const LAYOUTS: [(usize, &[(&str, &str)]); 4] = [
    (3, &[("n1", "a")]),
    (2, &[("n1", "a"), ("n2", "a")]),
    (1, &[("n1", "a"), ("n2", "b")]),
    (3, &[("n1", "a"), ("n2", "a"), ("n3", "a")]),
];

/// The time that a client or an operator waits for a response.
const TIMEOUT: Duration = secs(5);

/// The time from the end of a failure until the cluster must work.
const RECOVERED_WITHIN: Duration = secs(60);

/// Whether an ordinary seed runs this scenario.
pub(super) fn is_drawn(seed: u64) -> bool {
    Random::new(seed).fork().percent(PERCENT)
}

struct Scenario<'a> {
    world: &'a World,
    random: Random,
    cluster: Cluster,
    nodes: Vec<Node>,
    client: Client,
    stateless: Function,
    stateful: Function,
    /// The sidecars of the stateless version.
    sidecars: Vec<Sidecar>,
}

pub(super) async fn check(world: &World) {
    let random = world.random.fork().fork();
    let layout = random.weighted(&LAYOUTS);
    let snapshot_every = *random.pick(&[12, 20_000]);
    world.trace(format_args!(
        "the nodes are {layout:?}, with a snapshot every {snapshot_every} entries"
    ));
    world.count(&format!(
        "runs with {} nodes and a lasting failure",
        layout.len()
    ));
    let cluster = Cluster::new(&world.sim, layout);
    let nodes = cluster.nodes();
    nodes
        .iter()
        .for_each(|node| node.set_snapshot_every(snapshot_every));
    cluster.start_all().await;
    let stateless = Function::create(
        &cluster,
        "single",
        &["--stateless", "--slots", "4", "--wait", "3s"],
    )
    .await;
    let stateful = Function::create(&cluster, "kept", &["--slots", "2", "--wait", "3s"]).await;
    let sidecar = Sidecar::attach(&cluster, &stateless, "single", "a", &[]).await;
    sidecar.attached(nodes.len()).await;
    Sidecar::attach(&cluster, &stateful, "kept", "a", &[])
        .await
        .attached(nodes.len())
        .await;
    let mut scenario = Scenario {
        world,
        random,
        cluster,
        nodes,
        client: Client::new(&world.sim),
        stateless,
        stateful,
        sidecars: vec![sidecar],
    };
    match scenario.random.below(4) {
        0 => Box::pin(damage::check(&scenario)).await,
        1 => Box::pin(restore::check(&scenario)).await,
        _ => {
            Box::pin(lasting::check(&mut scenario)).await;
            if !world.has_failed() && scenario.random.percent(FINDINGS_PERCENT) {
                Box::pin(findings::check(&scenario)).await;
            }
        }
    }
}

impl Scenario<'_> {
    async fn call(&self, node: &Node, function: &Function) -> Option<Response> {
        timeout(TIMEOUT, self.client.sum(node, function, &[]))
            .await
            .ok()
    }

    async fn serves(&self, node: &Node, function: &Function) -> bool {
        self.call(node, function)
            .await
            .is_some_and(|response| response.is_ok())
    }

    /// Opens a session, and ends it.
    async fn open(&self, node: &Node) -> Result<(), String> {
        match self.call(node, &self.stateful).await {
            Some(response) if response.is_ok() => {
                self.admin(node, &["session", "end", &response.session()])
                    .await;
                Ok(())
            }
            failed => Err(format!("an open at {} has failed: {failed:?}", node.name)),
        }
    }

    /// Runs an admin command that may fail.
    async fn admin(&self, node: &Node, arguments: &[&str]) -> Option<serde_json::Value> {
        timeout(TIMEOUT, node.try_admin(arguments)).await.ok()?.ok()
    }

    /// Tries to create a client key for the stateless version.
    async fn create_key(&self, node: &Node) -> Option<Function> {
        let key = self
            .admin(
                node,
                &[
                    "key",
                    "create",
                    "--kind",
                    "client",
                    "--tenant",
                    &self.stateless.tenant,
                ],
            )
            .await?;
        Some(Function {
            bearer: format!("Bearer {}", key["secret"].as_str()?),
            key_id: key["key"]["id"].as_str()?.to_owned(),
            ..self.stateless.clone()
        })
    }

    async fn create_keys(&self, node: &Node, count: usize) -> Vec<Function> {
        let mut keys = Vec::new();
        for _ in 0..count {
            keys.extend(self.create_key(node).await);
        }
        keys
    }

    /// Fails the check `name` unless `check` passes within `limit`.
    async fn expect(
        &self,
        name: &str,
        limit: Duration,
        check: impl AsyncFn() -> Result<(), String>,
    ) {
        let deadline = self.world.now() + limit;
        while !self.world.has_failed() {
            let is_last = self.world.now() >= deadline;
            match check().await {
                Ok(()) => return,
                Err(why) if is_last => self.world.fail(name, why),
                Err(_) => self.world.sim.advance(millis(500)).await,
            }
        }
    }

    /// Checks that all nodes open sessions and are healthy. It restarts those that have exited, as a supervisor does.
    async fn expect_recovery(&self) {
        let check = async || {
            for node in &self.nodes {
                if !node.is_running() {
                    node.start();
                }
            }
            for node in &self.nodes {
                self.open(node).await?;
                let health = node.command(&["cluster", "health"]).await;
                health.map_err(|error| format!("health at {}: {}", node.name, error.answer))?;
            }
            Ok(())
        };
        self.expect("recovery", RECOVERED_WITHIN, check).await;
    }

    /// Checks that no replica was ever found to differ.
    fn expect_no_divergence(&self) {
        for node in self
            .nodes
            .iter()
            .filter(|node| node.log().contains("differs from its leader"))
        {
            self.world.fail(
                "false alarm",
                format_args!("{} has reported a replica that differs", node.name),
            );
        }
    }
}
