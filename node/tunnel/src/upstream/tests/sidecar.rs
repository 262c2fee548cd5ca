//! Tests of a real sidecar between real worker ports and an HTTP/2 worker, all on loopback: attaching, tunnels, session ends,
//! fencing, restarts and drains.

use super::attach::control_stream;
use super::{Group, KEY, Node, REGION, until};
use crate::tunnel::{CallKind, Tunnel, TunnelError};
use crate::upstream::TunnelRequest;
use bytes::Bytes;
use pontoon_net::drain::{Drain, Stage};
use pontoon_net::forward_proxy::ForwardProxy;
use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tasks;
use pontoon_proto::id::WorkerId;
use pontoon_proto::peer::pass_reply::Outcome;
use pontoon_proto::worker::refused::Reason;
use pontoon_proto::worker::{Hello, NodeMessage, OpenTunnel, node_message};
use pontoon_raft::directory::command::{Command, DrainReason, EndReason};
use pontoon_sidecar::options::{Secret, Settings};
use pontoon_sidecar::transport::Transport;
use pontoon_sidecar::worker::health::Check;
use pontoon_sidecar::worker::target::Target;
use pontoon_sidecar::{Stop, serve};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// A test worker that responds to health checks, and echoes all other requests.
pub(super) struct Worker {
    address: String,
    stop: CancellationToken,
    accepting: JoinHandle<()>,
}

impl Worker {
    pub(super) async fn start(address: &str) -> Self {
        let listener = pontoon_net::socket::listen("a test", address)
            .await
            .unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let accepting = tasks::spawn(tasks::Kind::Worker, "worker", async move {
            loop {
                tokio::select! {
                    () = stopped.cancelled() => return,
                    Ok((stream, _)) = listener.accept() => {
                        let stopped = stopped.clone();
                        tasks::spawn(tasks::Kind::Worker, "worker-connection", async move {
                            tokio::select! {
                                () = stopped.cancelled() => {}
                                () = echo(stream) => {}
                            }
                        });
                    }
                }
            }
        });
        Self {
            address,
            stop,
            accepting,
        }
    }

    /// Stops abruptly, as if killed. Returns its address.
    pub(super) async fn kill(self) -> String {
        self.stop.cancel();
        self.accepting.await.unwrap();
        self.address
    }
}

async fn echo(stream: TcpStream) {
    let Ok(mut connection) = h2::server::handshake(stream).await else {
        return;
    };
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        tasks::spawn(tasks::Kind::Worker, "worker-stream", async move {
            let health = request.uri().path().starts_with("/grpc.health.v1.Health/");
            let mut body = request.into_body();
            let answer = http::Response::new(());
            let Ok(mut send) = respond.send_response(answer, false) else {
                return;
            };
            while let Some(Ok(data)) = body.data().await {
                let _room = body.flow_control().release_capacity(data.len());
                if !health {
                    let _or_reset = send.send_data(data, false);
                }
            }
            if health {
                let serving = Bytes::from_static(&[0, 0, 0, 0, 2, 8, 1]);
                let _or_reset = send.send_data(serving, false);
            }
            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
            let _or_reset = send.send_trailers(trailers);
        });
    }
}

/// Starts an HTTP/1.1 server that records the bodies of POSTs. Returns its URL and the bodies.
async fn ended_sessions() -> (String, Arc<Mutex<Vec<String>>>) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let listener = pontoon_net::socket::listen("a test", "127.0.0.1:0")
        .await
        .unwrap();
    let url = format!("http://{}/ended", listener.local_addr().unwrap());
    let bodies = Arc::new(Mutex::new(Vec::new()));
    let kept = Arc::clone(&bodies);
    tasks::spawn(tasks::Kind::Worker, "on-end", async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut text = String::new();
            while !text.ends_with('}') {
                let mut part = [0; 1024];
                let Ok(n @ 1..) = stream.read(&mut part).await else {
                    break;
                };
                text.push_str(&String::from_utf8_lossy(&part[..n]));
            }
            let body = text.split("\r\n\r\n").nth(1).unwrap_or_default();
            kept.lock().unwrap().push(body.to_owned());
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
            stream.write_all(answer).await.unwrap();
        }
    });
    (url, bodies)
}

