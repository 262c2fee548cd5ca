//! Defines and renders the Prometheus metrics of nodes, functions, versions, workers, Raft latencies and the disk, as this node
//! sees them.

use pontoon_admin::FunctionStatus;
use pontoon_health::Problem;
use pontoon_net::metrics::{Histogram, header, sample};
use pontoon_proto::id::{FunctionId, VersionId, WorkerId};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of versions with their own series, in id order. Two series take 300 bytes per scrape, 3 MB in total.
pub const VERSIONS_MAX: usize = 10_000;

/// Maximum number of workers with their own series, by region and id. Each takes about 750 bytes.
pub const WORKERS_MAX: usize = 2_000;

/// The values of these metrics.
#[derive(Clone, Debug, Default)]
pub struct Overview {
    /// All nodes of the cluster that were not removed, this one included.
    pub nodes: Vec<NodeFacts>,
    /// Versions that have a ready worker, or callers that wait for one.
    pub versions: Vec<VersionFacts>,
    /// The functions that have workers, waiting calls or recent failures.
    pub functions: Vec<FunctionFacts>,
    /// The durations of this node's proposals, by the name of the group.
    pub commits: Vec<(String, Arc<Histogram>)>,
    /// The durations of its log syncs.
    pub syncs: Arc<Histogram>,
    /// The workers of all regions.
    pub workers: Vec<WorkerFacts>,
    /// The file system of the data directory. `None` if it can't be queried.
    pub disk: Option<DiskFacts>,
}

/// One node, as this one sees it.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the names of the labels")]
pub struct NodeFacts {
    pub name: String,
    pub region: String,
    /// Whether it responded to the last ping.
    pub reachable: bool,
    /// If this node reaches it only through another: that one's name, and the error of the direct connection.
    pub detour: Option<(String, Arc<str>)>,
}

