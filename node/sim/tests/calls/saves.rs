//! Tests of versions with `--saved` (C-SAV) and `--max-age`. `chaos/src/sim/saves` checks the same rules under random faults.

use crate::calls::support::{Fixture, NAME, NO_WORKER, ONE_NODE, assert_took, text};
use pontoon_sim::{
    Cluster, ECHO, Function, Response, Sidecar, Sim, Storage, Worker, millis, run, secs,
};
use serde_json::Value;
use tonic::Code;

const POLICY: &str = "--saved --slots 1 --grace 8s --window 0s --protect 0s --wait 10s --queue 20s";

/// The flags of both kinds of sidecars.
const KINDS: [&[&str]; 2] = [&["--recycle"], &[]];

/// A function with `--saved`, and one worker.
struct Lab {
    fixture: Fixture,
    function: Function,
    storage: Storage,
    flags: &'static [&'static str],
    sidecar: Sidecar,
}

impl Lab {
    async fn start(sim: &Sim, layout: &[(&str, &str)], flags: &'static [&'static str]) -> Lab {
        let fixture = Fixture::start(sim, layout).await;
        let function = fixture
            .create("lab", &Vec::from_iter(POLICY.split(' ')))
            .await;
        let storage = Storage::default();
        let worker = Worker::start(sim, "first", layout[0].1);
        sim.network().show_processes(worker.machine().ip());
        let sidecar = storage.start(&fixture.cluster, &function, &worker, flags);
        sidecar.attached(1).await;
        Lab {
            fixture,
            function,
            storage,
            flags,
            sidecar,
        }
    }

    fn start_sidecar(&self, worker: &Worker) -> Sidecar {
        self.storage
            .start(&self.fixture.cluster, &self.function, worker, self.flags)
    }

    /// Adds a worker in the last region.
    async fn add_worker(&self) -> Sidecar {
        let region = &self.fixture.nodes.last().expect("a node").region;
        let sidecar = self.start_sidecar(&Worker::start(&self.fixture.sim, "second", region));
        sidecar.attached(1).await;
        sidecar
    }

    /// Adds 1 to a name's sum, at the last node.
    async fn call(&self, name: &str) -> Response {
        let connection = self.fixture.connect(self.fixture.nodes.len() - 1).await;
        connection
            .sum(&self.function.headers(&[(NAME, name)]), 1)
            .await
    }

    async fn explain(&self, id: &str) -> Value {
        self.fixture.admin(&["session", "explain", id]).await
    }

    async fn status(&self) -> String {
        self.fixture.health(&[]).await.1["warnings"].to_string()
    }
}

/// Proves C-ERR-28.
#[test]
fn c_sav_1_no_version_sidecar_or_open_can_bypass_the_state() {
    run(async |sim| {
        let lab = Lab::start(&sim, &ONE_NODE, &[]).await;
        let Lab {
            fixture, function, ..
        } = &lab;
        let unnamed = fixture.post(0, &function.headers(&[])).await;
        unnamed.assert_error(
            400,
            "this function saves its sessions, so each needs a name: send x-pontoon-session",
        );

        let other = fixture.create("other", &["--slots", "1"]).await;
        for (function, change) in [
            (&other, "--saved"),
            (function, "--shared"),
            (function, "--session-key=subject"),
        ] {
            let create = [
                "version",
                "create",
                "--function",
                &function.function,
                "--slots=1",
                change,
            ];
            let error = fixture.admin_error(&create).await;
            assert!(error.contains("must agree on --saved"), "{change}: {error}");
        }

        let workers = ["plain", "saving"].map(|name| Worker::start(&sim, name, "eu"));
        let plain = Sidecar::start(&fixture.cluster, function, &workers[0], &[]);
        assert!(
            plain
                .process
                .exited()
                .await
                .text
                .contains("need --restore and --save")
        );
        let saving = lab
            .storage
            .start(&fixture.cluster, &other, &workers[1], &[]);
        assert!(
            saving
                .process
                .exited()
                .await
                .text
                .contains("has no --saved")
        );
    });
}

