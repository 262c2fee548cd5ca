//! Tests that streams continue, byte for byte, when the network or a relay between a sidecar and the nodes fails, and that they
//! are reset if the outage exceeds the grace period (K-CON-8).

use crate::workers::echo::{Echo, Protocol};
use crate::workers::fixture::{
    Fixture, ONE_NODE, PROMPTLY, RELAYS_ACTIVE, is_connect, worker_ports,
};
use crate::workers::load_balancer::LoadBalancer;
use futures::future::join_all;
use pontoon_net::clock;
use pontoon_sim::{
    Cluster, Cut, Function, Node, Sidecar, Sim, TcpConnection, Worker, millis, run, secs,
};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

const GRACE: [&str; 2] = ["--grace", "60s"];

/// A worker for each protocol, with and without sessions, and streams to each.
struct Streams {
    sidecars: Vec<Sidecar>,
    functions: Vec<Function>,
    echoes: Vec<Echo>,
}

impl Streams {
    /// The sidecars know only `ports`. Each worker gets `count` streams through `entry`.
    async fn start(f: &Fixture, ports: &[SocketAddr], entry: &Node, count: usize) -> Streams {
        let mut sidecars = Vec::new();
        let mut functions = Vec::new();
        let mut echoes = Vec::new();
        for protocol in Protocol::ALL {
            for kind in [&[][..], &["--stateless"]] {
                let name = format!("{protocol:?}{}", kind.len()).to_lowercase();
                let policy = [&GRACE, kind, &["--slots", "128"]].concat();
                let function = Function::create(&f.cluster, &name, &policy).await;
                let worker = protocol.start_worker(&f.sim, &name, &entry.region);
                let sidecar = f.sidecar_via(&function, &worker, ports);
                sidecar.attached(ports.len().min(2)).await;
                for _ in 0..count {
                    echoes.push(Echo::open(f, entry, &function, protocol).await);
                }
                sidecars.push(sidecar);
                functions.push(function);
            }
        }
        Streams {
            sidecars,
            functions,
            echoes,
        }
    }

    /// Runs all streams for `duration`, and `event` after a second. Returns the longest pause of each stream, and its end.
    async fn during(
        &mut self,
        sim: &Sim,
        duration: Duration,
        event: impl AsyncFnOnce(&[Sidecar]),
    ) -> Vec<(Duration, Instant)> {
        let event = async {
            sim.advance(secs(1) + millis(sim.below(1000) as u64)).await;
            event(&self.sidecars).await;
        };
        let streams = join_all(self.echoes.iter_mut().map(|echo| echo.run(duration)));
        tokio::join!(streams, event).0
    }

    /// Asserts that an event pauses no stream for longer than `limit`.
    async fn continue_within(
        &mut self,
        sim: &Sim,
        limit: Duration,
        event: impl AsyncFnOnce(&[Sidecar]),
    ) {
        for (stream, (pause, _)) in self
            .during(sim, limit + secs(3), event)
            .await
            .into_iter()
            .enumerate()
        {
            assert!(pause <= limit, "stream {stream} paused for {pause:?}");
        }
    }

    async fn assert_resumed(&self) {
        for sidecar in &self.sidecars {
            let resumed = sidecar
                .metric("pontoon_sidecar_tunnels_resumed_total")
                .await;
            assert!(
                resumed > 0.0,
                "{} has resumed no tunnel",
                sidecar.worker.name
            );
        }
    }
}

/// One node, and one attached worker with sessions and no idle links.
async fn single_worker(
    sim: &Sim,
    start: fn(&Sim, &str, &str) -> Worker,
) -> (Fixture, Function, Sidecar) {
    let f = Fixture::start(sim, &ONE_NODE).await;
    let function = f.function(&["--slots", "4"]).await;
    let worker = start(sim, "worker", "eu");
    let sidecar = f.sidecar_via(&function, &worker, &worker_ports(&f.nodes));
    sidecar.attached(1).await;
    (f, function, sidecar)
}

