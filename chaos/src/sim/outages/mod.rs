//! Runs a cluster of one to three nodes through a failure that Raft does not mask: a `lasting` loss of the quorum or of disks, `damage`
//! of the catalog, or a `restore` of disks from earlier copies.

mod damage;

mod lasting;
mod restore;

use super::findings;
use super::probe::Probe;
use super::random::Random;
use super::world::World;
use pontoon_raft::group::Status;
use pontoon_sim::{Cluster, Function, Node};

/// The share of the ordinary seeds that run this scenario instead.
const PERCENT: usize = 15;

/// The share of the runs that end with a check of the [`findings`].
const FINDINGS_PERCENT: usize = 25;

const LAYOUTS: [(usize, &[(&str, &str)]); 4] = [
    (3, &[("n1", "a")]),
    (2, &[("n1", "a"), ("n2", "a")]),
    (1, &[("n1", "a"), ("n2", "b")]),
    (3, &[("n1", "a"), ("n2", "a"), ("n3", "a")]),
];

/// Whether an ordinary seed runs this scenario.
pub(super) fn is_drawn(seed: u64) -> bool {
    Random::new(seed).fork().percent(PERCENT)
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
    cluster
        .nodes()
        .iter()
        .for_each(|node| node.set_snapshot_every(snapshot_every));
    cluster.start_all().await;
    let mut probe = Probe::attach(world, random, cluster).await;
    match probe.random.below(4) {
        0 => Box::pin(damage::check(&probe)).await,
        1 => Box::pin(restore::check(&probe)).await,
        _ => Box::pin(lasting::check(&mut probe)).await,
    }
    let has_old_copy = probe.nodes.iter().any(restore::is_old_copy);
    if !world.has_failed() && !has_old_copy && probe.random.percent(FINDINGS_PERCENT) {
        Box::pin(findings::check(&probe)).await;
    }
}

fn is_sole_voter(status: &Status) -> bool {
    status.votes && status.voters.len() == 1
}

impl Probe<'_> {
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

    /// Follows the operating guide if health reports that the region has no quorum: tries each node as the seed, because the command
    /// rejects one that is empty while another has data.
    async fn recover_region_if_advised(&self, region: &str) {
        let leader = self.cluster.leader("catalog").await;
        let health = leader.command(&["cluster", "health"]).await;
        let finding = format!("group {region} has no quorum");
        if !health.is_err_and(|error| error.output.contains(&finding)) {
            return;
        }
        self.world
            .trace(format_args!("region {region} is recovered"));
        for seed in &self.nodes {
            let command = [
                "region",
                "recover",
                region,
                "--seed",
                &seed.name,
                "--accept-loss",
            ];
            if self.admin(&leader, &command).await.is_some() {
                return;
            }
        }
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
