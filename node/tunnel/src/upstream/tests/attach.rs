//! Tests of an attach: its rejection, and the messages that arrive while the node waits for the release of a stale session.

use super::sidecar::{WITHIN, attached_at};
use super::{Group, HOME, KEY, Node, REGION, until};
use futures::{StreamExt as _, stream};
use pontoon_health::RejectedFor;
use pontoon_net::{grpc, random};
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_proto::worker::node_message;
use pontoon_proto::worker::refused::Reason;
use pontoon_proto::worker::sidecar_message::Message;
use pontoon_proto::worker::worker_client::WorkerClient;
use pontoon_proto::worker::{
    Draining, Health, HeldSession, Hello, NodeMessage, SessionEnded, SidecarMessage, Stopping,
    Undraining, WorkerDead,
};
use pontoon_raft::directory::command::{DrainReason, EndReason};
use tonic::Streaming;

/// Opens a control stream that sends these messages, and then stays open.
pub(super) async fn control_stream(
    node: &Node,
    hello: Hello,
    messages: Vec<Message>,
) -> Streaming<NodeMessage> {
    let messages = [Message::Hello(hello)].into_iter().chain(messages);
    let messages = Vec::from_iter(messages.map(|one| SidecarMessage { message: Some(one) }));
    let mut request = tonic::Request::new(stream::iter(messages).chain(stream::pending()));
    let key = format!("Bearer {KEY}").parse().unwrap();
    request.metadata_mut().insert("authorization", key);
    let stream = pontoon_net::socket::dial(&node.address, WITHIN)
        .await
        .unwrap();
    let channel = grpc::channel(stream, "node", |endpoint| endpoint);
    let mut client = WorkerClient::new(channel.await.unwrap());
    client.attach(request).await.unwrap().into_inner()
}

fn hello(worker: WorkerId) -> Hello {
    Hello {
        worker_id: worker.to_bytes().to_vec().into(),
        region: REGION.to_owned(),
        instance: 1,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        ..Hello::default()
    }
}

/// Attaches with a stale session, and sends these messages before it confirms the end of that session.
async fn attach_with_stale_session(
    node: &Node,
    worker: WorkerId,
    mut messages: Vec<Message>,
) -> Streaming<NodeMessage> {
    let stale = RequestId::mint(HOME, random::bytes()).to_bytes().to_vec();
    let held = vec![HeldSession {
        request_id: stale.clone().into(),
        ..HeldSession::default()
    }];
    messages.push(Message::SessionEnded(SessionEnded {
        request_id: stale.into(),
        ..SessionEnded::default()
    }));
    let hello = Hello {
        held,
        ..hello(worker)
    };
    control_stream(node, hello, messages).await
}

#[tokio::test]
async fn k_att_3_stop_during_the_attach_is_recorded() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = WorkerId::from_random(random::bytes());
    let messages = vec![Message::Stopping(Stopping {})];
    let _stream = attach_with_stale_session(&node, worker, messages).await;
    until("the worker, which has no session, is removed", || {
        group.directory().worker_lost(worker).then_some(())
    })
    .await;
}

#[tokio::test]
async fn k_att_3_drain_that_is_withdrawn_during_the_attach_ends() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = WorkerId::from_random(random::bytes());
    let messages = vec![
        Message::Draining(Draining::default()),
        Message::Undraining(Undraining {}),
        Message::Health(Health::default()),
    ];
    let _stream = attach_with_stale_session(&node, worker, messages).await;
    until("only the health check drains the worker", || {
        (group.directory().worker(worker)?.draining == [DrainReason::Health].into()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn session_whose_process_is_reported_lost_during_the_attach_ends() {
    let group = Group::new(1);
    let nodes = [Node::start(&group, 1).await, Node::start(&group, 2).await];
    let worker = WorkerId::from_random(random::bytes());
    let _first = control_stream(&nodes[0], hello(worker), Vec::new()).await;
    attached_at(&group, 1).await;
    let target = group.open(nodes[0].at);
    let lost = Message::SessionEnded(SessionEnded {
        request_id: target.id.to_bytes().to_vec().into(),
        binding_index: target.binding.index,
        lost: true,
    });
    let _second = attach_with_stale_session(&nodes[1], worker, vec![lost]).await;
    let reason = until("the session has ended", || {
        group.directory().ended(target.id)
    })
    .await;
    assert_eq!(reason, EndReason::WorkerLost);
    assert!(!group.directory().is_unreachable(worker));
}

#[tokio::test]
async fn death_of_a_worker_is_recorded_although_the_attach_is_not_completed() {
    let group = Group::new(1);
    let nodes = [Node::start(&group, 1).await, Node::start(&group, 2).await];
    let worker = WorkerId::from_random(random::bytes());
    let _first = control_stream(&nodes[0], hello(worker), Vec::new()).await;
    attached_at(&group, 1).await;
    let never_released = HeldSession {
        request_id: RequestId::mint(HOME, random::bytes())
            .to_bytes()
            .to_vec()
            .into(),
        ..HeldSession::default()
    };
    let hello = Hello {
        held: vec![never_released],
        ..hello(worker)
    };
    let _second = control_stream(
        &nodes[1],
        hello,
        vec![Message::WorkerDead(WorkerDead::default())],
    )
    .await;
    until("the worker is lost", || {
        group.directory().worker_lost(worker).then_some(())
    })
    .await;
}

#[tokio::test]
async fn k_att_10_old_sidecar_is_rejected_with_both_versions_and_its_host_is_remembered() {
    let group = Group::new(1);
    let node = Node::start(&group, 1).await;
    let worker = WorkerId::from_random(random::bytes());
    let hello = Hello {
        build: "0.8.0".to_owned(),
        host: "gpu-1".to_owned(),
        ..hello(worker)
    };
    let first = control_stream(&node, hello, Vec::new())
        .await
        .message()
        .await;
    let Some(node_message::Message::Refused(rejection)) = first.unwrap().unwrap().message else {
        panic!("the sidecar was accepted");
    };
    assert_eq!(rejection.reason(), Reason::Malformed);
    for part in ["0.8.0", "0.9.0", env!("CARGO_PKG_VERSION"), "install"] {
        assert!(rejection.text.contains(part), "{}", rejection.text);
    }
    assert!(group.directory().worker(worker).is_none());
    let hosts = node.port.health.rejected_sidecars().list(|_| [].into());
    assert_eq!(
        hosts,
        [(
            "gpu-1".to_owned(),
            RejectedFor::OldBuild("0.8.0".to_owned())
        )]
    );
}
