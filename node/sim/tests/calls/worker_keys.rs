//! Tests what happens to a worker and its sessions if its key is revoked, expires or is rotated, or an operator evicts it
//! (K-ATT-4).

use crate::calls::support::{Fixture, Key, NO_SESSION, NO_WORKER, ONE_NODE, Reply, text};
use futures::future::{BoxFuture, join_all};
use pontoon_ctl::exit::Code;
use pontoon_sim::{Cluster, Function, Sidecar, Sim, Worker, millis, run, secs};
use std::time::Duration;

const DRAINING: &str = "draining (key)";

/// The time limit of K-ATT-4.
const DRAINS_WITHIN: Duration = secs(10);

/// A function with one HTTP/1.1 worker.
struct Service {
    fixture: Fixture,
    function: Function,
    sidecar: Sidecar,
    worker_id: String,
}

impl Service {
    async fn start(sim: &Sim, members: &[(&str, &str)], policy: &[&str]) -> Service {
        let fixture = Fixture::start(sim, members).await;
        let function = fixture
            .create("acme", &[&["--slots", "32"], policy].concat())
            .await;
        Service::attach(fixture, function).await
    }

    async fn attach(fixture: Fixture, function: Function) -> Service {
        let sidecar = fixture.attach_http1(&function, "worker", "eu").await;
        let worker_id = text(&sidecar.listed().await.expect("a worker")["id"]);
        Service {
            fixture,
            function,
            sidecar,
            worker_id,
        }
    }

    /// Calls at every node, each on a new connection.
    async fn call_everywhere(&self, more: &[(&str, &str)]) -> Vec<Reply> {
        let headers = self.function.headers(more);
        join_all((0..self.fixture.nodes.len()).map(|node| self.fixture.post(node, &headers))).await
    }

    async fn open_session(&self) -> String {
        self.fixture.post(0, &self.function.headers(&[])).await.id()
    }

    /// Starts a call at every node, which the worker holds.
    async fn hold_calls(&self) -> Vec<BoxFuture<'static, Reply>> {
        let mut calls = Vec::new();
        for node in 0..self.fixture.nodes.len() {
            calls.push(
                self.fixture
                    .hold(node, &self.function, &self.sidecar.worker)
                    .await,
            );
        }
        calls
    }

    /// Lets the worker respond to held calls, and asserts that they succeed.
    async fn finish(&self, calls: Vec<BoxFuture<'static, Reply>>) {
        self.sidecar.worker.release();
        for reply in join_all(calls).await {
            assert_eq!(reply.status, 200, "{reply:?}");
        }
    }

    async fn revoke_key(&self) {
        self.fixture
            .admin(&[
                "key",
                "revoke",
                &self.function.worker_key_id,
                "--keep-calls",
            ])
            .await;
    }

    /// Creates a worker key, and writes it to the sidecar's file.
    async fn write_new_key(&self) -> Key {
        let key = worker_key(&self.fixture, &self.function, &[]).await;
        std::fs::write(&self.sidecar.key_file, &key.secret).expect("a writable directory");
        key
    }

    /// Waits until the worker, with its first id, has this value in `worker list` and is attached.
    async fn await_listed(&self, field: &str, value: &str) {
        let check = async || {
            let row = self.sidecar.listed().await.unwrap_or_default();
            let attached = row["attached_at"].as_array().map_or(0, Vec::len);
            let matches = row["id"] == self.worker_id && row[field] == value;
            (matches && attached >= self.fixture.nodes.len().min(2))
                .then_some(())
                .ok_or(row)
        };
        self.fixture
            .sim
            .retry(DRAINS_WITHIN, &format!("{field} is {value}"), check)
            .await;
    }

    /// Waits until the sidecar has lost a control stream and opened another. `worker list` hides that moment.
    async fn await_reattach(&self) {
        let check = async || {
            let log = self.sidecar.process.log();
            let (_, later) = log.split_once("the node closed the stream")?;
            later.contains("attached to a node").then_some(())
        };
        self.fixture
            .sim
            .until("the sidecar attaches again", check)
            .await;
    }

    async fn assert_no_new_calls(&self) {
        // A node refreshes its list of workers every 250 ms.
        self.fixture.sim.advance(millis(250)).await;
        for reply in self.call_everywhere(&[("grpc-timeout", "300m")]).await {
            reply.assert_error(504, NO_WORKER);
        }
    }

    async fn assert_resumes(&self, id: &str) {
        for reply in self.call_everywhere(&[("nvcf-reqid", id)]).await {
            assert_eq!(reply.id(), id);
        }
    }
}

