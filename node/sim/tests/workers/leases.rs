//! Tests of the leases on credits, a sidecar's permissions for a node to send it stateless calls. No slot is lost or used twice
//! if a node or relay hangs, the stream that grants credits breaks, or its relay drains (K-CRD-1), or after a client error
//! (C-ANY-6).

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY, Request, worker_ports};
use crate::workers::server::GatedServer;
use pontoon_sim::{
    Cluster, Firewall, Function, Node, Sidecar, Sim, TcpConnection, Worker, millis, run, secs,
};
use std::time::Duration;
use tonic::Code;

/// The time limit of K-CRD-1.
const RETURNED_WITHIN: Duration = secs(10);

const CANCELLED: [&str; 2] = ["/held/cancelled-1", "/held/cancelled-2"];

/// A stateless worker with two slots.
struct Stateless {
    fixture: Fixture,
    function: Function,
    server: GatedServer,
    sidecar: Sidecar,
}

impl Stateless {
    async fn start(sim: &Sim, members: &[(&str, &str)]) -> Stateless {
        let fixture = Fixture::start(sim, members).await;
        Stateless::attach(fixture, members.len()).await
    }

    /// Three nodes. The sidecar can't reach the last one, so the others relay for it.
    async fn relayed(sim: &Sim) -> Stateless {
        let fixture = Fixture::start(sim, &Cluster::ONE_REGION).await;
        let port = fixture.nodes[2].address("worker");
        sim.network().set_firewall(None, port, Firewall::Reject);
        let stateless = Stateless::attach(fixture, 2).await;
        stateless.assert_both_slots_work().await;
        stateless
    }

    async fn attach(fixture: Fixture, nodes: usize) -> Stateless {
        let function = fixture
            .function(&["--stateless", "--slots", "2", "--wait", "50s"])
            .await;
        let worker = Worker::new(&fixture.sim, "worker", "eu");
        let server = GatedServer::start(&worker, Worker::ADDRESS);
        let ports = worker_ports(&fixture.nodes[..nodes]);
        let sidecar = fixture.sidecar_via(&function, &worker, &ports);
        sidecar.attached(nodes).await;
        Stateless {
            fixture,
            function,
            server,
            sidecar,
        }
    }

    /// The last node.
    fn entry(&self) -> &Node {
        self.fixture.nodes.last().expect("a node")
    }

    fn call(&self, path: &str) -> Request {
        self.fixture.post(self.entry(), &self.function, path, &[])
    }

    /// Sends calls to a node, and waits until the worker holds all of them.
    async fn hold<'a>(
        &self,
        node: &Node,
        paths: &[&'a str],
        limit: Duration,
    ) -> Vec<(&'a str, Request)> {
        let send = |path: &&'a str| (*path, self.fixture.post(node, &self.function, path, &[]));
        let calls = paths.iter().map(send).collect();
        let arrived = async || paths.iter().all(|path| self.server.holds(path));
        self.fixture
            .wait(limit, &format!("the worker receives {paths:?}"), arrived)
            .await;
        calls
    }

    async fn release(&self, calls: Vec<(&str, Request)>) {
        for (path, call) in calls {
            self.server.release(path);
            assert_eq!(call.returns(200).await.body(), "done");
        }
    }

    async fn assert_both_slots_work(&self) {
        let calls = self
            .hold(self.entry(), &["/held/both-1", "/held/both-2"], PROMPTLY)
            .await;
        self.release(calls).await;
    }

    async fn assert_no_slot_is_free(&self) {
        let timeout = [("grpc-timeout", "1S")];
        self.fixture
            .post(self.entry(), &self.function, "/no-slot", &timeout)
            .returns(504)
            .await;
        assert_eq!(self.server.count("/no-slot"), 0);
    }

    /// The working CONNECT streams that are not links.
    fn credit_streams(&self) -> Vec<TcpConnection> {
        let mut connects = self.fixture.connects(&self.sidecar);
        connects.retain(|one| !one.first_bytes()[0].contains("X-Link"));
        connects
    }

    /// The node that relays the tunnels of both of these calls.
    fn relay_of(&self, paths: [&str; 2]) -> Node {
        let [one, other] = paths.map(|path| self.fixture.tunnel(&self.sidecar, path));
        assert_eq!(one.server(), other.server());
        assert_ne!(one.server(), self.entry().name);
        self.fixture.cluster.node(one.server())
    }
}

