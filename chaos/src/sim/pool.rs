//! Checks fair queueing and ejection in a pool of workers, after recovery: one user floods the pool, and one worker fails,
//! hangs or is merely slow (C-QUE, C-EJE).

use super::random::Random;
use super::world::World;
use futures::future::join_all;
use pontoon_sim::{Client, Cluster, Condition, Function, Node, Sidecar, Worker, millis, secs};
use std::time::Duration;
use tokio::time::timeout;

const SLOTS: usize = 2;

/// The flood takes ten seconds, and another user's call must take at most half of that.
const FLOOD_CALLS: usize = 100;
const FLOOD_CALL: Duration = millis(600);
const TURN_WITHIN: Duration = secs(5);

/// A client's timeout, and the duration of a slow call. Both are longer than the time after which a call stalls.
const CALL_TIMEOUT: Duration = secs(26);
const SLOW_CALL: Duration = secs(22);

struct Pool<'a> {
    world: &'a World,
    random: Random,
    function: Function,
    nodes: Vec<Node>,
    /// The first two are in the region of the first node.
    workers: Vec<Worker>,
}

/// Starts the pool, and checks it under a flood and with one faulty worker.
pub(super) async fn check(world: &World, cluster: &Cluster) {
    let random = world.random.fork();
    let mut nodes = cluster.running();
    let first = random.below(nodes.len());
    nodes.rotate_left(first);
    let slots = SLOTS.to_string();
    let kind = *random.pick(&["--stateless", "--api=openai", "--window=0s"]);
    let function = Function::create(cluster, "pool", &["--slots", &slots, kind]).await;
    let regions = [
        &nodes[0].region,
        &nodes[0].region,
        &random.pick(&nodes).region,
    ];
    let mut workers = Vec::new();
    world.trace(format_args!(
        "a pool with {kind} has workers in {regions:?}"
    ));
    for (number, region) in regions.into_iter().enumerate() {
        workers.push(
            Sidecar::attach(cluster, &function, &format!("p{number}"), region, &[])
                .await
                .worker,
        );
    }
    let colleague = [
        "key",
        "create",
        "--kind",
        "client",
        "--tenant",
        &function.tenant,
        "--subject",
        "colleague",
    ];
    let bearer = format!(
        "Bearer {}",
        cluster.admin(&colleague).await["secret"]
            .as_str()
            .unwrap_or_default()
    );
    world.sim.advance(secs(1)).await;
    let pool = Pool {
        world,
        random,
        function,
        nodes,
        workers,
    };
    pool.flood(Function {
        bearer,
        ..pool.function.clone()
    })
    .await;
    if pool.random.percent(50) {
        pool.fail().await;
    } else {
        pool.stall(
            *pool
                .random
                .pick(&[Condition::Hung, Condition::Slow(SLOW_CALL)]),
        )
        .await;
    }
}

impl Pool<'_> {
    /// Makes a gRPC call on a new connection, and returns whether it has succeeded.
    async fn call(&self, function: &Function, node: &Node, duration: Duration) -> bool {
        let client = Client::new(&self.world.sim);
        let delay = duration.as_millis().to_string();
        let response = timeout(
            CALL_TIMEOUT,
            client.sum(node, function, &[("x-delay-ms", &delay)]),
        )
        .await;
        response.is_ok_and(|response| response.is_ok())
    }

    /// Makes `rounds` calls from each of several callers at the first node, and returns the number that have failed.
    async fn failures(&self, callers: usize, rounds: usize) -> usize {
        let caller = async |_| {
            let mut failed = 0;
            for _ in 0..rounds {
                failed +=
                    usize::from(!self.call(&self.function, &self.nodes[0], millis(100)).await);
                // The slot of a session is free once its directory has recorded the end.
                self.world.sim.advance(millis(300)).await;
            }
            failed
        };
        join_all((0..callers).map(caller)).await.into_iter().sum()
    }

    async fn flood(&self, colleague: Function) {
        self.world.count("floods");
        let nodes = &self.nodes[..=self.random.below(self.nodes.len())];
        let calls = (0..FLOOD_CALLS)
            .map(|number| self.call(&self.function, &nodes[number % nodes.len()], FLOOD_CALL));
        let other = async {
            self.world.sim.advance(self.random.millis(500..1500)).await;
            let began = self.world.now();
            let has_succeeded = self
                .call(&colleague, self.random.pick(&self.nodes), Duration::ZERO)
                .await;
            check_turn(self.world, has_succeeded.then(|| self.world.now() - began));
        };
        tokio::select! {
            biased;
            () = other => {}
            _ = async { join_all(calls).await; std::future::pending::<()>().await } => {}
        }
        self.world.sim.advance(secs(3)).await;
    }

    async fn fail(&self) {
        self.world.count("failing workers");
        self.workers[0].set_condition(Condition::Failing);
        let began = self.world.now();
        let failed = self.failures(3, 12).await;
        check_ejection(self.world, failed, self.world.now() - began);
    }

    async fn stall(&self, condition: Condition) {
        let worker = &self.workers[0];
        worker.set_condition(condition);
        let before = worker.received().len();
        let failed = self.failures(3 * SLOTS, 1).await;
        if worker.received().len() == before {
            return;
        }
        self.world.sim.advance(secs(2)).await;
        if condition == Condition::Hung {
            self.world.count("hung workers");
            return check_stall(
                self.world,
                "a hung worker has got calls while another was free",
                self.failures(1, 10).await,
            );
        }
        self.world.count("slow workers");
        check_stall(self.world, "calls to a slow worker have failed", failed);
        worker.set_condition(Condition::Good);
        let before = worker.received().len();
        self.failures(SLOTS, 10).await;
        check_stall(
            self.world,
            "a slow worker is still avoided",
            usize::from(worker.received().len() == before),
        );
    }
}

/// Checks the duration of another user's call during a flood; `None` if it has failed.
fn check_turn(world: &World, took: Option<Duration>) {
    if took.is_none_or(|took| took > TURN_WITHIN) {
        world.fail(
            "fairness",
            format!("another user's call during a flood took {took:?}"),
        );
    }
}

/// Five failures eject a worker, whose other slots may fail meanwhile. Then it has at most one trial call in 10 s.
fn check_ejection(world: &World, failed: usize, duration: Duration) {
    if failed > 5 + SLOTS + duration.as_secs() as usize / 10 {
        world.fail(
            "ejection",
            format!("one failing worker of three has failed {failed} calls in {duration:?}"),
        );
    }
}

fn check_stall(world: &World, what: &str, count: usize) {
    if count > 0 {
        world.fail("stall", what.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world::failed_check;

    #[test]
    fn each_check_rejects_only_its_wrong_result() {
        type Observe = fn(&World);
        let table: [(Observe, _); 7] = [
            (|world| check_turn(world, Some(secs(5))), None),
            (|world| check_turn(world, Some(secs(6))), Some("fairness")),
            (|world| check_turn(world, None), Some("fairness")),
            (|world| check_ejection(world, 8, secs(10)), None),
            (|world| check_ejection(world, 8, secs(9)), Some("ejection")),
            (|world| check_stall(world, "", 0), None),
            (|world| check_stall(world, "", 1), Some("stall")),
        ];
        for (observe, check) in table {
            assert_eq!(failed_check(async |world| observe(world)).as_deref(), check);
        }
    }
}