#[test]
fn c_sav_2_restore_outlasts_its_caller_and_precedes_every_call() {
    for layout in [&ONE_NODE[..], &Cluster::THREE_REGIONS] {
        run(async |sim| {
            let lab = Lab::start(&sim, layout, &[]).await;
            let worker = &lab.sidecar.worker;
            lab.storage
                .change(worker, |commands| commands.restore_time = secs(30));
            let late = lab.call("ada").await;
            assert!(
                late.details.starts_with(NO_WORKER) && late.details.contains("the restore"),
                "{late:?}"
            );
            assert_took(late.elapsed, secs(20));
            assert!(worker.received().is_empty());

            let served = lab.call("ada").await;
            assert_eq!((served.sum(), lab.storage.runs().len()), (1, 1));
            assert!(served.elapsed < secs(11), "{served:?}");
        });
    }
}

/// Proves C-ERR-29.
#[test]
fn c_sav_2_failed_restore_saves_nothing_and_counts_against_no_worker() {
    for flags in KINDS {
        run(async |sim| {
            let lab = Lab::start(&sim, &ONE_NODE, flags).await;
            lab.storage.change(&lab.sidecar.worker, |commands| {
                commands.restore_fails = true
            });
            for _ in 0..8 {
                let failed = lab.call("ada").await;
                failed.assert_error(
                    Code::Unavailable,
                    "the session's state could not be restored",
                );
            }
            sim.advance(secs(2)).await;
            let status = lab.status().await;
            assert!(
                status.contains("--restore fails") && status.contains(Storage::ERROR),
                "{status}"
            );
            assert!(lab.storage.runs().iter().all(|run| !run.is_save));

            lab.storage.change(&lab.sidecar.worker, |commands| {
                commands.restore_fails = false
            });
            let served = lab.call("ada").await;
            assert!(served.sum() == 1 && served.elapsed < secs(2), "{served:?}");
        });
    }
}

#[test]
fn c_sav_3_name_waits_for_the_save_after_every_end_in_every_region() {
    for (flags, end) in KINDS
        .into_iter()
        .flat_map(|flags| ["delete", "operator", "evict", "stop"].map(|end| (flags, end)))
    {
        run(async |sim| {
            let lab = Lab::start(&sim, &Cluster::THREE_REGIONS, flags).await;
            lab.storage.change(&lab.sidecar.worker, |commands| {
                commands.save_time = secs(15)
            });
            let first = lab.call("ada").await;
            lab.add_worker().await;
            match end {
                "delete" => {
                    let connection = lab.fixture.connect(1).await;
                    let ended = connection.unary(
                        "/pontoon.Session/End",
                        &lab.function.headers(&[(NAME, "ada")]),
                        "",
                    );
                    assert!(ended.await.elapsed < secs(1));
                }
                "operator" => lab.fixture.end_session(&first.session()).await,
                "evict" => drop(lab.fixture.admin(&["worker", "evict", "first"]).await),
                _ => lab.sidecar.process.terminate(),
            }
            sim.advance(secs(1)).await;
            let second = lab.call("ada").await;
            assert_eq!(second.sum(), 2, "{flags:?}, {end}");
            assert!(second.elapsed > secs(10), "{second:?}");
            assert_ne!(second.session(), first.session());
        });
    }
}

#[test]
fn c_sav_4_failed_save_holds_its_name_across_a_restart_until_it_is_discarded() {
    for flags in KINDS {
        run(async |sim| {
            let lab = Lab::start(&sim, &Cluster::THREE_REGIONS, flags).await;
            let worker = &lab.sidecar.worker;
            let saved = lab.call("ada").await.session();
            lab.fixture.end_session(&saved).await;
            let unsaved = lab.call("ada").await.session();
            lab.add_worker().await;
            lab.storage
                .change(worker, |commands| commands.save_fails = true);
            lab.fixture.end_session(&unsaved).await;
            lab.sidecar.process.kill();
            lab.start_sidecar(worker);

            let blocked = lab.call("ada").await;
            assert!(
                blocked.details.starts_with(NO_WORKER) && blocked.details.contains("the save"),
                "{blocked:?}"
            );
            let status = lab.status().await;
            let cure = format!("session end {unsaved} --discard");
            assert!(
                [Storage::ERROR, "first", "ada", &cure]
                    .iter()
                    .all(|part| status.contains(part)),
                "{status}"
            );
            assert!(
                lab.storage
                    .runs()
                    .iter()
                    .filter(|run| run.has_failed)
                    .count()
                    >= 3
            );

            lab.fixture
                .admin(&["session", "end", &unsaved, "--discard"])
                .await;
            assert_eq!(lab.call("ada").await.sum(), 2);
            lab.storage
                .change(worker, |commands| commands.save_fails = false);
            lab.sidecar.attached(1).await;
            sim.advance(secs(20)).await;
            assert!(!lab.storage.has_saved(&unsaved) && !lab.status().await.contains("--save"));
            assert!(text(&lab.explain(&unsaved).await["summary"]).contains("discarded"));
        });
    }
}