/// The connections of sidecars to other machines.
fn uplinks(sim: &Sim) -> Vec<TcpConnection> {
    let mut connections = sim.network().connections();
    connections.retain(|one| one.client().ends_with("-sidecar") && !one.to().ip().is_loopback());
    connections
}

fn set_uplinks_down(sim: &Sim, sidecars: &[Sidecar], is_down: bool) {
    for sidecar in sidecars {
        sim.network()
            .set_isolated(sidecar.worker.machine().ip(), is_down);
    }
}

#[test]
fn k_con_8_streams_survive_outages_of_the_uplink() {
    run(async |sim| {
        let f = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let mut streams = Streams::start(&f, &worker_ports(&f.nodes), &f.nodes[0], 1).await;
        for outage in [secs(15), secs(55)] {
            let mut back = clock::now();
            let event = async |sidecars: &[Sidecar]| {
                set_uplinks_down(&sim, sidecars, true);
                sim.advance(outage).await;
                set_uplinks_down(&sim, sidecars, false);
                back = clock::now();
            };
            // The time after the outage is longer than every timeout that it may have started.
            for (pause, end) in streams.during(&sim, outage + secs(13), event).await {
                assert!(
                    pause >= outage && end <= back + secs(3),
                    "{pause:?}, until {:?} after the outage",
                    end - back
                );
            }
        }
        streams.assert_resumed().await;
        assert_eq!(
            f.total(RELAYS_ACTIVE).await,
            0.0,
            "a tunnel has kept a detour"
        );
    });
}

#[test]
fn k_con_8_streams_survive_a_nat_that_loses_its_table() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        let mut streams = Streams::start(&f, &worker_ports(&f.nodes), &f.nodes[0], 2).await;
        let forget =
            async |_: &[Sidecar]| uplinks(&sim).iter().for_each(TcpConnection::drop_silently);
        streams.continue_within(&sim, secs(5), forget).await;
        streams.assert_resumed().await;
        for (function, protocol) in streams
            .functions
            .iter()
            .zip(Protocol::ALL.into_iter().flat_map(|one| [one; 2]))
        {
            Echo::open(&f, &f.nodes[0], function, protocol).await;
        }
    });
}

#[test]
fn k_con_8_hundred_idle_streams_survive_a_nat_change_without_sending() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        let function = f.function(&["--slots", "100"]).await;
        let worker = Protocol::WebSocket.start_worker(&sim, "worker", "eu");
        let sidecar = Sidecar::start(&f.cluster, &function, &worker, &[]);
        sidecar.attached(1).await;
        let open = || Echo::open(&f, &f.nodes[0], &function, Protocol::WebSocket);
        let mut echoes = join_all((0..100).map(|_| open())).await;
        sim.advance(secs(7)).await;

        uplinks(&sim).iter().for_each(TcpConnection::drop_silently);
        sim.advance(secs(5)).await;

        for (pause, _) in join_all(echoes.iter_mut().map(|echo| echo.run(millis(1)))).await {
            assert!(pause < millis(50), "{pause:?}");
        }
    });
}

#[test]
fn k_con_8_streams_survive_a_proxy_that_drops_its_connections() {
    run(async |sim| {
        let f = Fixture::unreachable(&sim, &ONE_NODE).await;
        let mut proxy = LoadBalancer::start(&sim, "proxy", &worker_ports(&f.nodes));
        let mut streams = Streams::start(&f, &[proxy.address], &f.nodes[0], 1).await;
        let restart = async |_: &[Sidecar]| {
            proxy.process.kill();
            sim.advance(millis(200)).await;
            proxy.restart();
        };
        streams.continue_within(&sim, secs(1), restart).await;
        streams.assert_resumed().await;
    });
}

