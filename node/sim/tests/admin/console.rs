//! Tests of the web console's assets and JSON endpoints (O-CON-1). Simulated nodes listen beyond loopback, so it requires a
//! token.

use crate::admin::support::{
    HttpResponse, assert_contains, body, create_key, deploy, header, open_session, rows,
    single_node,
};
use pontoon_sim::{Client, Cluster, Node, Sidecar, Sim, run, secs};
use serde_json::Value;

/// A client of the console of one node.
struct Console {
    client: Client,
    node: Node,
    authorization: String,
}

impl Console {
    async fn as_viewer(sim: &Sim, node: Node) -> Console {
        let (viewer, _) = create_key(&node, &["viewer"]).await;
        Console {
            client: Client::new(sim),
            node,
            authorization: format!("Bearer {viewer}"),
        }
    }

    async fn request(&self, method: &str, path: &str) -> HttpResponse {
        let headers = [("authorization", &*self.authorization)];
        let response = self
            .client
            .http1(self.node.address("ops"), method, path, &headers, "");
        response.await.expect("a response")
    }
}

#[test]
fn o_con_1_page_and_assets_are_served() {
    run(async |sim| {
        let console = Console::as_viewer(&sim, single_node(&sim).await.1).await;
        let page = console.request("GET", "/").await;
        assert_eq!(page.status(), 200);
        let policy = header(&page, "content-security-policy").expect("a policy");
        assert!(
            policy.starts_with("default-src 'none'; script-src 'self'"),
            "{policy}"
        );
        let assets: Vec<&str> = body(&page)
            .split('"')
            .filter(|part| part.starts_with("/console/"))
            .collect();
        assert_eq!(assets.len(), 7, "{assets:?}");
        for asset in assets {
            assert_eq!(console.request("GET", asset).await.status(), 200, "{asset}");
        }
    });
}

#[test]
fn o_con_1_overview_filters_workers() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = deploy(&cluster).await;
        Sidecar::attach(&cluster, &function, "w2", "us-west", &[]).await;
        let console = Console::as_viewer(&sim, cluster.node("us-east-1")).await;
        let response = console.request("GET", "/console/look?q=us-east").await;
        let overview: Value = serde_json::from_str(body(&response)).expect("JSON");
        assert_eq!(overview["nodes"]["total"], 3, "{overview}");
        assert_eq!(overview["workers"]["total"], 2, "{overview}");
        assert_eq!(overview["workers"]["found"], 1, "{overview}");

        let node = cluster.node("us-east-1");
        let _session = open_session(&sim, &node, &function.headers(&[])).await;
        let subject = node.admin(&["session", "list"]).await[0]["subject"].clone();
        // The subject is also the function's name.
        let path = format!("/console/look?q={}", subject.as_str().expect("a subject"));
        let found: Value =
            serde_json::from_str(body(&console.request("GET", &path).await)).expect("JSON");
        assert_eq!(rows(&found["sessions"]["rows"]).len(), 1, "{found}");
    });
}

#[test]
fn o_con_1_headline_and_graphs_cover_the_whole_cluster() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _sidecar) = deploy(&cluster).await;
        let console = Console::as_viewer(&sim, cluster.node("n1")).await;
        let get = async |path| {
            serde_json::from_str::<Value>(body(&console.request("GET", path).await)).expect("JSON")
        };
        let await_headline = async |level: &str, text: &str| {
            let check = async || {
                let verdict = get("/console/look").await["verdict"].take();
                let matches = verdict["level"] == level
                    && verdict["text"]
                        .as_str()
                        .is_some_and(|all| all.starts_with(text));
                if matches { Ok(verdict) } else { Err(verdict) }
            };
            sim.retry(secs(15), text, check).await
        };
        open_session(&sim, &cluster.node("n2"), &function.headers(&[])).await;
        await_headline("good", "Calls are being served").await;
        let graphs = get("/console/graphs").await;
        let points = rows(&graphs["functions"][&function.function]);
        assert_eq!(
            points
                .iter()
                .filter(|point| point[0].as_f64() > Some(0.0))
                .count(),
            1,
            "{graphs}"
        );

        cluster.node("n2").kill();
        assert_eq!(
            await_headline("warn", "The cluster needs attention").await["stale"],
            ""
        );
        sim.advance(secs(10)).await;
        assert_eq!(get("/console/graphs").await["unheard"][0], "n2");
        cluster.node("n3").kill();
        assert_ne!(await_headline("bad", "No quorum").await["stale"], "");
    });
}

