//! Tests of hazards on the path of a call: workers that no tunnel reaches, clients that are killed or abandon their sessions,
//! and pages that call two functions with one cookie.

use crate::workers::fixture::{
    ABSORB, Fixture, ONE_NODE, PROMPTLY, SIDECAR_TUNNELS, assert_echoes, open_stream, slots_used,
    text,
};
use crate::workers::http_client::{HttpConnection, Protocol, session_of};
use crate::workers::load_balancer::LoadBalancer;
use futures::future::join_all;
use pontoon_sim::{Client, Cluster, Function, SUM, Worker, millis, run, secs};
use std::collections::BTreeSet;
use tonic::Code;

#[test]
fn h_27_worker_whose_connects_are_dropped_is_avoided_and_drained_until_a_probe_succeeds() {
    run(async |sim| {
        let fixture = Fixture::unreachable(&sim, &Cluster::ONE_REGION).await;
        let client = &fixture.client;
        let nodes = &fixture.nodes;
        let function = fixture.function(&["--slots", "32", "--wait", "60s"]).await;
        let window = ("x-nvcf-reconnect-window-secs", "60");
        let open = async |number: usize| client.sum(&nodes[number % 3], &function, &[window]).await;
        let healthy = fixture.attach(&function, "healthy", &[]).await;
        for number in 0..3 {
            assert_eq!(open(number).await.worker(), "healthy");
        }
        let firewalls = [0, 1, 2].map(|number| {
            LoadBalancer::start(
                &sim,
                &format!("firewall-{number}"),
                &[nodes[number].address("worker")],
            )
        });
        let ports = firewalls.each_ref().map(|firewall| firewall.address);
        let blocked = fixture.sidecar_via(&function, &Worker::start(&sim, "blocked", "eu"), &ports);
        blocked.attached(3).await;
        assert_eq!(
            open(0).await.worker(),
            "blocked",
            "it has the fewest sessions"
        );
        firewalls
            .iter()
            .for_each(|one| one.set_drops_connects(true));

        // A deadline below the timeout of a tunnel does not count against the worker.
        let hasty = client
            .sum(&nodes[0], &function, &[("grpc-timeout", "700m")])
            .await;
        assert_eq!(hasty.code, Code::DeadlineExceeded, "{hasty:?}");
        let first = open(1).await;
        assert_eq!(first.worker(), "healthy");
        assert!(
            (secs(2)..millis(2_100)).contains(&first.elapsed),
            "{first:?}"
        );
        for number in 0..6 {
            let later = open(number).await;
            assert!(
                later.worker() == "healthy" && later.elapsed < millis(100),
                "{later:?}"
            );
        }
        assert!(slots_used(&blocked).await < slots_used(&healthy).await);

        // It is tried again if it is the only worker.
        healthy.worker.process().kill();
        let last = fixture.post(&nodes[1], &function, SUM, &[]);
        fixture
            .await_worker(&blocked, "draining (no link)", secs(10))
            .await;
        firewalls
            .iter()
            .for_each(|one| one.set_drops_connects(false));
        fixture.await_worker(&blocked, "ready", secs(30)).await;
        let id = session_of(&last.response().await);
        assert!(
            blocked
                .worker
                .received()
                .iter()
                .any(|call| call.session == id)
        );
    });
}

#[test]
fn h_32_absorbed_sessions_of_one_connection_free_their_slots_after_their_window() {
    const USERS: usize = 60;
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let policy = [
            "--slots",
            &USERS.to_string(),
            "--window",
            "8s",
            "--wait",
            "20s",
        ];
        let function = fixture.function(&policy).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        let headers = function.headers(&[ABSORB]);
        let HttpConnection::Http2(portal) =
            HttpConnection::open(&fixture.client, node, Protocol::Http2).await
        else {
            unreachable!("the protocol is HTTP/2")
        };
        let sign_in =
            async |_| session_of(&HttpConnection::Http2(portal.clone()).post(&headers).await);
        let ids = BTreeSet::from_iter(join_all((0..USERS).map(sign_in)).await);
        assert_eq!(ids.len(), USERS);
        assert!(sidecar.metric(SIDECAR_TUNNELS).await > 0.0);

        drop(portal);
        sim.advance(millis(7_800)).await;
        assert_eq!(slots_used(&sidecar).await, USERS as u64);
        // The directory adds a margin of 5 s for resumes that are in flight.
        fixture
            .wait(secs(6), "all slots are free", async || {
                slots_used(&sidecar).await == 0
            })
            .await;
        assert_eq!(
            fixture.session(ids.last().expect("an id")).await["state"],
            "held"
        );
        let closed = async || sidecar.metric(SIDECAR_TUNNELS).await == 0.0;
        fixture.wait(secs(10), "all tunnels close", closed).await;
        fixture
            .post(node, &function, "/", &[ABSORB])
            .returns(200)
            .await;
    });
}

