//! Tests of what gRPC clients need beside their application's calls: their libraries' own streams (C-HLT-3), a longer wait
//! (C-QUE-5), and the end of a session (C-ABS-5).

use crate::calls::support::{
    BOTH_KINDS, Fixture, NAME, NO_SESSION, NO_WORKER, ONE_NODE, assert_took,
};
use pontoon_sim::{Cluster, ECHO, WATCH, run, secs};
use std::pin::pin;
use tokio::time::timeout;
use tonic::Code;

const END: &str = "/pontoon.Session/End";
const POLL: &str = "nvcf-poll-seconds";

#[test]
fn c_hlt_watch_of_the_node_lasts_until_it_drains() {
    for host_names_function in [false, true] {
        run(async |sim| {
            let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
            cluster.set("clients.function_domain", "fn.test");
            let fixture = Fixture::start_configured(cluster).await;
            let http = fixture.http(0).await;
            let grpc = [("content-type", "application/grpc")];
            let host = if host_names_function {
                "sums.fn.test"
            } else {
                "node.test"
            };
            let watch = http.post(&format!("http://{host}{WATCH}"), &grpc, "");
            let mut watch = pin!(watch);
            assert!(timeout(secs(100), &mut watch).await.is_err());
            fixture.nodes[0].process().terminate();
            let reply = watch.await;
            assert_eq!(reply.body, "\0\0\0\0\x02\x08\x01\0\0\0\0\x02\x08\x02");
        });
    }
}

#[test]
fn c_hlt_3_watch_without_a_deadline_opens_no_session() {
    for name in [&[][..], &[(NAME, "room")]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let (function, _sidecar) = fixture.serve("sums", &["--slots", "4"]).await;
            let headers = function.headers(name);
            let connection = fixture.connect(0).await;
            // As a library does: at the start of its connection, and again after an end.
            for _ in 0..2 {
                let watch = connection.unary(WATCH, &headers, "0").await;
                assert_eq!(watch.code, Code::Unimplemented);
                assert_eq!(fixture.sessions().await.len(), 0);

                let id = connection.sum(&headers, 1).await.session();
                let by_id = function.headers(&[("nvcf-reqid", &id)]);
                assert_eq!(connection.unary(WATCH, &by_id, "0").await.session(), id);
                assert!(connection.unary(END, &by_id, "").await.is_ok());
            }
            let with_deadline = function.headers(&[("grpc-timeout", "10S")]);
            assert!(connection.unary(WATCH, &with_deadline, "0").await.is_ok());
        });
    }
}

#[test]
fn c_hlt_3_watch_reaches_a_stateless_worker_only_with_a_deadline_and_fails_as_unimplemented() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture
            .serve("sums", &["--slots", "1", "--stateless"])
            .await;
        let connection = fixture.connect(0).await;
        let of_library = connection.unary(WATCH, &function.headers(&[]), "0").await;
        assert_eq!(of_library.code, Code::Unimplemented);
        assert_took(of_library.elapsed, secs(0));
        let with_deadline = function.headers(&[("grpc-timeout", "10S")]);
        assert!(connection.unary(WATCH, &with_deadline, "0").await.is_ok());

        let stranger = [("function-id", "sums"), ("authorization", "Bearer unknown")];
        let rejected = connection.unary(WATCH, &stranger, "0").await;
        rejected.assert_error(Code::Unimplemented, "invalid credential");
    });
}

#[test]
fn c_que_5_poll_seconds_extend_the_times_that_are_not_set_below_30_s() {
    // The version's `wait` and `queue`, the header, whether a worker is busy or none exists, and the resulting wait.
    let cases = [
        ("30s", "30s", "60", false, 60),
        ("30s", "30s", "60", true, 60),
        ("30s", "30s", "99999999999999999999", true, 300),
        ("30s", "30s", "5", false, 30),
        ("30s", "30s", "", false, 30),
        ("30s", "120s", "60", true, 120),
        ("10s", "120s", "200", false, 10),
        ("10s", "120s", "200", true, 200),
        ("10s", "10s", "200", true, 10),
    ];
    for kind in BOTH_KINDS {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let case = async |(number, (wait, queue, seconds, is_busy, expected))| {
                let name = format!("f{number}");
                let policy = ["--slots", "1", "--wait", wait, "--queue", queue, kind];
                let function = fixture.create(&name, &policy).await;
                let connection = fixture.connect(0).await;
                let mut held = None;
                if is_busy {
                    fixture.attach(&function, &name).await;
                    let call = held.insert(connection.start(ECHO, &function.headers(&[])));
                    assert!(call.exchange("hello").await.is_some());
                }
                let reply = fixture.post(0, &function.headers(&[(POLL, seconds)])).await;
                reply.assert_error(504, NO_WORKER);
                assert_took(reply.elapsed, secs(expected));
            };
            futures::future::join_all(cases.into_iter().enumerate().map(case)).await;
        });
    }
}

/// Proves C-ERR-27.
#[test]
fn c_que_5_poll_seconds_are_one_whole_number_and_keep_the_deadline() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("sums", &["--slots", "1"]).await;
        let item = ("sec-websocket-protocol", "nvcf-poll-seconds.-1");
        for more in [
            &[(POLL, "1.5")][..],
            &[(POLL, "-1")],
            &[(POLL, "40"), (POLL, "41")],
            &[item],
        ] {
            let reply = fixture.post(0, &function.headers(more)).await;
            reply.assert_error(
                400,
                "malformed nvcf-poll-seconds: send one whole number of seconds",
            );
        }
        let more = [
            (POLL, "100"),
            (POLL, ""),
            (POLL, "100"),
            ("grpc-timeout", "50S"),
        ];
        let reply = fixture.post(0, &function.headers(&more)).await;
        assert_eq!(reply.status, 504);
        assert_took(reply.elapsed, secs(50));
    });
}

#[test]
fn c_abs_5_grpc_call_ends_the_session_of_its_id_name_or_connection() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, sidecar) = fixture.serve("sums", &["--slots", "1"]).await;
        let other = function.for_user(&fixture.cluster, "other").await;
        let connection = fixture.connect(0).await;
        let elsewhere = fixture.connect(1).await;
        for way in ["connection", "name", "id"] {
            let name = Vec::from_iter((way == "name").then_some((NAME, "room")));
            let opened = connection.sum(&function.headers(&name), 1).await;
            let id = opened.session();
            assert_eq!(opened.sum(), 1);
            let by_id = [("nvcf-reqid", id.as_str())];
            let foreign = elsewhere.unary(END, &other.headers(&by_id), "").await;
            foreign.assert_error(Code::NotFound, NO_SESSION);
            let ended = match way {
                "id" => elsewhere.unary(END, &function.headers(&by_id), ""),
                _ => connection.unary(END, &function.headers(&name), ""),
            };
            let ended = ended.await;
            assert!(ended.is_ok(), "{ended:?}");
            assert_eq!(sidecar.worker.ended().last().map(|(id, _)| id), Some(&id));
        }
        let again = elsewhere.unary(END, &function.headers(&[]), "").await;
        again.assert_error(Code::NotFound, NO_SESSION);
    });
}