/// Runs streams to the third node, which sidecars reach only through the other two, and fails the relay that has most.
fn survive_their_relay(fail: fn(&Node)) {
    run(async |sim| {
        let f = Fixture::unreachable(&sim, &Cluster::ONE_REGION).await;
        let mut streams = Streams::start(&f, &worker_ports(&f.nodes[..2]), &f.nodes[2], 1).await;
        let relayed = [
            f.nodes[0].metric(RELAYS_ACTIVE).await,
            f.nodes[1].metric(RELAYS_ACTIVE).await,
        ];
        let relay = &f.nodes[usize::from(relayed[1] > relayed[0])];
        streams
            .continue_within(&sim, secs(5), async |_| fail(relay))
            .await;
        let mut resumed = 0.0;
        for sidecar in &streams.sidecars {
            resumed += sidecar
                .metric("pontoon_sidecar_tunnels_resumed_total")
                .await;
        }
        assert!(resumed > 0.0, "no stream has passed that relay");
        streams.continue_within(&sim, secs(8), async |_| ()).await;
    });
}

#[test]
fn k_con_8_streams_survive_a_relay_that_is_killed() {
    survive_their_relay(Node::kill);
}

#[test]
fn k_con_8_streams_survive_a_relay_that_loses_power() {
    survive_their_relay(|node| node.process().power_off());
}

#[test]
fn k_con_8_o_drn_1_streams_leave_a_relay_that_drains() {
    survive_their_relay(|node| node.process().terminate());
}

#[test]
fn k_con_8_stream_survives_the_silent_loss_of_its_own_link() {
    run(async |sim| {
        let (f, function, sidecar) = single_worker(&sim, Worker::start).await;
        let _monitor = Echo::open(&f, &f.nodes[0], &function, Protocol::Grpc).await;
        let mut echo = Echo::open(&f, &f.nodes[0], &function, Protocol::Grpc).await;
        sim.advance(secs(5)).await;

        // Only the node has something to send, so only it can notice.
        f.connects(&sidecar).last().expect("a link").drop_silently();
        let (pause, _) = echo.run(secs(1)).await;

        assert!(secs(1) < pause && pause < secs(5), "{pause:?}");
    });
}

#[test]
fn k_con_8_outage_during_a_resume_does_not_delay_the_next_resume() {
    run(async |sim| {
        let (f, function, sidecar) = single_worker(&sim, Worker::start).await;
        let mut echo = Echo::open(&f, &f.nodes[0], &function, Protocol::Grpc).await;
        let network = sim.network().clone();
        let machine = sidecar.worker.machine().ip();
        let is_first = AtomicBool::new(true);
        sim.network().observe_connections(move |connection| {
            if is_connect(&connection) && is_first.swap(false, Ordering::Relaxed) {
                network.set_isolated(machine, true);
            }
        });
        let resumed = || sidecar.metric("pontoon_sidecar_tunnels_resumed_total");
        f.tunnel(&sidecar, "").reset();
        // TCP retransmits the CONNECT of the resume after 1.4 s.
        sim.advance(millis(1_380)).await;
        sim.network().set_isolated(machine, false);
        assert_eq!(resumed().await, 0.0);
        sim.advance(millis(100)).await;
        assert_eq!(resumed().await, 1.0);

        let links = f.connects(&sidecar);
        links.iter().for_each(TcpConnection::drop_silently);
        let (pause, _) = echo.run(secs(1)).await;

        assert!(secs(1) < pause && pause < secs(3), "{pause:?}");
    });
}

