//! Tests of health checks with the key of one function (C-HLT-2), and that gRPC's health and reflection take no slot (C-ANY-11).

use crate::calls::support::{Fixture, ONE_NODE, bearer_only};
use pontoon_sim::{ECHO, run, secs};

/// Proves C-HLT-2b.
#[test]
fn c_hlt_2_key_of_one_function_gets_its_health_and_opens_no_session() {
    for policy in [&["--slots", "1"][..], &["--slots", "1", "--stateless"]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture.create("sums", policy).await;
            let limited = fixture.with_key(&function, &["--function", "sums"]).await;
            let health = async |key| fixture.get(0, "/health", &bearer_only(key)).await;
            let began = sim.elapsed();
            assert_eq!(
                (
                    health(&limited).await.status,
                    health(&function).await.status
                ),
                (503, 200)
            );
            assert!(sim.elapsed() - began < secs(1));
            fixture.attach(&function, "one").await;
            let reply = health(&limited).await;
            let is_forwarded = reply.header("nvcf-reqid").is_some();
            assert_eq!(is_forwarded, policy.contains(&"--stateless"));
            assert_eq!(reply.status, 200, "{reply:?}");
            assert!(fixture.sessions().await.is_empty());
        });
    }
}

#[test]
fn c_any_11_reflection_reaches_a_worker_whose_only_slot_is_in_use() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture
            .serve("sums", &["--slots", "1", "--stateless"])
            .await;
        let connection = fixture.connect(0).await;
        let mut held = connection.start(ECHO, &function.headers(&[]));
        assert!(held.exchange("hello").await.is_some());
        let began = sim.elapsed();
        let headers = function.headers(&[("content-type", "application/grpc")]);
        let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
        for _ in 0..10 {
            let reply = fixture.http(0).await.post(path, &headers, "").await;
            // The worker has no such service. An error of the node would have a `grpc-status`.
            assert_eq!(
                (reply.status, reply.header("grpc-status")),
                (404, None),
                "{reply:?}"
            );
            assert!(sim.elapsed() - began < secs(1));
        }
    });
}