pub(super) async fn worker_key(fixture: &Fixture, function: &Function, options: &[&str]) -> Key {
    let scope = [
        "--kind",
        "worker",
        "--tenant",
        &function.tenant,
        "--version",
        &function.version,
    ];
    fixture.key(&[&scope, options].concat()).await
}

#[test]
fn k_att_4_revoked_key_drains_its_worker() {
    run(async |sim| {
        let service = Service::start(&sim, &Cluster::ONE_REGION, &[]).await;
        let session = service.open_session().await;
        let held = service.hold_calls().await;

        service.revoke_key().await;
        service.await_listed("state", DRAINING).await;
        let table = service.fixture.nodes[0]
            .command(&["worker", "list", "-o", "wide"])
            .await
            .expect("a table");
        let row = table.lines().find(|row| row.contains(&service.worker_id));
        let cells = Vec::from_iter(row.expect("its row").split_whitespace());
        assert!(
            cells
                .windows(2)
                .any(|pair| pair == ["acme", &service.function.worker_key_id]),
            "{table}"
        );
        let warnings = service.fixture.health(&[]).await.1["warnings"].to_string();
        assert!(warnings.contains(&service.worker_id), "{warnings}");

        // Reattaching with the old key keeps the sessions, and does not end the drain.
        service.await_reattach().await;
        service.await_listed("state", DRAINING).await;
        service.assert_no_new_calls().await;
        service.assert_resumes(&session).await;
        service.finish(held).await;
    });
}

#[test]
fn k_att_4_revoked_key_admits_no_other_worker() {
    run(async |sim| {
        let service = Service::start(&sim, &ONE_NODE, &[]).await;
        service.open_session().await;
        service.revoke_key().await;
        service.await_listed("state", DRAINING).await;
        let worker = Worker::start(&sim, "other", "eu");
        let other = Sidecar::start(&service.fixture.cluster, &service.function, &worker, &[]);
        assert_eq!(other.process.exited().await.code, Code::Permission as u8);
        assert_eq!(other.listed().await, None);
    });
}

#[test]
fn k_att_4_stateless_worker_gets_no_calls_until_revoked_key_is_replaced() {
    run(async |sim| {
        let service = Service::start(&sim, &Cluster::ONE_REGION, &["--stateless"]).await;
        let assert_serves = async || {
            assert!(
                service
                    .call_everywhere(&[])
                    .await
                    .iter()
                    .all(|reply| reply.status == 200)
            )
        };
        // Each node then holds credits, which must not outlast the key.
        assert_serves().await;
        let held = service.hold_calls().await;

        service.revoke_key().await;
        service.await_listed("state", DRAINING).await;
        service.assert_no_new_calls().await;

        service.write_new_key().await;
        service.await_listed("state", "ready").await;
        assert_serves().await;
        service.finish(held).await;
    });
}

/// Lets the key of a worker expire after one call. Returns the id of that call.
async fn expire_key(sim: &Sim, policy: &[&str]) -> (Service, String) {
    let fixture = Fixture::start(sim, &Cluster::ONE_REGION).await;
    let mut function = fixture.create("acme", policy).await;
    function.worker_key = worker_key(&fixture, &function, &["--expires-in", "3s"])
        .await
        .secret;
    // The expiry is rounded up to a full second.
    let expiry = sim.elapsed() + secs(4);
    let service = Service::attach(fixture, function).await;
    let id = service.open_session().await;
    sim.advance(expiry - sim.elapsed()).await;
    service.await_listed("state", DRAINING).await;
    service.assert_no_new_calls().await;
    (service, id)
}

#[test]
fn k_att_4_expired_key_drains_worker_and_keeps_sessions() {
    run(async |sim| {
        let (service, session) = expire_key(&sim, &["--slots", "8"]).await;
        service.assert_resumes(&session).await;
    });
}

#[test]
fn k_att_4_expired_key_drains_stateless_worker() {
    run(async |sim| drop(expire_key(&sim, &["--slots", "8", "--stateless"]).await));
}

/// When the new key is written to the sidecar's file.
#[derive(Clone, Copy)]
enum Written {
    BeforeRevocation,
    /// After the sidecar has reattached with the revoked key.
    AfterRevocation,
}