#[test]
fn k_crd_1_paused_node_loses_its_credits_and_starts_no_call_on_them() {
    run(async |sim| {
        let stateless = Stateless::start(&sim, &Cluster::ONE_REGION).await;
        let healthy = &stateless.fixture.nodes[0];
        let paused = stateless.entry();
        let server = &stateless.server;
        // The node has both credits: one with a call, and one unused, with an idle tunnel.
        let mut in_flight = stateless.hold(paused, &["/held/in-flight"], PROMPTLY).await;
        stateless.call("/unused").returns(200).await;
        paused.process().pause();
        let late = stateless.call("/late");

        let paths = ["/held/other-1", "/held/other-2"];
        let others = stateless.hold(healthy, &paths, RETURNED_WITHIN).await;
        assert!(!server.holds("/held/in-flight"), "its tunnel was not reset");
        paused.process().resume();

        in_flight.remove(0).1.returns(502).await;
        stateless.assert_no_slot_is_free().await;
        assert_eq!(server.count("/late"), 0);
        stateless.release(others).await;
        late.returns(200).await;
        stateless.assert_both_slots_work().await;
        assert_eq!(
            (server.count("/late"), server.count("/held/in-flight")),
            (1, 1)
        );
        assert_eq!(server.peak(), 2);
    });
}

#[test]
fn k_crd_1_call_survives_broken_credit_streams_and_keeps_its_credit() {
    run(async |sim| {
        let stateless = Stateless::start(&sim, &ONE_NODE).await;
        let node = stateless.entry();
        let server = &stateless.server;
        let long = stateless.hold(node, &["/held/long"], PROMPTLY).await;

        // Together these take longer than the 8 s after which a sidecar reclaims a lease.
        let drop = TcpConnection::drop_silently;
        let reset = TcpConnection::reset;
        for (number, fault) in [drop, reset, drop].into_iter().enumerate() {
            let streams = stateless.credit_streams();
            assert_eq!(streams.len(), 1);
            fault(&streams[0]);
            // A lease lasts 5 s, and the node checks it once a second.
            let replaced = async || stateless.credit_streams().len() == 1;
            stateless
                .fixture
                .wait(millis(6_100), "the credit stream is replaced", replaced)
                .await;
            let second = stateless.hold(node, &["/held/second"], PROMPTLY).await;
            stateless.assert_no_slot_is_free().await;
            stateless.release(second).await;
            assert!(server.holds("/held/long"), "aborted by fault {number}");
        }

        stateless.release(long).await;
        stateless.assert_both_slots_work().await;
        assert_eq!(
            (server.count("/held/long"), server.count("/no-slot")),
            (1, 0)
        );
        assert_eq!(server.peak(), 2);
    });
}

#[test]
fn k_crd_1_call_keeps_its_lease_after_its_version_is_deactivated() {
    run(async |sim| {
        let stateless = Stateless::start(&sim, &ONE_NODE).await;
        let long = stateless
            .hold(stateless.entry(), &["/held/long"], PROMPTLY)
            .await;
        let deactivate = [
            "version",
            "set",
            &stateless.function.version,
            "--state",
            "inactive",
        ];
        stateless.entry().admin(&deactivate).await;
        sim.advance(2 * RETURNED_WITHIN).await;
        stateless.release(long).await;
    });
}

#[test]
fn k_crd_1_o_drn_1_relayed_credit_stream_does_not_delay_a_drain() {
    run(async |sim| {
        let stateless = Stateless::relayed(&sim).await;
        let entry = stateless.entry();
        for _ in 0..2 {
            let relay = stateless
                .fixture
                .cluster
                .node(stateless.credit_streams()[0].server());
            let start = sim.elapsed();
            entry
                .admin(&["node", "drain", &relay.name, "--deadline", "40s", "--wait"])
                .await;
            let took = sim.elapsed() - start;
            assert!(took < secs(5), "{took:?}");
            stateless.call("/during").returns(200).await;
            entry.admin(&["node", "undrain", &relay.name]).await;
            let is_ready = async || relay.is_ready().await;
            stateless
                .fixture
                .wait(PROMPTLY, "the relay is ready", is_ready)
                .await;
        }
        stateless.assert_both_slots_work().await;
    });
}

#[test]
fn k_crd_1_calls_sent_through_a_paused_relay_reach_the_worker_once() {
    run(async |sim| {
        let stateless = Stateless::relayed(&sim).await;
        let entry = stateless.entry();
        let server = &stateless.server;
        let relay = stateless.relay_of(["/held/both-1", "/held/both-2"]);
        relay.process().pause();
        // These take both credits, and the idle tunnels.
        let lost = ["/lost-1", "/lost-2"].map(|path| (path, stateless.call(path)));
        sim.advance(secs(1)).await;
        assert_eq!(server.count("/lost-1") + server.count("/lost-2"), 0);

        let paths = ["/held/next-1", "/held/next-2"];
        let next = stateless
            .hold(entry, &paths, RETURNED_WITHIN - secs(1))
            .await;
        relay.process().resume();
        sim.advance(PROMPTLY).await;
        stateless.release(next).await;
        for (path, call) in lost {
            call.returns(200).await;
            assert_eq!(server.count(path), 1);
        }
        assert_eq!(server.peak(), 2);
    });
}

