//! Scripted tests for bugs that the seeded simulation has found, and for interleavings that it rarely reaches.

use pontoon_proto::id::NodeId;
use pontoon_raft::directory::command::{Command, EndReason, Open, Reply};
use pontoon_sim::{Client, Cluster, Function, Node, Sidecar, Sim, Worker, millis, run, secs};
use std::time::Duration;
use tonic::Code;

/// The one-way latency between regions.
const LATENCY: Duration = millis(40);

/// Polls every millisecond, for a state that lasts only briefly.
async fn catch<T>(sim: &Sim, what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    for _ in 0..5000 {
        if let Some(value) = check() {
            return value;
        }
        sim.advance(millis(1)).await;
    }
    panic!("{what}: not within 5 s");
}

#[test]
fn h_38_power_loss_is_not_mistaken_for_an_older_copy() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let node = cluster.node("n1");
        sim.advance(secs(2)).await;
        node.admin(&["tenant", "create", "last"]).await;
        // Pings report the last batch to the other nodes.
        sim.advance(secs(5)).await;
        node.process().power_off();
        // The record of the last batch is only synced with the next one.
        let disk = node.disk();
        assert!(disk.cut(&mut |_| 0), "nothing was lost");

        cluster.start_all().await;
        sim.advance(secs(2)).await;
        assert_eq!(node.process().exit(), None);
    });
}

#[test]
fn rejoining_node_gets_no_membership_by_heartbeats_of_its_previous_life() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let leaders = [
            cluster.leader("catalog").await.name,
            cluster.leader("eu").await.name,
        ];
        let nodes = cluster.nodes();
        let index = nodes
            .iter()
            .position(|node| !leaders.contains(&node.name))
            .unwrap();
        let node = &nodes[index];
        let id = NodeId(index as u32 + 1);
        let leader = cluster.node(&leaders[1]);
        let groups = leader.groups().unwrap();
        let is_member = || {
            let status = groups.regions()[0].1.status();
            status.voters.contains(&id) || status.learners.contains(&id)
        };
        // A leader changes no membership in its first 3 s.
        sim.advance(secs(4)).await;

        leader
            .admin(&["node", "remove", &node.name, "--force"])
            .await;
        sim.until("the node has left the group", async || {
            (!is_member()).then_some(())
        })
        .await;
        let left = sim.elapsed();
        node.kill();
        node.wipe();
        node.start();
        let is_admitted = || groups.catalog().state().node_by_name(&node.name).map(drop);
        catch(&sim, "the node is admitted again", is_admitted).await;
        // The rejoined node sends no heartbeat, and its last one from before the removal is still recent.
        node.process().pause();
        assert!(sim.elapsed() - left < secs(1));

        for _ in 0..30 {
            assert!(!is_member());
            sim.advance(millis(100)).await;
        }
        node.process().resume();
        sim.until("the new life is a member", async || {
            is_member().then_some(())
        })
        .await;
    });
}

#[test]
fn removed_node_exits_if_it_returns_after_the_catalog_has_dropped_it() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let node = cluster.node("n1");
        let removed = cluster.node("n3");
        let id = NodeId(3);
        removed.kill();
        sim.advance(secs(5)).await;
        node.admin(&["node", "remove", "n3", "--force"]).await;
        sim.until("the catalog has dropped the node", async || {
            let status = node.groups()?.catalog().status();
            (!status.voters.contains(&id) && !status.learners.contains(&id)).then_some(())
        })
        .await;
        sim.advance(secs(5)).await;

        let process = removed.start();

        let exit = sim.until("the node exits", async || process.exit()).await;
        assert!(exit.text.contains("was removed"), "{exit:?}");
    });
}

#[test]
fn h_15_acknowledged_session_survives_its_node_if_the_response_to_connect_is_lost() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let function = Function::create(&cluster, "sums", &[]).await;
        let sidecar = Sidecar::attach(
            &cluster,
            &function,
            "worker",
            "eu",
            &["--spare-tunnels", "0"],
        )
        .await;
        let client = Client::new(&sim);
        let entry = cluster.node("n1");
        let other = cluster.node("n2");
        sim.network()
            .set_delay(sidecar.worker.machine().ip(), millis(20));

        // The node acknowledges an absorbed open when it accepts the tunnel, before the sidecar knows that.
        let headers = function.headers(&[("x-nvcf-absorb", "true")]);
        let open = client.http1(entry.address("client"), "POST", "/", &headers, "");
        let known = sim.network().connections().len();
        let lose_response = catch(&sim, "the node accepts the tunnel", || {
            let mut connections = sim.network().connections().into_iter().skip(known);
            let tunnel = connections.find(|one| {
                one.server() == entry.name && one.first_bytes()[0].starts_with("CONNECT")
            })?;
            tunnel.first_bytes()[1]
                .starts_with("HTTP/1.1 200")
                .then(|| tunnel.drop_silently())
        });
        let (response, ()) = tokio::join!(open, lose_response);
        let response = response.unwrap();
        let id = response.headers()["nvcf-reqid"].to_str().unwrap();
        entry.kill();

        // The sidecar's dial times out after 3 s, and the node is declared lost after 5 s.
        sim.advance(secs(10)).await;
        assert!(sidecar.process.log().contains("CONNECT timed out"));
        assert_eq!(
            client
                .sum(&other, &function, &[("nvcf-reqid", id)])
                .await
                .session(),
            id
        );
    });
}