#[test]
fn c_sav_4_name_waits_again_if_its_sidecar_returns_before_an_open() {
    for (flags, has_ended) in KINDS
        .into_iter()
        .flat_map(|flags| [(flags, true), (flags, false)])
    {
        run(async |sim| {
            let lab = Lab::start(&sim, &Cluster::THREE_REGIONS, flags).await;
            let worker = &lab.sidecar.worker;
            let id = lab.call("ada").await.session();
            lab.add_worker().await;
            lab.storage
                .change(worker, |commands| commands.save_time = secs(15));
            if has_ended {
                lab.fixture.end_session(&id).await;
            }
            lab.sidecar.process.kill();
            sim.advance(secs(40)).await;
            lab.start_sidecar(worker);
            sim.advance(secs(3)).await;
            assert_eq!(lab.call("ada").await.sum(), 2, "{flags:?}, {has_ended}");
        });
    }
}

#[test]
fn c_sav_5_late_save_has_a_lower_serial_and_delays_no_open() {
    for flags in KINDS {
        run(async |sim| {
            let lab = Lab::start(&sim, &Cluster::THREE_REGIONS, flags).await;
            let worker = &lab.sidecar.worker;
            let old = lab.call("ada").await.session();
            lab.call("ada").await;
            lab.add_worker().await;
            sim.network().set_isolated(worker.machine().ip(), true);
            sim.advance(secs(20)).await;
            let new = lab.call("ada").await;
            assert_eq!((new.sum(), &*new.worker()), (1, "second"));

            lab.storage
                .change(worker, |commands| commands.save_fails = true);
            sim.network().set_isolated(worker.machine().ip(), false);
            sim.advance(secs(20)).await;
            lab.fixture
                .end_session(&lab.call("ada").await.session())
                .await;
            let next = lab.call("ada").await;
            assert_eq!(next.sum(), 3);

            lab.storage
                .change(worker, |commands| commands.save_fails = false);
            sim.advance(secs(10)).await;
            let [old, next] = [lab.explain(&old).await, lab.explain(&next.session()).await];
            assert!(text(&old["summary"]).contains("saved late"), "{old}");
            assert_eq!(old["session_key"], next["session_key"]);
            assert!(text(&old["serial"]) < text(&next["serial"]));
        });
    }
}

#[test]
fn c_sav_5_key_depends_on_the_name_and_survives_a_new_version() {
    run(async |sim| {
        let lab = Lab::start(&sim, &ONE_NODE, &[]).await;
        for name in ["ada", "bob"] {
            let response = lab.call(name).await;
            assert_eq!(response.sum(), 1);
            lab.fixture.end_session(&response.session()).await;
        }
        let cluster = &lab.fixture.cluster;
        let version = lab
            .function
            .add_version(cluster, &Vec::from_iter(POLICY.split(' ')))
            .await;
        let worker = Worker::start(&sim, "new", "eu");
        lab.storage
            .start(cluster, &version, &worker, &[])
            .attached(1)
            .await;
        let connection = lab.fixture.connect(0).await;
        let moved = connection.sum(&version.headers(&[(NAME, "ada")]), 1).await;
        assert_eq!((moved.sum(), &*moved.worker()), (2, "new"));
    });
}

