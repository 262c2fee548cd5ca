//! Tests that a node stops accepting keys while its catalog replica may have missed a revocation, because its leader can't dial
//! it or there is no quorum (C-KEY-5).

use crate::failures::groups;
use crate::failures::setup::{
    Setup, UNAVAILABLE, assert_at_most, assert_between, await_readiness, block_peer_port, text,
};
use futures::future::BoxFuture;
use pontoon_sim::{Cluster, Function, Node, Response, SUM, Sim, millis, run, secs};
use tonic::Code;

/// Starts a call that the worker holds until it is released.
async fn start_held_call(setup: &Setup, node: &Node) -> BoxFuture<'static, Response> {
    let connection = setup.client.connect(node).await;
    let call = connection.sum(&setup.function.headers(&[("x-hold", "1")]), 1);
    let is_held = async || (setup.sidecar.worker.in_flight() == 1).then_some(());
    setup.sim.until("the worker holds the call", is_held).await;
    call
}

/// Asserts that a call gets this HTTP status and does not reach the worker. Returns the body of the response.
async fn assert_rejected(setup: &Setup, node: &Node, function: &Function, status: u16) -> String {
    let received = setup.sidecar.worker.received().len();
    let address = node.address("client");
    let headers = function.headers(&[]);
    let response = setup
        .client
        .http1(address, "POST", SUM, &headers, "1")
        .await;
    let response = response.expect("a response");
    assert_eq!(response.status(), status, "{response:?}");
    assert_eq!(setup.sidecar.worker.received().len(), received);
    String::from_utf8_lossy(response.body()).into_owned()
}

/// The catalog's leader, and a node that leads no group: a leader needs no inbound connection to stay current.
async fn leader_and_follower(cluster: &Cluster) -> (Node, Node) {
    let leaders = [cluster.leader("catalog").await, cluster.leader("eu").await];
    let follows = |node: &Node| leaders.iter().all(|leader| leader.name != node.name);
    let follower = cluster.nodes().into_iter().find(follows);
    (leaders[0].clone(), follower.expect("a follower"))
}

/// Revokes a key while the peers of `stuck` can't dial it, and waits until it reports that.
async fn revoke_behind(sim: &Sim, leader: &Node, stuck: &Node, key: &str) {
    block_peer_port(sim, stuck);
    let blocked = sim.elapsed();
    leader.admin(&["key", "revoke", key]).await;
    let page = await_readiness(sim, stuck, 503).await;
    assert!(page.contains("stuck behind its leader"), "{page}");
    // The lag is measured once a second, and checked once a second.
    assert_between(sim.elapsed() - blocked, secs(10), secs(13));
}

async fn stuck_node_rejects_calls(sim: &Sim, policy: &[&str]) {
    let setup = Setup::start(sim, &Cluster::ONE_REGION, policy).await;
    let (leader, stuck) = leader_and_follower(&setup.cluster).await;
    let revoked = &setup.function;
    let create = [
        "key",
        "create",
        "--kind",
        "client",
        "--tenant",
        &revoked.tenant,
    ];
    let valid = Function {
        bearer: format!("Bearer {}", text(&leader.admin(&create).await["secret"])),
        ..revoked.clone()
    };
    let in_flight = start_held_call(&setup, &stuck).await;

    revoke_behind(sim, &leader, &stuck, &revoked.key_id).await;
    let health = setup.client.get(stuck.address("client"), "/health").await;
    assert_eq!(health.expect("a response").0, 503);
    for function in [revoked, &valid] {
        let body = assert_rejected(&setup, &stuck, function, 503).await;
        assert!(body.contains(UNAVAILABLE), "{body}");
    }
    assert!(setup.client.sum(&leader, &valid, &[]).await.is_ok());
    setup.sidecar.worker.release();
    assert!(in_flight.await.is_ok());

    sim.network().heal();
    let healed = sim.elapsed();
    await_readiness(sim, &stuck, 200).await;
    assert_at_most(sim.elapsed() - healed, secs(4));
    assert_rejected(&setup, &stuck, revoked, 401).await;
    assert!(setup.client.sum(&stuck, &valid, &[]).await.is_ok());
}

/// Proves C-HLT.
#[test]
fn c_key_5_stuck_node_rejects_new_sessions_until_it_has_caught_up() {
    run(async |sim| stuck_node_rejects_calls(&sim, &["--slots", "8"]).await);
}

#[test]
fn c_key_5_stuck_node_rejects_stateless_calls_until_it_has_caught_up() {
    run(async |sim| stuck_node_rejects_calls(&sim, &["--slots", "8", "--stateless"]).await);
}

#[test]
fn c_key_5_stuck_node_accepts_only_the_configured_admin_token() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        groups::await_voters(&cluster, 3).await;
        let (leader, stuck) = leader_and_follower(&cluster).await;
        let key = leader.admin(&["key", "create", "--kind", "admin"]).await;
        let secret = text(&key["secret"]);
        let list = async || stuck.command_as(&secret, &["tenant", "list"]).await;
        list().await.unwrap();

        revoke_behind(&sim, &leader, &stuck, &text(&key["key"]["id"])).await;
        let error = list().await.unwrap_err().text;
        assert!(
            error.contains("cannot check whether the token was revoked"),
            "{error}"
        );
        let health = stuck.command(&["cluster", "health"]).await.unwrap_err();
        assert!(
            health.output.contains("stuck behind its leader"),
            "{health:?}"
        );

        sim.network().heal();
        await_readiness(&sim, &stuck, 200).await;
        let error = list().await.unwrap_err().text;
        assert!(error.contains("this admin token was revoked"), "{error}");
    });
}

#[test]
fn c_key_5_keys_are_accepted_without_a_quorum_only_for_the_configured_time() {
    const SETTING: &str = "cluster.credentials_without_quorum_ms";
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        let limited = cluster.node("n1");
        let unlimited = cluster.node("n2");
        limited.set(SETTING, 5_000);
        cluster.start_all().await;
        groups::await_voters(&cluster, 3).await;
        let setup = Setup::attach(&cluster, "eu", &["--slots", "8", "--stateless"]).await;
        let call = async |node| setup.client.sum(node, &setup.function, &[]).await;
        assert!(call(&unlimited).await.is_ok());
        let in_flight = start_held_call(&setup, &limited).await;

        for node in cluster.nodes() {
            block_peer_port(&sim, &node);
        }
        let blocked = sim.elapsed();
        let page = await_readiness(&sim, &limited, 503).await;
        assert!(page.contains(SETTING), "{page}");
        // The time counts from the last heartbeat, which is up to 1 s old.
        assert_between(sim.elapsed() - blocked, secs(4), millis(5_500));
        call(&limited)
            .await
            .assert_error(Code::Unavailable, UNAVAILABLE);
        assert_rejected(&setup, &limited, &setup.function, 503).await;
        assert!(unlimited.is_ready().await);
        assert!(call(&unlimited).await.is_ok());
        setup.sidecar.worker.release();
        assert!(in_flight.await.is_ok());

        // A restart does not reset the time.
        limited.kill();
        limited.start();
        let reports_it = async || {
            let (status, page) = limited.page("/readyz").await?;
            assert_eq!(status, 503, "{page}");
            page.contains(SETTING).then_some(())
        };
        sim.until("the node reports the missing quorum", reports_it)
            .await;

        sim.network().heal();
        cluster.settle().await;
        assert!(call(&limited).await.is_ok());
    });
}
