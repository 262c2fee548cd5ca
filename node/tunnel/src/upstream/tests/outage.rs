//! Tests of resuming sessions without a quorum, with real worker ports, a real sidecar and its worker.

use super::sidecar::{WITHIN, Worker, attached_at, call, settings, start};
use super::{Group, Node, target};
use crate::tunnel::{CallKind, Target, Tunnel, TunnelError};
use crate::upstream::{Purpose, TunnelRequest};
use pontoon_net::clock;
use pontoon_proto::id::RequestId;
use pontoon_raft::directory::command::{Binding, EndReason};
use std::time::Duration;

const USUAL: TunnelRequest = TunnelRequest::new(CallKind::Grpc, WITHIN);

const WITHOUT_QUORUM: TunnelRequest = TunnelRequest {
    purpose: Purpose::NoQuorum,
    ..USUAL
};

/// The timeout for a sidecar to learn whether a node has a quorum. Nodes report that in each ping.
const TOLD_WITHIN: Duration = Duration::from_secs(10);

/// Requests tunnels until the sidecar confirms the session, or if `confirms` is false, until it rejects it.
async fn asked_until(node: &Node, session: &Target, confirms: bool) -> Result<Tunnel, TunnelError> {
    let deadline = clock::now() + TOLD_WITHIN;
    loop {
        let asked = node.upstream.tunnel(session, WITHOUT_QUORUM).await;
        if asked.is_ok() == confirms {
            return asked;
        }
        assert!(clock::now() < deadline, "still {:?}", asked.err());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn sidecar_confirms_only_the_exact_bindings_that_it_holds() {
    let group = Group::new(4);
    let node = Node::start(&group, 1).await;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[&node]));
    attached_at(&group, 1).await;
    let [carried, ended, unused] = [(); 3].map(|()| group.open(node.at));
    for session in [&carried, &ended] {
        let tunnel = node.upstream.tunnel(session, USUAL).await.unwrap();
        assert_eq!(call(&tunnel, "hello").await.unwrap(), "hello");
    }
    assert!(
        node.port
            .request_end(&ended, EndReason::Released, WITHIN)
            .await
    );

    group.cut_off(&node, true);
    let tunnel = asked_until(&node, &carried, true).await.unwrap();
    assert_eq!(call(&tunnel, "again").await.unwrap(), "again");
    let by = |binding| target(carried.id, binding);
    let index = carried.binding.index;
    let of = carried.binding;
    let refused = [
        ("ended", ended),
        ("never had a tunnel", unused),
        (
            "an older binding",
            by(Binding {
                index: index - 1,
                ..of
            }),
        ),
        (
            "a newer binding",
            by(Binding {
                index: index + 1,
                ..of
            }),
        ),
        (
            "another slot",
            by(Binding {
                slot: of.slot + 9,
                ..of
            }),
        ),
        (
            "another id",
            Target {
                id: RequestId::mint(carried.region, [8; 16]),
                ..carried
            },
        ),
        (
            "another incarnation",
            Target {
                generation: 2,
                ..carried
            },
        ),
    ];
    for (what, session) in refused {
        let asked = node.upstream.tunnel(&session, WITHOUT_QUORUM).await;
        assert_eq!(asked.err(), Some(TunnelError::NoDial), "{what}");
    }
    // The rejected requests had no effect.
    let tunnel = node
        .upstream
        .tunnel(&carried, WITHOUT_QUORUM)
        .await
        .unwrap();
    assert_eq!(call(&tunnel, "still").await.unwrap(), "still");
}

#[tokio::test]
async fn one_node_with_a_quorum_forbids_it() {
    let group = Group::new(1);
    let nodes = [Node::start(&group, 1).await, Node::start(&group, 2).await];
    let [one, other] = &nodes;
    let worker = Worker::start("127.0.0.1:0").await;
    let _sidecar = start(settings(&worker, &[one, other]));
    attached_at(&group, 2).await;
    let session = group.open(one.at);
    let tunnel = one.upstream.tunnel(&session, USUAL).await.unwrap();
    assert_eq!(call(&tunnel, "hello").await.unwrap(), "hello");

    let refused = Some(TunnelError::NoDial);
    assert_eq!(
        one.upstream.tunnel(&session, WITHOUT_QUORUM).await.err(),
        refused
    );
    group.cut_off(one, true);
    group.cut_off(other, true);
    asked_until(one, &session, true).await.unwrap();
    group.cut_off(other, false);
    let asked = asked_until(one, &session, false).await;
    assert_eq!(asked.err(), refused);
    // Once that node has stopped, its report of a quorum no longer counts.
    other.stop();
    asked_until(one, &session, true).await.unwrap();
}
