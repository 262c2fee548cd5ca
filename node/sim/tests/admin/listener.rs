//! Tests of a node's client listener, with raw HTTP/2 frames: flood limits, timeouts, the PROXY protocol, and accepting clients
//! while the node announces its shutdown.

use crate::admin::support::{ONE_NODE, deploy, single_node};
use pontoon_net::socket::TcpStream;
use pontoon_proto::connect::PREFACE;
use pontoon_sim::{Client, Cluster, Exit, Node, millis, run, secs};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

// Frame types, flags and error codes of RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;
const ENHANCE_YOUR_CALM: u32 = 11;

/// The timeout for the first bytes and for complete headers (C-LSN-3).
const HANDSHAKE_TIMEOUT: Duration = secs(10);

/// An upper limit for a few round trips.
const TRANSIT: Duration = millis(20);

struct Frame {
    kind: u8,
    flags: u8,
    payload: Vec<u8>,
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [
        &(payload.len() as u32).to_be_bytes()[1..],
        &[kind, flags],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}

/// `None` at the end of the input.
async fn read_frame(input: &mut (impl AsyncRead + Unpin)) -> Option<Frame> {
    let mut header = [0; 9];
    input.read_exact(&mut header).await.ok()?;
    let [a, b, c, kind, flags, ..] = header;
    let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
    input.read_exact(&mut payload).await.ok()?;
    Some(Frame {
        kind,
        flags,
        payload,
    })
}

/// The preface and empty settings.
fn handshake() -> Vec<u8> {
    [&PREFACE[..], &frame(SETTINGS, 0, 0, &[])].concat()
}

/// The headers of `GET http://x/`, from the static table of HPACK.
fn headers(flags: u8, stream: u32) -> Vec<u8> {
    frame(HEADERS, flags, stream, &[0x82, 0x86, 0x84, 0x41, 1, b'x'])
}

async fn dial(client: &Client, node: &Node) -> TcpStream {
    client
        .dial(node.address("client"))
        .await
        .expect("a connection")
}

/// Sends the bytes over a new connection, and returns all bytes that the node sends before it closes or resets it.
async fn send_until_closed(client: &Client, node: &Node, bytes: &[u8]) -> Vec<u8> {
    let (mut reader, mut writer) = tokio::io::split(dial(client, node).await);
    let mut received = Vec::new();
    let write = async {
        writer.write_all(bytes).await.ok();
        std::future::pending().await
    };
    tokio::select! {
        closed = timeout(secs(60), reader.read_to_end(&mut received)) => closed.expect("the node closes the connection").ok(),
        never = write => never,
    };
    received
}

/// The error code of the last GOAWAY frame.
async fn goaway_code(mut received: &[u8]) -> Option<u32> {
    let mut code = None;
    while let Some(frame) = read_frame(&mut received).await {
        if frame.kind == GOAWAY {
            code = frame.payload[4..]
                .first_chunk()
                .copied()
                .map(u32::from_be_bytes);
        }
    }
    code
}

/// Whether the node responds with its settings to a handshake that follows `prefix`.
async fn accepts_http2(client: &Client, node: &Node, prefix: &[u8]) -> bool {
    let mut stream = dial(client, node).await;
    stream
        .write_all(&[prefix, &handshake()].concat())
        .await
        .expect("an open connection");
    read_frame(&mut stream)
        .await
        .is_some_and(|frame| frame.kind == SETTINGS)
}

/// Proves C-LSN-3b.
#[test]
fn c_lsn_3_flood_closes_only_its_own_connection() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let (function, _) = deploy(&cluster).await;
        let client = Client::new(&sim);
        let keys = function.headers(&[]);
        let other = client.connect(&node).await;
        let mut sum = other.sum(&keys, 1).await.sum();
        let reset = |stream| {
            [
                headers(END_HEADERS | END_STREAM, stream),
                frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()),
            ]
        };
        for (name, first, flood) in [
            ("PING", vec![], frame(PING, 0, 0, &[0; 8]).repeat(15_000)),
            (
                "SETTINGS",
                vec![],
                frame(SETTINGS, 0, 0, &[]).repeat(15_000),
            ),
            (
                "PRIORITY",
                vec![],
                frame(PRIORITY, 0, 1, &[0, 0, 0, 0, 7]).repeat(15_000),
            ),
            (
                "unknown frames",
                vec![],
                frame(99, 0, 0, &[]).repeat(15_000),
            ),
            (
                "empty DATA",
                headers(END_HEADERS, 1),
                frame(DATA, 0, 1, &[]).repeat(15_000),
            ),
            (
                "CONTINUATION",
                headers(0, 1),
                frame(CONTINUATION, 0, 1, &[]).repeat(15_000),
            ),
            (
                "RST_STREAM",
                vec![],
                (1..40_000).step_by(2).flat_map(reset).flatten().collect(),
            ),
        ] {
            let bytes = [handshake(), first, flood].concat();
            let (received, during) =
                tokio::join!(send_until_closed(&client, &node, &bytes), async {
                    // The flood starts after the TCP handshake.
                    sim.advance(millis(2)).await;
                    other.sum(&keys, 1).await
                });
            assert_eq!(
                goaway_code(&received).await,
                Some(ENHANCE_YOUR_CALM),
                "{name}"
            );
            for response in [during, other.sum(&keys, 1).await] {
                sum += 1;
                assert_eq!(response.sum(), sum, "{name}");
                assert!(response.elapsed <= TRANSIT, "{name}: {response:?}");
            }
        }
    });
}