pub(super) fn settings(worker: &Worker, nodes: &[&Node]) -> Settings {
    Settings {
        grpc_worker: None,
        saves: None,
        worker: Target::parse(&worker.address, None, None).unwrap(),
        host: None,
        transport: Arc::new(
            Transport::new(&[], None, ForwardProxy::from_environment(), true).unwrap(),
        ),
        nodes: nodes.iter().map(|node| node.address.clone()).collect(),
        region: REGION.to_owned(),
        version: None,
        slots: 0,
        spare_after: None,
        spares: Some(0),
        canary: None,
        state_directory: None,
        sends_fingerprint: true,
        name: "echo".to_owned(),
        check: Check::Grpc(String::new()),
        health_port: None,
        dead_after: Duration::from_secs(300),
        on_end: None,
        on_drain: None,
        ops: None,
        drain_timeout: Duration::from_secs(60),
        is_in_pod: false,
        worker_wait: None,
        key: Secret(KEY.to_owned()),
        key_file: None,
        command: Vec::new(),
        recycle: false,
    }
}

pub(super) struct Sidecar {
    drain: Drain,
    process: JoinHandle<Result<(), Stop>>,
}

pub(super) fn start(settings: Settings) -> Sidecar {
    let drain = Drain::default();
    let process = serve(settings, drain.listener());
    Sidecar {
        process: tasks::spawn(tasks::Kind::Worker, "sidecar", process),
        drain,
    }
}

/// The only attached worker, and the number of nodes where it is attached.
fn attached(group: &Group) -> Option<(WorkerId, usize)> {
    let directory = group.directory();
    let mut workers = directory.workers();
    let worker = workers.find(|worker| directory.attached(worker).next().is_some())?;
    Some((worker.id, directory.attached(worker).count()))
}

pub(super) async fn attached_at(group: &Group, nodes: usize) -> WorkerId {
    until("the sidecar is attached", || {
        attached(group).and_then(|(id, count)| (count == nodes).then_some(id))
    })
    .await
}

pub(super) const WITHIN: Duration = Duration::from_secs(10);

/// One call through a tunnel.
pub(super) async fn call(tunnel: &Tunnel, text: &str) -> Result<String, h2::Error> {
    let request = http::Request::post("http://worker/echo").body(()).unwrap();
    let (answer, mut send) = tunnel
        .h2()
        .unwrap()
        .ready()
        .await?
        .send_request(request, false)?;
    send.send_data(Bytes::from(text.to_owned()), true)?;
    let mut body = answer.await?.into_body();
    let mut echoed = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        echoed.extend_from_slice(&data);
    }
    Ok(String::from_utf8(echoed).unwrap())
}

#[tokio::test]
async fn k_att_1_a_session_is_carried_from_its_first_tunnel_to_its_end() {
    let group = Group::new(2);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let (url, ended) = ended_sessions().await;
    let mut settings = settings(&worker, &[&node]);
    settings.on_end = Some(url.parse().unwrap());
    let _sidecar = start(settings);
    attached_at(&group, 1).await;

    let target = group.open(node.at);
    let tunnel = node
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    assert_eq!(call(&tunnel, "hello").await.unwrap(), "hello");

    // A parked tunnel is used again; a second connection gets a second one.
    let second = node
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    assert_eq!(call(&second, "again").await.unwrap(), "again");
    node.upstream
        .park(tunnel, crate::upstream::ResumeChance::Likely);
    let parked = node
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    assert_eq!(call(&parked, "parked").await.unwrap(), "parked");

    group.end(target.id);
    until("the tunnels are closed", || {
        (!parked.is_live() && !second.is_live()).then_some(())
    })
    .await;
    // K-END-1: the worker is notified once.
    let told = until("the worker is told", || ended.lock().unwrap().pop()).await;
    let told: serde_json::Value = serde_json::from_str(&told).unwrap();
    assert_eq!(told["request_id"], target.id.to_string());
    assert_eq!(told["reason"], "released");

    // A lagging node gets no tunnel for an ended session.
    let again = node.upstream.tunnel(&target, super::confirmed()).await;
    assert_eq!(again.err(), Some(TunnelError::NoDial));
    assert!(ended.lock().unwrap().is_empty());
}

