//! Tests of the queue in which new sessions wait for a free slot: order, cancellation, fairness and other regions.

use crate::calls::support::{
    Fixture, Headers, NO_SESSION, NO_WORKER, ONE_NODE, any_version, assert_took, text,
};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use pontoon_sim::{Cluster, Connection, Response, Sidecar, run, secs};
use tonic::Code;

const ONE_SLOT: [&str; 6] = ["--slots", "1", "--wait", "60s", "--window", "5m"];

/// The first call of a connection. The connection stays open after the response, so the session keeps its slot.
struct Open {
    connection: Connection,
    response: BoxFuture<'static, Response>,
}

impl Open {
    async fn start(fixture: &Fixture, node: usize, headers: Headers<'_>) -> Open {
        let connection = fixture.connect(node).await;
        let response = connection.sum(headers, 1);
        Open {
            connection,
            response,
        }
    }

    /// Starts it, and waits until the queue has this length.
    async fn enqueue(fixture: &Fixture, node: usize, headers: Headers<'_>, length: usize) -> Open {
        let open = Open::start(fixture, node, headers).await;
        fixture.await_sessions("queued", length).await;
        open
    }

    /// Asserts that it gets a new session promptly. A reused slot may be blocked for 1 s (K-SLOT-1).
    async fn served(&mut self) -> Response {
        let response = tokio::time::timeout(secs(2), &mut self.response).await;
        let response = response.expect("a response");
        assert_eq!(response.sum(), 1);
        response
    }

    fn is_waiting(&mut self) -> bool {
        (&mut self.response).now_or_never().is_none()
    }
}

async fn slots_used(sidecar: &Sidecar) -> u64 {
    sidecar.listed().await.expect("a worker")["slots_used"]
        .as_u64()
        .expect("a number")
}

#[test]
fn k_slot_1_queued_opens_get_freed_slots_in_order() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture
            .create("sums", &["--slots", "2", "--wait", "20s"])
            .await;
        let sidecar = fixture.attach_in(&function, "sums", "us-west").await;
        let headers = function.headers(&[]);
        let mut first = Open::start(&fixture, 0, &headers).await;
        let mut second = Open::start(&fixture, 0, &headers).await;
        let ended = first.served().await.session();
        assert_ne!(second.served().await.session(), ended);
        let mut third = Open::enqueue(&fixture, 2, &headers, 1).await;
        let mut fourth = Open::enqueue(&fixture, 2, &headers, 2).await;
        assert!(third.is_waiting() && fourth.is_waiting());
        assert_eq!(slots_used(&sidecar).await, 2);

        fixture.end_session(&ended).await;
        let id = third.served().await.session();
        assert!(fourth.is_waiting());
        fixture.end_session(&id).await;
        fourth.served().await;
        let resumed = second
            .connection
            .sum(&function.headers(&[("nvcf-reqid", &ended)]), 1)
            .await;
        resumed.assert_error(Code::NotFound, NO_SESSION);
        assert_eq!(second.connection.sum(&headers, 1).await.sum(), 2);
    });
}

#[test]
fn k_slot_1_c_err_7_cancelled_and_expired_opens_leave_the_queue() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, sidecar) = fixture.serve("sums", &ONE_SLOT).await;
        let headers = function.headers(&[]);
        let mut first = Open::start(&fixture, 0, &headers).await;
        let id = first.served().await.session();
        let cancelled = Open::enqueue(&fixture, 1, &headers, 1).await;
        let expiring =
            Open::enqueue(&fixture, 0, &function.headers(&[("grpc-timeout", "3S")]), 2).await;
        let mut next = Open::enqueue(&fixture, 2, &headers, 3).await;
        let mut last = Open::enqueue(&fixture, 1, &headers, 4).await;

        drop(cancelled);
        fixture.await_sessions("queued", 3).await;
        let expired = expiring.response.await;
        expired.assert_error(Code::DeadlineExceeded, NO_WORKER);
        assert_took(expired.elapsed, secs(3));
        fixture.await_sessions("queued", 2).await;

        fixture.end_session(&id).await;
        let id = next.served().await.session();
        assert_eq!(slots_used(&sidecar).await, 1);
        fixture.await_sessions("queued", 1).await;
        fixture.end_session(&id).await;
        last.served().await;
        fixture.await_sessions("queued", 0).await;
    });
}

