//! Tests that an operator can find out what has happened to a user, from the events of sessions and the lists (O-WHY-2, O-CAL-1).

use crate::admin::support::{assert_contains, rows, text};
use crate::calls::support::{Fixture, NAME, ONE_NODE};
use pontoon_net::clock;
use pontoon_sim::{Cluster, ECHO, Sidecar, Worker, millis, run, secs};
use serde_json::Value;

const POLICY: [&str; 4] = ["--slots=1", "--protect=10m", "--grace=20s", "--wait=5s"];

async fn explain(fixture: &Fixture, what: &str) -> Value {
    fixture.sim.advance(millis(500)).await;
    fixture.admin(&["session", "explain", what]).await
}

/// The log lines of all nodes with this message.
fn logged(fixture: &Fixture, message: &str) -> Vec<String> {
    let logs = Vec::from_iter(fixture.nodes.iter().map(|node| node.log())).concat();
    logs.lines()
        .filter(|line| line.contains(message))
        .map(str::to_owned)
        .collect()
}

#[test]
fn o_why_2_name_or_user_leads_to_the_earlier_session_and_its_true_cause() {
    let causes = ["evicted", "sidecar_stopped", "worker_died", "unreachable"];
    for (cause, name) in causes
        .into_iter()
        .flat_map(|cause| [(cause, &[(NAME, "room")][..]), (cause, &[])])
    {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
            let function = fixture.create("lab", &POLICY).await;
            let gus = function.for_user(&fixture.cluster, "gus").await;
            let first = Sidecar::attach(
                &fixture.cluster,
                &function,
                "first",
                "us-west",
                &["--drain-timeout=2s"],
            )
            .await;
            let lost = fixture.post(0, &gus.headers(name)).await.id();
            match cause {
                "evicted" => drop(fixture.admin(&["worker", "evict", "first"]).await),
                "sidecar_stopped" => first.process.terminate(),
                "worker_died" => first.worker.process().kill(),
                _ => sim
                    .network()
                    .set_isolated(first.worker.machine().ip(), true),
            }
            sim.advance(secs(30)).await;
            first.process.kill();
            fixture.attach(&function, "second").await;
            assert_eq!(
                fixture
                    .post(2, &gus.headers(&[("nvcf-reqid", &lost)]))
                    .await
                    .status,
                404
            );
            let new = fixture.post(2, &gus.headers(name)).await.id();

            let explained = explain(&fixture, name.first().map_or("gus", |(_, name)| name)).await;
            assert_eq!(explained["request_id"], new);
            let [earlier] = rows(&explained["others"]) else {
                panic!("{explained}");
            };
            let fields = [
                "request_id",
                "user",
                "function",
                "worker",
                "reason",
                "cause",
            ];
            let expected = [&lost, "gus", "lab", "first", "worker_lost", cause];
            assert_eq!(fields.map(|field| text(&earlier[field])), expected);
            let old = explain(&fixture, &lost).await;
            assert_eq!(
                ["subject", "worker", "cause"].map(|field| text(&old[field])),
                ["gus", "first", cause]
            );

            assert_eq!(logged(&fixture, "a session has opened").len(), 2);
            let [line] = &logged(&fixture, "a session has ended")[..] else {
                panic!("not one line");
            };
            assert_contains(
                line,
                &[&lost, "gus", "lab", "first", cause, text(&old["version"])],
            );
            assert_eq!(line.contains("room"), !name.is_empty());
        });
    }
}

#[test]
fn o_why_2_failed_open_is_explained_by_its_name() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.create("lab", &POLICY).await;
        let call = async |name| {
            fixture
                .post(1, &function.headers(&[(NAME, name)]))
                .await
                .status
        };
        assert_eq!(call("ada").await, 504);
        fixture.attach(&function, "gpu").await;
        assert_eq!([call("bob").await, call("ada").await], [200, 504]);
        let explained = explain(&fixture, "ada").await;
        assert_eq!(
            [&explained["state"], &explained["cause"]],
            ["failed", "busy"]
        );
        assert_eq!(explained["others"][0]["cause"], "no_worker");
        assert_eq!(logged(&fixture, "a session has failed to open").len(), 2);
    });
}

