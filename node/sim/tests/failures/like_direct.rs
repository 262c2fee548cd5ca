//! Tests that idle time, outages and restarts cost a session's user no more than they would over a direct connection.

use super::setup::{assert_at_most, assert_between, assert_echoes};
use crate::calls::support::{BOTH_KINDS, Fixture, NO_WORKER, ONE_NODE};
use pontoon_net::clock;
use pontoon_sim::{Cluster, ECHO, SUM, millis, run, secs};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::Code;

#[test]
fn c_lsn_4_idle_connection_stays_open_while_its_pinned_session_keeps_its_slot() {
    for (flags, idle_ms, open_for) in [
        (&["--pin", "connection"][..], None, 30),
        (&["--pin", "connection", "--idle", "2m"], None, 120),
        (&["--pin", "connection", "--protect", "2m"], None, 150),
        (&["--protect", "2m", "--pin", "never"], None, 30),
        (&["--protect", "2m"], Some(30_000), 30),
    ] {
        run(async |sim| {
            let cluster = Cluster::new(&sim, &ONE_NODE);
            if let Some(idle_ms) = idle_ms {
                cluster.set("limits.idle_ms", idle_ms);
            }
            let fixture = Fixture::start_configured(cluster).await;
            let (function, _sidecar) = fixture
                .serve("asr", &[&["--slots", "2"], flags].concat())
                .await;
            let connection = fixture.connect(0).await;
            let first = connection.sum(&function.headers(&[]), 1).await;
            sim.advance(secs(open_for - 1)).await;
            let second = connection.sum(&function.headers(&[]), 1).await;
            assert_eq!(
                first.session() == second.session(),
                !flags.contains(&"never"),
                "{flags:?}"
            );
            sim.advance(secs(open_for + 1)).await;
            assert!(connection.is_closed(), "{flags:?}");
        });
    }
}

/// Proves C-SCH-2c.
#[test]
fn c_sch_2_monitor_preempts_its_own_sessions_before_one_whose_client_has_sent_the_id() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _sidecar) = fixture.serve("asr", &["--slots", "4"]).await;
        let ada = fixture.connect(0).await;
        let id = ada.sum(&function.headers(&[]), 1).await.session();
        let with_id = function.headers(&[("nvcf-reqid", &id)]);
        assert_eq!(ada.sum(&with_id, 1).await.sum(), 2);
        for _ in 0..12 {
            sim.advance(secs(5)).await;
            let probe = fixture.client.sum(&fixture.nodes[1], &function, &[]);
            assert!(probe.await.is_ok());
        }
        let later = fixture.connect(2).await.sum(&with_id, 1).await;
        assert!(later.is_ok(), "{later:?}");
    });
}

/// Proves K-ATT-6b.
#[test]
fn k_att_6_call_in_a_session_waits_for_the_grace_period_within_its_own_deadline() {
    for members in [&ONE_NODE[..], &Cluster::ONE_REGION] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, members).await;
            let flags = ["--wait", "15s", "--grace", "90s"];
            let (function, sidecar) = fixture.serve("spark", &flags).await;
            let connected = fixture.connect(0).await;
            let id = connected.sum(&function.headers(&[]), 1).await.session();
            let machine = sidecar.process.machine().ip();
            sim.network().set_isolated(machine, true);
            sim.advance(secs(8)).await;

            let last = members.len() - 1;
            let mut waiting = Vec::new();
            for connection in [connected, fixture.connect(last).await] {
                let mut call = connection.start(SUM, &function.headers(&[("nvcf-reqid", &id)]));
                call.send("1");
                call.close();
                waiting.push(call);
            }
            let hurried = function.headers(&[("nvcf-reqid", &id), ("grpc-timeout", "25S")]);
            let hurried = fixture.connect(last).await.sum(&hurried, 1).await;
            hurried.assert_error(Code::DeadlineExceeded, NO_WORKER);
            assert_between(hurried.elapsed, secs(24), secs(26));
            sim.advance(secs(20)).await;
            sim.network().set_isolated(machine, false);
            for call in waiting {
                assert_eq!(call.finish().await.session(), id);
            }
            assert_eq!(sidecar.worker.received().len(), 3);
        });
    }
}

#[test]
fn c_err_10_grpc_stream_that_loses_its_worker_or_sidecar_is_unavailable() {
    for (kind, loses_sidecar) in BOTH_KINDS
        .into_iter()
        .flat_map(|kind| [(kind, false), (kind, true)])
    {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let (function, sidecar) = fixture.serve("asr", &[kind]).await;
            let connection = fixture.connect(2).await;
            let mut stream = connection.start(ECHO, &function.headers(&[]));
            assert_echoes(&mut stream, "before").await;
            if loses_sidecar {
                sidecar.process.kill();
            } else {
                sidecar.worker.process().kill();
            }
            let end = stream.finish().await;
            end.assert_error(Code::Unavailable, "worker connection lost");
            assert!(!connection.is_closed());
        });
    }
}

/// Proves O-DRN-1f.
#[test]
fn o_drn_1_stopping_node_responds_to_the_first_request_of_a_new_connection() {
    for members in [&ONE_NODE[..], &Cluster::ONE_REGION] {
        run(async |sim| {
            let cluster = Cluster::new(&sim, members);
            cluster.set("limits.drain_notice_ms", 0);
            let fixture = Fixture::start_configured(cluster).await;
            let (function, _sidecar) = fixture
                .serve("embed", &["--stateless", "--slots", "4"])
                .await;
            let node = &fixture.nodes[0];
            let dial = async || {
                fixture
                    .client
                    .dial(node.address("client"))
                    .await
                    .expect("a connection")
            };
            let http2 = fixture.connect(0).await;
            let mut http1 = dial().await;
            let _mute = dial().await;
            sim.advance(millis(100)).await;
            let began = clock::now();
            node.process().terminate();
            sim.advance(secs(3)).await;

            assert!(http2.sum(&function.headers(&[]), 1).await.is_ok());
            let request = format!(
                "POST {SUM} HTTP/1.1\r\nhost: pontoon\r\nauthorization: {}\r\nfunction-id: {}\r\ncontent-length: 1\r\n\r\n1",
                function.bearer, function.function
            );
            http1
                .write_all(request.as_bytes())
                .await
                .expect("an open connection");
            let mut response = String::new();
            http1
                .read_to_string(&mut response)
                .await
                .expect("a response");
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            node.process().exited().await;
            assert_at_most(began.elapsed(), secs(14));
        });
    }
}
