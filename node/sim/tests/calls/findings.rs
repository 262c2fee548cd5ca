//! Tests that `status`, `cluster health`, `usage` and the metrics agree with the clients about failed calls.

use crate::calls::support::{Fixture, Llm, ONE_NODE, Ollama, bearer_only};
use pontoon_sim::{run, secs};
use serde_json::json;

const AUTO: [&str; 4] = ["--api", "openai", "--models", "auto"];
const CHAT: &str = r#"{"model":"small"}"#;

#[test]
fn o_wrn_3_c_eje_1_all_screens_show_streams_that_end_in_an_error_until_calls_succeed() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu")]).await;
        let llm = fixture.create("llm", &AUTO).await;
        let server = Ollama::attach(&fixture, &llm, "gpu", &["small"]).await;
        sim.advance(secs(15)).await;
        let chat = async |count| {
            for _ in 0..count {
                let reply = fixture
                    .http(0)
                    .await
                    .post("/api/chat", &bearer_only(&llm), CHAT)
                    .await;
                assert_eq!(reply.status, 200);
            }
            sim.advance(secs(3)).await;
        };
        let other = &fixture.nodes[1];
        let screens = async || {
            let health = other
                .command(&["cluster", "health"])
                .await
                .expect("only warnings");
            (health, other.command(&["status"]).await.expect("a status"))
        };
        server.end_chats_with(json!({"error": "the runner has stopped"}));
        chat(6).await;
        let (health, status) = screens().await;
        assert!(
            health.starts_with("Calls to small are failing\nwarning: worker gpu")
                && health.contains("an error event"),
            "{health}"
        );
        assert!(
            status.contains("Calls to small are failing.") && !status.contains("serving"),
            "{status}"
        );
        let series = r#"pontoon_findings{kind="failed_calls",severity="warning",subject="small"}"#;
        assert_eq!(other.metric(series).await, 1.0);
        assert_eq!(fixture.admin(&["usage"]).await["rows"][0]["failures"], 6);

        server.end_chats_with(json!({"done": true}));
        chat(32).await;
        let (health, _) = screens().await;
        assert!(
            health.starts_with("healthy") && health.contains("6 failed in 5 min"),
            "{health}"
        );
        sim.advance(secs(360)).await;
        let (code, health) = fixture.health(&["--strict"]).await;
        assert_eq!(
            (
                code,
                &health["verdict"]["level"],
                &health["notes"][0]["kind"]
            ),
            (0, &json!("good"), &json!("tolerance")),
            "{health}"
        );
        assert!(screens().await.1.contains("No problems."));
    });
}

#[test]
fn k_hlt_5_server_that_lacks_its_key_is_ejected_but_not_for_a_clients_own_key() {
    for (own, failures) in [(None, 5), (Some(("authorization", "Bearer wrong")), 0)] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let llm = fixture.create("llm", &AUTO).await;
            Llm::attach(&fixture, &llm, "open", &["small"]).await;
            Llm::attach(&fixture, &llm, "locked", &["small"])
                .await
                .require_key("secret");
            sim.advance(secs(15)).await;
            let headers = Vec::from_iter(
                [("x-pontoon-authorization", &*llm.bearer)]
                    .into_iter()
                    .chain(own),
            );
            let mut rejected = 0;
            for _ in 0..60 {
                let reply = fixture
                    .http(0)
                    .await
                    .post("/v1/embeddings", &headers, CHAT)
                    .await;
                rejected += u32::from(reply.status == 401);
            }
            assert!(
                if own.is_some() {
                    rejected > 5
                } else {
                    rejected == 5
                },
                "{rejected}"
            );
            assert_eq!(
                fixture.admin(&["usage"]).await["rows"][0]["failures"],
                failures
            );
        });
    }
}

#[test]
fn o_sta_1_function_without_workers_and_calls_is_no_problem() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        fixture.create("idle", &[]).await;
        let status = fixture.nodes[0]
            .command(&["status"])
            .await
            .expect("a status");
        assert!(
            status.contains("no worker") && status.ends_with("No problems.\n"),
            "{status}"
        );
    });
}
