//! Loads the alerts and dashboard queries of `deploy/` into a real Prometheus that scrapes a running cluster.

use crate::support::client::keys;
use crate::support::cluster::Cluster;
use crate::support::process::Process;
use crate::support::{cli, ops, raw, skipped, turn, wait};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The timeout for Prometheus to listen, and to collect a few scrapes, one second apart.
const WITHIN: Duration = Duration::from_secs(20);

fn deployed(path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    root.join(path)
}

fn promtool(arguments: &[&str]) {
    let mut command = Command::new("promtool");
    let folder = deployed("prometheus");
    cli::run(command.args(arguments).current_dir(folder));
}

/// A running Prometheus server.
struct Prometheus {
    process: Process,
    address: String,
}

impl Prometheus {
    /// Starts it with the deployed configuration, changed to scrape this cluster every second.
    fn start(cluster: &Cluster) -> Prometheus {
        let folder = cluster.data().join("prometheus");
        fs::create_dir(&folder).expect("a new folder");
        let rules = deployed("prometheus/rules.yml");
        fs::copy(rules, folder.join("rules.yml")).expect("copied");
        let config = fs::read_to_string(deployed("prometheus/prometheus.yml")).expect("readable");
        let nodes = cluster.ready().nodes.iter();
        let nodes: Vec<&str> = nodes.map(|node| node.ops.as_str()).collect();
        let example = r#"["10.0.0.1:10083", "10.0.0.2:10083", "10.0.0.3:10083"]"#;
        assert!(config.contains(example) && config.contains("_interval: 15s"));
        let config = config.replace(example, &format!("{nodes:?}"));
        let config = config.replace("_interval: 15s", "_interval: 1s");
        fs::write(folder.join("prometheus.yml"), config).expect("written");
        let mut command = Command::new("prometheus");
        command.current_dir(&folder).args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address=127.0.0.1:0",
        ]);
        let process = Process::start("prometheus", &folder, &mut command);
        let address = wait::until(WITHIN, "Prometheus listens", || {
            let output = process.output();
            let line = output.lines().find(|line| line.contains("Listening on"))?;
            let address = line.split("address=").nth(1)?.split_whitespace().next()?;
            Some(address.to_owned())
        });
        Prometheus { process, address }
    }

    /// The `data` field of a successful API response.
    fn get(&self, path: &str) -> Option<Value> {
        // HTTP/1.0 avoids chunked encoding.
        let answer = ops::exchange(&self.address, &format!("GET {path} HTTP/1.0\r\n\r\n"))?;
        let (_, body) = answer.split_once("\r\n\r\n")?;
        let mut answer: Value = serde_json::from_str(body).ok()?;
        (answer["status"] == "success").then(|| answer["data"].take())
    }

    /// Whether an expression gives a number now.
    fn has_data(&self, expression: &str) -> bool {
        let bytes = expression.bytes();
        let encoded: String = bytes.map(|byte| format!("%{byte:02x}")).collect();
        let data = self.get(&format!("/api/v1/query?query={encoded}"));
        let result = data.map(|mut data| data["result"].take());
        let series = result.as_ref().and_then(Value::as_array);
        let mut values = series.into_iter().flatten().map(|one| &one["value"][1]);
        values.any(|value| value != "NaN")
    }

    /// The rules, once each was evaluated.
    fn rules(&self) -> Vec<Value> {
        wait::until(WITHIN, "each rule is evaluated", || {
            let data = self.get("/api/v1/rules")?;
            let rules = data["groups"][0]["rules"].as_array()?.clone();
            let done = rules.iter().all(|rule| rule["health"] != "unknown");
            done.then_some(rules)
        })
    }
}

/// The query of each panel, with its dashboard and title. Grafana's variables are filled in for this cluster.
fn panels() -> Vec<(String, String)> {
    let mut asked = Vec::new();
    for file in fs::read_dir(deployed("grafana")).expect("dashboards") {
        let text = fs::read_to_string(file.expect("a file").path()).expect("readable");
        let dashboard: Value = serde_json::from_str(&text).expect("JSON");
        for panel in dashboard["panels"].as_array().expect("panels") {
            let title = format!("{}, {}", dashboard["title"], panel["title"]);
            for target in panel["targets"].as_array().expect("queries") {
                let expression = target["expr"].as_str().expect("an expression");
                let expression = expression.replace("$job", "pontoon");
                let expression = expression.replace("$__rate_interval", "10s");
                assert!(!expression.contains('$'), "{title}: {expression}");
                asked.push((title.clone(), expression));
            }
        }
    }
    asked
}

/// Generates traffic: opens a session, resumes it, and makes one unauthenticated call.
fn call(cluster: &Cluster) {
    let address = &cluster.ready().node("us-east-1").client;
    let path = "/inference.GRPCInferenceService/ServerLive";
    let own = keys(cluster, &[("content-type", "application/grpc")]);
    let opened = raw::exchange(address, "POST", path, &own);
    let session = opened.header("nvcf-reqid");
    assert_ne!(session, "", "{opened:?}");
    let resume = [&own[..], &[("nvcf-reqid", session)]].concat();
    let resumed = raw::exchange(address, "POST", path, &resume);
    assert_eq!(resumed.header("nvcf-reqid"), session, "{resumed:?}");
    assert_eq!(raw::exchange(address, "GET", "/", &[]).status, 401);
}

#[test]
fn no_panel_is_empty_and_each_alert_can_be_evaluated_and_has_a_runbook() {
    let tools = ["prometheus", "promtool"];
    let missing = |tool: &&str| Command::new(tool).arg("--version").output().is_err();
    if let Some(tool) = tools.iter().find(|tool| missing(tool)) {
        return skipped(&format!("there is no {tool}"));
    }
    promtool(&["check", "config", "prometheus.yml"]);
    promtool(&["test", "rules", "rules.test.yml"]);

    let _turn = turn();
    // The certificate metrics exist only with TLS.
    let cluster = super::shared_tls_cluster();
    let prometheus = Prometheus::start(cluster);
    let mut empty = panels();
    assert!(empty.len() > 20, "{empty:?}");
    wait::within(WITHIN, || {
        call(cluster);
        empty.retain(|(_, expression)| !prometheus.has_data(expression));
        empty.is_empty().then_some(())
    });
    assert!(empty.is_empty(), "panels without data: {empty:#?}");

    let runbooks = include_str!("../../../docs/alerts.md");
    let rules = prometheus.rules();
    assert!(rules.len() > 5, "{rules:?}");
    let mut metrics = BTreeSet::new();
    for rule in &rules {
        assert_eq!(rule["health"], "ok", "{rule}");
        let name = rule["name"].as_str().expect("a name");
        let runbook = format!("docs/alerts.md#{}", name.to_lowercase());
        assert_eq!(rule["annotations"]["runbook"], runbook, "{rule}");
        let heading = format!("## {name}");
        assert!(runbooks.lines().any(|line| line == heading), "{heading}");
        let expression = rule["query"].as_str().expect("an expression");
        let words = expression.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        metrics.extend(words.filter(|word| word.starts_with("pontoon_") || *word == "up"));
    }
    // This cluster has no models. The simulation tests of C-SCH-5 read that metric.
    metrics.remove("pontoon_model_calls_total");
    // An alert on a missing metric would never fire.
    for metric in metrics {
        assert!(prometheus.has_data(metric), "{metric} has no data");
    }
    assert!(prometheus.process.ended().is_none());
}