#[tokio::test]
async fn end_is_confirmed_after_the_sidecar_releases_the_session() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    let id = attached_at(&group, 1).await;
    let target = group.open(node.at);
    let tunnel = node
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    let end = super::end_message(&target, EndReason::Released, 1);
    let passed = node.port.sidecars.pass(id, end, Some(WITHIN)).await;
    assert_eq!(passed, Outcome::Passed);
    until("the tunnel is closed", || (!tunnel.is_live()).then_some(())).await;
}

#[tokio::test]
async fn h_23_old_generation_cannot_end_a_session_of_the_new_one() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    let id = attached_at(&group, 1).await;
    let mut target = group.open(node.at);
    target.generation = 2;
    let tunnel = node
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    let end = |generation| super::end_message(&target, EndReason::Expired, generation);
    let sidecars = &node.port.sidecars;
    // The sidecar does not respond to this, but the order of messages shows that it was received.
    sidecars.pass(id, end(1), None).await;
    assert_eq!(call(&tunnel, "still").await.unwrap(), "still");
    assert!(tunnel.is_live());
    let passed = sidecars.pass(id, end(2), Some(WITHIN)).await;
    assert_eq!(passed, Outcome::Passed);
    until("the tunnel is closed", || (!tunnel.is_live()).then_some(())).await;
}

#[tokio::test]
async fn h_4_a_newer_binding_of_a_slot_closes_the_older_ones_tunnels() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    attached_at(&group, 1).await;
    let older = group.open(node.at);
    let tunnel = node
        .upstream
        .tunnel(&older, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    // The node is not notified that the older session has ended.
    group.change(Command::End {
        id: older.id,
        reason: EndReason::Released,
    });
    let newer = group.open(node.at);
    assert_eq!(newer.binding.slot, older.binding.slot);
    let next = node
        .upstream
        .tunnel(&newer, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    assert_eq!(call(&next, "new").await.unwrap(), "new");
    until("the older tunnel is closed", || {
        (!tunnel.is_live()).then_some(())
    })
    .await;
    let again = node.upstream.tunnel(&older, super::confirmed()).await;
    assert_eq!(again.err(), Some(TunnelError::NoDial));
}

#[tokio::test]
async fn k_att_2_the_loss_of_one_node_costs_nothing() {
    let group = Group::new(1);
    let lost = Node::start(&group, 1).await;
    let kept = Node::start(&group, 2).await;
    let third = Node::start(&group, 3).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&lost]));
    let id = attached_at(&group, 3).await;
    let target = group.open(third.at);
    let tunnel = third
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    lost.stop();
    until("attached elsewhere", || {
        let away = !lost.port.sidecars.is_attached(id);
        (away && attached(&group) == Some((id, 2))).then_some(())
    })
    .await;
    assert_eq!(call(&tunnel, "still").await.unwrap(), "still");
    let resumed = kept
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    assert_eq!(call(&resumed, "here").await.unwrap(), "here");
}

#[tokio::test]
async fn c_rsm_7_a_restarted_worker_has_a_new_id_and_the_old_sessions_are_gone() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    let first = attached_at(&group, 1).await;
    let target = group.open(node.at);
    let tunnel = node
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();

    let address = worker.kill().await;
    let worker = Worker::start(&address).await;
    until("the session has ended", || {
        group.directory().ended(target.id).map(|_| ())
    })
    .await;
    until("the tunnel is closed", || (!tunnel.is_live()).then_some(())).await;
    let second = until("attached anew", || {
        attached(&group).map(|(id, _)| id).filter(|id| *id != first)
    })
    .await;
    assert!(group.directory().worker_lost(first));

    // H-22: the worker dies right after a successful health check, this time permanently.
    let target = group.open(node.at);
    worker.kill().await;
    until("the session has ended", || {
        group.directory().ended(target.id).map(|_| ())
    })
    .await;
    assert!(group.directory().worker_lost(second));
}