#[test]
fn k_con_8_stream_survives_a_late_resume_with_slow_responses() {
    run(async |sim| {
        let (f, function, sidecar) = single_worker(&sim, Worker::start).await;
        let mut echo = Echo::open(&f, &f.nodes[0], &function, Protocol::Grpc).await;
        let start = clock::now();
        // The handshakes stay fast, as with a proxy near the sidecar.
        sim.network().observe_connections(move |connection| {
            if is_connect(&connection) && start.elapsed() < secs(4) {
                connection.drop_silently();
            } else if is_connect(&connection) {
                connection.set_delay(millis(1_100));
            }
        });

        f.tunnel(&sidecar, "").reset();
        let (pause, _) = echo.run(secs(1)).await;

        // A node that has been silent for 6 s counts as lost.
        assert!(pause > secs(6), "{pause:?}");
    });
}

#[test]
fn k_con_8_call_survives_the_failure_of_its_link_during_the_connect() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        for kind in [&[][..], &["--stateless"]] {
            let name = format!("worker{}", kind.len());
            let function =
                Function::create(&f.cluster, &name, &[kind, &["--slots", "4"]].concat()).await;
            let worker = Worker::start_http1(&sim, &name, "eu");
            let sidecar = f.sidecar_via(&function, &worker, &worker_ports(&f.nodes));
            sidecar.attached(1).await;
            // The request is lost, or the response is. Open streams keep their links, so that each needs a dial.
            let mut echoes = Vec::new();
            for (is_from_client, is_silent) in [(true, false), (false, false), (false, true)] {
                let is_cut = AtomicBool::new(false);
                sim.network().observe_connections(move |connection| {
                    if connection.first_bytes()[0].contains("X-Link")
                        && !is_cut.swap(true, Ordering::Relaxed)
                    {
                        connection.cut(Cut {
                            is_from_client,
                            after: 5,
                            is_silent,
                        });
                    }
                });
                echoes.push(Echo::open(&f, &f.nodes[0], &function, Protocol::Http1).await);
            }
            let resumed = sidecar
                .metric("pontoon_sidecar_tunnels_resumed_total")
                .await;
            assert_eq!((resumed, worker.received().len()), (3.0, 3));
        }
    });
}

#[test]
fn k_con_8_idle_streams_and_links_send_a_frame_within_30_s() {
    run(async |sim| {
        let f = Fixture::unreachable(&sim, &ONE_NODE).await;
        let proxy = LoadBalancer::start(&sim, "proxy", &worker_ports(&f.nodes));
        proxy.set_idle_timeout(secs(30));
        let function = f.function(&["--slots", "4"]).await;
        let worker = Worker::start_http1(&sim, "worker", "eu");
        let sidecar = Sidecar::start(
            &f.cluster,
            &function,
            &worker,
            &["--nodes", &proxy.address.to_string()],
        );
        sidecar.attached(1).await;
        let open = || Echo::open(&f, &f.nodes[0], &function, Protocol::Http1);
        let mut echoes = [open().await, open().await];
        sim.advance(secs(5)).await;
        let links = f.connects(&sidecar);

        sim.advance(secs(100)).await;

        // Two tunnels, and an idle link for each slot.
        assert_eq!(links.iter().filter(|link| link.is_healthy()).count(), 6);
        join_all(echoes.iter_mut().map(|echo| echo.run(secs(1)))).await;
    });
}

/// Proves K-CON-8b.
#[test]
fn k_con_8_worker_sees_the_close_within_10_s_after_the_entry_node_dies() {
    type Case = (fn(&Node), Duration);
    let failures: [Case; 2] = [
        (Node::kill, PROMPTLY),
        (|node| node.process().power_off(), secs(10)),
    ];
    for (fail, limit) in failures {
        run(async |sim| {
            let f = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let function = f.function(&GRACE).await;
            let sidecar = f.attach(&function, "worker", &[]).await;
            let _echo = Echo::open(&f, &f.nodes[0], &function, Protocol::Grpc).await;
            assert_eq!(sidecar.worker.in_flight(), 1);

            fail(&f.nodes[0]);

            f.wait(limit, "the call ends", async || {
                sidecar.worker.in_flight() == 0
            })
            .await;
        });
    }
}

