//! Tests that the turns of a chat return to one worker (C-ANY-9), and that spare workers come last (C-ANY-10).

use crate::calls::support::{Fixture, Llm, ONE_NODE, text};
use pontoon_sim::{Cluster, Sidecar, run, secs};
use serde_json::json;
use std::collections::BTreeSet;

/// Proves C-ANY-9d.
#[test]
fn c_any_9_turns_reach_one_worker_through_any_node_in_each_api() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let llm = fixture
            .create("llm", &["--api", "openai", "--slots", "8"])
            .await;
        for name in ["a", "b", "c"] {
            Llm::attach(&fixture, &llm, name, &[]).await;
        }
        // Until the credits have arrived, a choice is forced, and is not remembered.
        sim.advance(secs(2)).await;
        let mut used = BTreeSet::new();
        let apis = [
            ("/v1/chat/completions", "messages"),
            ("/v1/messages", "messages"),
            ("/api/chat", "messages"),
            ("/v1/responses", "input"),
        ];
        for (chat, (path, field)) in apis.repeat(3).into_iter().enumerate() {
            let mut messages = Vec::new();
            let mut workers = BTreeSet::new();
            for turn in 0..4 {
                messages.push(
                    json!({"role": "user", "content": format!("Question {turn} of chat {chat}")}),
                );
                let body = json!({field: messages}).to_string();
                let reply = fixture
                    .http(turn % 3)
                    .await
                    .post(path, &llm.headers(&[]), body)
                    .await;
                workers.insert(text(&reply.json()["worker"]).to_owned());
                messages.push(json!({"role": "assistant", "content": "An answer."}));
                sim.advance(secs(1)).await;
            }
            assert_eq!(workers.len(), 1, "{path}: {workers:?}");
            used.extend(workers);
        }
        assert!(used.len() > 1);
        assert_eq!(
            fixture.nodes[0]
                .log()
                .matches("remembered_worker=true")
                .count(),
            12
        );
    });
}

/// Proves C-OBJ-3.
#[test]
fn c_any_14_each_route_that_generates_finds_its_document_without_models() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture
            .create("llm", &["--api", "openai", "--slots", "8"])
            .await;
        for name in ["a", "b", "c"] {
            Llm::attach(&fixture, &llm, name, &[]).await;
        }
        sim.advance(secs(2)).await;
        let connection = fixture.http(0).await;
        let mut used = BTreeSet::new();
        let apis = [
            ("/v1/completions", r#"{"prompt":"DOC"}"#),
            ("/v1/completions", r#"{"prompt":[[DOC],[1]]}"#),
            ("/api/generate", r#"{"prompt":"DOC"}"#),
            ("/generate", r#"{"input_ids":[DOC]}"#),
            ("/infill", r#"{"input_prefix":"DOC"}"#),
            ("/chat/completions", r#"{"messages":[{"content":"DOC"}]}"#),
        ];
        for (document, (path, template)) in apis.into_iter().enumerate() {
            let mut workers = BTreeSet::new();
            for question in 0..6 {
                let prompt = format!("{}{question}", format!("{document}, ").repeat(3_000));
                let reply = connection
                    .post(
                        path,
                        &llm.headers(&[("content-type", "application/json")]),
                        template.replace("DOC", &prompt),
                    )
                    .await;
                workers.insert(text(&reply.json()["worker"]).to_owned());
            }
            assert_eq!(workers.len(), 1, "{path}: {workers:?}");
            used.extend(workers);
        }
        assert!(used.len() > 1);
    });
}

/// Proves C-SCH-2b.
#[test]
fn c_any_10_open_takes_a_spare_after_unused_slots_and_before_any_preemption() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture
            .create("sums", &["--slots", "2", "--window", "5m"])
            .await;
        let spare = Sidecar::attach(
            &fixture.cluster,
            &function,
            "rented",
            "eu",
            &["--spare-after", "1m"],
        )
        .await;
        fixture.attach(&function, "own").await;
        assert_eq!(spare.listed().await.expect("a worker")["state"], "spare");
        let mut workers = Vec::new();
        for _ in 0..4 {
            workers.push(
                fixture
                    .connect(0)
                    .await
                    .sum(&function.headers(&[]), 1)
                    .await
                    .worker(),
            );
            sim.advance(secs(2)).await;
        }
        assert_eq!(workers, ["own", "own", "rented", "rented"]);
    });
}

#[test]
fn c_any_10_call_waits_for_a_spare_also_beyond_the_wait_without_workers() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture
            .create(
                "sums",
                &[
                    "--stateless",
                    "--slots",
                    "1",
                    "--wait",
                    "4s",
                    "--queue",
                    "20s",
                ],
            )
            .await;
        Sidecar::attach(
            &fixture.cluster,
            &function,
            "rented",
            "eu",
            &["--spare-after", "1m"],
        )
        .await;
        fixture.attach(&function, "own").await;
        let connection = fixture.connect(0).await;
        let mut held = connection.start(pontoon_sim::ECHO, &function.headers(&[]));
        assert!(held.exchange("hello").await.is_some());
        let began = sim.elapsed();
        assert_eq!(
            connection.sum(&function.headers(&[]), 1).await.worker(),
            "rented"
        );
        assert_eq!((sim.elapsed() - began).as_secs(), 10);
    });
}
