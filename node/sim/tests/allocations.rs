//! Counts the allocations of a call in a node and its sidecar.
//!
//! The allocator counts per thread, so the client, the worker and the simulated network are counted too. The same calls through
//! two plain TCP forwarders are the baseline. A seed replays exactly, so the set-up cancels out between two runs.

use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tasks::{self, Kind};
use pontoon_sim::{Client, Cluster, Function, Machine, Sidecar, Sim, Worker, simulate};
use std::net::SocketAddr;

/// The number of calls per measurement. An occasional table resize adds less than one allocation per call.
const CALLS: u64 = 256;

/// The maximum number of allocations of a small gRPC call.
const LIMITS: [(Path, u64); 2] = [(Path::Session, 25), (Path::Stateless, 34)];

#[derive(Clone, Copy, Debug)]
enum Path {
    Session,
    Stateless,
    Baseline,
}

/// Forwards one connection to `to`, and returns the address for it.
fn forwarder(machine: &Machine, to: SocketAddr) -> SocketAddr {
    let process = machine.process("forwarder");
    let address = machine.address(7000);
    process.host().enter(|| {
        let listener = TcpListener::bind(address).expect("a free port");
        tasks::spawn(Kind::Worker, "forwarder", async move {
            let (mut near, _) = listener.accept().await.expect("a connection");
            let mut far = TcpStream::connect(to).await.expect("a listener");
            let _closed = tokio::io::copy_bidirectional(&mut near, &mut far).await;
        });
    });
    address
}

async fn make_calls(sim: Sim, path: Path, calls: u64) {
    let cluster = Cluster::new(&sim, &[("n1", "eu")]);
    // The simulation's log allocates for each line.
    cluster.set("log.calls", 0.0).start_all().await;
    let policy: &[&str] = match path {
        Path::Stateless => &["--stateless"],
        Path::Session | Path::Baseline => &[],
    };
    let function = Function::create(&cluster, "sums", policy).await;
    let sidecar = Sidecar::attach(&cluster, &function, "w", "eu", &[]).await;
    let address = match path {
        Path::Session | Path::Stateless => cluster.node("n1").address("client"),
        Path::Baseline => {
            let last = forwarder(
                sidecar.worker.machine(),
                Worker::ADDRESS.parse().expect("an address"),
            );
            forwarder(&sim.machine("hop", "eu"), last)
        }
    };
    let connection = Client::new(&sim)
        .try_connect(address)
        .await
        .expect("a listener");
    let headers = function.headers(&[]);
    for _ in 0..calls {
        assert!(connection.sum(&headers, 1).await.is_ok());
    }
}

/// The allocations in the second and in the third [`CALLS`] calls of a connection.
fn count(path: Path) -> [u64; 2] {
    let [one, two, three] = [1, 2, 3].map(|rounds| {
        let run = || simulate(1, async |sim| make_calls(sim, path, rounds * CALLS).await);
        allocation_counter::measure(run).count_total
    });
    [two - one, three - two]
}

#[test]
fn call_allocates_a_small_number_of_times_that_does_not_grow() {
    // The first run of a process also initializes its statics.
    simulate(1, async |sim| make_calls(sim, Path::Session, 1).await);
    let [baseline, _] = count(Path::Baseline);
    let per_call = |all: u64| (all - baseline + CALLS / 2) / CALLS;
    let counts = LIMITS.map(|(path, limit)| (path, limit, count(path).map(per_call)));
    for (_, limit, [early, late]) in counts {
        assert!(early <= limit && late <= early + 1, "{counts:?}");
    }
}
