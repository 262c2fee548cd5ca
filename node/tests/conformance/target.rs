//! The deployment that the conformance suite tests: its address, credentials and function, and the workers behind it.
//!
//! By default the suite starts a development cluster, with the echo worker behind a sidecar. `PONTOON_TARGET` selects another
//! deployment; see `docs/internals/conformance.md`.

use super::caller::{TestRequest, h2};
use super::worker::EchoWorker;
use crate::support::cluster::{self, Cluster};
use crate::support::process::Process;
use crate::support::shared::Shared;
use crate::support::wait;
use crate::support::worker::{Function, Sidecar, find};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::runtime::Runtime;

/// The result of a check. The error describes the violation.
pub type CheckResult = Result<(), String>;

/// The timeout for a worker to attach.
const ATTACHED_WITHIN: Duration = Duration::from_secs(30);

/// The HTTP version that a check uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpVersion {
    H2,
    H1,
}

/// The endpoint that a check sends its requests to.
#[derive(Clone)]
pub struct Target {
    /// `host:port`.
    pub address: String,
    pub wire: HttpVersion,
    pub world: &'static World,
}

impl Target {
    /// The target that `PONTOON_TARGET` names, or else the suite's shared cluster.
    pub fn shared(wire: HttpVersion) -> Target {
        Self::of(World::shared(), wire)
    }

    /// As [`Target::shared`], but with a cluster of its own. For the one test that measures its processes.
    pub fn undisturbed(wire: HttpVersion) -> Target {
        static WORLD: Shared<World> = Shared::new(World::stop);
        if environment("PONTOON_TARGET").is_some() {
            return Self::shared(wire);
        }
        Self::of(WORLD.get(World::start), wire)
    }

    fn of(world: &'static World, wire: HttpVersion) -> Target {
        Target {
            address: world.address.clone(),
            wire,
            world,
        }
    }

    /// A request with the credential and ids of the target's function.
    pub fn ask(&self, method: &str, path: &str) -> TestRequest {
        let ask = TestRequest::new(method, path)
            .with("authorization", &self.world.bearer)
            .with("function-id", &self.world.function);
        match &self.world.version {
            Some(version) => ask.with("function-version-id", version),
            None => ask,
        }
    }

    /// A request with the credential and ids of another function.
    pub fn request_for(&self, function: &Function, method: &str, path: &str) -> TestRequest {
        TestRequest::new(method, path)
            .with("authorization", &function.bearer)
            .with("function-id", &function.function)
            .with("function-version-id", &function.version)
    }

    /// The same target at another node's address.
    pub fn at(&self, address: &str) -> Target {
        Target {
            address: address.to_owned(),
            ..self.clone()
        }
    }
}

/// The deployment behind a target.
pub struct World {
    pub address: String,
    pub bearer: String,
    pub key: String,
    pub function: String,
    pub version: Option<String>,
    /// The echo worker, which runs in this process.
    pub worker: EchoWorker,
    /// `None` if the target is an external deployment.
    pub own: Option<Own>,
}

/// The suite's own cluster.
pub struct Own {
    pub cluster: &'static Cluster,
    pub main: &'static Function,
    others: Mutex<BTreeMap<&'static str, &'static Attached>>,
}

/// A function with a sidecar, if it has one.
pub struct Attached {
    pub function: Function,
    pub sidecar: Option<Process>,
    pub worker: EchoWorker,
}

/// The runtime of workers, proxies and checks.
pub fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| Runtime::new().expect("a runtime"))
}

/// Runs a check to completion.
pub fn run<T>(future: impl Future<Output = T>) -> T {
    runtime().block_on(future)
}

/// Whether to use the full body sizes and stream counts, as `.ci/release-check` does.
pub fn full_size() -> bool {
    environment("PONTOON_FULL_SIZE").is_some()
}

fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl World {
    /// The deployment that the tests of this run share.
    pub fn shared() -> &'static World {
        static FOREIGN: OnceLock<World> = OnceLock::new();
        static OWN: Shared<World> = Shared::new(World::stop);
        if let Some(address) = environment("PONTOON_TARGET") {
            return FOREIGN.get_or_init(|| World::foreign(address));
        }
        OWN.get(World::start)
    }

    fn stop(&self) {
        let Some(own) = &self.own else { return };
        for attached in own.others.lock().values() {
            attached.sidecar.iter().for_each(Process::interrupt);
        }
        own.cluster.interrupt();
    }

    fn foreign(address: String) -> World {
        let wanted = |name: &str| environment(name).unwrap_or_else(|| panic!("{name} is not set"));
        let listen = environment("PONTOON_ECHO_LISTEN");
        let listen = listen.unwrap_or_else(|| "127.0.0.1:8001".to_owned());
        let key = wanted("PONTOON_API_KEY");
        let world = World {
            address,
            bearer: format!("Bearer {key}"),
            key,
            function: wanted("PONTOON_FUNCTION_ID"),
            version: environment("PONTOON_FUNCTION_VERSION_ID"),
            worker: listening(&listen, false),
            own: None,
        };
        run(world.answers());
        world
    }

    /// Waits until a sidecar has found the worker, and a call reaches it.
    async fn answers(&self) {
        let mut ticks = tokio::time::interval(Duration::from_millis(500));
        let call = TestRequest::new("GET", "/first")
            .with("authorization", &self.bearer)
            .with("function-id", &self.function);
        let mut last = String::new();
        for _ in 0..120 {
            ticks.tick().await;
            let answer = match h2::Conn::open(&self.address).await {
                Ok(conn) => conn.ask(&call).await,
                Err(error) => Err(error),
            };
            match answer {
                Ok(reply) if reply.status == 200 => return,
                other => last = format!("{other:?}"),
            }
        }
        panic!(
            "no call reaches the suite's worker at {}: {last}",
            self.worker.address
        );
    }

    fn start() -> World {
        let cluster: &'static Cluster = Box::leak(Box::new(Cluster::start()));
        let worker = listening("127.0.0.1:0", false);
        let function = Function::create(
            cluster,
            "conformance",
            &[
                "--slots",
                "8000",
                "--wait",
                "20s",
                "--shared",
                "--pin",
                "connection",
            ],
        );
        let attached = attach(cluster, "conformance", function, worker.clone(), "grpc");
        let attached: &'static Attached = Box::leak(Box::new(attached));
        let main = &attached.function;
        World {
            address: cluster.client_address("us-east").to_owned(),
            bearer: main.bearer.clone(),
            key: main.bearer.trim_start_matches("Bearer ").to_owned(),
            function: main.function.clone(),
            version: Some(main.version.clone()),
            worker,
            own: Some(Own {
                cluster,
                main,
                others: Mutex::new(BTreeMap::from([("conformance", attached)])),
            }),
        }
    }

    /// The suite's own cluster, for a row that needs it.
    pub fn own_cluster(&self) -> Result<&Own, String> {
        self.own
            .as_ref()
            .ok_or_else(|| "this row needs a cluster of the suite's own".to_owned())
    }
}

impl Own {
    /// Returns the function of this name, and creates it on first use. `worker` selects its worker, if any.
    pub fn function(
        &self,
        name: &'static str,
        policy: &[&str],
        worker: WorkerKind,
    ) -> &'static Attached {
        tokio::task::block_in_place(|| {
            let mut others = self.others.lock();
            if let Some(found) = others.get(name) {
                return *found;
            }
            let function = Function::create(self.cluster, name, policy);
            let echo = listening("127.0.0.1:0", worker == WorkerKind::OnlyH1);
            let attached = match worker {
                WorkerKind::Nobody => Attached {
                    function,
                    sidecar: None,
                    worker: echo,
                },
                WorkerKind::Echo => attach(self.cluster, name, function, echo, "grpc"),
                WorkerKind::OnlyH1 => attach(self.cluster, name, function, echo, "tcp"),
            };
            let attached: &'static Attached = Box::leak(Box::new(attached));
            others.insert(name, attached);
            attached
        })
    }

    /// As [`Own::function`], but not shared. For checks that kill its sidecar.
    pub fn victim(&self, name: &str, policy: &[&str]) -> Attached {
        tokio::task::block_in_place(|| {
            let function = Function::create(self.cluster, name, policy);
            attach(
                self.cluster,
                name,
                function,
                listening("127.0.0.1:0", false),
                "grpc",
            )
        })
    }

    /// A key of another subject of the same tenant.
    pub fn second_key(&self) -> Result<String, String> {
        let tenant = &self.main.tenant;
        let create = ["key", "create", "--kind", "client", "--tenant", tenant];
        let made = self.admin(&[&create[..], &["--subject", "another"]].concat());
        let secret = made["secret"].as_str().map(str::to_owned);
        secret.ok_or_else(|| format!("no secret in {made}"))
    }

    /// The admin CLI.
    pub fn admin(&self, arguments: &[&str]) -> serde_json::Value {
        tokio::task::block_in_place(|| self.cluster.ask(arguments))
    }

    /// The pids of all nodes, for memory limits.
    pub fn pids(&self) -> Vec<u32> {
        let ready = self.cluster.ready();
        ready.nodes.iter().map(|node| node.pid).collect()
    }
}

/// The kind of worker that serves a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerKind {
    Nobody,
    Echo,
    OnlyH1,
}

/// Starts an echo worker in this process.
fn listening(address: &str, only_h1: bool) -> EchoWorker {
    let listen = EchoWorker::listen(address, only_h1);
    let started = match tokio::runtime::Handle::try_current() {
        Ok(handle) => handle.block_on(listen),
        Err(_) => run(listen),
    };
    started.expect("the echo worker listens")
}

/// Starts a sidecar beside a worker, and waits until it is attached at two nodes.
fn attach(
    cluster: &'static Cluster,
    name: &str,
    function: Function,
    worker: EchoWorker,
    health: &str,
) -> Attached {
    let key = &function.worker_key;
    let mut command = Sidecar::command(cluster, name, "us-east", &worker.address, key);
    command.args(["--health", health]);
    let folder = cluster.data().join("logs");
    let sidecar = Process::start(&format!("{name}-sidecar"), &folder, &mut command);
    wait::until(
        ATTACHED_WITHIN,
        "the echo worker is attached at two nodes",
        || {
            let found = find(cluster, name)?;
            let nodes = found["attached_at"].as_array()?.len();
            (found["state"] == "ready" && nodes >= 2).then_some(())
        },
    );
    Attached {
        function,
        sidecar: Some(sidecar),
        worker,
    }
}

/// Creates a filesystem directory for a test's files.
pub fn folder() -> std::path::PathBuf {
    cluster::folder()
}