/// Starts two calls through a relay, pauses the relay, and cancels them.
async fn cancel_behind_paused_relay(stateless: &Stateless) {
    let calls = stateless
        .hold(stateless.entry(), &CANCELLED, PROMPTLY)
        .await;
    stateless.relay_of(CANCELLED).process().pause();
    drop(calls);
    stateless.fixture.sim.advance(secs(1)).await;
    let are_running = CANCELLED.iter().all(|path| stateless.server.holds(path));
    assert!(are_running, "the cancellation has passed the relay");
}

#[test]
fn k_crd_1_credits_of_calls_cancelled_behind_a_paused_relay_return() {
    run(async |sim| {
        let stateless = Stateless::relayed(&sim).await;
        cancel_behind_paused_relay(&stateless).await;
        let paths = ["/held/next-1", "/held/next-2"];
        let next = stateless
            .hold(stateless.entry(), &paths, RETURNED_WITHIN - secs(1))
            .await;
        stateless.release(next).await;
    });
}

#[test]
fn c_any_6_grpc_call_to_an_http1_worker_does_not_make_the_node_avoid_it() {
    run(async |sim| {
        let stateless = Stateless::start(&sim, &ONE_NODE).await;
        stateless.call("/first").returns(200).await;
        let rejected = stateless
            .fixture
            .client
            .sum(stateless.entry(), &stateless.function, &[])
            .await;
        assert_eq!(rejected.code, Code::Unimplemented, "{rejected:?}");
        // A node avoids a failed worker for at least 50 ms.
        let start = sim.elapsed();
        stateless.call("/next").returns(200).await;
        let took = sim.elapsed() - start;
        assert!(took < millis(40), "{took:?}");
    });
}

#[test]
fn k_crd_1_calls_cancelled_behind_a_paused_relay_are_aborted_at_the_worker() {
    run(async |sim| {
        let stateless = Stateless::relayed(&sim).await;
        let server = &stateless.server;
        cancel_behind_paused_relay(&stateless).await;
        let paths = ["/held/next-1", "/held/next-2"];
        let limit = RETURNED_WITHIN - secs(1);
        let are_aborted = async || !CANCELLED.iter().any(|path| server.holds(path));
        let (next, ()) = tokio::join!(
            stateless.hold(stateless.entry(), &paths, limit),
            stateless.fixture.wait(limit, "the calls end", are_aborted)
        );
        stateless.release(next).await;
        assert_eq!(server.peak(), 2);
    });
}

#[test]
fn k_crd_1_relayed_call_survives_two_nat_changes() {
    for gap_ms in (4_800..5_800).step_by(200) {
        run(async |sim| {
            let stateless = Stateless::relayed(&sim).await;
            sim.network()
                .set_delay(stateless.sidecar.worker.machine().ip(), millis(150));
            let long = stateless
                .hold(stateless.entry(), &["/held/long"], PROMPTLY)
                .await;
            for pause in [millis(gap_ms), secs(20)] {
                let is_uplink = |one: &&TcpConnection| {
                    one.client().ends_with("-sidecar") && !one.to().ip().is_loopback()
                };
                sim.network()
                    .connections()
                    .iter()
                    .filter(is_uplink)
                    .for_each(TcpConnection::drop_silently);
                sim.advance(pause).await;
            }
            assert!(
                stateless.server.holds("/held/long"),
                "aborted with a gap of {gap_ms} ms"
            );
            stateless.release(long).await;
        });
    }
}

/// Proves K-CRD-1b.
#[test]
fn k_crd_1_node_whose_tunnel_is_alive_keeps_its_call_without_a_credit_stream() {
    run(async |sim| {
        let stateless = Stateless::start(&sim, &Cluster::ONE_REGION).await;
        let long = stateless
            .hold(stateless.entry(), &["/held/long"], PROMPTLY)
            .await;
        // The node can neither renew its lease nor request another stream. The sidecar still reaches the other nodes.
        let entry = stateless.entry();
        let others = &stateless.fixture.nodes[..2];
        sim.network()
            .partition(&[entry.ip()], &[others[0].ip(), others[1].ip()]);
        sim.network()
            .set_firewall(None, entry.address("worker"), Firewall::Drop);
        let is_not_link = |one: &&TcpConnection| {
            one.to() == entry.address("worker") && !one.first_bytes()[0].contains("X-Link")
        };
        sim.network()
            .connections()
            .iter()
            .filter(is_not_link)
            .for_each(TcpConnection::drop_silently);
        sim.advance(secs(30)).await;
        assert!(stateless.server.holds("/held/long"));
        sim.network().heal();
        stateless.release(long).await;
        sim.advance(secs(10)).await;
        stateless.assert_both_slots_work().await;
    });
}
