//! Tests of pins: who shares one, and how a client learns that its pinned session has ended (C-PIN-1, C-PIN-3).

use crate::calls::support::{Fixture, NO_SESSION, ONE_NODE};
use pontoon_sim::{Cluster, run, secs};
use std::collections::BTreeSet;
use tonic::Code;

/// Proves C-PIN-1b.
#[test]
fn owners_and_forwarded_addresses_have_separate_pins() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture.serve("app", &["--slots", "16", "--shared"]).await;
        let ada = fixture.with_key(&function, &[]).await;
        let bob = fixture.with_key(&function, &[]).await;
        let callers = [
            ada.headers(&[]),
            bob.headers(&[]),
            ada.headers(&[("x-forwarded-for", "192.0.2.1")]),
            ada.headers(&[("x-forwarded-for", "192.0.2.2")]),
            ada.headers(&[("forwarded", "for=192.0.2.1")]),
        ];
        let connection = fixture.connect(0).await;
        let mut sessions = BTreeSet::new();
        for sum in 1..=2 {
            for headers in &callers {
                let response = connection.sum(headers, 1).await;
                assert_eq!(response.sum(), sum, "{headers:?}");
                sessions.insert(response.session());
            }
        }
        assert_eq!(sessions.len(), callers.len());
    });
}

/// Proves C-PIN-3b and C-LSN-4g.
#[test]
fn strict_pin_reports_a_preempted_session_once() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture.serve("app", &["--slots", "1"]).await;
        let connection = fixture.connect(0).await;
        let sum = async || connection.sum(&function.headers(&[]), 1).await;
        assert_eq!([sum().await.sum(), sum().await.sum()], [1, 2]);
        sim.advance(secs(40)).await;
        let other = fixture.client.sum(&fixture.nodes[0], &function, &[]).await;
        assert_eq!(other.sum(), 1);
        sim.advance(secs(60)).await;

        let told = sum().await;
        assert_eq!(told.code, Code::NotFound);
        assert!(
            told.details.starts_with(NO_SESSION) && told.details.contains("--stateless"),
            "{told:?}"
        );
        assert_eq!([sum().await.sum(), sum().await.sum()], [1, 2]);
        sim.advance(secs(3_599)).await;
        assert!(!connection.is_closed());
        sim.advance(secs(2)).await;
        assert!(connection.is_closed());
    });
}

/// Proves C-PIN-3b.
#[test]
fn ended_session_is_replaced_silently_for_plain_http_a_dropped_id_and_pin_connection() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (strict, _sidecar) = fixture.serve("strict", &[]).await;
        let (lenient, _sidecar) = fixture.serve("lenient", &["--pin", "connection"]).await;
        for (function, sends_id) in [(&strict, true), (&lenient, false)] {
            let connection = fixture.connect(0).await;
            let id = connection.sum(&function.headers(&[]), 1).await.session();
            if sends_id {
                let resumed = connection.sum(&function.headers(&[("nvcf-reqid", &id)]), 1);
                assert_eq!(resumed.await.sum(), 2);
            }
            fixture.end_session(&id).await;
            let next = connection.sum(&function.headers(&[]), 1).await;
            assert_eq!(next.sum(), 1);
            fixture.end_session(&next.session()).await;
        }
        let connection = fixture.http(0).await;
        let post = async || {
            connection
                .send("POST", pontoon_sim::SUM, &strict.headers(&[]))
                .await
                .id()
        };
        let id = post().await;
        fixture.end_session(&id).await;
        assert_ne!(post().await, id);
    });
}

/// Proves C-LSN-4g.
#[test]
fn drain_does_not_wait_for_a_connection_that_only_has_a_strict_pin() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _sidecar) = fixture.serve("app", &[]).await;
        let connection = fixture.connect(2).await;
        connection.sum(&function.headers(&[]), 1).await.sum();
        sim.advance(secs(60)).await;
        assert!(!connection.is_closed());
        let began = sim.elapsed();
        fixture.nodes[2].stop().await;
        assert!(sim.elapsed() - began < secs(10));
    });
}

/// Proves C-PIN-3b.
#[test]
fn health_check_leaves_the_report_of_an_end_to_the_next_call() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture
            .serve("app", &["--slots", "1", "--wait", "2s"])
            .await;
        let connection = fixture.connect(0).await;
        let headers = function.headers(&[]);
        fixture
            .end_session(&connection.sum(&headers, 1).await.session())
            .await;
        for _ in 0..2 {
            let probe = connection
                .unary(
                    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
                    &headers,
                    "",
                )
                .await;
            assert!(
                probe.header("nvcf-reqid").is_some() && !probe.details.contains(NO_SESSION),
                "{probe:?}"
            );
        }
        assert_eq!(connection.sum(&headers, 1).await.code, Code::NotFound);
        assert_eq!(connection.sum(&headers, 1).await.sum(), 1);
    });
}