#[tokio::test]
async fn k_att_3_draining_sidecar_waits_for_its_sessions_to_end() {
    let group = Group::new(2);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let sidecar = start(settings(&worker, &[&node]));
    let id = attached_at(&group, 1).await;
    let target = group.open(node.at);
    let tunnel = node
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();

    sidecar.drain.enter(Stage::Draining);
    until("the directory knows", || {
        let directory = group.directory();
        let draining = &directory.worker(id)?.draining;
        draining.contains(&DrainReason::Restart).then_some(())
    })
    .await;
    assert_eq!(call(&tunnel, "on").await.unwrap(), "on");
    assert!(!sidecar.process.is_finished());
    group.end(target.id);
    let left = tokio::time::timeout(WITHIN, sidecar.process).await;
    assert_eq!(left.expect("it leaves").unwrap(), Ok(()));
    until("the worker is lost", || {
        group.directory().worker_lost(id).then_some(())
    })
    .await;
}

#[tokio::test]
async fn k_att_3_remaining_tunnels_are_aborted_at_the_drain_timeout() {
    const MOST: Duration = Duration::from_secs(3);
    let group = Group::new(2);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let mut settings = settings(&worker, &[&node]);
    settings.drain_timeout = MOST;
    let sidecar = start(settings);
    let id = attached_at(&group, 1).await;
    let target = group.open(node.at);
    let tunnel = node
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN));
    let tunnel = tunnel.await.unwrap();

    let began = pontoon_net::clock::now();
    sidecar.drain.enter(Stage::Draining);
    assert_eq!(call(&tunnel, "on").await.unwrap(), "on");
    let left = tokio::time::timeout(WITHIN, sidecar.process).await;
    assert_eq!(left.expect("it leaves").unwrap(), Ok(()));
    assert!(began.elapsed() >= MOST);
    // Its session waits for a successor.
    until("the worker is unreachable", || {
        group.directory().is_unreachable(id).then_some(())
    })
    .await;
    call(&tunnel, "off").await.unwrap_err();
}

#[tokio::test]
async fn h_21_a_second_hello_under_the_id_of_a_live_one_is_refused() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    let id = attached_at(&group, 1).await;

    let hello = Hello {
        worker_id: id.to_bytes().to_vec().into(),
        region: REGION.to_owned(),
        name: "its copy".to_owned(),
        build: env!("CARGO_PKG_VERSION").to_owned(),
        instance: group.directory().contact(id).unwrap().instance,
        ..Hello::default()
    };
    let mut answers = control_stream(&node, hello, Vec::new()).await;
    let answer = answers.message().await.unwrap().unwrap().message;
    let Some(node_message::Message::Refused(refused)) = answer else {
        panic!("{answer:?}");
    };
    assert_eq!(refused.reason(), Reason::AttachedHere);
    assert_eq!(attached(&group), Some((id, 1)));
}

#[tokio::test]
async fn a_wrong_key_ends_the_sidecar_with_one_line() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let mut settings = settings(&worker, &[&node]);
    settings.key = Secret("pnt_w_other".to_owned());
    let ended = tokio::time::timeout(WITHIN, start(settings).process).await;
    let stop = ended.expect("it ends").unwrap().unwrap_err();
    assert_eq!(stop.code, 77);
    assert!(!stop.text.contains("pnt_w_other"));
    assert_eq!(stop.text.lines().count(), 1);
}

#[tokio::test]
async fn sidecar_exits_if_its_worker_is_not_up_within_worker_wait() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let mut settings = settings(&worker, &[&node]);
    worker.kill().await;
    settings.worker_wait = Some(Duration::ZERO);
    let ended = tokio::time::timeout(WITHIN, start(settings).process).await;
    let stop = ended.expect("it ends").unwrap().unwrap_err();
    assert_eq!(stop.code, 69);
}

