//! Tests the log fields and metrics from which usage is billed and functions are monitored.

use crate::calls::support::{Fixture, NO_SESSION, ONE_NODE, UNKNOWN_ID};
use pontoon_sim::{run, secs};

#[test]
fn o_log_2_calls_and_session_ends_name_tenant_function_subject_and_key() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture.serve("llm", &[]).await;
        let caller = fixture.with_key(&function, &["--subject", "ada"]).await;
        let id = fixture.post(0, &caller.headers(&[])).await.id();
        fixture.end_session(&id).await;
        assert_eq!(
            fixture
                .post(0, &caller.headers(&[("nvcf-reqid", UNKNOWN_ID)]))
                .await
                .status,
            404
        );
        sim.advance(secs(2)).await;

        let log = fixture.nodes[0].log();
        let account = [
            format!("tenant={}", caller.tenant),
            format!("function={}", caller.function),
            "subject=ada".to_owned(),
            format!("key={}", caller.key_id),
        ];
        for marks in [
            ["total_us=", &id],
            ["lasted_ms=", &id],
            ["total_us=", NO_SESSION],
        ] {
            let line = log
                .lines()
                .find(|line| marks.iter().all(|mark| line.contains(mark)));
            let line = line
                .unwrap_or_else(|| panic!("no line with {marks:?} in {log}"))
                .replace('"', "");
            assert!(account.iter().all(|field| line.contains(field)), "{line}");
        }
    });
}

#[test]
fn metrics_count_calls_and_slots_by_function() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, sidecar) = fixture
            .serve("llm", &["--slots", "1", "--wait", "2s"])
            .await;
        let metric = async |name: &str, more: &str| {
            let labels = format!(
                r#"function="llm",tenant="llm",function_id="{}"{more}"#,
                function.function
            );
            fixture.nodes[0]
                .metric(&format!("pontoon_function_{name}{{{labels}}}"))
                .await
        };
        let held = fixture.hold(0, &function, &sidecar.worker).await;
        assert_eq!(fixture.post(0, &function.headers(&[])).await.status, 504);
        assert_eq!(metric("slots_used", "").await, 1.0);
        sidecar.worker.release();
        assert_eq!(held.await.status, 200);
        sim.advance(secs(1)).await;

        for status in ["ok", "unavailable"] {
            assert_eq!(
                metric("calls_total", &format!(",status=\"{status}\"")).await,
                1.0,
                "{status}"
            );
        }
        for (name, seconds) in [("queue", 2.0), ("first_byte", 2.0), ("call_duration", 4.0)] {
            let sum = metric(&format!("{name}_seconds_sum"), "").await;
            assert!((seconds..seconds + 0.2).contains(&sum), "{name}: {sum}");
        }
    });
}