#[test]
fn c_err_10_streams_are_reset_at_both_ends_after_the_grace_period() {
    run(async |sim| {
        let f = Fixture::start(&sim, &ONE_NODE).await;
        let function = f.function(&["--stateless", "--grace", "20s"]).await;
        let sidecar = f.attach(&function, "worker", &[]).await;
        let mut echo = Echo::open(&f, &f.nodes[0], &function, Protocol::Grpc).await;

        set_uplinks_down(&sim, std::slice::from_ref(&sidecar), true);
        let start = clock::now();
        echo.ended().await;

        assert!(
            secs(18) < start.elapsed() && start.elapsed() < secs(24),
            "{:?}",
            start.elapsed()
        );
        f.wait(secs(4), "the worker's call ends", async || {
            sidecar.worker.in_flight() == 0
        })
        .await;
    });
}

/// Proves K-CRD-1b.
#[test]
fn k_crd_1_call_keeps_its_slot_during_an_outage() {
    run(async |sim| {
        let f = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = f
            .function(&[&GRACE[..], &["--stateless", "--slots", "2"]].concat())
            .await;
        let sidecars = [f.attach(&function, "worker", &[]).await];
        let open = |node| Echo::open(&f, &f.nodes[node], &function, Protocol::Grpc);
        let mut kept = open(0).await;
        let cancelled = open(0).await;

        set_uplinks_down(&sim, &sidecars, true);
        sim.advance(secs(10)).await;
        drop(cancelled);
        sim.advance(secs(10)).await;
        set_uplinks_down(&sim, &sidecars, false);

        let hold = [("x-delay-ms", "500")];
        let calls = f
            .nodes
            .iter()
            .map(|node| f.client.sum(node, &function, &hold));
        let (responses, _) = tokio::join!(join_all(calls), kept.run(secs(15)));
        assert!(
            responses.iter().all(|response| response.is_ok()),
            "{responses:?}"
        );
        assert_eq!(sidecars[0].worker.peak(), 2);
    });
}

/// Proves K-CON-8c.
#[test]
fn k_con_8_invalid_resumes_end_only_their_own_link() {
    run(async |sim| {
        let (f, function, sidecar) = single_worker(&sim, Worker::start).await;
        let mut echo = Echo::open(&f, &f.nodes[0], &function, Protocol::Grpc).await;
        f.connects(&sidecar)[0].reset();
        echo.run(secs(1)).await;
        // The CONNECT of the resume has the secret.
        let [sent, _] = f.connects(&sidecar)[0].first_bytes();
        let connect = &sent[..sent.find("\r\n\r\n").expect("headers") + 4];

        let resume = |number: u64, received: u64| {
            let numbers = [number, received, 0, 256 << 10, 0, 0].map(u64::to_be_bytes);
            [&[7, 0, 0, 48], numbers.as_flattened()].concat()
        };
        let wrong_secret = connect.replacen("ptt_0", "ptt_1", 1);
        let attempts = [
            (&*wrong_secret, resume(2, 0), "403"),
            (connect, resume(1, 0), "200"),
            (connect, resume(2, u64::MAX), "200"),
            (connect, resume(2, 0), "200"),
            (connect, vec![0, 0xff, 0xff, 0xff], "200"),
        ];
        for (connect, frame, status) in attempts {
            let mut link = f
                .client
                .dial(f.nodes[0].address("worker"))
                .await
                .expect("a connection");
            link.write_all(&[connect.as_bytes(), &frame].concat())
                .await
                .expect("a request");
            let mut response = String::new();
            let start = clock::now();
            link.read_to_string(&mut response).await.expect("only text");
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")) && start.elapsed() < PROMPTLY,
                "{response}"
            );
            assert!(echo.run(millis(300)).await.0 < millis(150));
        }
        assert_eq!(
            sidecar
                .metric("pontoon_sidecar_tunnels_resumed_total")
                .await,
            1.0
        );
    });
}
