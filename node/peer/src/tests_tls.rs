//! Tests of mutual TLS between nodes over loopback: which certificates are rejected, and the errors on both sides.

use super::tests::{at, bound, lone, me, start};
use super::*;
use pontoon_net::socket;
use pontoon_net::tls::dial::Trust;
use pontoon_raft::cluster::Cluster;
use pontoon_testing::{CLUSTER, Ca, Log};
use std::fs;
use tokio_util::sync::CancellationToken;

const WITHIN: Duration = Duration::from_secs(5);
const OTHER: NodeId = NodeId(2);

/// Node 2, whose table says that node 1 is `n1` and node 3 is `n3`.
struct Node {
    address: String,
    _cluster: Cluster,
    _stop: tokio_util::sync::DropGuard,
    _folder: tempfile::TempDir,
}

impl Node {
    async fn start(tls: Option<Tls>) -> Self {
        let (listener, address) = bound().await;
        let folder = tempfile::tempdir().unwrap();
        let peers = Peers::new(me(2), tls);
        let mut addresses = at(NodeId(1), "127.0.0.1:1");
        addresses.extend(at(NodeId(3), "127.0.0.1:1"));
        peers.set_addresses(addresses);
        let cluster = lone(folder.path(), &Peers::new(me(2), None)).await;
        let stop = CancellationToken::new();
        start(listener, peers, &cluster, stop.clone());
        Self {
            address,
            _cluster: cluster,
            _stop: stop.drop_guard(),
            _folder: folder,
        }
    }

    /// Dials this node as node `number`, and returns the error.
    async fn refuses(&self, number: u32, tls: Option<Tls>) -> String {
        let peers = dialing(number, tls, &self.address);
        let give_up = clock::now() + WITHIN;
        loop {
            let cause = peers.ping(OTHER, WITHIN).await.unwrap_err().cause;
            // On a plaintext connection, the first requests fail before the cause is known.
            if !cause.starts_with("UN") && !cause.starts_with("CANCELLED") {
                return cause;
            }
            assert!(clock::now() < give_up, "{cause}");
            tokio::task::yield_now().await;
        }
    }
}

fn dialing(number: u32, tls: Option<Tls>, address: &str) -> Peers {
    let peers = Peers::new(me(number), tls);
    peers.set_addresses(at(OTHER, address));
    peers
}