#[test]
fn h_4_stale_replica_cannot_resume_a_session_whose_slot_was_reassigned() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let function = Function::create(&cluster, "sums", &[]).await;
        let sidecar = Sidecar::attach(&cluster, &function, "worker", "eu", &[]).await;
        sidecar.attached(3).await;
        let client = Client::new(&sim);
        let leader = cluster.leader("eu").await;
        let mut others = cluster.nodes();
        others.retain(|node| node.name != leader.name);
        let id = client.sum(&leader, &function, &[]).await.session();
        sim.advance(secs(1)).await;

        // The node still reaches the sidecar, and trusts its replica for 2.5 s.
        let stale = &others[0];
        sim.network()
            .partition(&[stale.ip()], &[leader.ip(), others[1].ip()]);
        let successor = client.sum(&leader, &function, &[]).await.session();
        let replica = stale.groups().unwrap().regions()[0].1.state();
        assert!(replica.session(id.parse().unwrap()).is_some());
        let resumed = client.sum(stale, &function, &[("nvcf-reqid", &id)]).await;

        assert_eq!(resumed.code, Code::Unavailable);
        let received = sidecar.worker.received();
        let sessions: Vec<&str> = received.iter().map(|call| &*call.session).collect();
        assert_eq!(sessions, [&id, &successor]);
    });
}

#[test]
fn h_12_late_copy_of_an_open_does_not_revive_its_session() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let function = Function::create(&cluster, "sums", &[]).await;
        Sidecar::attach(&cluster, &function, "worker", "eu", &[]).await;
        let client = Client::new(&sim);
        let node = cluster.node("n1");
        let id = client.sum(&node, &function, &[]).await.session();
        let groups = node.groups().unwrap();
        let directory = groups.regions()[0].1.clone();
        let session = directory
            .state()
            .session(id.parse().unwrap())
            .unwrap()
            .clone();
        node.admin(&["session", "end", &id]).await;

        let copy = Command::Open(Open {
            id: session.id,
            tenant: session.tenant,
            function: session.function,
            version: session.version,
            at: groups.at(),
            seq: 1,
            asked: session.opened,
            wait_ms: 0,
            window_ms: session.window_ms,
            absorbed: false,
            window_asked: false,
        });
        let proposed = node
            .process()
            .spawn(async move { directory.propose(copy, secs(1)).await });

        assert_eq!(
            proposed.await.unwrap().unwrap().reply,
            Reply::Ended(EndReason::Operator)
        );
        let resumed = client.sum(&node, &function, &[("nvcf-reqid", &id)]).await;
        resumed.assert_error(Code::NotFound, "no existing session found");
    });
}

#[test]
fn h_16_reconnect_window_ends_after_the_clock_of_the_leader_jumps_back() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let policy = ["--window", "10s", "--wait", "30s"];
        let function = Function::create(&cluster, "sums", &policy).await;
        Sidecar::attach(&cluster, &function, "worker", "eu", &[]).await;
        let client = Client::new(&sim);
        let leader = cluster.leader("eu").await;
        leader.process().host().set_ahead(secs(600));
        // An absorbed session holds the only slot for its window.
        let absorb = function.headers(&[("x-nvcf-absorb", "true")]);
        let held = client.http1(leader.address("client"), "POST", "/", &absorb, "");
        assert!(held.await.unwrap().headers().contains_key("nvcf-reqid"));

        leader.process().host().set_ahead(Duration::ZERO);

        assert_eq!(client.sum(&leader, &function, &[]).await.sum(), 1);
    });
}

#[test]
fn c_any_1_nodes_that_compete_for_one_slot_use_it_in_turn() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let function = Function::create(&cluster, "sums", &["--stateless"]).await;
        let sidecar = Sidecar::attach(&cluster, &function, "worker", "eu", &[]).await;
        let client = Client::new(&sim);
        let nodes = cluster.nodes();

        let call = |node| client.sum(node, &function, &[("x-delay-ms", "200")]);
        let responses = futures::future::join_all(nodes.iter().cycle().take(9).map(call)).await;

        assert!(responses.iter().all(|one| one.is_ok()), "{responses:?}");
        assert_eq!(sidecar.worker.peak(), 1);
    });
}