#[test]
fn c_lsn_3_completed_requests_reset_the_ping_limit() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let mut stream = dial(&Client::new(&sim), &node).await;
        stream
            .write_all(&handshake())
            .await
            .expect("an open connection");
        let mut pongs = 0;
        let mut responses = 0;
        // 12,000 pings in total, with a request after every 4,000. The limit is 10,000.
        for batch in 1..=120 {
            let mut bytes = frame(PING, 0, 0, &[7; 8]).repeat(100);
            if batch % 40 == 0 {
                bytes.extend(headers(END_HEADERS | END_STREAM, batch / 20 - 1));
            }
            stream.write_all(&bytes).await.expect("an open connection");
            while pongs < 100 * batch || responses < batch / 40 {
                let Frame { kind, flags, .. } =
                    read_frame(&mut stream).await.expect("an open connection");
                assert_ne!(
                    kind, GOAWAY,
                    "after {pongs} pings and {responses} responses"
                );
                pongs += u32::from((kind, flags) == (PING, ACK));
                responses += u32::from(matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0);
            }
        }
    });
}

#[test]
fn c_lsn_3_incomplete_preface_or_headers_time_out_after_10_s() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let client = Client::new(&sim);
        let partial_frame = &headers(END_HEADERS | END_STREAM, 1)[..12];
        for (name, bytes, expected) in [
            ("no bytes", vec![], None),
            ("partial preface", PREFACE[..9].to_vec(), None),
            (
                "no END_HEADERS",
                [handshake(), headers(END_STREAM, 1)].concat(),
                Some(ENHANCE_YOUR_CALM),
            ),
            (
                "partial frame",
                [&handshake(), partial_frame].concat(),
                Some(ENHANCE_YOUR_CALM),
            ),
        ] {
            let start = sim.elapsed();
            let received = send_until_closed(&client, &node, &bytes).await;
            let elapsed = sim.elapsed() - start;
            assert!(
                (HANDSHAKE_TIMEOUT..HANDSHAKE_TIMEOUT + TRANSIT).contains(&elapsed),
                "{name}: {elapsed:?}"
            );
            assert_eq!(goaway_code(&received).await, expected, "{name}");
        }
    });
}

#[test]
fn c_lsn_5_proxy_header_is_required_from_listed_addresses_and_rejected_from_others() {
    run(async |sim| {
        let client = Client::new(&sim);
        let balancer = Client::on_machine(&sim, "balancer", "eu");
        let cluster = Cluster::new(&sim, &ONE_NODE);
        cluster.set(
            "listen.client_proxy_from",
            vec![balancer.process.machine().ip().to_string()],
        );
        cluster.start_all().await;
        let node = cluster.node("n1");

        let addresses = [192, 0, 2, 7, 198, 51, 100, 1, 0xdc, 4, 1, 0xbb, 4, 0, 0];
        let version_2 = [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0f"[..], &addresses].concat();
        for valid in [
            &b"PROXY TCP4 192.0.2.7 198.51.100.1 56324 443\r\n"[..],
            b"PROXY TCP6 2001:db8::1 2001:db8::2 1 2\r\n",
            b"PROXY UNKNOWN\r\n",
            &version_2,
            b"\r\n\r\n\0\r\nQUIT\n\x20\x00\x00\x00",
        ] {
            assert!(accepts_http2(&balancer, &node, valid).await, "{valid:?}");
            assert_eq!(
                send_until_closed(&client, &node, &[valid, PREFACE].concat()).await,
                b"",
                "{valid:?}"
            );
        }
        assert!(accepts_http2(&client, &node, b"").await);
        for invalid in [
            &handshake()[..],
            b"PROXY TCP4 192.0.2.7 198.51.100.1 56324\r\n",
            b"\r\n\r\n\0\r\nQUIT\n\x31",
        ] {
            assert_eq!(
                send_until_closed(&balancer, &node, invalid).await,
                b"",
                "{invalid:?}"
            );
        }
    });
}

#[test]
fn o_drn_1_stopping_node_accepts_clients_during_the_drain_notice() {
    const NOTICE: Duration = secs(5);
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        cluster
            .set("limits.drain_notice_ms", NOTICE.as_millis() as i64)
            .start_all()
            .await;
        let client = Client::new(&sim);
        let node = cluster.node("n3");
        // By then it has pinged the others, and knows that they are ready.
        sim.advance(secs(2)).await;
        let start = sim.elapsed();
        let advance_to = async |time: Duration| sim.advance(start + time - sim.elapsed()).await;
        node.process().terminate();
        assert_eq!(node.page("/readyz").await.expect("a response").0, 503);
        advance_to(NOTICE - TRANSIT).await;
        assert!(client.get(node.address("client"), "/info").await.is_some());
        advance_to(NOTICE + TRANSIT).await;
        assert_eq!(client.get(node.address("client"), "/info").await, None);
        assert_eq!(node.process().exited().await, Exit::default());
        cluster.start_all().await;
    });
}