/// Waits for a line in the log; the two sides finish in any order.
async fn logged(log: &Log, text: &str) {
    let give_up = clock::now() + WITHIN;
    while log.lines(text) == 0 {
        assert!(clock::now() < give_up, "{text} is not in\n{}", log.text());
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn nodes_of_one_ca_connect_with_or_without_a_peer_name() {
    let ca = Ca::new();
    let node = Node::start(Some(ca.tls("n2"))).await;
    let tls = ca.tls("n1");
    let peers = dialing(1, Some(tls.clone()), &node.address);
    peers.ping(OTHER, WITHIN).await.unwrap();
    let socket = socket::dial(&node.address, WITHIN).await.unwrap();
    tls.connect(socket, None).await.unwrap();
}

#[tokio::test]
async fn a_node_of_a_foreign_ca_is_refused_by_both_sides() {
    let (log, _guard) = Log::start();
    let ca = Ca::new();
    let foreign = Ca::new();
    let node = Node::start(Some(ca.tls("n2"))).await;
    let cause = node.refuses(1, Some(foreign.tls("n1"))).await;
    assert!(
        cause.starts_with(&format!("n2 at {}", node.address)),
        "{cause}"
    );
    assert!(cause.contains("not signed by a trusted CA"), "{cause}");
    logged(&log, "it does not trust the CA that signed it").await;

    // A node that trusts our CA, but has a certificate from another.
    let mut files = foreign.files("n1");
    let both = fs::read_to_string(ca.pem()).unwrap() + &fs::read_to_string(foreign.pem()).unwrap();
    files.ca = files.ca.with_file_name("both.pem");
    fs::write(&files.ca, both).unwrap();
    let tls = Tls::open(files, "n1", CLUSTER).unwrap();
    let cause = node.refuses(1, Some(tls)).await;
    assert!(
        cause.contains("the peer rejected our certificate: it does not trust"),
        "{cause}"
    );
    logged(
        &log,
        "connection rejected: its certificate is not signed by a trusted CA",
    )
    .await;
}

#[tokio::test]
async fn expired_certificate_is_rejected_on_either_side_with_its_date() {
    let (log, _guard) = Log::start();
    let ca = Ca::new();
    let node = Node::start(Some(ca.expired("n2"))).await;
    let cause = node.refuses(1, Some(ca.tls("n1"))).await;
    assert!(cause.contains("its certificate expired on 20"), "{cause}");
    let node = Node::start(Some(ca.tls("n2"))).await;
    let cause = node.refuses(1, Some(ca.expired("n1"))).await;
    assert!(
        cause.contains("the certificate has expired or is not valid yet"),
        "{cause}"
    );
    logged(&log, "connection rejected: its certificate expired on 20").await;
}

#[tokio::test]
async fn another_nodes_certificate_is_refused_on_either_side() {
    let ca = Ca::new();
    let node = Node::start(Some(ca.tls("n3"))).await;
    let cause = node.refuses(1, Some(ca.tls("n1"))).await;
    let wanted = "for n3.dev.pontoon, 127.0.0.1, and not for n2.dev.pontoon";
    assert!(cause.contains(wanted), "{cause}");

    // Node 3 uses node 1's certificate. The handshake succeeds, but its messages reveal the mismatch.
    let node = Node::start(Some(ca.tls("n2"))).await;
    let liar = dialing(3, Some(ca.tls("n1")), &node.address);
    let cause = liar.ping(OTHER, WITHIN).await.unwrap_err().cause;
    assert!(
        cause.contains("node 3 (n3)") && cause.contains("is for n1"),
        "{cause}"
    );
    let vote = pb::VoteRequest {
        envelope: Some(liar.envelope()),
        ..pb::VoteRequest::default()
    };
    use futures::StreamExt as _;
    use pontoon_raft::group::network::Transport as _;
    let error = liar.vote(OTHER, vote, WITHIN).await.unwrap_err();
    assert!(error.cause.contains("is for n1"), "{error}");
    let append = pb::AppendRequest {
        envelope: Some(liar.envelope()),
        ..pb::AppendRequest::default()
    };
    let requests = futures::stream::iter([append]).boxed();
    let mut replies = liar.append(OTHER, requests, WITHIN).await.unwrap();
    let error = replies.next().await.unwrap().unwrap_err();
    assert!(error.cause.contains("is for n1"), "{error}");
}

#[tokio::test]
async fn peer_without_a_certificate_is_rejected() {
    let (log, _guard) = Log::start();
    let ca = Ca::new();
    let node = Node::start(Some(ca.tls("n2"))).await;
    let trust = Trust::open(&ca.pem()).unwrap();
    let socket = socket::dial(&node.address, WITHIN).await.unwrap();
    let stream = trust.http2(socket, &node.address).await.unwrap();
    let channel = pontoon_net::grpc::channel(stream, &node.address, |endpoint| endpoint)
        .await
        .unwrap();
    let ping = pb::PingRequest::default();
    peer_client(channel).ping(ping).await.unwrap_err();
    logged(
        &log,
        "connection rejected: the peer presented no certificate",
    )
    .await;
}

#[tokio::test]
async fn tls_on_only_one_side_is_logged_once() {
    let (log, _guard) = Log::start();
    let ca = Ca::new();
    let secure = Node::start(Some(ca.tls("n2"))).await;
    for _ in 0..3 {
        let cause = secure.refuses(1, None).await;
        assert!(
            cause.contains("the peer uses TLS, but this node uses plaintext"),
            "{cause}"
        );
    }
    logged(&log, "the peer uses plaintext, but this node uses TLS").await;
    assert_eq!(
        log.lines("the peer uses plaintext, but this node uses TLS"),
        1
    );

    let clear = Node::start(None).await;
    let peers = dialing(1, Some(ca.tls("n1")), &clear.address);
    for _ in 0..20 {
        let cause = peers.ping(OTHER, WITHIN).await.unwrap_err().cause;
        assert!(
            cause.contains("the peer uses plaintext, but this side uses TLS"),
            "{cause}"
        );
    }
    let once = "cannot connect to a peer: the peer uses plaintext, but this side uses TLS";
    assert_eq!(log.lines(once), 1, "{}", log.text());
    logged(
        &log,
        "the peer uses TLS, but this node uses plaintext: configure [tls] on both",
    )
    .await;
}

#[tokio::test]
async fn reload_applies_to_new_handshakes_and_keeps_connections() {
    let old = Ca::new();
    let new = Ca::new();
    let tls = old.tls("n2");
    let node = Node::start(Some(tls.clone())).await;
    let connected = dialing(1, Some(old.tls("n1")), &node.address);
    connected.ping(OTHER, WITHIN).await.unwrap();

    // Replace the CA and the certificate in place.
    fs::copy(new.pem(), &tls.files().ca).unwrap();
    let pair = new.files("n2");
    fs::copy(&pair.cert, &tls.files().cert).unwrap();
    fs::copy(&pair.key, &tls.files().key).unwrap();
    tls.reload().unwrap();

    connected.ping(OTHER, WITHIN).await.unwrap();
    let fresh = dialing(1, Some(new.tls("n1")), &node.address);
    fresh.ping(OTHER, WITHIN).await.unwrap();
    let late = node.refuses(1, Some(Ca::new().tls("n1"))).await;
    assert!(late.contains("not signed by a trusted CA"), "{late}");
    connected.ping(OTHER, WITHIN).await.unwrap();

    // Invalid files leave the previous configuration in use.
    fs::write(&tls.files().cert, "").unwrap();
    let problem = tls.reload().unwrap_err();
    assert!(problem.0.contains("is empty"), "{problem}");
    let fresh = dialing(1, Some(new.tls("n1")), &node.address);
    fresh.ping(OTHER, WITHIN).await.unwrap();
}
