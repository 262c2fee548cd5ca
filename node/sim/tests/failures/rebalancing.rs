//! Tests of clients that follow DNS: a node lets go of their connections, unless that would lose a stream or a session (C-LSN-7).

use crate::failures::setup::{Session, Setup, UNAVAILABLE, assert_echoes};
use pontoon_sim::{Cluster, Connection, Node, Sim, millis, run, secs};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::Code;

async fn start(sim: &Sim, policy: &[&str]) -> (Setup, [Node; 3]) {
    let setup = Setup::start(
        sim,
        &Cluster::THREE_REGIONS,
        &[&["--slots", "8"], policy].concat(),
    )
    .await;
    sim.advance(secs(150)).await;
    let nodes = setup.cluster.nodes();
    (setup, std::array::from_fn(|index| nodes[index].clone()))
}

/// A connection with a session of its own.
struct User {
    connection: Connection,
    session: Session,
}

impl User {
    async fn connect(setup: &Setup, node: &Node) -> User {
        let connection = setup.client.connect(node).await;
        let session = Session::new(&connection.sum(&setup.headers(), 1).await);
        User {
            connection,
            session,
        }
    }

    /// Makes a call that must succeed, unless the connection has closed.
    async fn call(&mut self, setup: &Setup, sends_id: bool) {
        if !self.connection.is_closed() {
            let id = self.session.id.clone();
            let headers = if sends_id {
                setup.headers_for(&id)
            } else {
                setup.headers()
            };
            let response = self.connection.sum(&headers, 1).await;
            assert!(self.session.record(&response), "{response:?}");
        }
    }
}

/// Proves C-LSN-7c.
#[test]
fn c_lsn_7_connections_from_an_absence_close_unless_they_have_a_stream_or_rely_on_a_pin() {
    run(async |sim| {
        let (setup, [home, absent, _]) = start(&sim, &[]).await;
        let mut earlier = User::connect(&setup, &home).await;
        sim.advance(secs(10)).await;
        absent.stop().await;
        sim.advance(secs(5)).await;
        let mut moving = User::connect(&setup, &home).await;
        let mut pinned = User::connect(&setup, &home).await;
        let mut streaming = User::connect(&setup, &home).await;
        let (mut stream, _) = setup.stream(&streaming.connection).await;
        absent.start();
        for second in 0..150 {
            assert!(
                second > 120 || !moving.connection.is_closed(),
                "DNS may still lead here"
            );
            earlier.call(&setup, true).await;
            moving.call(&setup, true).await;
            pinned.call(&setup, false).await;
            streaming.call(&setup, true).await;
            sim.advance(secs(1)).await;
        }
        assert_echoes(&mut stream, "still open").await;
        let closed =
            [&earlier, &moving, &pinned, &streaming].map(|user| user.connection.is_closed());
        assert_eq!(closed, [false, true, false, false]);
        setup.assert_resume(&absent, &mut [moving.session]).await;
    });
}

/// Proves C-LSN-7b.
#[test]
fn c_lsn_7_next_http1_response_closes_the_connection() {
    run(async |sim| {
        let (setup, [home, absent, _]) = start(&sim, &[]).await;
        let session = setup.open(&home).await;
        absent.stop().await;
        sim.advance(secs(5)).await;
        let mut socket = setup
            .client
            .dial(home.address("client"))
            .await
            .expect("a connection");
        let headers = setup.headers_for(&session.id).into_iter();
        let headers =
            String::from_iter(headers.map(|(name, value)| format!("{name}: {value}\r\n")));
        let request = format!(
            "POST / HTTP/1.1\r\nhost: gw\r\nx-nvcf-absorb: true\r\ncontent-length: 0\r\n{headers}\r\n"
        );
        let mut response = [0; 4096];
        absent.start();
        for (pause, is_last) in [(0, false), (100, false), (50, true)] {
            sim.advance(secs(pause)).await;
            socket
                .write_all(request.as_bytes())
                .await
                .expect("an open connection");
            let length = socket.read(&mut response).await.expect("a response");
            let text = String::from_utf8_lossy(&response[..length]);
            assert!(text.starts_with("HTTP/1.1 200"), "{text}");
            assert_eq!(text.contains("connection: close"), is_last, "{text}");
        }
        assert_eq!(socket.read(&mut response).await.ok(), Some(0));
        setup.assert_resume(&absent, &mut [session]).await;
    });
}

/// Proves C-LSN-7d.
#[test]
fn c_lsn_7_session_keeps_its_slot_as_long_as_the_open_connection_would_have() {
    run(async |sim| {
        let (setup, [home, absent, _]) = start(&sim, &["--idle", "10m"]).await;
        absent.stop().await;
        sim.advance(secs(5)).await;
        let mut user = User::connect(&setup, &home).await;
        absent.start();
        for _ in 0..150 {
            user.call(&setup, true).await;
            sim.advance(secs(1)).await;
        }
        assert!(user.connection.is_closed());
        sim.advance(secs(540)).await;
        assert_eq!(setup.session(&user.session.id).await["state"], "bound");
        sim.advance(secs(60)).await;
        assert_eq!(setup.session(&user.session.id).await["state"], "held");
    });
}

/// Proves C-LSN-7c and O-DNS-1d.
#[test]
fn c_lsn_7_withdrawn_node_closes_a_rejected_connection_only_if_its_sidecar_is_attached_to_a_quorum()
{
    for (case, has_session, closes) in [
        ("node cut off", false, true),
        ("node cut off", true, true),
        ("region cut off", false, false),
        ("others dead", false, false),
    ] {
        run(async |sim| {
            let (setup, [home, second, third]) = start(&sim, &[]).await;
            let connection = setup.client.connect(&home).await;
            let id = setup.open(&home).await.id;
            let others = [second.ip(), third.ip()];
            match case {
                "node cut off" => sim.network().partition(&[home.ip()], &others),
                "region cut off" => sim
                    .network()
                    .partition(&[home.ip(), setup.sidecar.worker.machine().ip()], &others),
                _ => [second, third].iter().for_each(Node::kill),
            }
            sim.advance(secs(12)).await;
            let began = sim.elapsed();
            while !connection.is_closed() && sim.elapsed() < began + secs(20) {
                if has_session {
                    connection.sum(&setup.headers_for(&id), 1).await;
                }
                let response = connection.sum(&setup.headers(), 1).await;
                assert_eq!(response.code, Code::Unavailable);
                assert!(closes || response.details == UNAVAILABLE, "{response:?}");
                sim.advance(millis(500)).await;
            }
            assert_eq!(connection.is_closed(), closes, "{case}");
            let probe = setup
                .client
                .get(home.address("client"), "/.pontoon/region")
                .await;
            assert_eq!(probe.map(|(status, _)| status), Some(503), "{case}");
        });
    }
}
