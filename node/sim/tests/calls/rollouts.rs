//! Tests that the commands of a rollout affect only new sessions, however a client finds its session.

use crate::calls::support::{App, Fixture, NAME, ONE_NODE, any_version, cookie, text};
use pontoon_sim::{run, secs};
use serde_json::json;

/// `OLD` and `NEW` are the versions, and `KEY` is the old one's worker key.
const COMMANDS: [&[&str]; 7] = [
    &["version set OLD --state inactive"],
    &[
        "version set NEW --state inactive",
        "version set OLD --state inactive",
    ],
    &["function weigh app NEW=100"],
    &[
        "function weigh app NEW=100",
        "version set OLD --state inactive",
    ],
    &["version set OLD --regions us"],
    &["worker drain old"],
    &["key revoke KEY --keep-calls"],
];

/// Proves C-RSM-1b.
#[test]
#[ignore = "slow"]
fn c_err_5_sessions_continue_after_every_command_of_a_rollout() {
    check_rollouts(&COMMANDS[1..]);
}

#[test]
fn c_err_5_sessions_continue_after_their_version_is_deactivated() {
    check_rollouts(&COMMANDS[..1]);
}

fn check_rollouts(rollouts: &[&[&str]]) {
    for &commands in rollouts {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu"), ("n3", "us")]).await;
            let old = fixture
                .create("app", &["--slots", "8", "--session-key", "header:x-room"])
                .await;
            App::attach_in(&fixture, &old, "old", "eu").await;
            let minter = fixture.with_key(&old, &["--may-mint"]).await;
            let request = json!({"function": "app", "subject": "ada", "name": "own"}).to_string();
            let bearer = [("authorization", &*minter.bearer)];
            let token = fixture
                .http(0)
                .await
                .post("/.pontoon/tokens", &bearer, request)
                .await
                .json();
            let token = format!("Bearer {}", text(&token["token"]));
            let by_id = fixture.get(0, "/", &old.headers(&[])).await.id();
            let by_cookie = cookie(&fixture.get(0, "/", &old.headers(&[])).await.id());
            let more = [
                [("nvcf-reqid", &*by_id)],
                [("cookie", &*by_cookie)],
                [(NAME, "room")],
                [("x-room", "hall")],
            ];
            let mut clients = Vec::new();
            let ways = more.iter().map(|more| any_version(&old, more));
            let ways = ways.chain([
                old.headers(&more[0]),
                vec![("authorization", &*token)],
                any_version(&old, &[]),
            ]);
            for headers in ways {
                let connection = fixture.http(0).await;
                let id = connection.send("GET", "/", &headers).await.id();
                clients.push((connection, headers, id));
            }

            // The new version has another interface.
            let new = old.add_version(&fixture.cluster, &["--slots", "8"]).await;
            App::attach_in(&fixture, &new, "new", "eu").await;
            for command in commands {
                let command = command
                    .replace("OLD", &old.version)
                    .replace("NEW", &new.version)
                    .replace("KEY", &old.worker_key_id);
                fixture.admin(&Vec::from_iter(command.split(' '))).await;
            }
            sim.advance(secs(12)).await;
            for (number, (connection, headers, id)) in clients.iter().enumerate() {
                let mut replies = vec![connection.send("GET", "/", headers).await];
                let is_pinned = number + 1 == clients.len();
                if !is_pinned {
                    replies.push(fixture.get(2, "/", headers).await);
                }
                for reply in replies {
                    assert_eq!(
                        (reply.status, &reply.id()),
                        (200, id),
                        "{commands:?} {headers:?}"
                    );
                }
            }
            if commands.len() == 1 {
                let reply = fixture
                    .get(0, "/", &any_version(&old, &[(NAME, "late")]))
                    .await;
                assert_eq!(reply.json()["worker"], "new", "{commands:?}");
            }
        });
    }
}

#[test]
fn o_cmd_2_new_version_copies_the_newest_unless_from_names_another() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let admin = async |line: &str| fixture.admin(&Vec::from_iter(line.split(' '))).await;
        let notes = async |flags: &str| {
            let line = format!("version create --function lab {flags}");
            fixture.notes(&Vec::from_iter(line.split(' '))).await
        };
        let first = admin("publish lab --slots 8 --private --protect 8h").await;
        assert_eq!(first["version"]["policy"]["queue_ms"], 120_000);

        let copy =
            admin("version create --function lab --name v2 --from lab/v1 --slots 1 --window 10m")
                .await;
        let mut expected = first["version"]["policy"].clone();
        expected["slots"] = json!(1);
        expected["window_ms"] = json!(600_000);
        expected["window_max_ms"] = json!(600_000);
        assert_eq!(copy["policy"], expected);

        let copied = notes("--name a --protect 1h").await;
        assert!(copied.contains("the settings of version v2;"), "{copied}");
        expected["protect_ms"] = json!(3_600_000);
        assert_eq!(
            admin("version create --function lab").await["policy"],
            expected
        );
        let fresh =
            admin("version create --function lab --name b --from none --shared --pin connection")
                .await;
        assert_eq!(fresh["policy"]["protect_ms"], 0);
        assert_eq!(
            admin("version create --function lab").await["policy"],
            fresh["policy"]
        );
        admin("version create --function lab --name c --from v1 --stateless --retry").await;
        let retrying =
            admin("version create --function lab --from c --affinity header:x-user").await;
        assert_eq!(retrying["policy"]["retry"], true);

        let private = ["version", "create", "--function", "lab", "--private"];
        assert!(fixture.admin_error(&private).await.contains("--from none"));
        admin("version create --function lab --name d --from none --session-key subject").await;
        let rooms = admin("version create --function lab --session-key query:room").await;
        assert_eq!(rooms["policy"]["private"], false);

        let unknown = ["version", "create", "--function", "lab", "--from", "v9"];
        assert!(fixture.admin_error(&unknown).await.contains("v9"));
        assert!(admin("worker token lab/v2").await["worker_token"].is_string());
    });
}
