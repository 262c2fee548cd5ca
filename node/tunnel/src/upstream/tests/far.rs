//! Tests of speculative calls to remote workers, sent before the directory or the tunnel confirms them (H-36, H-37).

use super::sidecar::{WITHIN, Worker, attached_at, call, settings, start};
use super::{Group, Node, until};
use crate::port::{WorkerLink, session_order};
use crate::tunnel::Destination;
use crate::tunnel::{CallKind, Tunnel, TunnelError};
use crate::upstream::keeper::Keeper;
use crate::upstream::{Purpose, TunnelRequest};
use bytes::Bytes;
use pontoon_peer::relay::AttemptId;
use pontoon_proto::worker::{OpenTunnel, node_message::Message};
use pontoon_raft::directory::command::{Command, EndReason};
use std::time::Duration;

#[tokio::test]
async fn remote_worker_is_reached_through_a_nearby_node_then_directly() {
    let group = Group::new(1);
    let near = Node::start(&group, 1).await;
    let far = Node::start(&group, 2).await;
    group.move_away(&far);
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&near]));
    attached_at(&group, 2).await;
    let target = group.open(far.at);
    let wanted = TunnelRequest::new(CallKind::Grpc, WITHIN);
    let first = far.upstream.tunnel(&target, wanted).await.unwrap();
    assert_eq!(call(&first, "through").await.unwrap(), "through");
    assert!(near.shows("pontoon_relays_total{result=\"ok\"} 1"));
    until("it has moved to a direct link", || {
        near.shows("pontoon_relays_active 0").then_some(())
    })
    .await;
    assert_eq!(call(&first, "straight").await.unwrap(), "straight");
    assert!(near.shows("pontoon_relays_total{result=\"ok\"} 1"));

    // For a session that is still opening, the tunnel is created as soon as the session has its worker.
    group.end(target.id);
    let id = pontoon_proto::id::RequestId::mint(target.region, [7; 16]);
    let version = group.grant.version;
    let ahead = far
        .upstream
        .speculate(id, target.region, version, CallKind::Grpc);
    let (ahead, _stream) = ahead.await.unwrap();
    let opened = group.open_as(id, far.at);
    let up = far
        .upstream
        .first_tunnel(&opened, wanted, Some(ahead))
        .await
        .unwrap();
    assert!(
        up.state.delivery.attempt.is_some(),
        "the speculative tunnel is kept"
    );
    assert_eq!(call(&up, "ahead").await.unwrap(), "ahead");

    // A rejected speculative tunnel is marked as undelivered, so its call can be retried elsewhere.
    let other = far.upstream.speculate(
        pontoon_proto::id::RequestId::mint(target.region, [8; 16]),
        target.region,
        version,
        CallKind::Grpc,
    );
    let (other, stream) = other.await.unwrap();
    other.reject();
    assert!(stream.state().delivery.is_rejected());
}

#[tokio::test]
async fn h_36_resumed_call_finishes_although_its_slot_was_reassigned() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    attached_at(&group, 1).await;
    let wanted = TunnelRequest::new(CallKind::Grpc, WITHIN);
    let older = group.open(node.at);
    let waiting = node.upstream.tunnel(&older, wanted).await.unwrap();
    node.upstream
        .park(waiting.clone(), crate::upstream::ResumeChance::Likely);
    let returning = TunnelRequest {
        returning: true,
        purpose: Purpose::Revalidate,
        ..wanted
    };
    let tunnel = node.upstream.tunnel(&older, returning).await.unwrap();
    let mut sender = tunnel.h2().unwrap().ready().await.unwrap();
    let request = http::Request::post("http://worker/").body(()).unwrap();
    let (answer, mut body) = sender.send_request(request, false).unwrap();
    let mut echo = answer.await.unwrap().into_body();
    // A tunnel without `returning` does not protect the slot from reassignment.
    let late = TunnelRequest {
        purpose: Purpose::Revalidate,
        ..wanted
    };
    let late = node.upstream.tunnel(&older, late).await.unwrap();

    let after = |index: u64| {
        let mut next = older;
        next.id = pontoon_proto::id::RequestId::mint(older.region, [index as u8; 16]);
        next.binding.index += index;
        next
    };
    for index in 1..3 {
        let refused = node
            .upstream
            .tunnel(&after(index), super::confirmed())
            .await;
        assert_eq!(refused.err(), Some(TunnelError::Busy));
    }
    until("the session's other tunnels are cut", || {
        (waiting.state.is_closed() && late.state.is_closed()).then_some(())
    })
    .await;
    body.send_data(Bytes::from_static(b"still here"), true)
        .unwrap();
    assert_eq!(echo.data().await.unwrap().unwrap(), "still here");
    drop((body, echo, sender, tunnel));
    let next = until_made(&node, after(3)).await;
    assert_eq!(call(&next, "mine").await.unwrap(), "mine");
    let gone = node.upstream.tunnel(&older, super::confirmed()).await;
    assert_eq!(gone.err(), Some(TunnelError::NoDial));
}