#[test]
fn h_26_c_err_7_oldest_open_moves_to_region_with_free_slot() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture.create("sums", &ONE_SLOT).await;
        let headers = function.headers(&[]);
        let mut early = Open::enqueue(&fixture, 0, &headers, 1).await;
        fixture.attach_in(&function, "remote", "us-west").await;
        let mut served = early.served().await;
        assert_eq!(served.worker(), "remote");
        fixture.attach_in(&function, "local", "us-east").await;
        let local = fixture.open(0, &headers).await.id();
        assert_eq!(fixture.session(&local).await["region"], "us-east");

        let mut queue = Vec::new();
        for length in 1..=6 {
            queue.push(Open::enqueue(&fixture, 0, &headers, length).await);
        }
        for index in 0..queue.len() {
            fixture.end_session(&served.session()).await;
            served = queue[index].served().await;
            assert_eq!(served.worker(), "remote");
            assert!(queue[index + 1..].iter_mut().all(Open::is_waiting));
        }
    });
}

#[test]
fn k_slot_1_open_without_version_takes_slot_of_any_version() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (one, _) = fixture.serve("one", &ONE_SLOT).await;
        let two = one.add_version(&fixture.cluster, &ONE_SLOT).await;
        fixture.attach(&two, "two").await;
        let headers = any_version(&one, &[]);

        // A held session keeps its slot while another version has a free one.
        let held = Open::start(&fixture, 0, &headers).await.served().await;
        fixture.await_sessions("held", 1).await;
        let mut other = Open::start(&fixture, 0, &headers).await;
        assert_ne!(other.served().await.worker(), held.worker());
        let resuming = fixture.connect(0).await;
        let resumed = resuming
            .sum(&any_version(&one, &[("nvcf-reqid", &held.session())]), 1)
            .await;
        assert_eq!(resumed.sum(), 2);

        let mut waiting = Open::start(&fixture, 0, &headers).await;
        let inactive = text(&fixture.await_sessions("queued", 1).await[0]["version_id"]);
        fixture
            .admin(&["version", "set", &inactive, "--state", "inactive"])
            .await;
        let bound = fixture.await_sessions("bound", 2).await;
        let ending = bound
            .iter()
            .find(|session| session["version_id"] != inactive);
        fixture
            .end_session(&text(&ending.expect("one of each version")["request_id"]))
            .await;
        let id = waiting.served().await.session();
        assert_ne!(fixture.session(&id).await["version_id"], inactive);
    });
}

#[test]
fn c_err_8_tenants_take_turns_in_the_queue() {
    const FLOOD: usize = 30;
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let (owner, _) = fixture.serve("owner", &ONE_SLOT).await;
        let guest = crate::calls::sharing::guest(&fixture, &owner).await;
        fixture
            .admin(&["function", "share", &owner.function, "--tenant", "guest"])
            .await;
        let mut first = Open::start(&fixture, 0, &owner.headers(&[])).await;
        let id = first.served().await.session();
        let mut flood = Vec::new();
        for number in 0..FLOOD {
            flood.push(Open::start(&fixture, number % 3, &owner.headers(&[])).await);
        }
        fixture.await_sessions("queued", FLOOD).await;
        let mut single = Open::enqueue(&fixture, 2, &guest.headers(&[]), FLOOD + 1).await;

        fixture.end_session(&id).await;
        for tenant in [&owner.tenant, &guest.tenant, &owner.tenant] {
            let bound = fixture.await_sessions("bound", 1).await.remove(0);
            assert_eq!(bound["tenant_id"], *tenant);
            if *tenant == guest.tenant {
                single.served().await;
            }
            fixture.end_session(&text(&bound["request_id"])).await;
        }
    });
}
