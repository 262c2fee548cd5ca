//! Tests of the worker port without a real sidecar: CONNECTs, tickets, relays and messages on control streams.

use super::{Group, HOME, Node, end_message, target};
use crate::port::sidecars::{self, Registration, Report};
use crate::port::tickets::PendingDial;
use crate::tunnel::{CallKind, Target, Tunnel, TunnelError};
use crate::upstream::TunnelRequest;
use pontoon_net::io::prefixed::ByteStream;
use pontoon_net::socket::TcpStream;
use pontoon_net::{random, tasks};
use pontoon_proto::id::{NodeBoot, NodeId, RequestId, WorkerId};
use pontoon_proto::peer::pass_reply::Outcome;
use pontoon_proto::ticket::Ticket;
use pontoon_proto::worker::node_message::Message;
use pontoon_proto::worker::{NodeMessage, OpenTunnel};
use pontoon_raft::directory::command::{Binding, Command, EndReason, Reply};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

/// Sends bytes and returns the whole response.
async fn exchange(address: &str, bytes: &[u8]) -> String {
    let mut stream = pontoon_net::socket::dial(address, Duration::from_secs(30))
        .await
        .unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut answer = String::new();
    let read = tokio::time::timeout(Duration::from_secs(5), stream.read_to_string(&mut answer));
    read.await.expect("an answer in time").unwrap();
    answer
}

/// Sends a valid CONNECT with data right after its headers, and checks both directions. Returns both ends of the tunnel.
async fn tunneled(
    address: &str,
    head: &str,
    waiting: &mut PendingDial<'_>,
) -> (TcpStream, Box<dyn ByteStream>) {
    let mut sidecar = pontoon_net::socket::dial(address, Duration::from_secs(30))
        .await
        .unwrap();
    sidecar
        .write_all(format!("{head}behind").as_bytes())
        .await
        .unwrap();
    let mut stream = (&mut waiting.transport).await.unwrap().stream;
    let mut behind = [0; 6];
    stream.read_exact(&mut behind).await.unwrap();
    assert_eq!(&behind, b"behind");
    stream.write_all(b"back").await.unwrap();
    let mut answer = [0; pontoon_proto::connect::CONNECTED.len() + 4];
    sidecar.read_exact(&mut answer).await.unwrap();
    assert_eq!(
        answer,
        *format!("{}back", pontoon_proto::connect::CONNECTED).as_bytes()
    );
    (sidecar, Box::new(stream))
}

fn connect(ticket: &str, id: &str) -> String {
    format!(
        "CONNECT /v1/proxy HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {ticket}\r\n\
         X-Request-ID: {id}\r\n\r\n"
    )
}

fn some_target() -> Target {
    let binding = Binding {
        worker: WorkerId::from_random([9; 16]),
        slot: 0,
        index: 1,
    };
    target(RequestId::mint(HOME, [5; 16]), binding)
}