#[tokio::test]
async fn h_5_a_lost_control_stream_closes_no_tunnel_to_another_node() {
    let group = Group::new(1);
    let control = Node::start(&group, 1).await;
    let entry = Node::start(&group, 2).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&control]));
    attached_at(&group, 2).await;
    let target = group.open(entry.at);
    let tunnel = entry
        .upstream
        .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await
        .unwrap();
    control.stop();
    until("one control stream is left", || {
        (attached(&group)?.1 == 1).then_some(())
    })
    .await;
    assert_eq!(call(&tunnel, "on").await.unwrap(), "on");
}

#[tokio::test]
async fn h_21_sidecar_whose_id_was_declared_lost_attaches_with_a_new_id() {
    let group = Group::new(1);
    let mut nodes = Vec::new();
    for number in 1..=3 {
        nodes.push(Node::start(&group, number).await);
    }
    let worker = Worker::start("127.0.0.1:0").await;
    let all: Vec<_> = nodes.iter().collect();
    let sidecar = start(settings(&worker, &all));
    let first = attached_at(&group, 3).await;
    let attached_to = |at| {
        let directory = group.directory();
        let worker = directory.worker(first).unwrap();
        directory.attached(worker).any(|node| node == at)
    };
    let left = nodes.iter().find(|node| attached_to(node.at)).unwrap();

    // As after a long suspend: the id is declared lost, so the next attach is rejected.
    group.apply(Command::WorkerDead { worker: first });
    left.stop();
    // The other nodes check every 10 s that the directory still has the worker.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(10)).await;
    tokio::time::resume();
    until("attached anew", || {
        assert!(!sidecar.process.is_finished(), "it goes on");
        attached(&group).filter(|(id, count)| *id != first && *count == 2)
    })
    .await;
}

#[tokio::test]
async fn h_27_excluded_worker_returns_after_a_successful_probe() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    let id = attached_at(&group, 1).await;
    for _ in 0..3 {
        let target = group.open(node.at);
        group.end_as(target.id, EndReason::NoLink);
    }
    let draining = || group.directory().worker(id).map(|w| w.draining.clone());
    assert_eq!(draining(), Some([DrainReason::NoLink].into()));
    until("it takes sessions again", || {
        draining().is_some_and(|d| d.is_empty()).then_some(())
    })
    .await;
}

/// Accepts the next CONNECT as a node would, and returns its ticket.
async fn next_ticket(listener: &TcpListener, open: &mut Vec<TcpStream>) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(char::from(stream.read_u8().await.unwrap()));
    }
    let answer = b"HTTP/1.1 200 OK\r\n\r\n";
    stream.write_all(answer).await.unwrap();
    open.push(stream);
    let ticket = head.lines().find_map(|line| {
        let value = line.strip_prefix("Authorization: Bearer ")?;
        Some(value.to_owned())
    });
    ticket.unwrap()
}

#[tokio::test]
async fn k_att_2_a_message_that_comes_through_two_nodes_is_one_dial() {
    let group = Group::new(2);
    let nodes = [Node::start(&group, 1).await, Node::start(&group, 2).await];
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&nodes[0], &nodes[1]]));
    let id = attached_at(&group, 2).await;
    let target = group.open(nodes[0].at);
    let entry = pontoon_net::socket::listen("a test", "127.0.0.1:0")
        .await
        .unwrap();
    let [one, two] = ["one", "two"].map(|ticket| {
        let mut order = OpenTunnel {
            ticket: ticket.to_owned(),
            urls: vec![entry.local_addr().unwrap().to_string()],
            ..crate::port::session_order(&target, false)
        };
        nodes[0].port.resumable(&mut order);
        NodeMessage {
            message: Some(node_message::Message::OpenTunnel(order)),
        }
    });
    let pass = async |node: &Node, message: &NodeMessage| {
        node.port.sidecars.pass(id, message.clone(), None).await
    };
    let mut open = Vec::new();
    pass(&nodes[0], &one).await;
    assert_eq!(next_ticket(&entry, &mut open).await, "one");
    pass(&nodes[1], &one).await;
    pass(&nodes[1], &two).await;
    assert_eq!(next_ticket(&entry, &mut open).await, "two");
}
