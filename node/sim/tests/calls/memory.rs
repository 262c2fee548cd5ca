//! Tests the memory budget of calls (C-MEM) under random mixes of users, sizes and stalls.

use crate::calls::public_routes;
use crate::calls::support::{Fixture, ONE_NODE};
use futures::future::join_all;
use pontoon_sim::{Cluster, ECHO, Function, Response, Sim, millis, run, secs, simulate};
use tonic::Code;

const LIMIT: f64 = (64 << 20) as f64;
const USED: &str = "pontoon_memory_bytes";

async fn start(sim: &Sim, members: &[(&str, &str)]) -> Fixture {
    let cluster = Cluster::new(sim, members);
    cluster.set("limits.memory_bytes", LIMIT as i64);
    cluster.set("clients.function_domain", "fn.test");
    Fixture::start_configured(cluster).await
}

async fn user(fixture: &Fixture, function: &Function, name: &str) -> Function {
    fixture.with_key(function, &["--subject", name]).await
}

/// A burst is admitted before it holds anything, so only aborts keep it within the budget.
#[test]
fn c_mem_1_c_mem_3_memory_stays_within_the_budget_and_a_small_user_is_served() {
    for (seed, members, kind) in [
        (1, &ONE_NODE[..], "--window=5m"),
        (2, &Cluster::THREE_REGIONS[..], "--stateless"),
    ] {
        simulate(seed, async |sim| {
            let fixture = start(&sim, members).await;
            let node = &fixture.nodes[sim.below(members.len())];
            let (app, _sidecar) = fixture.serve("app", &["--slots", "1000", kind]).await;
            let idle = fixture
                .create_sibling(&app, "idle", &["--stateless", "--wait", "10m"])
                .await;
            let bob = user(&fixture, &app, "bob").await;
            let own = fixture.client.connect(node).await;
            let mut paused = own.start(ECHO, &bob.headers(&[]));
            let large = "x".repeat(1 << 19);
            (0..4).for_each(|_| paused.send(&large));
            let mut heavy = Vec::new();
            for name in ["ada", "eve"] {
                heavy.push([
                    user(&fixture, &app, name).await,
                    user(&fixture, &idle, name).await,
                ]);
            }

            let mut calls = Vec::new();
            let mut uploads = Vec::new();
            let mut peak = 0_f64;
            for _ in 0..12 {
                let [served, waiting] = &heavy[sim.below(heavy.len())];
                let message = &large[..large.len() >> sim.below(3)];
                let connection = fixture.client.connect(node).await;
                let kind = sim.below(3);
                for _ in 0..20 + sim.below(60) {
                    if kind == 0 {
                        let client = fixture.client.clone();
                        let address = node.address("client");
                        let waiting = waiting.clone();
                        let body = message.to_owned();
                        let upload = async move {
                            client
                                .http1(address, "POST", "/", &waiting.headers(&[]), &body)
                                .await
                        };
                        uploads.push(fixture.client.process.spawn(upload));
                    } else {
                        // Nobody reads these echoes, and no worker takes the other calls.
                        let function = if kind == 1 { served } else { waiting };
                        let mut call = connection.start(ECHO, &function.headers(&[]));
                        (0..if kind == 1 { 4 } else { 1 }).for_each(|_| call.send(message));
                        calls.push(call);
                    }
                }
                sim.advance(millis(500 + sim.below(2_000) as u64)).await;
                let used = node.metric(USED).await;
                assert!(used <= LIMIT * 1.05, "memory: calls hold {used} bytes");
                peak = peak.max(used);
                let response = own.sum(&bob.headers(&[]), 1).await;
                assert!(response.is_ok(), "fairness: {response:?}");
            }
            assert!(peak > LIMIT * 0.8, "the load has only reached {peak} bytes");
            paused.close();
            let response = paused.finish().await;
            assert!(
                response.is_ok() && response.messages.len() == 4,
                "fairness: {}",
                response.details
            );

            uploads.iter().for_each(tokio::task::JoinHandle::abort);
            drop(calls);
            // The close of an HTTP/1.1 client is behind its unread upload, so only the call's timeout ends it.
            sim.advance(secs(660)).await;
            assert_eq!(node.metric(USED).await, 0.0);
        });
    }
}

/// Proves O-WRN-3j.
#[test]
fn c_mem_2_c_mem_3_rejections_aborts_and_status_name_the_cause() {
    run(async |sim| {
        let fixture = start(&sim, &ONE_NODE).await;
        let (app, _sidecar) = fixture.serve("app", &["--slots", "1"]).await;
        let ada = user(&fixture, &app, "ada").await;
        let connection = fixture.connect(0).await;
        let id = connection.sum(&ada.headers(&[]), 1).await.session();
        let headers = ada.headers(&[("nvcf-reqid", &id)]);
        let mut calls = Vec::from_iter((0..130).map(|_| connection.start(ECHO, &headers)));
        join_all(calls.iter_mut().map(|call| call.session())).await;
        let message = "x".repeat(1 << 20);
        for call in &mut calls {
            (0..3).for_each(|_| call.send(&message));
            call.close();
            sim.advance(millis(100)).await;
        }

        let rejected = connection.sum(&headers, 1).await;
        assert_eq!(rejected.code, Code::ResourceExhausted);
        assert!(
            rejected.details.contains("memory") && rejected.headers.contains_key("retry-after"),
            "{rejected:?}"
        );
        let (_, health) = fixture.health(&[]).await;
        assert!(
            health.to_string().contains(r#"calls of user \"ada\""#),
            "{health}"
        );

        // The oldest calls have stalled for the longest time.
        let mut aborted = 0;
        for (number, call) in calls.into_iter().enumerate() {
            let Response { code, details, .. } = call.finish().await;
            if code != Code::Ok {
                assert_eq!(
                    (number, code),
                    (aborted, Code::ResourceExhausted),
                    "{details}"
                );
                assert!(details.contains("out of memory"), "{details}");
                aborted += 1;
            }
        }
        assert!((1..30).contains(&aborted), "{aborted}");
        assert_eq!(connection.sum(&headers, 1).await.session(), id);
    });
}

#[test]
fn c_mem_4_calls_without_a_credential_get_at_most_a_quarter() {
    run(async |sim| {
        let fixture = start(&sim, &ONE_NODE).await;
        let bot = fixture
            .create("bot", &["--stateless", "--wait", "10m"])
            .await;
        fixture
            .admin(&public_routes::create(&bot, &["--allow", "POST /voice"]))
            .await;
        let url = public_routes::url(&bot, "/voice");
        let body = bytes::Bytes::from(vec![0; 1 << 20]);
        let mut replies = Vec::new();
        for _ in 0..8 {
            let connection = fixture.http(0).await;
            replies.extend((0..20).map(|_| connection.post(&url, &[], body.clone())));
        }
        sim.advance(secs(5)).await;
        let used = fixture.nodes[0].metric(USED).await;
        assert!(LIMIT / 8.0 < used && used <= LIMIT / 4.0, "{used}");
        assert_eq!(fixture.http(0).await.post(&url, &[], "").await.status, 429);
    });
}