#[test]
fn o_con_1_invalid_requests_are_rejected() {
    run(async |sim| {
        let console = Console::as_viewer(&sim, single_node(&sim).await.1).await;
        for (method, path, status) in [
            ("GET", "/console/other", 404),
            ("GET", "/console/explain?id=x", 400),
            ("POST", "/console/look", 405),
        ] {
            assert_eq!(
                console.request(method, path).await.status(),
                status,
                "{method} {path}"
            );
        }
    });
}

#[test]
fn o_con_1_token_is_required_beyond_loopback() {
    run(async |sim| {
        let mut console = Console::as_viewer(&sim, single_node(&sim).await.1).await;
        for authorization in ["", "Basic ?", "Bearer pnt_w_x"] {
            console.authorization = authorization.to_owned();
            for path in ["/", "/console/page.js", "/console/lately"] {
                let response = console.request("GET", path).await;
                assert_eq!(response.status(), 401, "{authorization} {path}");
                let challenge = header(&response, "www-authenticate");
                assert_eq!(
                    challenge.is_some_and(|all| all.starts_with("Basic ")),
                    path != "/console/lately"
                );
                assert_contains(body(&response), &["--kind viewer"]);
            }
        }
    });
}

#[test]
fn o_con_1_worker_host_is_listed_even_after_the_worker_has_left() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _) = deploy(&cluster).await;
        let sidecar = Sidecar::attach(&cluster, &function, "gone", "eu", &[]).await;
        let listed = sidecar.listed().await.expect("a row");
        assert_eq!(
            listed["source_address"],
            sidecar.worker.machine().address(0).ip().to_string()
        );
        assert_eq!(listed["sidecar_version"], env!("CARGO_PKG_VERSION"));
        assert_ne!(listed["host"], "");
        sidecar.process.kill();
        sim.advance(secs(60)).await;

        let console = Console::as_viewer(&sim, cluster.node("n1")).await;
        let get = async |path| {
            serde_json::from_str::<Value>(body(&console.request("GET", path).await)).expect("JSON")
        };
        let lately = get("/console/lately").await;
        let [departed] = rows(&lately["departed"]["workers"]) else {
            panic!("{lately}");
        };
        assert_eq!(
            [&departed["id"], &departed["host"], &departed["function"]],
            [&listed["id"], &listed["host"], &listed["function"]]
        );
        assert!(
            departed["reason"]
                .as_str()
                .is_some_and(|reason| reason.contains("sidecar")),
            "{departed}"
        );
        let changes: Vec<&Value> = rows(&lately["audit"])
            .iter()
            .map(|entry| &entry["what"])
            .collect();
        assert!(
            !format!("{changes:?}").contains(listed["function_id"].as_str().expect("an id")),
            "{changes:?}"
        );
        assert_eq!(
            get("/console/look").await["regions"][0]["tolerates"],
            "a node"
        );
    });
}

#[test]
fn o_con_1_first_steps_appear_only_before_the_first_worker() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let console = Console::as_viewer(&sim, node.clone()).await;
        let is_shown = async || {
            sim.advance(secs(20)).await;
            let page = console.request("GET", "/console/look").await;
            !serde_json::from_str::<Value>(body(&page)).expect("JSON")["missing"].is_null()
        };
        assert!(is_shown().await);
        let (_, sidecar) = deploy(&cluster).await;
        sidecar.process.kill();
        assert!(!is_shown().await);
        sim.advance(secs(120)).await;
        node.kill();
        node.start();
        assert!(!is_shown().await);
    });
}

#[test]
fn o_con_2_last_failed_calls_of_all_nodes_are_listed() {
    run(async |sim| {
        let fixture =
            crate::calls::support::Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu")]).await;
        let (function, [only]) = fixture.pool::<1>(&["--stateless"]).await;
        let key = fixture.client_key("pool", "dave").await;
        only.worker.set_condition(pontoon_sim::Condition::Failing);
        let dave = crate::calls::support::with_credential(&function, &key.secret);
        for (node, caller, count) in [(0, &function, 25), (1, &dave, 3)] {
            for _ in 0..count {
                fixture.post(node, &caller.headers(&[])).await;
            }
            sim.advance(secs(1)).await;
        }
        let console = Console::as_viewer(&sim, fixture.nodes[0].clone()).await;
        let lately = console.request("GET", "/console/lately").await;
        let lately: Value = serde_json::from_str(body(&lately)).expect("JSON");
        let calls = rows(&lately["failed"]["calls"]);
        let of_dave = calls.iter().take_while(|call| call["user"] == "dave");
        assert_eq!((calls.len(), of_dave.count()), (20, 3), "{calls:?}");
        let seen = ["function", "worker", "status", "reason"].map(|field| &calls[0][field]);
        assert_eq!(seen, ["pool", "w0", "500", "status 500 from a worker"]);
    });
}
