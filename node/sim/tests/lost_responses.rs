//! Tests that a session survives if its node's proposals are applied, but their responses are lost.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use pontoon_raft::group::network::{Transport, Unreachable};
use pontoon_sim::{Client, Cluster, ECHO, Function, Sidecar, millis, run, secs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

type Sent<T> = BoxFuture<'static, Result<T, Unreachable>>;

struct Lossy {
    inner: Arc<dyn Transport>,
    loses: Arc<AtomicBool>,
}

impl Transport for Lossy {
    fn propose(
        &self,
        to: NodeId,
        request: pb::ProposeRequest,
        within: Duration,
    ) -> Sent<pb::ProposeReply> {
        let sent = self.inner.propose(to, request, within);
        if self.loses.load(Ordering::Relaxed) {
            sent.then(|_| std::future::pending()).boxed()
        } else {
            sent
        }
    }

    fn vote(&self, to: NodeId, request: pb::VoteRequest, within: Duration) -> Sent<pb::VoteReply> {
        self.inner.vote(to, request, within)
    }

    fn append(
        &self,
        to: NodeId,
        requests: BoxStream<'static, pb::AppendRequest>,
        within: Duration,
    ) -> Sent<BoxStream<'static, Result<pb::AppendReply, Unreachable>>> {
        self.inner.append(to, requests, within)
    }

    fn install_snapshot(
        &self,
        to: NodeId,
        chunks: BoxStream<'static, pb::SnapshotChunk>,
        within: Duration,
    ) -> Sent<pb::SnapshotReply> {
        self.inner.install_snapshot(to, chunks, within)
    }

    fn transfer_leader(
        &self,
        to: NodeId,
        request: pb::TransferLeaderRequest,
        within: Duration,
    ) -> Sent<pb::TransferLeaderReply> {
        self.inner.transfer_leader(to, request, within)
    }

    fn read_index(
        &self,
        to: NodeId,
        request: pb::ReadIndexRequest,
        within: Duration,
    ) -> Sent<pb::ReadIndexReply> {
        self.inner.read_index(to, request, within)
    }

    fn beat(&self, to: NodeId, request: pb::BeatRequest, within: Duration) -> Sent<pb::BeatReply> {
        self.inner.beat(to, request, within)
    }
}

#[test]
fn c_rsm_1_session_of_a_speculative_response_survives_the_timeout_of_its_open() {
    run(async |sim| {
        sim.network().set_latency("us-east", "us-west", millis(40));
        sim.network()
            .set_latency("eu-central", "us-west", millis(40));
        sim.network()
            .set_latency("eu-central", "us-east", millis(40));
        let cluster = Cluster::new(&sim, &Cluster::THREE_REGIONS);
        let entry = cluster.node("us-east-1");
        let loses = Arc::<AtomicBool>::default();
        let shared = Arc::clone(&loses);
        entry.wrap_transport(Arc::new(move |inner| {
            Arc::new(Lossy {
                inner,
                loses: Arc::clone(&shared),
            })
        }));
        cluster.start_all().await;
        let function = Function::create(&cluster, "sums", &[]).await;
        Sidecar::attach(&cluster, &function, "worker", "us-west", &["--slots", "4"]).await;
        // Nodes measure their distances, and each region's node becomes its leader.
        sim.advance(secs(6)).await;
        assert_eq!(cluster.leader("us-west").await.name, "us-west-1");

        loses.store(true, Ordering::Relaxed);
        let client = Client::new(&sim);
        let window = ("x-nvcf-reconnect-window-secs", "60");
        let mut call = client
            .connect(&entry)
            .await
            .start(ECHO, &function.headers(&[window]));
        assert_eq!(call.exchange("first").await.as_deref(), Some("first"));
        let id = call
            .session()
            .await
            .expect("the response names its session");
        // The open times out after 4 s.
        sim.advance(secs(5)).await;
        loses.store(false, Ordering::Relaxed);
        drop(call);
        sim.advance(secs(3)).await;

        let resumed = client
            .sum(
                &cluster.node("us-west-1"),
                &function,
                &[("nvcf-reqid", &id)],
            )
            .await;
        assert_eq!((resumed.sum(), resumed.session()), (1, id));
    });
}