#[test]
fn k_sav_2_save_precedes_on_end_and_a_dead_workers_state_is_lost() {
    run(async |sim| {
        let lab = Lab::start(&sim, &ONE_NODE, &[]).await;
        let worker = &lab.sidecar.worker;
        lab.storage
            .change(worker, |commands| commands.save_time = secs(5));
        let saved = lab.call("ada").await.session();
        lab.fixture.end_session(&saved).await;
        sim.advance(secs(4)).await;
        assert!(worker.ended().is_empty());
        let lost = lab.call("ada").await.session();
        assert_eq!(worker.ended()[0].0, saved);

        worker.restart();
        sim.advance(secs(3)).await;
        let next = lab.call("ada").await;
        assert!(next.sum() == 2 && next.elapsed < secs(2), "{next:?}");
        assert!(text(&lab.explain(&lost).await["summary"]).contains("lost with its worker"));
        assert!(!lab.storage.has_saved(&lost));
    });
}

#[test]
fn k_drn_1_drain_of_a_recycled_worker_lasts_until_undrain() {
    run(async |sim| {
        let lab = Lab::start(&sim, &ONE_NODE, &["--recycle"]).await;
        lab.storage
            .change(&lab.sidecar.worker, |commands| commands.save_time = secs(2));
        let id = lab.call("ada").await.session();
        sim.advance(millis(1_300)).await;
        lab.fixture.admin(&["worker", "drain", "first"]).await;
        assert!(lab.call("bob").await.details.starts_with(NO_WORKER));
        assert!(lab.storage.has_saved(&id));
        lab.fixture.admin(&["worker", "undrain", "first"]).await;
        assert_eq!(lab.call("ada").await.sum(), 2);
    });
}

#[test]
fn c_rsm_12_max_age_counts_from_the_slot_and_ends_a_session_in_use() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let policy = ["--slots", "1", "--max-age", "10s", "--queue", "1m"];
        let (function, _sidecar) = fixture.serve("lab", &policy).await;
        let turn = async |name| {
            let connection = fixture.connect(0).await;
            let mut stream = connection.start(ECHO, &function.headers(&[(NAME, name)]));
            let id = stream.session().await.expect("a session");
            let began = sim.elapsed();
            assert_eq!(stream.receive().await, None);
            let lasted = sim.elapsed() - began;
            assert!((millis(9_500)..secs(11)).contains(&lasted), "{lasted:?}");
            assert_eq!(
                fixture.admin(&["session", "explain", &id]).await["reason"],
                "max_age"
            );
        };
        tokio::join!(turn("ada"), turn("bob"));
    });
}

#[test]
fn c_sav_3_users_of_a_drained_region_get_their_turns() {
    run(async |sim| {
        let lab = Lab::start(&sim, &Cluster::THREE_REGIONS, &["--recycle"]).await;
        let Lab {
            fixture, function, ..
        } = &lab;
        fixture
            .admin(&[
                "version",
                "set",
                &function.version,
                "--queue",
                "10m",
                "--protect",
                "1s",
            ])
            .await;
        for node in &fixture.nodes[1..] {
            let worker = Worker::start(&sim, &format!("gpu-{}", node.region), &node.region);
            worker.set_restart_time(secs(4));
            let flags = ["--recycle", "--health", "http:/health"];
            lab.storage
                .start(&fixture.cluster, function, &worker, &flags)
                .attached(1)
                .await;
        }
        let end = sim.elapsed() + secs(240);
        let visit = async |number: usize| {
            let user = function
                .for_user(&fixture.cluster, &format!("user{number}"))
                .await;
            let name = number.to_string();
            let mut visits = 0;
            while sim.elapsed() < end {
                let headers = user.headers(&[(NAME, &name)]);
                let call = fixture.post(number % 3, &headers);
                visits += u32::from(
                    tokio::time::timeout(end - sim.elapsed(), call)
                        .await
                        .is_ok_and(|reply| reply.status == 200),
                );
                sim.advance(secs(3)).await;
            }
            visits
        };
        let drain = async {
            sim.advance(secs(10)).await;
            fixture.admin(&["worker", "drain", "first"]).await;
        };
        let (visits, ()) = tokio::join!(futures::future::join_all((0..18).map(visit)), drain);
        let [of_drained, others @ ..] =
            [0, 1, 2].map(|region| visits.iter().skip(region).step_by(3).sum::<u32>());
        assert!(
            others.iter().all(|other| 2 * of_drained > *other),
            "{visits:?}"
        );
    });
}
