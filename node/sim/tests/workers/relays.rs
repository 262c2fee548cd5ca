//! Tests of relays: if a sidecar dials a tunnel (CONNECT) at another node than the client's, that node forwards it. Covers
//! large messages, invalid tickets, and nodes that stop or are killed.
//!
//! All nodes advertise an unreachable worker port, so a sidecar can dial only the addresses through which it is attached.

use crate::workers::fixture::{
    ABSORB, Fixture, PROMPTLY, RELAYED, RELAYS_ACTIVE, SIDECAR_TUNNELS, TUNNELS_ACTIVE,
    UNREACHABLE, assert_echoes, close_stream, open_stream, slots_used, worker_ports,
};
use crate::workers::load_balancer::LoadBalancer;
use futures::StreamExt as _;
use futures::future::join_all;
use pontoon_peer::{LocalNode, PeerAddress, Peers};
use pontoon_proto::cluster::{self, JoinTokens};
use pontoon_proto::id::{NodeBoot, NodeId, RequestId};
use pontoon_proto::peer::{RelayOpen, relay_frame::Frame};
use pontoon_proto::ticket::Ticket;
use pontoon_sim::{
    Cluster, Connection, ECHO, Function, Node, Response, Sidecar, Sim, Worker, millis, run, secs,
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const JOIN_TOKEN: &str = "the join token of the relay tests";

/// A node number that the cluster has not assigned.
const UNKNOWN_NODE: NodeId = NodeId(4_000);

/// Asserts that tunnels were relayed, and that no relay has failed.
async fn assert_relays_succeeded(fixture: &Fixture) {
    assert!(fixture.total(RELAYED).await > 0.0, "nothing was relayed");
    for result in ["refused", "unreachable", "unknown_node", "limited"] {
        let series = format!("pontoon_relays_total{{result=\"{result}\"}}");
        assert_eq!(fixture.total(&series).await, 0.0, "{result}");
    }
}

/// Waits until only idle links and their relays are left.
async fn await_no_tunnels(fixture: &Fixture) {
    let closed = async || {
        fixture.total(TUNNELS_ACTIVE).await == 0.0
            && fixture.total(RELAYS_ACTIVE).await <= fixture.total("pontoon_spare_tunnels").await
    };
    fixture
        .wait(PROMPTLY, "all tunnels and relays close", closed)
        .await;
}

#[test]
fn k_con_3_connect_at_another_node_reaches_the_right_worker() {
    run(async |sim| {
        let fixture = Fixture::unreachable(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--slots", "64"]).await;
        for name in ["one", "two"] {
            fixture.attach(&function, name, &[]).await;
        }
        let mut sessions = Vec::new();
        for node in fixture.nodes.iter().cycle().take(6) {
            let response = fixture.client.sum(node, &function, &[]).await;
            sessions.push((response.session(), response.worker()));
        }
        let workers: BTreeSet<_> = sessions.iter().map(|(_, worker)| worker).collect();
        assert_eq!(workers.len(), 2);
        for (node, sum) in fixture.nodes.iter().zip(2..) {
            let connection = fixture.client.connect(node).await;
            for (id, worker) in &sessions {
                let response = connection
                    .sum(&function.headers(&[("nvcf-reqid", id)]), 1)
                    .await;
                assert_eq!((&response.session(), &response.worker()), (id, worker));
                assert_eq!(response.sum(), sum);
            }
        }
        assert_relays_succeeded(&fixture).await;

        // The tunnel of an unused session closes after 10 s, and its link 10 s later.
        sim.advance(secs(22)).await;
        let finished = "pontoon_relays_closed_total{reason=\"finished\"}";
        assert!(fixture.total(finished).await > 0.0);
        for (id, _) in &sessions {
            fixture.cluster.admin(&["session", "end", id]).await;
        }
        await_no_tunnels(&fixture).await;
    });
}

/// A session with one call, at a node to which its worker is not attached.
struct Relayed {
    fixture: Fixture,
    function: Function,
    entry: Node,
    relay: Node,
    /// The other node to which the worker is attached.
    other: Node,
    connection: Connection,
    id: String,
    /// The used ticket of the session's tunnel.
    ticket: String,
}

impl Relayed {
    async fn start(sim: &Sim) -> Relayed {
        let cluster = Cluster::new(sim, &Cluster::ONE_REGION);
        for node in cluster.nodes() {
            node.set("advertise.worker", UNREACHABLE)
                .set_join_tokens(JOIN_TOKEN, None);
        }
        let fixture = Fixture::of(cluster).await;
        let function = fixture.function(&["--slots", "8"]).await;
        let worker = Worker::start(sim, "worker", "eu");
        let sidecar = fixture.sidecar_via(&function, &worker, &worker_ports(&fixture.nodes[..2]));
        sidecar.attached(2).await;
        let entry = fixture.nodes[2].clone();
        let connection = fixture.client.connect(&entry).await;
        let id = connection.sum(&function.headers(&[]), 1).await.session();

        let tunnel = fixture.tunnel(&sidecar, &id);
        let [request, _] = tunnel.first_bytes();
        let ticket = request
            .lines()
            .find_map(|line| line.strip_prefix("Authorization: Bearer "));
        let relay = usize::from(tunnel.server() != fixture.nodes[0].name);
        Relayed {
            ticket: ticket.expect("a ticket").to_owned(),
            relay: fixture.nodes[relay].clone(),
            other: fixture.nodes[1 - relay].clone(),
            fixture,
            function,
            entry,
            connection,
            id,
        }
    }

    fn headers(&self) -> Vec<(&str, &str)> {
        self.function.headers(&[("nvcf-reqid", &self.id)])
    }

    async fn call(&self) -> Response {
        self.connection.sum(&self.headers(), 1).await
    }

    /// The response of a worker port to a CONNECT with this ticket.
    async fn connect_with(&self, node: &Node, ticket: &str) -> String {
        let request = format!(
            "CONNECT /v1/proxy HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {ticket}\r\nx-request-id: {}\r\n\r\n",
            self.id
        );
        let stream = self.fixture.client.dial(node.address("worker")).await;
        let mut stream = stream.expect("a connection");
        let mut response = String::new();
        stream.write_all(request.as_bytes()).await.expect("sent");
        stream
            .read_to_string(&mut response)
            .await
            .expect("a response");
        response
    }

    async fn assert_forbidden(&self, node: &Node, ticket: &str) {
        let response = self.connect_with(node, ticket).await;
        assert!(response.starts_with("HTTP/1.1 403 "), "{response}");
        assert!(
            response.ends_with("HTTP CONNECT request is missing valid auth"),
            "{response}"
        );
    }

    /// The number of used and of unknown tickets that the entry node has rejected.
    async fn rejected(&self) -> [f64; 2] {
        let series =
            |result| format!("nvcf_grpc_proxy_service_worker_connect_total{{result=\"{result}\"}}");
        [
            self.entry.metric(&series("used")).await,
            self.entry.metric(&series("rejected_token_unknown")).await,
        ]
    }

    /// Asks a node, as another node does, to accept a relay with the used ticket. Returns the reason of the rejection.
    async fn request_relay(&self, node: &Node) -> String {
        let id: RequestId = self.id.parse().expect("an id");
        let open = RelayOpen {
            ticket: self.ticket.clone(),
            request_id: id.to_bytes().to_vec().into(),
            ..RelayOpen::default()
        };
        let cluster = cluster::id("simulation", JOIN_TOKEN, Cluster::ONE_REGION);
        let local = LocalNode {
            cluster,
            join_tokens: JoinTokens {
                present: cluster,
                old: None,
            },
            name: "another".to_owned(),
            at: NodeBoot {
                node: UNKNOWN_NODE,
                boot: 1,
            },
        };
        let to = node.groups().expect("a running node").at().node;
        let address = PeerAddress {
            name: node.name.clone(),
            address: node.address("peer").to_string(),
        };
        let peers = Peers::new(local, None);
        peers.set_addresses(BTreeMap::from([(to, address)]));
        // The first initial member accepts requests only from nodes that it knows, or that have pinged it.
        peers.ping(to, PROMPTLY).await.expect("a response");
        let (_sender, frames) = tokio::sync::mpsc::channel(1);
        let mut frames = peers
            .relay(to, open, frames, PROMPTLY)
            .await
            .expect("a response");
        match frames
            .next()
            .await
            .expect("a frame")
            .expect("no error")
            .frame
        {
            Some(Frame::Answer(answer)) => answer.refused,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn k_con_3_relay_forwards_large_messages_in_both_directions() {
    run(async |sim| {
        let relayed = Relayed::start(&sim).await;
        let message = "x".repeat(1 << 20);
        let response = relayed
            .connection
            .unary(ECHO, &relayed.headers(), &message)
            .await;
        assert!(response.is_ok() && response.messages == [message]);
    });
}

#[test]
fn k_con_2_h_25_used_and_unknown_tickets_are_rejected_through_a_relay() {
    run(async |sim| {
        let relayed = Relayed::start(&sim).await;
        let issuer = Ticket::parse(&relayed.ticket).expect("a ticket").issuer;
        let unknown = |issuer| {
            Ticket {
                issuer,
                nonce: [7; 16],
            }
            .encode()
        };
        relayed
            .assert_forbidden(&relayed.relay, &relayed.ticket)
            .await;
        relayed
            .assert_forbidden(&relayed.other, &relayed.ticket)
            .await;
        relayed
            .assert_forbidden(&relayed.relay, &unknown(issuer))
            .await;
        assert_eq!(relayed.rejected().await, [2.0, 1.0]);
        let issuer = NodeBoot {
            node: UNKNOWN_NODE,
            ..issuer
        };
        relayed
            .assert_forbidden(&relayed.relay, &unknown(issuer))
            .await;
    });
}

#[test]
fn k_con_2_h_25_ticket_of_a_previous_boot_is_rejected_through_a_relay() {
    run(async |sim| {
        let relayed = Relayed::start(&sim).await;
        // The sidecar abandons its tunnel meanwhile, so it presents no secret to the restarted node.
        relayed.entry.kill();
        sim.advance(secs(9)).await;
        let response = relayed.connect_with(&relayed.relay, &relayed.ticket).await;
        assert!(response.starts_with("HTTP/1.1 502 "), "{response}");
        assert!(
            response.ends_with("can't be reached from here"),
            "{response}"
        );

        relayed.fixture.cluster.start_all().await;
        relayed
            .assert_forbidden(&relayed.relay, &relayed.ticket)
            .await;
        assert_eq!(relayed.rejected().await, [0.0, 1.0]);
    });
}

#[test]
fn k_con_3_relay_is_never_relayed_again() {
    run(async |sim| {
        let relayed = Relayed::start(&sim).await;
        assert_eq!(relayed.request_relay(&relayed.entry).await, "used");
        assert_eq!(relayed.rejected().await, [1.0, 0.0]);
        // Another node checks only its own tickets, although it would relay a CONNECT with the same one.
        assert_eq!(relayed.request_relay(&relayed.other).await, "unknown");
        assert_eq!(relayed.rejected().await, [1.0, 0.0]);
        relayed
            .assert_forbidden(&relayed.other, &relayed.ticket)
            .await;
        assert_eq!(relayed.rejected().await, [2.0, 0.0]);
    });
}

#[test]
fn o_drn_1_stopping_node_exits_once_the_streams_that_it_relays_have_moved() {
    run(async |sim| {
        let relayed = Relayed::start(&sim).await;
        let Relayed {
            fixture,
            entry,
            relay,
            other,
            ..
        } = &relayed;
        let mut stream = open_stream(&relayed.connection, &relayed.headers()).await;

        relay.process().terminate();
        // A ping reports the drain within 1 s, and the entry node checks its relays once a second.
        let moved = async || other.metric(RELAYS_ACTIVE).await == 1.0;
        fixture.wait(millis(2_100), "the tunnel moves", moved).await;
        fixture
            .wait(secs(5), "the relay exits", async || !relay.is_running())
            .await;

        assert_echoes(&mut stream, "still open").await;
        close_stream(stream).await;
        assert_eq!(relayed.call().await.sum(), 2);
        assert_eq!(entry.metric(TUNNELS_ACTIVE).await, 1.0);
    });
}

#[test]
fn c_rsm_1_killed_entry_node_ends_its_relays_and_keeps_the_session() {
    run(async |sim| {
        let relayed = Relayed::start(&sim).await;
        let Relayed { fixture, relay, .. } = &relayed;
        assert_eq!(relay.metric(RELAYS_ACTIVE).await, 1.0);
        relayed.entry.kill();
        let ended = async || relay.metric(RELAYS_ACTIVE).await == 0.0;
        fixture.wait(PROMPTLY, "the relay ends", ended).await;
        let broken = "pontoon_relays_closed_total{reason=\"entry_broke\"}";
        assert_eq!(relay.metric(broken).await, 1.0);
        let connection = fixture.client.connect(&relayed.other).await;
        assert_eq!(connection.sum(&relayed.headers(), 1).await.sum(), 2);
    });
}

#[test]
fn k_att_2_c_rsm_1_sessions_open_and_resume_through_load_balancers() {
    const SESSIONS: usize = 40;
    run(async |sim| {
        let members = [
            ("e1", "east"),
            ("e2", "east"),
            ("w1", "west"),
            ("w2", "west"),
        ];
        let fixture = Fixture::unreachable(&sim, &members).await;
        let function = fixture.function(&["--slots", "64"]).await;
        let ports = worker_ports(&fixture.nodes);
        let east = LoadBalancer::start(&sim, "east-balancer", &ports[..2]).address;
        let west = LoadBalancer::start(&sim, "west-balancer", &ports[2..]).address;
        let ports: Vec<_> = fixture
            .nodes
            .iter()
            .map(|node| node.address("client"))
            .collect();
        let front = LoadBalancer::start(&sim, "client-balancer", &ports).address;
        let sidecars =
            [("east", [east, west]), ("west", [west, east])].map(|(region, [own, other])| {
                let worker = Worker::start(&sim, region, region);
                let nodes = format!("{own},{other}");
                Sidecar::start(&fixture.cluster, &function, &worker, &["--nodes", &nodes])
            });
        for sidecar in &sidecars {
            sidecar.attached(2).await;
        }

        let call = async |headers: &[(&str, &str)]| {
            let connection = fixture.client.try_connect(front).await;
            connection.expect("a connection").sum(headers, 1).await
        };
        let headers = function.headers(&[]);
        let opened = join_all((0..SESSIONS).map(|_| call(&headers))).await;
        // Shifts the rotation, so that sessions resume at other nodes.
        fixture.client.dial(front).await.expect("a connection");
        let resumes = opened.iter().map(async |first| {
            let id = first.session();
            let again = call(&function.headers(&[("nvcf-reqid", &id)])).await;
            assert_eq!(
                (again.session(), again.worker(), again.sum()),
                (id.clone(), first.worker(), 2)
            );
            let release = function.headers(&[("nvcf-reqid", &id), ABSORB]);
            fixture
                .send(front, "DELETE", "/", &release)
                .returns(200)
                .await;
            id
        });
        let ids = BTreeSet::from_iter(join_all(resumes).await);
        assert_eq!(ids.len(), SESSIONS);
        assert_relays_succeeded(&fixture).await;

        await_no_tunnels(&fixture).await;
        let mut reported = BTreeSet::new();
        for sidecar in &sidecars {
            assert_eq!(sidecar.metric(SIDECAR_TUNNELS).await, 0.0);
            assert_eq!(slots_used(sidecar).await, 0);
            reported.extend(sidecar.worker.ended().into_iter().map(|(id, _)| id));
        }
        assert_eq!(reported, ids);
    });
}

#[test]
fn o_drn_1_nodes_that_stop_together_do_not_wait_for_each_others_idle_relays() {
    run(async |sim| {
        let fixture = Fixture::unreachable(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--stateless"]).await;
        let backends = Vec::from_iter(fixture.nodes.iter().map(|node| node.address("worker")));
        let balancer = LoadBalancer::start(&sim, "balancer", &backends)
            .address
            .to_string();
        for name in ["one", "two", "three", "four"] {
            fixture
                .attach(&function, name, &["--nodes", &balancer])
                .await;
        }
        for node in &fixture.nodes {
            assert!(fixture.client.sum(node, &function, &[]).await.is_ok());
        }
        assert!(fixture.total(RELAYS_ACTIVE).await > 0.0);
        let stops = join_all(fixture.nodes.iter().map(Node::stop));
        let stops = tokio::time::timeout(secs(60), stops).await;
        assert!(stops.is_ok(), "the nodes wait for their drain deadline");
    });
}
