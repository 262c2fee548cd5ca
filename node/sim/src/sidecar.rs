//! Runs the real sidecar as a simulated process: builds its command line, starts it, waits until it is attached, and reads its
//! ops port.

use crate::cluster::Cluster;
use crate::function::Function;
use crate::http1;
use crate::machine::{Exit, Process};
use crate::worker::Worker;
use clap::Parser;
use pontoon_sidecar::Options;
use pontoon_sidecar::worker::shell::Runner;
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Arc;

const OPS_PORT: u16 = 9090;

/// The sidecar of a [`Worker`], on its machine. The process is named `WORKER-sidecar`.
#[derive(Clone)]
pub struct Sidecar {
    cluster: Cluster,
    /// Its worker.
    pub worker: Worker,
    /// Its process.
    pub process: Process,
    /// The file from which it reads its worker key for each connection.
    pub key_file: PathBuf,
}

#[derive(Parser)]
#[command(args_override_self = true)]
struct Command {
    #[command(flatten)]
    options: Options,
}

impl Sidecar {
    /// Starts a worker and its sidecar, and waits until they are attached to two nodes, or to the only one.
    pub async fn attach(
        cluster: &Cluster,
        function: &Function,
        name: &str,
        region: &str,
        flags: &[&str],
    ) -> Sidecar {
        let worker = Worker::start(cluster.sim(), name, region);
        let sidecar = Sidecar::start(cluster, function, &worker, flags);
        sidecar.attached(cluster.running().len().min(2)).await;
        sidecar
    }

    /// Starts a sidecar with more flags of `pontoon sidecar`. Without `--nodes` it knows all nodes, those of its region first.
    pub fn start(
        cluster: &Cluster,
        function: &Function,
        worker: &Worker,
        flags: &[&str],
    ) -> Sidecar {
        let on_end = format!("http://{}{}", Worker::ADDRESS, Worker::ENDED);
        Sidecar::start_without_on_end(
            cluster,
            function,
            worker,
            &[&["--on-end", &on_end], flags].concat(),
        )
    }

    /// As [`Sidecar::start`], but the worker is not notified of the ends of sessions.
    pub fn start_without_on_end(
        cluster: &Cluster,
        function: &Function,
        worker: &Worker,
        flags: &[&str],
    ) -> Sidecar {
        Sidecar::start_with_runner(cluster, function, worker, flags, None)
    }

    /// `runner` replaces the shell of `--restore` and `--save`.
    pub(crate) fn start_with_runner(
        cluster: &Cluster,
        function: &Function,
        worker: &Worker,
        flags: &[&str],
        runner: Option<Arc<dyn Runner>>,
    ) -> Sidecar {
        let state_directory = cluster
            .sim()
            .directory()
            .join(format!("{}.state", worker.name));
        let key_file = cluster
            .sim()
            .directory()
            .join(format!("{}.key", worker.name));
        std::fs::write(&key_file, &function.worker_key).expect("a writable directory");
        let mut nodes = cluster.nodes();
        nodes.sort_by_key(|node| node.region != worker.region);
        let nodes: Vec<String> = nodes
            .iter()
            .map(|node| node.address("worker").to_string())
            .collect();
        let mut defaults = vec![
            ("--nodes", nodes.join(",")),
            ("--name", worker.name.clone()),
            ("--region", worker.region.clone()),
            ("--worker", Worker::ADDRESS.to_owned()),
            ("--ops", format!("0.0.0.0:{OPS_PORT}")),
            ("--worker-key-file", key_file.to_string_lossy().into_owned()),
        ];
        defaults.retain(|(flag, _)| !flags.contains(flag));
        let defaults = defaults.iter().flat_map(|(flag, value)| [*flag, value]);
        let words = ["sidecar"]
            .into_iter()
            .chain(defaults)
            .chain(flags.iter().copied().filter(|flag| *flag != "--recycle"));
        let Command { mut options } =
            Command::try_parse_from(words).unwrap_or_else(|error| panic!("{error}"));
        // The environment of the test must not matter.
        options.ca_file = None;
        // There are no child processes, so `--on-end` stands for the restart; see `Worker::set_restart_time`.
        options.recycle = flags.contains(&"--recycle");

        let process = worker
            .machine()
            .process(&format!("{}-sidecar", worker.name));
        process.main(async move {
            let served = async {
                let is_check = options.check;
                let any_node = options.any_node;
                let mut settings = options.settings()?;
                if let Some((saves, runner)) = settings.saves.as_mut().zip(runner) {
                    saves.runner = runner;
                    settings.state_directory = Some(state_directory);
                }
                if is_check {
                    pontoon_sidecar::check::run(&settings, any_node, |line| {
                        tracing::info!("{line}")
                    })
                    .await
                    .map(drop)
                } else {
                    pontoon_sidecar::serve_until_signal(settings).await
                }
            };
            served.await.map_or_else(
                |stop| Exit {
                    code: stop.code,
                    text: stop.text,
                },
                |()| Exit::default(),
            )
        });
        Sidecar {
            cluster: cluster.clone(),
            worker: worker.clone(),
            process,
            key_file,
        }
    }

    /// Its row in `pontoon worker list`, if it has one.
    pub async fn listed(&self) -> Option<Value> {
        let workers = self.cluster.admin(&["worker", "list"]).await;
        workers
            .as_array()?
            .iter()
            .find(|row| row["name"] == *self.worker.name)
            .cloned()
    }

    /// Waits until the worker is ready and attached to at least `count` nodes, and returns their names.
    pub async fn attached(&self, count: usize) -> Vec<String> {
        let check = async || {
            let row = self.listed().await?;
            let names = row["attached_at"]
                .as_array()?
                .iter()
                .filter_map(Value::as_str);
            let names: Vec<String> = names.map(str::to_owned).collect();
            (matches!(row["state"].as_str(), Some("ready" | "spare")) && names.len() >= count)
                .then_some(names)
        };
        self.cluster
            .sim()
            .until(&format!("{} is attached", self.worker.name), check)
            .await
    }

    /// The status and the body of a page of its ops port; `None` if it does not respond.
    pub async fn page(&self, path: &str) -> Option<(u16, String)> {
        http1::get(
            self.cluster.sim().process(),
            self.process.machine().address(OPS_PORT),
            path,
        )
        .await
    }

    /// The value of a series on `/metrics`; 0 if it is missing.
    pub async fn metric(&self, series: &str) -> f64 {
        http1::metric(
            self.cluster.sim().process(),
            self.process.machine().address(OPS_PORT),
            series,
        )
        .await
    }
}
