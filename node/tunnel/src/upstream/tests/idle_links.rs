//! Tests of tunnels on idle links: connections that a real sidecar has dialed in advance.

use super::sidecar::{Sidecar, WITHIN, Worker, attached_at, call, settings, start};
use super::{Group, Node, until};
use crate::tunnel::{CallKind, TunnelError};
use crate::upstream::TunnelRequest;
use pontoon_raft::directory::command::{Command, EndReason};
use std::sync::Arc;

async fn shown(node: &Node, line: &str) {
    until(line, || node.shows(line).then_some(())).await;
}

/// Two slots, a node, and a sidecar that keeps two idle links.
async fn offered() -> (Arc<Group>, Node, Worker, Sidecar) {
    let group = Group::new(2);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let mut settings = settings(&worker, &[&node]);
    settings.spares = Some(2);
    let sidecar = start(settings);
    attached_at(&group, 1).await;
    shown(&node, "pontoon_spare_tunnels 2").await;
    (group, node, worker, sidecar)
}

#[tokio::test]
async fn open_takes_an_idle_link_and_another_one_is_dialed() {
    let (group, node, _worker, _sidecar) = offered().await;
    // A tunnel that closed would add its link to the idle ones.
    let mut tunnels = Vec::new();
    for opened in 1..=2 {
        let target = group.open(node.at);
        let tunnel = node
            .upstream
            .tunnel(&target, TunnelRequest::new(CallKind::Grpc, WITHIN))
            .await;
        let tunnel = tunnel.unwrap();
        assert_eq!(call(&tunnel, "hello").await.unwrap(), "hello");
        tunnels.push(tunnel);
        let adopted = format!("pontoon_spare_tunnels_total{{result=\"adopted\"}} {opened}");
        assert!(node.shows(&adopted));
        shown(&node, "pontoon_spare_tunnels 2").await;
    }
}

#[tokio::test]
async fn h_4_open_on_an_idle_link_is_fenced() {
    let (group, node, _worker, _sidecar) = offered().await;
    let older = group.open(node.at);
    let tunnel = node
        .upstream
        .tunnel(&older, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await;
    let tunnel = tunnel.unwrap();
    assert_eq!(call(&tunnel, "old").await.unwrap(), "old");
    // The node misses this end. The newer session must be real, or the node's periodic check could end it.
    group.change(Command::End {
        id: older.id,
        reason: EndReason::Released,
    });
    let newer = group.open(node.at);
    assert_eq!(newer.binding.slot, older.binding.slot);
    let next = node
        .upstream
        .tunnel(&newer, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await;
    assert_eq!(call(&next.unwrap(), "new").await.unwrap(), "new");
    until("the older tunnel is closed", || {
        (!tunnel.is_live()).then_some(())
    })
    .await;
    // The older tunnel's link is idle again.
    until("there is an idle link", || {
        (!node.shows("pontoon_spare_tunnels 0")).then_some(())
    })
    .await;
    let again = node
        .upstream
        .tunnel(&older, TunnelRequest::new(CallKind::Grpc, WITHIN))
        .await;
    // The rejection may arrive before the tunnel is returned.
    match again {
        Ok(tunnel) => assert!(tunnel.state.delivery.settled().await.is_err()),
        Err(error) => assert_eq!(error, TunnelError::NoDial),
    }
    assert!(node.shows("pontoon_spare_tunnels_total{result=\"refused\"} 1"));
}

#[tokio::test]
async fn h_21_idle_links_end_with_their_worker() {
    let (_group, node, worker, _sidecar) = offered().await;
    let address = worker.kill().await;
    shown(&node, "pontoon_spare_tunnels 0").await;
    let _again = Worker::start(&address).await;
    shown(&node, "pontoon_spare_tunnels 2").await;
}
