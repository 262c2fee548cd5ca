//! Stops workers gracefully under random calls, and demands the response to every call that a worker has accepted (K-HLT-1).
//!
//! No other fault runs meanwhile, and each call fits into `--drain-timeout`, so a direct client would get all of those responses.

use super::random::Random;
use super::world::World;
use futures::future::join_all;
use pontoon_sim::{Client, Cluster, Function, SUM, Sidecar, Worker, millis};

const CALLS: usize = 8;

/// The time at which a worker stops, in milliseconds. Calls begin for twice as long.
const STOP_MS: u64 = 3_000;

pub(super) async fn check(world: &World, cluster: &Cluster) {
    let random = world.random.fork();
    let is_stateless = random.percent(50);
    let is_http1 = random.percent(50);
    let mut policy = vec!["--slots", "8", "--wait", "5s"];
    policy.extend(is_stateless.then_some("--stateless"));
    let function = Function::create(cluster, "stops", &policy).await;
    let nodes = cluster.nodes();
    let start = if is_http1 {
        Worker::start_http1
    } else {
        Worker::start
    };
    let worker = start(&world.sim, "stopping", &random.pick(&nodes).region);
    let sidecar = Sidecar::start(cluster, &function, &worker, &[]);
    sidecar.attached(nodes.len().min(2)).await;
    world.trace(format_args!(
        "a worker will stop; stateless: {is_stateless}, HTTP/1.1: {is_http1}"
    ));

    let client = Client::new(&world.sim);
    let call = async |number: usize, random: Random| {
        let node = random.pick(&nodes);
        world.sim.advance(random.millis(0..2 * STOP_MS)).await;
        let [number, delay] = [number, random.below(25_000)].map(|value| value.to_string());
        let more = [("x-call", &*number), ("x-delay-ms", &*delay)];
        if is_http1 {
            let headers = function.headers(&more);
            let response = client
                .http1(node.address("client"), "POST", SUM, &headers, "1")
                .await;
            response.is_ok_and(|response| response.status() == 200)
        } else {
            client.sum(node, &function, &more).await.is_ok()
        }
    };
    let calls = join_all((0..CALLS).map(|number| call(number, random.fork())));
    let (successes, ()) = tokio::join!(calls, stop(world, &sidecar, random.fork()));

    let received = worker.received();
    for (number, has_succeeded) in successes.into_iter().enumerate() {
        let runs = received
            .iter()
            .filter(|call| call.headers["x-call"] == number.to_string())
            .count();
        world.count_if(runs == 1, "calls of stopping workers");
        if runs != usize::from(has_succeeded) {
            world.fail(
                "finished",
                format_args!(
                    "call {number} has run {runs} times; its client has a response: {has_succeeded}"
                ),
            );
        }
    }
}

/// Stops only the worker, restarts it, or shuts its machine down.
async fn stop(world: &World, sidecar: &Sidecar, random: Random) {
    world.sim.advance(millis(STOP_MS)).await;
    sidecar.worker.stop_gracefully();
    world.sim.advance(random.millis(1..3_000)).await;
    match random.below(3) {
        0 => sidecar.worker.start_successor(),
        1 => sidecar.process.terminate(),
        _ => {}
    }
}