/// The one session cookie of a browser.
#[derive(Default)]
struct CookieJar(String);

impl CookieJar {
    /// Calls a function with the cookie, and optionally with an id in the header. Returns the session; `None` if it is not found.
    async fn call(
        &mut self,
        connection: &mut HttpConnection,
        function: &Function,
        id: Option<&str>,
    ) -> Option<String> {
        let cookie = format!("nvcf-request-id={}", self.0);
        let mut headers = function.headers(&[("referer", "https://page.test/")]);
        headers.extend((!self.0.is_empty()).then_some(("cookie", &*cookie)));
        headers.extend(id.map(|id| ("nvcf-reqid", id)));
        let response = connection.post(&headers).await;
        for cookie in response.headers().get_all("set-cookie") {
            let cookie = cookie.to_str().expect("text");
            assert!(
                !cookie.contains("Max-Age=0"),
                "a valid cookie is cleared: {response:?}"
            );
            self.0 = cookie.split(['=', ';']).nth(1).expect("a value").to_owned();
        }
        (response.status() != 404).then(|| session_of(&response))
    }
}

#[test]
fn h_31_page_that_calls_two_functions_with_one_cookie_keeps_both_sessions() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let f = fixture.function(&["--slots", "8"]).await;
        let created = fixture
            .cluster
            .admin(&["function", "create", "g", "--tenant", &f.tenant])
            .await;
        let g = Function {
            function: text(&created["id"]),
            ..f.clone()
        };
        let g = g.add_version(&fixture.cluster, &["--slots", "8"]).await;
        fixture.attach(&f, "f", &[]).await;
        fixture.attach(&g, "g", &[]).await;
        let load_page = async || {
            HttpConnection::open(&fixture.client, &fixture.nodes[0], Protocol::Http2).await
        };

        let mut jar = CookieJar::default();
        let mut page = load_page().await;
        let of_f = jar.call(&mut page, &f, None).await.expect("a session");
        assert_eq!(jar.0, of_f);
        let of_g = jar.call(&mut page, &g, None).await.expect("a session");
        assert_ne!(
            of_g, of_f,
            "the cookie of another function counts as absent"
        );
        assert_eq!(jar.0, of_g);
        // The connection is pinned to both sessions, regardless of the cookie.
        for (function, id) in [(&f, &of_f), (&g, &of_g)].repeat(2) {
            assert_eq!(jar.call(&mut page, function, None).await.as_ref(), Some(id));
            assert_eq!(jar.0, of_g);
        }

        // After a reload the cookie finds one session, and the other one needs its id.
        let mut reloaded = load_page().await;
        assert_eq!(
            jar.call(&mut reloaded, &g, None).await.as_ref(),
            Some(&of_g)
        );
        let new = jar.call(&mut reloaded, &f, None).await.expect("a session");
        assert!(new != of_f && jar.0 == new);
        assert_eq!(
            jar.call(&mut reloaded, &f, Some(&of_f)).await.as_ref(),
            Some(&of_f)
        );
        assert_eq!(
            jar.call(&mut load_page().await, &f, Some(&new))
                .await
                .as_ref(),
            Some(&new)
        );
        assert_eq!(jar.0, new);

        // The id of an ended session does not clear the cookie of another one.
        fixture.cluster.admin(&["session", "end", &of_f]).await;
        assert_eq!(jar.call(&mut reloaded, &f, Some(&of_f)).await, None);
        assert_eq!(
            jar.call(&mut load_page().await, &f, None).await.as_ref(),
            Some(&new)
        );
        assert_eq!(jar.0, new);
        let state = text(&fixture.session(&of_g).await["state"]);
        assert!(state == "bound" || state == "held", "{state}");
    });
}

#[test]
fn h_35_client_killed_with_256_streams_does_not_affect_others_in_its_session() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--slots", "1"]).await;
        let worker = fixture.attach(&function, "worker", &[]).await.worker;
        let (neighbour, id) = fixture.open(node, &function).await;
        let headers = function.headers(&[("nvcf-reqid", &id)]);
        let mut own_stream = open_stream(&neighbour, &headers).await;
        let doomed = Client::on_machine(&sim, "doomed", "");
        let connection = doomed.connect(node).await;
        let _streams = join_all((0..256).map(|_| open_stream(&connection, &headers))).await;
        assert_eq!(worker.in_flight(), 257);

        // The kernel resets the connection of a process that has unread data.
        let connections = sim.network().connections();
        connections
            .iter()
            .find(|one| one.client() == "doomed")
            .expect("a connection")
            .reset();
        doomed.process.kill();
        for sum in 2..40 {
            assert_eq!(neighbour.sum(&headers, 1).await.sum(), sum);
        }
        assert_eq!(worker.in_flight(), 1);
        assert_echoes(&mut own_stream, "still open").await;
        fixture.await_session(&id, "bound", PROMPTLY).await;
    });
}