/// A worker with one slot, a node in its region that leads the region's group, and a node in another region.
struct Remote {
    function: Function,
    sidecar: Sidecar,
    local: Node,
    remote: Node,
}

impl Remote {
    /// `policy` has the flags of `pontoon version create`.
    async fn start(sim: &Sim, policy: &[&str]) -> Remote {
        for (one, other) in [
            ("us-east", "us-west"),
            ("us-east", "eu-central"),
            ("us-west", "eu-central"),
        ] {
            sim.network().set_latency(one, other, LATENCY);
        }
        let cluster = Cluster::start(sim, &Cluster::THREE_REGIONS).await;
        let function = Function::create(&cluster, "sums", policy).await;
        let sidecar = Sidecar::attach(&cluster, &function, "worker", "us-east", &[]).await;
        let local = cluster.node("us-east-1");
        let remote = cluster.node("us-west-1");
        let leads = async || (cluster.leader("us-east").await.name == local.name).then_some(());
        sim.until("the local node leads", leads).await;
        sim.advance(secs(1)).await;
        Remote {
            function,
            sidecar,
            local,
            remote,
        }
    }
}

/// Proves C-RSM-6d and K-SLOT-1b.
#[test]
fn h_36_resumed_call_finishes_alone_when_its_slot_is_reassigned() {
    run(async |sim| {
        let Remote {
            function,
            sidecar,
            local,
            remote,
        } = Remote::start(&sim, &[]).await;
        let client = Client::new(&sim);
        let worker = &sidecar.worker;
        // This also opens the connection between the two nodes, so the next call takes one trip.
        let id = client.sum(&remote, &function, &[]).await.session();
        sim.advance(secs(1)).await;

        // The open reaches the leader before the `Enter`, and the resumed call reaches the worker before the open is committed.
        let resume = [("nvcf-reqid", id.as_str()), ("x-delay-ms", "3000")];
        let (resumed, opened) = tokio::join!(
            client.sum(&remote, &function, &resume),
            client.sum(&local, &function, &[])
        );

        assert_eq!(resumed.sum(), 2);
        assert_ne!(opened.session(), id);
        assert_eq!(worker.peak(), 1);
        assert!(worker.ended().iter().any(|(ended, _)| *ended == id));
    });
}

#[test]
fn h_37_call_that_reached_the_worker_is_resumed_when_its_relay_is_killed() {
    run(async |sim| {
        let Remote {
            function,
            sidecar,
            local,
            remote,
        } = Remote::start(&sim, &[]).await;
        let client = Client::new(&sim);
        let worker = &sidecar.worker;
        let id = client.sum(&local, &function, &[]).await.session();
        sim.advance(secs(1)).await;

        let resume = [("nvcf-reqid", id.as_str()), ("x-delay-ms", "3000")];
        let kill_relay = async {
            catch(&sim, "the worker has the call", || {
                (worker.in_flight() == 1).then_some(())
            })
            .await;
            local.kill();
        };
        let (resumed, ()) = tokio::join!(client.sum(&remote, &function, &resume), kill_relay);

        assert_eq!(worker.received().len(), 2);
        assert_eq!(resumed.sum(), 2);
        assert_eq!(remote.metric("pontoon_calls_retried_total").await, 0.0);
        let resumed_tunnels = "pontoon_sidecar_tunnels_resumed_total";
        assert_eq!(sidecar.metric(resumed_tunnels).await, 1.0);
    });
}

#[test]
fn c_err_7_speculative_call_finishes_if_its_wait_ends_before_the_confirmation() {
    run(async |sim| {
        // The wait is longer than the trip to the worker, and shorter than a round trip.
        let Remote {
            function,
            sidecar,
            remote,
            ..
        } = Remote::start(&sim, &["--wait", "70ms"]).await;

        let response = Client::new(&sim).sum(&remote, &function, &[]).await;

        assert_eq!(response.sum(), 1);
        assert_eq!(sidecar.worker.received().len(), 1);
    });
}

#[test]
fn k_hlt_1_protocol_is_detected_again_if_the_worker_dies_before_it_is_healthy() {
    for downtime in [Some(millis(100)), None] {
        run(async |sim| {
            let cluster = Cluster::start(&sim, &[("n1", "eu")]).await;
            let function = Function::create(&cluster, "sums", &[]).await;
            let worker = Worker::start(&sim, "worker", "eu");
            worker.process().pause();
            let sidecar = Sidecar::start(&cluster, &function, &worker, &[]);
            sim.advance(millis(300)).await;
            worker.process().kill();
            if let Some(downtime) = downtime {
                sim.advance(downtime).await;
            }
            worker.restart();
            sidecar.attached(1).await;
            let response = Client::new(&sim)
                .sum(&cluster.node("n1"), &function, &[])
                .await;
            assert_eq!(response.sum(), 1);
        });
    }
}