#[tokio::test]
async fn h_36_a_node_that_missed_the_end_of_a_session_lets_the_call_finish_too() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    attached_at(&group, 1).await;
    let target = group.open(node.at);
    let returning = TunnelRequest {
        returning: true,
        ..TunnelRequest::new(CallKind::Grpc, WITHIN)
    };
    let tunnel = node.upstream.tunnel(&target, returning).await.unwrap();
    let _goes_on = tunnel.stream(CallKind::Grpc, &1.into()).await.unwrap();
    let mut sender = tunnel.h2().unwrap().ready().await.unwrap();
    let request = http::Request::post("http://worker/").body(()).unwrap();
    let (answer, mut body) = sender.send_request(request, false).unwrap();
    let mut echo = answer.await.unwrap().into_body();
    group.restore(Command::End {
        id: target.id,
        reason: EndReason::Preempted,
    });
    until("the tunnel takes no more calls", || {
        (!tunnel.is_live()).then_some(())
    })
    .await;
    body.send_data(Bytes::from_static(b"still here"), true)
        .unwrap();
    assert_eq!(echo.data().await.unwrap().unwrap(), "still here");
}

/// Retries while the slot is busy.
async fn until_made(node: &Node, target: crate::tunnel::Target) -> Tunnel {
    for _ in 0..10 {
        match node.upstream.tunnel(&target, super::confirmed()).await {
            Err(TunnelError::Busy) => {}
            made => return made.unwrap(),
        }
    }
    panic!("the slot stays busy");
}

#[tokio::test]
async fn h_37_speculative_call_is_retried_only_if_undelivered() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    attached_at(&group, 1).await;
    let target = group.open(node.at);
    let wanted = TunnelRequest::new(CallKind::Grpc, WITHIN);
    // A node near the worker orders the tunnel with the number of the speculative attempt.
    let attempt = async |attempt| {
        let mut order = OpenTunnel {
            attempt,
            ..session_order(&target, false)
        };
        let resumable = node.port.resumable(&mut order);
        let dial = node.port.request_dial(
            target.id,
            target.worker(),
            order,
            Message::OpenTunnel,
            WITHIN,
        );
        let link = WorkerLink::new(dial.await.unwrap(), Duration::ZERO);
        let (transport, keeper) = Keeper::start(resumable, link);
        let dialing = node.upstream.pool.dialing(Destination::Session(target));
        node.upstream
            .run(dialing, CallKind::Grpc, transport, keeper)
            .await
            .unwrap()
    };
    let unless = |attempt| TunnelRequest {
        purpose: Purpose::Retry {
            unless_delivered: AttemptId::new(attempt),
        },
        ..wanted
    };
    let first = attempt(5).await;
    assert_eq!(call(&first, "begun").await.unwrap(), "begun");
    let again = node.upstream.tunnel(&target, unless(5)).await;
    assert_eq!(again.err(), Some(TunnelError::NoDial));
    // An attempt that arrives after its retry never reaches the worker.
    let again = node.upstream.tunnel(&target, unless(6)).await.unwrap();
    assert_eq!(call(&again, "again").await.unwrap(), "again");
    let late = attempt(6).await;
    assert!(call(&late, "late").await.is_err());
}