async fn rotate_key(sim: Sim, members: &[(&str, &str)], written: Written) {
    let service = Service::start(&sim, members, &[]).await;
    let session = service.open_session().await;
    let held = service.hold_calls().await;
    let mut closed_streams = members.len().min(2);
    let key = match written {
        Written::BeforeRevocation => {
            let key = service.write_new_key().await;
            service.revoke_key().await;
            key
        }
        Written::AfterRevocation => {
            service.revoke_key().await;
            service.await_reattach().await;
            service.await_listed("state", DRAINING).await;
            closed_streams += 1;
            service.write_new_key().await
        }
    };
    service.await_listed("key_id", &key.id).await;
    let are_closed = async || {
        let closes = service
            .fixture
            .admin(&["worker", "closes", "--worker", &service.worker_id])
            .await;
        let streams = closes
            .as_array()?
            .iter()
            .filter(|close| close["what"] == "sidecar");
        (streams.count() >= closed_streams).then_some(())
    };
    sim.until("nodes close the control streams of the old key", are_closed)
        .await;

    service.await_listed("state", "ready").await;
    service.assert_resumes(&session).await;
    service.finish(held).await;
    assert_ne!(service.open_session().await, session);
}

#[test]
fn k_att_4_key_rotation_before_revocation_loses_no_session() {
    for members in [&ONE_NODE[..], &Cluster::ONE_REGION] {
        run(async |sim| rotate_key(sim, members, Written::BeforeRevocation).await);
    }
}

#[test]
fn k_att_4_key_rotation_after_revocation_loses_no_session() {
    for members in [&ONE_NODE[..], &Cluster::ONE_REGION] {
        run(async |sim| rotate_key(sim, members, Written::AfterRevocation).await);
    }
}

/// Proves K-ATT-4b.
#[test]
fn k_att_4_eviction_ends_sessions_and_warns_if_key_is_valid() {
    run(async |sim| {
        let service = Service::start(&sim, &Cluster::ONE_REGION, &[]).await;
        let Service {
            fixture, worker_id, ..
        } = &service;
        let session = service.open_session().await;
        let held = service.hold_calls().await;

        let evict = ["worker", "evict", worker_id];
        let viewer = fixture.key(&["--kind", "viewer"]).await;
        let denied = fixture.nodes[0].command_as(&viewer.secret, &evict).await;
        assert_eq!(denied.expect_err("a failure").code, Code::Permission);
        fixture
            .admin(&["worker", "evict", worker_id, "--dry-run"])
            .await;
        service.assert_resumes(&session).await;

        let notes = fixture.notes(&evict).await;
        assert!(
            notes.contains(&format!(
                "{} is still valid",
                service.function.worker_key_id
            )),
            "{notes}"
        );
        assert_aborted(held).await;
        for reply in service.call_everywhere(&[("nvcf-reqid", &session)]).await {
            reply.assert_error(404, NO_SESSION);
        }
        let audit = fixture
            .admin(&["audit", "list", "--about", worker_id])
            .await
            .to_string();
        assert!(
            audit.contains(&format!("evict worker {worker_id}")),
            "{audit}"
        );
        let has_new_id = async || {
            service
                .sidecar
                .listed()
                .await
                .filter(|row| row["id"] != *worker_id)
        };
        sim.until("the sidecar attaches with a new id", has_new_id)
            .await;
    });
}

/// Proves K-ATT-4b.
#[test]
fn k_att_4_eviction_after_revocation_aborts_stateless_calls_and_is_final() {
    run(async |sim| {
        let service = Service::start(&sim, &Cluster::ONE_REGION, &["--stateless"]).await;
        let held = service.hold_calls().await;
        let evict = ["worker", "evict", &service.worker_id];
        service.revoke_key().await;
        assert_eq!(service.fixture.notes(&evict).await, "");
        assert_aborted(held).await;
        let is_rejected = async || {
            service
                .sidecar
                .process
                .log()
                .contains("reason=REASON_KEY")
                .then_some(())
        };
        sim.until("the sidecar's key is rejected", is_rejected)
            .await;
        assert_eq!(service.sidecar.listed().await, None);
        let failure = service.fixture.nodes[0]
            .command(&evict)
            .await
            .expect_err("a failure");
        assert_eq!(failure.code, Code::Other);
        assert!(failure.text.contains(&service.worker_id), "{failure}");
    });
}

async fn assert_aborted(calls: Vec<BoxFuture<'static, Reply>>) {
    let replies = tokio::time::timeout(secs(1), join_all(calls)).await;
    for reply in replies.expect("the calls end") {
        assert_eq!(reply.status, 502, "{reply:?}");
    }
}
