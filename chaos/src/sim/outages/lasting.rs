//! Takes nodes and disks away, one after another and for long, while sidecars and nodes restart. After each step, every node that
//! runs must serve stateless calls, unless it has handed over to a quorum (C-ANY-13, O-DSK-1). None may accept a key that it has
//! rejected (C-KEY-9).

use crate::sim::probe::Probe;
use pontoon_sim::{Function, Node, Sidecar, Worker, secs};
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::Code;

/// The time from a step until calls must succeed. A sidecar may first need to notice dead nodes, and to give up a takeover.
const SERVES_WITHIN: Duration = secs(15);

#[derive(Clone, Copy, Debug)]
enum Step {
    StopNode,
    BreakDisk,
    RestartNode,
    RestartSidecar,
    ReplaceWorker,
    ResetConnections,
    /// Revokes a key. Then all nodes lose power, and only one returns.
    RevokeAndBlackOut,
}

const STEPS: [(usize, Step); 7] = [
    (2, Step::StopNode),
    (4, Step::BreakDisk),
    (2, Step::RestartNode),
    (3, Step::RestartSidecar),
    (2, Step::ReplaceWorker),
    (1, Step::ResetConnections),
    (2, Step::RevokeAndBlackOut),
];

struct Outage<'a, 'b> {
    probe: &'a mut Probe<'b>,
    /// The names of the nodes whose disks are unusable.
    broken: BTreeSet<String>,
    unused_keys: Vec<Function>,
    /// Each node that has rejected a key, with that key.
    rejected: Vec<(Node, Function)>,
}

pub(super) async fn check(probe: &mut Probe<'_>) {
    let world = probe.world;
    world.count("runs with an outage");
    let unused_keys = probe.create_keys(&probe.nodes[0], 3).await;
    world.sim.advance(secs(2)).await;
    let steps = 3 + probe.random.below(4);
    let mut outage = Outage {
        probe,
        broken: BTreeSet::new(),
        unused_keys,
        rejected: Vec::new(),
    };
    for _ in 0..steps {
        outage.step().await;
        world.sim.advance(SERVES_WITHIN).await;
        outage.check_nodes().await;
        if world.has_failed() {
            return;
        }
    }
    world.trace("all disks work again");
    for node in &probe.nodes {
        node.disk().fail(false);
        node.disk().limit(None);
    }
    probe.expect_recovery().await;
    probe.expect_no_divergence();
}

impl Outage<'_, '_> {
    async fn step(&mut self) {
        let probe = &*self.probe;
        let random = &probe.random;
        let running = probe.cluster.running();
        let node = random.pick(&running);
        let can_start = !self.broken.contains(&node.name);
        let step = random.weighted(&STEPS);
        probe
            .world
            .trace(format_args!("{step:?}, at {}", node.name));
        match step {
            Step::StopNode if running.len() > 1 => self.stop(node),
            Step::BreakDisk => self.break_disk(node).await,
            Step::RestartNode if can_start => {
                self.stop(node);
                node.start();
            }
            Step::RestartSidecar => self.restart_sidecar(false).await,
            Step::ReplaceWorker => self.restart_sidecar(true).await,
            Step::ResetConnections => {
                let connections = probe.world.sim.network().connections();
                connections
                    .iter()
                    .filter(|one| one.client().ends_with("-sidecar"))
                    .for_each(|one| one.reset());
            }
            Step::RevokeAndBlackOut if can_start => {
                self.revoke(node, &running).await;
                running.iter().for_each(|node| self.stop(node));
                node.start();
            }
            Step::StopNode | Step::RestartNode | Step::RevokeAndBlackOut => {}
        }
    }

    fn stop(&self, node: &Node) {
        if self.probe.random.percent(50) {
            node.kill();
        } else {
            node.power_off();
        }
    }

    async fn break_disk(&mut self, node: &Node) {
        if self.probe.random.percent(50) {
            node.disk().fail(true);
        } else {
            node.disk().limit(Some(0));
        }
        self.broken.insert(node.name.clone());
        self.probe.world.count("disks that stay unusable");
        // A write makes it notice.
        self.probe.open(node).await.ok();
    }

    async fn restart_sidecar(&mut self, is_new_worker: bool) {
        let probe = &mut *self.probe;
        let old = probe.sidecars.last().expect("a sidecar");
        if probe.random.percent(50) {
            old.process.terminate();
            old.process.exited().await;
        }
        old.process.kill();
        let mut worker = old.worker.clone();
        if is_new_worker {
            worker.process().kill();
            worker = Worker::start(
                &probe.world.sim,
                &format!("single-{}", probe.sidecars.len()),
                "a",
            );
        }
        probe.sidecars.push(Sidecar::start_without_on_end(
            &probe.cluster,
            &probe.stateless,
            &worker,
            &[],
        ));
    }

    async fn revoke(&mut self, at: &Node, running: &[Node]) {
        let Some(key) = self.unused_keys.pop() else {
            return;
        };
        let probe = &*self.probe;
        probe.admin(at, &["key", "revoke", &key.key_id]).await;
        for node in running {
            if probe
                .call(node, &key)
                .await
                .is_some_and(|response| response.code == Code::Unauthenticated)
            {
                self.rejected.push((node.clone(), key.clone()));
            }
        }
    }

    async fn check_nodes(&self) {
        let probe = &*self.probe;
        let world = probe.world;
        let has_noticed = |node: &Node| {
            node.groups()
                .is_some_and(|groups| groups.storage_failure().is_some())
        };
        let running = probe.cluster.running();
        for node in &probe.nodes {
            if let Some(exit) = node.process().exit().filter(|exit| exit.text != "killed") {
                world.fail(
                    "exit",
                    format_args!(
                        "{} has exited while it could not start again: {exit:?}",
                        node.name
                    ),
                );
            }
        }
        let has_quorum = |node: &Node| {
            node.groups()
                .is_some_and(|groups| groups.catalog().connected())
        };
        let mut served = false;
        for node in &running {
            let response = probe.call(node, &probe.stateless).await;
            let is_ok = response.as_ref().is_some_and(|response| response.is_ok());
            let may_hand_over = has_noticed(node)
                && running
                    .iter()
                    .any(|other| other.name != node.name && has_quorum(other));
            if !is_ok && !may_hand_over {
                world.fail(
                    "stateless",
                    format_args!("a call at {} has failed: {response:?}", node.name),
                );
            }
            world.count_if(
                is_ok && !has_quorum(node),
                "stateless calls without a quorum",
            );
            served |= is_ok;
        }
        if !served {
            world.fail("stateless", "all nodes have handed over");
        }
        for (node, key) in &self.rejected {
            if probe.serves(node, key).await {
                world.fail(
                    "revoked",
                    format_args!("{} accepts a key that it has rejected", node.name),
                );
            }
        }
    }
}