#[tokio::test]
async fn k_ops_1_the_worker_port_answers_health_checks() {
    let node = Node::start(&Group::new(1), 1).await;
    let answer = exchange(&node.address, b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    let answer = exchange(&node.address, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 404 "), "{answer}");
}

#[tokio::test]
async fn k_con_2_refusals_are_byte_exact_on_the_wire() {
    let node = Node::start(&Group::new(1), 1).await;
    let id = some_target().id.to_string();
    let cases = [
        (
            "CONNECT /v1/proxy HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
            "401",
            "missing auth",
        ),
        (connect("t", ""), "400", "missing request id"),
        (connect("t", "7"), "400", "an invalid request id"),
        (connect("t", &id), "403", "missing valid auth"),
    ];
    for (head, status, words) in cases {
        let answer = exchange(&node.address, head.as_bytes()).await;
        let verb = if words.starts_with("an ") {
            "has"
        } else {
            "is"
        };
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{answer}"
        );
        let text = format!("\r\n\r\nHTTP CONNECT request {verb} {words}");
        assert!(answer.ends_with(&text), "{answer}");
    }
}

#[tokio::test]
async fn h_25_used_ticket_is_rejected_and_bytes_after_the_headers_are_kept() {
    let node = Node::start(&Group::new(1), 1).await;
    let target = some_target();
    let mut waiting = node
        .port
        .tickets
        .issue(target.id, target.binding.worker, &mut OpenTunnel::default())
        .unwrap();
    let head = connect(&waiting.ticket.encode(), &target.id.to_string());

    let _both_ends = tunneled(&node.address, &head, &mut waiting).await;
    let replayed = exchange(&node.address, head.as_bytes()).await;
    assert!(replayed.starts_with("HTTP/1.1 403 "), "{replayed}");
}

#[tokio::test]
async fn k_con_3_a_connect_that_lands_on_another_node_is_relayed_to_the_one_that_issued_its_ticket()
{
    let group = Group::new(1);
    let entry = Node::start(&group, 1).await;
    let landed = Node::start(&group, 2).await;
    let target = some_target();
    let mut waiting = entry
        .port
        .tickets
        .issue(target.id, target.binding.worker, &mut OpenTunnel::default())
        .unwrap();
    let ticket = waiting.ticket.encode();
    let wrong = connect(&ticket, &RequestId::mint(HOME, [6; 16]).to_string());
    let refused = exchange(&landed.address, wrong.as_bytes()).await;
    assert!(refused.starts_with("HTTP/1.1 403 "), "{refused}");

    let head = connect(&ticket, &target.id.to_string());
    let (sidecar, mut stream) = tunneled(&landed.address, &head, &mut waiting).await;
    let replayed = exchange(&landed.address, head.as_bytes()).await;
    assert!(replayed.starts_with("HTTP/1.1 403 "), "{replayed}");
    assert!(replayed.ends_with("HTTP CONNECT request is missing valid auth"));
    // A reset is forwarded as a reset.
    sidecar.set_reset_on_close(true).unwrap();
    drop(sidecar);
    stream.read_u8().await.unwrap_err();
}

/// Proves K-CON-2b.
#[tokio::test]
async fn k_con_2_unknown_issuer_gets_403_and_unreachable_issuer_502() {
    let group = Group::new(1);
    let landed = Node::start(&group, 2).await;
    let foreign = |node| Ticket {
        issuer: NodeBoot {
            node: NodeId(node),
            boot: 1,
        },
        nonce: [4; 16],
    };
    let id = some_target().id.to_string();
    let unknown = connect(&foreign(9).encode(), &id);
    let answer = exchange(&landed.address, unknown.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 403 "), "{answer}");
    let silent = Node::start(&group, 3).await;
    group.silence(silent.at.node);
    let unanswered = connect(&foreign(3).encode(), &id);
    let answer = exchange(&landed.address, unanswered.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 502 "), "{answer}");
    assert!(answer.ends_with("can't be reached from here"), "{answer}");
    // A node that is shutting down accepts no new relays.
    landed.port.stop_relaying();
    let answer = exchange(&landed.address, unanswered.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
}

#[tokio::test]
async fn dropping_the_waiter_revokes_its_ticket() {
    let node = Node::start(&Group::new(1), 1).await;
    let target = some_target();
    let tickets = &node.port.tickets;
    let waiting = tickets
        .issue(target.id, target.binding.worker, &mut OpenTunnel::default())
        .unwrap();
    let head = connect(&waiting.ticket.encode(), &target.id.to_string());
    drop(waiting);
    let answer = exchange(&node.address, head.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 403 "), "{answer}");
}

#[tokio::test]
async fn a_message_for_a_sidecar_that_is_not_here_is_not_passed() {
    let node = Node::start(&Group::new(1), 1).await;
    let target = some_target();
    let end = end_message(&target, EndReason::Released, 1);
    let worker = target.binding.worker;
    let passed = node.port.sidecars.pass(worker, end, None).await;
    assert_eq!(passed, Outcome::NotAttached);
}

/// A fake sidecar: one control stream per node, with the messages that each receives.
struct Attached {
    worker: WorkerId,
    group: Arc<Group>,
}

struct Stream<'a> {
    place: Registration<'a>,
    messages: mpsc::Receiver<Result<NodeMessage, tonic::Status>>,
}

impl Attached {
    fn new(group: &Arc<Group>) -> Self {
        Self {
            worker: WorkerId::from_random(random::bytes()),
            group: Arc::clone(group),
        }
    }

    fn at<'a>(&self, node: &'a Node) -> Stream<'a> {
        let (sender, mut messages) = mpsc::channel(sidecars::QUEUE);
        let sidecars = &node.port.sidecars;
        let place = sidecars.register_now(self.worker, sender);
        place.welcome(Default::default());
        messages.try_recv().unwrap().unwrap();
        let attached = self.group.apply(Command::AttachWorker {
            worker: self.worker,
            name: "fake".to_owned(),
            function: self.group.grant.function,
            version: self.group.grant.version,
            slots: self.group.grant.slots,
            at: node.at,
            stream: place.number,
        });
        assert!(
            matches!(attached, Reply::Attached | Reply::Done),
            "{attached:?}"
        );
        Stream { place, messages }
    }
}

impl Stream<'_> {
    async fn open_tunnel(&mut self) -> OpenTunnel {
        match self.messages.recv().await.unwrap().unwrap().message {
            Some(Message::OpenTunnel(open)) => open,
            other => panic!("{other:?}"),
        }
    }
}

/// Dials for an order, as a sidecar would. Returns the response's status and the connection.
async fn dial(open: &OpenTunnel) -> (String, TcpStream) {
    let id = RequestId::from_slice(&open.request_id).unwrap();
    let mut stream = pontoon_net::socket::dial(&open.urls[0], Duration::from_secs(30))
        .await
        .unwrap();
    let head = connect(&open.ticket, &id.to_string());
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    (String::from_utf8_lossy(&status).into_owned(), stream)
}

/// Requests a tunnel in a background task.
fn obtaining(node: &Node, target: Target) -> tokio::task::JoinHandle<Result<Tunnel, TunnelError>> {
    let upstream = node.upstream.clone();
    tasks::spawn(tasks::Kind::Worker, "obtain", async move {
        upstream
            .tunnel(
                &target,
                TunnelRequest::new(CallKind::Grpc, Duration::from_secs(10)),
            )
            .await
    })
}

#[tokio::test]
async fn k_att_2_message_lost_on_a_control_stream_is_resent_through_another_node() {
    let group = Group::new(2);
    let nodes = [Node::start(&group, 1).await, Node::start(&group, 2).await];
    let sidecar = Attached::new(&group);
    let mut first = sidecar.at(&nodes[0]);
    let target = group.open(nodes[0].at);
    let obtained = obtaining(&nodes[0], target);
    // The first stream receives the message and never responds. Meanwhile the sidecar attaches to another node.
    let swallowed = first.open_tunnel().await;
    let mut second = sidecar.at(&nodes[1]);
    let again = second.open_tunnel().await;
    assert_eq!(again.ticket, swallowed.ticket);
    let (status, _tunnel) = dial(&again).await;
    assert_eq!(status, "HTTP/1.1 200");
    obtained.await.unwrap().unwrap();
}

#[tokio::test]
async fn k_att_2_a_message_whose_control_stream_ends_goes_through_the_next_one() {
    let group = Group::new(2);
    let nodes = [Node::start(&group, 1).await, Node::start(&group, 2).await];
    let sidecar = Attached::new(&group);
    let mut first = sidecar.at(&nodes[0]);
    let target = group.open(nodes[0].at);
    let obtained = obtaining(&nodes[0], target);
    let swallowed = first.open_tunnel().await;
    drop(first.place);
    // The sidecar opens a new stream to the same node.
    let mut next = sidecar.at(&nodes[0]);
    let again = next.open_tunnel().await;
    assert_eq!(again.ticket, swallowed.ticket);
    let (status, _tunnel) = dial(&again).await;
    assert_eq!(status, "HTTP/1.1 200");
    obtained.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_second_dial_with_one_ticket_is_refused_and_harms_neither_its_own_session_nor_another() {
    let group = Group::new(2);
    let node = Node::start(&group, 1).await;
    let sidecar = Attached::new(&group);
    let mut stream = sidecar.at(&node);
    let target = group.open(node.at);
    let one = obtaining(&node, target);
    let other = obtaining(&node, target);
    let first = stream.open_tunnel().await;
    let second = stream.open_tunnel().await;
    assert_ne!(first.ticket, second.ticket, "each connection has its own");
    let (status, _tunnel) = dial(&first).await;
    assert_eq!(status, "HTTP/1.1 200");
    let (status, _) = dial(&first).await;
    assert_eq!(status, "HTTP/1.1 403");
    // The report of that failed dial does not affect the other one.
    let failed = Report::DialFailed(first.ticket.clone());
    stream.place.report(&failed, Outcome::DialFailed);
    let (status, _tunnel) = dial(&second).await;
    assert_eq!(status, "HTTP/1.1 200");
    one.await.unwrap().unwrap();
    other.await.unwrap().unwrap();
}

#[tokio::test]
async fn calls_that_wait_for_the_same_end_share_one_request() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let sidecar = Attached::new(&group);
    let mut stream = sidecar.at(&node);
    let target = some_target();
    let end = |confirm| {
        let message = end_message(&target, EndReason::Released, 1);
        node.port.sidecars.pass(sidecar.worker, message, confirm)
    };
    assert_eq!(end(None).await, Outcome::Passed);

    let confirm = Some(Duration::from_secs(10));
    let mut waiting: Vec<_> = (0..2 * sidecars::QUEUE)
        .map(|_| Box::pin(end(confirm)))
        .collect();
    for call in &mut waiting {
        assert!(futures::poll!(call).is_pending());
    }
    let sent = std::iter::from_fn(|| stream.messages.try_recv().ok()?.ok()?.message);
    let no_reply = sent.map(|message| match message {
        Message::EndSession(end) => end.no_reply,
        other => panic!("{other:?}"),
    });
    assert_eq!(no_reply.collect::<Vec<_>>(), [true, false]);

    stream
        .place
        .report(&Report::SessionEnded(target.id), Outcome::Passed);
    for call in waiting {
        assert_eq!(call.await, Outcome::Passed);
    }
}
