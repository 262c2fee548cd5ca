//! Tests of the errors that a sidecar reports for a wrong key, worker address or node port.

use crate::admin::support::{EXIT_TIMEOUT, assert_contains, await_log, single_node};
use pontoon_sim::{Function, Sidecar, Worker, run, secs};
use serde_json::json;

#[test]
fn k_att_1_sidecar_with_invalid_key_exits() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let function = Function::create(&cluster, "demo", &["--slots", "1"]).await;
        node.admin(&["key", "revoke", &function.worker_key_id])
            .await;
        let worker = Worker::start(&sim, "w1", "eu");
        for key in [
            "not-a-key",
            function.bearer.trim_start_matches("Bearer "),
            &function.worker_key,
        ] {
            let with_key = Function {
                worker_key: key.to_owned(),
                ..function.clone()
            };
            let process = Sidecar::start(&cluster, &with_key, &worker, &[]).process;
            let exit = sim
                .within(EXIT_TIMEOUT, "the sidecar exits", async || process.exit())
                .await;
            assert!(exit.code != 0 && exit.text.contains("key"), "{exit:?}");
            assert!(!process.log().contains(key), "{key} is in the log");
        }
        assert_eq!(node.admin(&["worker", "list"]).await, json!([]));
    });
}

#[test]
fn sidecar_exits_if_its_worker_is_unreachable() {
    run(async |sim| {
        let (cluster, _) = single_node(&sim).await;
        let function = Function::create(&cluster, "demo", &["--slots", "1"]).await;
        let worker = Worker::new(&sim, "w1", "eu");
        let start = sim.elapsed();
        let exit = Sidecar::start(&cluster, &function, &worker, &["--worker-wait", "2"])
            .process
            .exited()
            .await;
        let waited = sim.elapsed() - start;
        assert!((secs(2)..secs(3)).contains(&waited), "{waited:?}");
        assert_ne!(exit.code, 0);
        assert_contains(&exit.text, &[Worker::ADDRESS]);
    });
}

#[test]
fn sidecar_at_wrong_node_port_names_the_worker_port() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let function = Function::create(&cluster, "demo", &["--slots", "1"]).await;
        for listener in ["admin", "client"] {
            let worker = Worker::start(&sim, listener, "eu");
            let address = node.address(listener).to_string();
            let sidecar = Sidecar::start(&cluster, &function, &worker, &["--nodes", &address]);
            await_log(&sim, &sidecar.process, &["not the worker port", "10086"]).await;
        }
    });
}