#[test]
fn o_why_2_pause_is_recorded_once_and_shown_for_the_sessions_that_it_overlaps() {
    for (layout, seconds) in [&ONE_NODE[..], &Cluster::THREE_REGIONS]
        .into_iter()
        .flat_map(|layout| [3, 6, 15, 40].map(|seconds| (layout, seconds)))
    {
        run(async |sim| {
            let fixture = Fixture::start(&sim, layout).await;
            let (function, sidecar) = fixture
                .serve("lab", &["--slots=2", "--protect=10m", "--grace=20s"])
                .await;
            let before = fixture.post(0, &function.headers(&[])).await.id();
            sim.network()
                .set_isolated(sidecar.worker.machine().ip(), true);
            sim.advance(secs(seconds)).await;
            sim.network()
                .set_isolated(sidecar.worker.machine().ip(), false);
            sim.advance(secs(10)).await;
            let after = fixture.post(0, &function.headers(&[])).await.id();

            let pauses = async |id| {
                let explained = explain(&fixture, id).await;
                let all = rows(&explained["happenings"]).iter();
                Vec::from_iter(
                    all.filter(|one| one["what"] == "paused")
                        .map(|one| text(&one["text"]).to_owned()),
                )
            };
            let [pause] = &pauses(&before).await[..] else {
                panic!("{seconds} s: {:?}", pauses(&before).await);
            };
            let shown = pause
                .split(' ')
                .find_map(|word| word.parse::<f64>().ok())
                .expect("a duration");
            assert!(
                (-1.0..5.0).contains(&(shown - seconds as f64)),
                "{seconds} s: {pause}"
            );
            assert_eq!(pauses(&after).await, [""; 0]);
            assert_eq!(
                logged(&fixture, "was unreachable, and has returned").len(),
                1
            );
        });
    }
}

#[test]
fn o_why_2_restart_that_keeps_a_session_is_no_pause_of_the_network() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("lab", &POLICY).await;
        let worker = Worker::start(&sim, "gpu", "eu");
        sim.network().show_processes(worker.machine().ip());
        let start = || Sidecar::start_without_on_end(&fixture.cluster, &function, &worker, &[]);
        let sidecar = start();
        let id = fixture.post(0, &function.headers(&[])).await.id();
        sidecar.process.terminate();
        sidecar.process.exited().await;
        start().attached(1).await;
        assert_contains(
            &explain(&fixture, &id).await.to_string(),
            &["held", "sidecar restarted"],
        );
    });
}

#[test]
fn o_cal_1_lists_select_a_user_a_name_and_a_time_and_have_open_streams() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _sidecar) = fixture.serve("lab", &["--slots=4", "--protect=1h"]).await;
        let ada = function.for_user(&fixture.cluster, "ada").await;
        let earlier = clock::utc(clock::unix_seconds());
        let held = fixture
            .post(1, &function.headers(&[(NAME, "desk")]))
            .await
            .id();
        sim.advance(secs(200)).await;
        let connection = fixture.connect(2).await;
        let mut stream = connection.start(ECHO, &ada.headers(&[(NAME, "room")]));
        let streaming = stream.session().await.expect("a session");
        sim.advance(secs(100)).await;

        let sessions = fixture.admin(&["session", "list", "--user", "ada"]).await;
        let [session] = rows(&sessions) else {
            panic!("{sessions}");
        };
        assert_eq!(
            ["name", "function", "worker"].map(|field| text(&session[field])),
            ["room", "lab", "lab"]
        );
        let seconds = |value: &Value| value.as_u64().expect("a number") / 1_000;
        assert!(
            (99..=101).contains(&seconds(&session["age_ms"])) && session["idle_ms"] == 0,
            "{session}"
        );
        let idle = &fixture.session(&held).await["idle_ms"];
        assert!((295..=301).contains(&seconds(idle)), "{idle}");

        let now = clock::utc(clock::unix_seconds());
        let open = [(&*streaming, "open")];
        let ended = [(&*held, "ok")];
        for (filter, expected) in [
            (["--user", "ada"], open),
            (["--name", "room"], open),
            (["--at", &now[11..16]], open),
            (["--name", "desk"], ended),
            (["--at", &earlier], ended),
        ] {
            let listed = fixture.admin(&[&["calls"][..], &filter].concat()).await;
            let calls = rows(&listed["calls"]).iter();
            assert_eq!(
                Vec::from_iter(
                    calls.map(|call| (text(&call["session_id"]), text(&call["result"])))
                ),
                expected,
                "{filter:?}"
            );
        }
    });
}