/// One function in all regions.
#[derive(Clone, Debug)]
pub struct FunctionFacts {
    /// The labels of its series.
    pub labels: [(&'static str, String); 3],
    /// Their values.
    pub status: FunctionStatus,
}

/// One version in all regions.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the names of the labels")]
pub struct VersionFacts {
    pub function: FunctionId,
    pub version: VersionId,
    /// Number of new sessions and stateless calls that wait for a slot.
    pub waiting: u64,
    /// How long the queue has been continuously non-empty, as sampled by this node.
    pub waited: Duration,
    /// Free slots of ready workers.
    pub slots_free: u64,
}

/// One worker, as this node's replica has it.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the names of the labels and metrics")]
pub struct WorkerFacts {
    pub id: WorkerId,
    pub name: String,
    pub host: String,
    pub unreachable: bool,
    /// `None` until a node has reported one.
    pub round_trip: Option<Duration>,
    pub resumed_tunnels: u64,
    /// The observations of all nodes.
    pub problem: Problem,
}

/// A file system.
#[derive(Clone, Copy, Debug)]
pub struct DiskFacts {
    /// Bytes that this process may still write.
    pub free: u64,
    /// Total size in bytes.
    pub size: u64,
}

impl Overview {
    fn render_workers(&self, out: &mut String) {
        type Value = fn(&WorkerFacts) -> Option<f64>;
        let series: [(&str, &str, &str, Value); 6] = [
            (
                "pontoon_worker_unreachable",
                "gauge",
                "Whether a worker has no control stream, and is in its grace period.",
                |worker| Some(f64::from(u8::from(worker.unreachable))),
            ),
            (
                "pontoon_worker_round_trip_seconds",
                "gauge",
                "The round trip between a worker's sidecar and a node.",
                |worker| worker.round_trip.map(|time| time.as_secs_f64()),
            ),
            (
                "pontoon_worker_resumed_tunnels_total",
                "counter",
                "Tunnels that a worker's sidecar has resumed on another connection.",
                |worker| Some(worker.resumed_tunnels as f64),
            ),
            (
                "pontoon_worker_ejected",
                "gauge",
                "Whether any node has ejected a worker.",
                |worker| Some(f64::from(u8::from(worker.problem.is_ejected))),
            ),
            (
                "pontoon_worker_stalled_seconds",
                "gauge",
                "How long a worker with stalled calls has produced no output.",
                |worker| Some(worker.problem.silence().unwrap_or_default().as_secs_f64()),
            ),
            (
                "pontoon_worker_stalled_calls",
                "gauge",
                "Calls that have stalled at a worker since its last output.",
                |worker| Some(worker.problem.stalled_calls.into()),
            ),
        ];
        for (name, kind, help, value) in series {
            header(out, name, help, kind);
            for worker in &self.workers {
                if let Some(value) = value(worker) {
                    let id = worker.id.to_string();
                    sample(
                        out,
                        name,
                        &[
                            ("worker_id", &id),
                            ("worker", &worker.name),
                            ("host", &worker.host),
                        ],
                        value,
                    );
                }
            }
        }
    }

    fn render_functions(&self, out: &mut String) {
        type Count = fn(&FunctionStatus) -> u64;
        let gauges: [(&str, &str, Count); 4] = [
            (
                "pontoon_function_workers_ready",
                "A function's workers that accept new sessions.",
                |status| status.workers_ready,
            ),
            (
                "pontoon_function_slots",
                "Slots of a function's workers that accept new sessions.",
                |status| status.slots,
            ),
            (
                "pontoon_function_slots_used",
                "A function's slots that are in use.",
                |status| status.slots_used,
            ),
            (
                "pontoon_function_waiting",
                "A function's calls that wait for a slot.",
                |status| status.waiting,
            ),
        ];
        for (name, help, count) in gauges {
            header(out, name, help, "gauge");
            for function in &self.functions {
                let labels = function
                    .labels
                    .each_ref()
                    .map(|(label, value)| (*label, value.as_str()));
                sample(out, name, &labels, count(&function.status) as f64);
            }
        }
        let name = "pontoon_function_failed_calls";
        header(
            out,
            name,
            "Calls of a function or a model that failed in the last 5 minutes, with the last cause.",
            "gauge",
        );
        for FunctionFacts { labels, status } in &self.functions {
            let [function, tenant, id] = labels
                .each_ref()
                .map(|(label, value)| (*label, value.as_str()));
            let models = status
                .models
                .iter()
                .map(|(model, status)| (model.as_str(), status));
            for (model, status) in models
                .chain([("", status)])
                .filter(|(_, status)| status.failures.failed > 0)
            {
                let labels = [
                    function,
                    tenant,
                    id,
                    ("model", model),
                    ("cause", &status.failures.cause),
                ];
                sample(out, name, &labels, status.failures.failed as f64);
            }
        }
    }

    fn render_latencies(&self, out: &mut String) {
        let name = "pontoon_commit_seconds";
        header(
            out,
            name,
            "Latency of proposals made at this node.",
            "histogram",
        );
        for (group, commits) in &self.commits {
            commits.render(out, name, &[("group", group)]);
        }
        let name = "pontoon_fsync_seconds";
        header(
            out,
            name,
            "The time to write and sync a batch of the log.",
            "histogram",
        );
        self.syncs.render(out, name, &[]);
    }

    /// Renders the metrics in the Prometheus text format.
    pub fn render(&self, out: &mut String) {
        let name = "pontoon_node_reachable";
        header(out, name, "Whether a peer responds to this node.", "gauge");
        for node in &self.nodes {
            let labels = [
                ("node", node.name.as_str()),
                ("region", node.region.as_str()),
            ];
            sample(out, name, &labels, f64::from(u8::from(node.reachable)));
        }
        let name = "pontoon_node_detour";
        header(
            out,
            name,
            "Whether this node reaches a peer only through a third node.",
            "gauge",
        );
        for node in &self.nodes {
            let (via, error) = node
                .detour
                .as_ref()
                .map_or(("", ""), |(via, error)| (via, error));
            let labels = [("node", node.name.as_str()), ("via", via), ("error", error)];
            sample(
                out,
                name,
                &labels,
                f64::from(u8::from(node.detour.is_some())),
            );
        }
        type Count = fn(&VersionFacts) -> f64;
        let counts: [(&str, &str, Count); 3] = [
            (
                "pontoon_version_waiting",
                "New sessions and stateless calls waiting for a free slot.",
                |version| version.waiting as f64,
            ),
            (
                "pontoon_version_waited_seconds",
                "How long the queue for a free slot has been continuously non-empty.",
                |version| version.waited.as_secs_f64(),
            ),
            (
                "pontoon_version_slots_free",
                "Free slots of a version's ready workers.",
                |version| version.slots_free as f64,
            ),
        ];
        for (name, help, count) in counts {
            header(out, name, help, "gauge");
            for version in &self.versions {
                let function = version.function.to_string();
                let id = version.version.to_string();
                let labels = [
                    ("function_id", function.as_str()),
                    ("function_version_id", id.as_str()),
                ];
                sample(out, name, &labels, count(version));
            }
        }
        self.render_functions(out);
        self.render_workers(out);
        self.render_latencies(out);
        type Bytes = fn(&DiskFacts) -> u64;
        let sizes: [(&str, &str, Bytes); 2] = [
            (
                "pontoon_disk_free_bytes",
                "Free bytes of the data directory's file system.",
                |disk| disk.free,
            ),
            (
                "pontoon_disk_size_bytes",
                "Size of the data directory's file system.",
                |disk| disk.size,
            ),
        ];
        for (name, help, bytes) in sizes {
            header(out, name, help, "gauge");
            if let Some(disk) = &self.disk {
                sample(out, name, &[], bytes(disk) as f64);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_versions_and_the_disk_have_series() {
        let function = FunctionId::from_random([1; 16]);
        let version = VersionId::from_random([2; 16]);
        let overview = Overview {
            workers: Vec::new(),
            nodes: vec![NodeFacts {
                name: "us-east-1".to_owned(),
                region: "us-east".to_owned(),
                reachable: false,
                detour: None,
            }],
            versions: vec![VersionFacts {
                function,
                version,
                waiting: 3,
                waited: Duration::from_millis(1500),
                slots_free: 0,
            }],
            disk: Some(DiskFacts { free: 5, size: 10 }),
            ..Overview::default()
        };
        let mut page = String::new();
        overview.render(&mut page);
        let labels = format!("function_id=\"{function}\",function_version_id=\"{version}\"");
        for line in [
            "pontoon_node_reachable{node=\"us-east-1\",region=\"us-east\"} 0".to_owned(),
            format!("pontoon_version_waiting{{{labels}}} 3"),
            format!("pontoon_version_waited_seconds{{{labels}}} 1.5"),
            format!("pontoon_version_slots_free{{{labels}}} 0"),
            "pontoon_disk_free_bytes 5".to_owned(),
            "pontoon_disk_size_bytes 10".to_owned(),
        ] {
            assert!(page.lines().any(|found| found == line), "{line}\n{page}");
        }
    }
}
