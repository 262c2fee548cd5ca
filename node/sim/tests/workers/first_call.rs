//! Latency tests: the first call after any idle time takes one round trip, and a burst takes one dial per call.

use crate::workers::fixture::{Fixture, ONE_NODE};
use futures::future::join_all;
use pontoon_sim::{
    Cluster, Function, Node, SUM, Sidecar, TcpConnection, Worker, millis, run, secs,
};

const ROUND_TRIP_MS: u64 = 80;

/// A stateless HTTP/1.1 worker, one round trip from all nodes.
async fn distant_worker(f: &Fixture, slots: &str) -> (Function, Sidecar) {
    let function = f.function(&["--stateless", "--slots", slots]).await;
    let worker = Worker::start_http1(&f.sim, "worker", "eu");
    f.sim
        .network()
        .set_delay(worker.machine().ip(), millis(ROUND_TRIP_MS / 2));
    let sidecar = Sidecar::start(&f.cluster, &function, &worker, &[]);
    sidecar.attached(f.nodes.len().min(2)).await;
    f.sim.advance(secs(3)).await;
    (function, sidecar)
}

/// The number of round trips that this many concurrent calls take.
async fn round_trips(f: &Fixture, node: &Node, function: &Function, calls: usize) -> f64 {
    let began = f.sim.elapsed();
    join_all((0..calls).map(|_| f.post(node, function, SUM, &[]).returns(200))).await;
    (f.sim.elapsed() - began).div_duration_f64(millis(ROUND_TRIP_MS))
}

#[test]
fn k_con_10_a_call_takes_one_round_trip_after_any_pause() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = distant_worker(&f, "8").await;
        for (pause, calls) in [(0, 1), (3, 1), (15, 1), (15, 8), (600, 1), (15, 8)] {
            sim.advance(secs(pause)).await;
            let trips = round_trips(&f, &f.nodes[0], &function, calls).await;
            assert!(trips < 1.2, "{calls} calls after {pause} s: {trips}");
        }
    });
}

#[test]
fn k_con_10_a_credit_of_another_node_takes_one_more_round_trip() {
    run(async |sim| {
        let f = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, sidecar) = distant_worker(&f, "1").await;
        let attached = sidecar.attached(2).await;
        for name in attached.iter().cycle().take(4) {
            let trips = round_trips(&f, &f.cluster.node(name), &function, 1).await;
            assert!(trips < 2.3, "{trips}");
            sim.advance(secs(3)).await;
        }
    });
}

/// Proves K-CON-10b.
#[test]
fn h_44_a_call_on_a_dead_idle_link_runs_once() {
    for (cut, delay_ms) in [TcpConnection::drop_silently, TcpConnection::reset]
        .into_iter()
        .flat_map(|cut| [0, 20, 60].map(|delay| (cut, delay)))
    {
        run(async |sim| {
            let f = Fixture::start(&sim, &ONE_NODE).await;
            let (function, sidecar) = distant_worker(&f, "2").await;
            let call = f.post(&f.nodes[0], &function, SUM, &[]);
            // Before the call is sent, while it travels, and after the worker has received it.
            sim.advance(millis(delay_ms)).await;
            for link in f.connects(&sidecar) {
                cut(&link);
            }
            call.returns(200).await;
            sim.advance(secs(10)).await;
            assert_eq!(sidecar.worker.received().len(), 1);
        });
    }
}

#[test]
fn k_con_11_a_burst_takes_one_dial_per_call() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        let (function, sidecar) = distant_worker(&f, "300").await;
        let call = |_| {
            f.post(&f.nodes[0], &function, SUM, &[("x-delay-ms", "5000")])
                .returns(200)
        };
        let links = async {
            sim.advance(secs(4)).await;
            (sidecar.worker.in_flight(), f.connects(&sidecar).len())
        };
        let (_, (calls, links)) = tokio::join!(join_all((0..300).map(call)), links);
        assert!(calls == 300 && links <= 330, "{calls} {links}");
    });
}

#[test]
fn k_con_10d_repeated_burst_needs_no_dial_for_minutes() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        let (function, sidecar) = distant_worker(&f, "100").await;
        let call = |_| {
            f.post(&f.nodes[0], &function, SUM, &[("x-delay-ms", "2000")])
                .returns(200)
        };
        join_all((0..100).map(call)).await;
        let links = f.connects(&sidecar).len();
        for pause in [15, 240] {
            sim.advance(secs(pause)).await;
            let trips = round_trips(&f, &f.nodes[0], &function, 100).await;
            assert!(trips < 1.2, "after {pause} s: {trips}");
            assert_eq!(f.connects(&sidecar).len(), links);
        }
        sim.advance(secs(320)).await;
        assert_eq!(f.total("pontoon_spare_tunnels").await, 8.0);
    });
}
