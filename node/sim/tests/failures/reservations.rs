//! Tests that a session ends only for a reason that its user would accept, and that no open waits needlessly. `pontoon-chaos sim
//! --sessions` checks the same under random load.

use super::connect::Local;
use crate::calls::support::{ABSORB, Fixture, NAME, ONE_NODE, any_version};
use futures::future::join_all;
use pontoon_sim::{Client, Cluster, ECHO, Function, Sidecar, Worker, millis, run, secs};

const THREE_REGIONS: [(&str, &str); 3] = [("n1", "eu"), ("n2", "us"), ("n3", "asia")];

/// Proves C-QUE-2b and C-RSM-6b.
#[test]
fn c_que_2_node_that_drains_or_dies_gives_no_session_to_its_users_other_client() {
    for is_killed in [false, true] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let (function, _sidecar) = fixture
                .serve(
                    "sums",
                    &["--slots", "4", "--per-user", "1", "--wait", "25s"],
                )
                .await;
            let connection = Client::on_machine(&sim, "ada", "eu")
                .connect(&fixture.nodes[0])
                .await;
            let session = connection.sum(&function.headers(&[]), 40).await.session();
            let other_client = fixture.connect(1).await.sum(&function.headers(&[]), 1);

            if is_killed {
                fixture.nodes[0].kill();
            } else {
                // The client resets its connection on GOAWAY, before it acknowledges the ping that follows.
                let mut connections = sim.network().connections().into_iter();
                let wire = connections
                    .find(|one| one.client() == "ada")
                    .expect("a connection");
                wire.set_delay(secs(5));
                fixture.nodes[0].process().terminate();
                sim.advance(secs(1)).await;
                wire.reset();
            }
            assert!(!other_client.await.is_ok());
            let resumed = fixture
                .connect(2)
                .await
                .sum(&function.headers(&[("nvcf-reqid", &session)]), 2);
            assert_eq!(resumed.await.sum(), 42);
        });
    }
}

async fn recycled(fixture: &Fixture, function: &Function, name: &str) -> Sidecar {
    let flags = ["--recycle", "--health", "http:/health"];
    let worker = Worker::start(&fixture.sim, name, "eu");
    worker.set_restart_time(secs(40));
    let sidecar = Sidecar::start(&fixture.cluster, function, &worker, &flags);
    sidecar.attached(1).await;
    sidecar
}

/// Proves K-END-1b and K-END-1c.
#[test]
fn k_end_1_recycled_worker_is_full_and_an_open_ends_one_idle_session() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture
            .create("lab", &["--wait", "5s", "--queue", "2m"])
            .await;
        let sidecars = [
            recycled(&fixture, &function, "a").await,
            recycled(&fixture, &function, "b").await,
        ];
        for _ in 0..2 {
            assert!(
                fixture
                    .client
                    .sum(&fixture.nodes[0], &function, &[])
                    .await
                    .is_ok()
            );
        }
        sim.advance(secs(120)).await;
        assert_eq!(fixture.sessions().await.len(), 2);
        let status = fixture.nodes[0]
            .command(&["status"])
            .await
            .expect("no problem");
        assert!(status.contains("2 of 2"), "{status}");

        let newcomer = fixture.client.sum(&fixture.nodes[0], &function, &[]).await;
        assert!(
            newcomer.is_ok() && newcomer.elapsed > secs(40),
            "{newcomer:?}"
        );
        assert_eq!(
            sidecars.iter().flat_map(|one| one.worker.ended()).count(),
            1
        );
    });
}

#[test]
fn k_end_1_recycled_worker_stays_ready_and_connect_keeps_its_session_across_a_restart() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("lab", &[]).await;
        let sidecar = recycled(&fixture, &function, "a").await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        assert_eq!(local.add(40).await.sum(), 40);

        fixture.nodes[0].stop().await;
        fixture.nodes[0].start();
        sim.advance(secs(120)).await;
        assert_eq!(sidecar.listed().await.expect("a worker")["state"], "ready");
        assert_eq!(local.add(2).await.sum(), 42);
    });
}

/// Proves C-SCH-1b.
#[test]
fn c_sch_1_open_draws_again_if_its_version_is_full_but_never_a_weight_of_0() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (old, _old) = fixture
            .serve("sums", &["--slots", "6", "--wait", "5s"])
            .await;
        let new = old
            .add_version(&fixture.cluster, &["--slots", "1", "--wait", "5s"])
            .await;
        let unused = old
            .add_version(&fixture.cluster, &["--slots", "8", "--wait", "5s"])
            .await;
        let _others = [
            fixture.attach(&new, "new").await,
            fixture.attach(&unused, "unused").await,
        ];
        let weights = [format!("{}=1", old.version), format!("{}=99", new.version)];
        fixture
            .admin(&["function", "weigh", &old.function, &weights[0], &weights[1]])
            .await;

        let mut statuses = Vec::new();
        for _ in 0..8 {
            statuses.push(fixture.post(0, &any_version(&old, &[ABSORB])).await.status);
        }
        assert_eq!(statuses, [200, 200, 200, 200, 200, 200, 200, 504]);
    });
}

/// Proves C-SCH-2c.
#[test]
fn c_sch_2_named_session_is_preempted_only_without_an_unused_slot_in_any_region() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &THREE_REGIONS).await;
        let function = fixture.create("lab", &["--slots", "2"]).await;
        let local = fixture.attach_in(&function, "local", "eu").await;
        let _remote = fixture.attach_in(&function, "remote", "us").await;
        let call = async |headers: &[(&str, &str)]| {
            fixture
                .client
                .sum(&fixture.nodes[0], &function, headers)
                .await
        };
        assert_eq!(call(&[(NAME, "ada")]).await.worker(), "local");
        for _ in 0..3 {
            assert_eq!(call(&[]).await.worker(), "local");
        }
        sim.advance(secs(1)).await;

        // All three see the same preemptible slot.
        let connections = join_all([0; 3].map(|node| fixture.connect(node))).await;
        let calls = connections
            .iter()
            .map(|one| one.sum(&function.headers(&[]), 1));
        assert!(join_all(calls).await.iter().all(|one| one.is_ok()));
        assert_eq!(local.worker.ended().len(), 3);
        assert_eq!(call(&[(NAME, "ada")]).await.sum(), 2);
    });
}

/// Proves C-SCH-4b.
#[test]
fn c_sch_4_open_that_waits_in_one_region_gets_a_turn_in_another() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &THREE_REGIONS).await;
        let function = fixture.create("solver", &["--slots", "1"]).await;
        let _workers = [
            fixture.attach_in(&function, "local", "eu").await,
            fixture.attach_in(&function, "remote", "us").await,
        ];
        let mut all_day = fixture.connect(0).await.start(ECHO, &function.headers(&[]));
        assert!(all_day.exchange("hello").await.is_some());
        let come_again = ["cy", "di", "ed"].map(async |subject| {
            let user = fixture.with_key(&function, &["--subject", subject]).await;
            loop {
                fixture
                    .client
                    .sum(&fixture.nodes[1], &user, &[("x-delay-ms", "1000")])
                    .await;
                sim.advance(millis(1)).await;
            }
        });
        let bob = async {
            sim.advance(secs(5)).await;
            fixture.client.sum(&fixture.nodes[0], &function, &[]).await
        };
        tokio::select! {
            _ = join_all(come_again) => {}
            bob = bob => assert!(bob.worker() == "remote" && bob.elapsed < secs(8), "{bob:?}"),
        }
    });
}
