//! Tests of `sidecar --server-key-file`, with which a server's own key reaches only that server (C-FWD-14, K-HLT-5).

use crate::calls::support::{Fixture, Llm, ONE_NODE, bearer_only};
use pontoon_sim::{Backup, Function, Sidecar, run, secs};

const AUTO: [&str; 6] = ["--api", "openai", "--models", "auto", "--slots", "1"];
const CHAT: &str = "/v1/chat/completions";

fn start(fixture: &Fixture, function: &Function, name: &str) -> Llm {
    let file = fixture.file(
        &format!("{name}.server"),
        &format!("\u{feff}secret-{name}\r\n"),
    );
    let llm = Llm::with_flags(fixture, function, name, &["--server-key-file", &file]);
    llm.require_key(&format!("secret-{name}"));
    llm.set_models(&[name]);
    llm
}

/// Proves C-FWD-14c.
#[test]
fn c_fwd_14_each_server_gets_its_own_key_through_any_node() {
    for policy in [&AUTO[..], &["--slots", "9"]] {
        run(async |sim| {
            let members = [("n1", "eu"), ("n2", "eu"), ("n3", "us"), ("n4", "us")];
            let fixture = Fixture::start(&sim, &members).await;
            let llm = fixture.create("llm", policy).await;
            let workers = ["a", "b"].map(|name| start(&fixture, &llm, name));
            sim.advance(secs(15)).await;
            for (node, model) in (0..4).flat_map(|node| [(node, "a"), (node, "b")]) {
                let body = if policy == AUTO {
                    format!(r#"{{"model":"{model}"}}"#)
                } else {
                    String::new()
                };
                let reply = fixture
                    .http(node)
                    .await
                    .post(CHAT, &llm.headers(&[]), body)
                    .await;
                assert!(policy != AUTO || reply.json()["worker"] == model);
                assert_eq!(reply.status, 200);
            }
            let own = [
                ("x-pontoon-authorization", &*llm.bearer),
                ("function-id", &llm.function),
                ("authorization", "Bearer mine"),
            ];
            // It is a placeholder on OpenAI's routes, and may be an admin key on management routes.
            for (path, is_replaced) in [(CHAT, policy == AUTO), ("/flush_cache", false)] {
                let reply = fixture
                    .http(0)
                    .await
                    .post(path, &own, r#"{"model":"a"}"#)
                    .await;
                assert_eq!(
                    (reply.status, reply.body.contains("Bearer mine")),
                    (if is_replaced { 200 } else { 401 }, !is_replaced),
                    "{reply:?}"
                );
            }
            sim.advance(secs(3)).await;
            assert_eq!(
                fixture.health(&[]).await.1["warnings"]
                    .to_string()
                    .matches("401")
                    .count(),
                0
            );
            let listed = workers[0]
                .sidecar
                .listed()
                .await
                .expect("a worker")
                .to_string();
            assert!(!(sim.log() + &listed).contains("secret-"));
        });
    }
}

/// Proves K-HLT-5b.
#[test]
fn k_hlt_5_health_and_check_name_the_option_if_the_server_wants_a_key() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        let worker = Llm::attach(&fixture, &llm, "a", &["a"]).await;
        worker.require_key("secret");
        let reply = fixture
            .http(0)
            .await
            .post(CHAT, &bearer_only(&llm), r#"{"model":"a"}"#)
            .await;
        assert_eq!(reply.status, 401);
        sim.advance(secs(30)).await;
        let status = fixture.nodes[0]
            .command(&["status"])
            .await
            .expect("a status");
        assert!(status.contains("--server-key-file"), "{status}");

        let files = ["wrong", "secret"].map(|key| fixture.file(key, key));
        for (flags, code, is_named) in [
            (&["--check"][..], 0, true),
            (&["--check", "--server-key-file", &files[0]], 77, true),
            (&["--check", "--server-key-file", &files[1]], 0, false),
        ] {
            let before = sim.log().len();
            let process =
                Sidecar::start(&fixture.cluster, &llm, &worker.sidecar.worker, flags).process;
            assert_eq!(process.exited().await.code, code);
            assert_eq!(
                sim.log()[before..].contains("--server-key-file"),
                is_named,
                "{flags:?}"
            );
        }
    });
}

/// Whether a node's files or Raft store contain a text.
fn is_stored(backup: &Backup, text: &str) -> bool {
    // A simulated disk prints its values as lists of numbers.
    let numbers = format!("{:?}", text.as_bytes());
    format!("{:?} {:?}", backup.files, backup.disk).contains(numbers.trim_matches(['[', ']']))
}

#[test]
fn c_fwd_14b_server_key_is_not_written_to_a_nodes_disk() {
    for (policy, body) in [
        (&AUTO[..], r#"{"model":"gpu-one"}"#),
        (&["--slots", "9"][..], ""),
    ] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let llm = fixture.create("llm", policy).await;
            let _worker = start(&fixture, &llm, "gpu-one");
            sim.advance(secs(15)).await;
            let connection = fixture.http(0).await;
            let reply = connection.post(CHAT, &llm.headers(&[]), body).await;
            assert_eq!(reply.status, 200, "{reply:?}");
            drop(connection);
            fixture.nodes[0].stop().await;

            let backup = Backup::of(&fixture.nodes[0]);
            assert!(is_stored(&backup, "gpu-one"), "the worker's name is stored");
            assert!(!is_stored(&backup, "secret-gpu-one"));
        });
    }
}
