//! [`World`]: a running multi-region Pontoon cluster of real processes, connected by emulated links. It starts and restarts
//! nodes, workers and sidecars, creates their functions, waits until they are healthy, and reads their logs and metrics.
//!
//! A node advertises addresses of the [`Emulator`] instead of its own, and has a separate client port for each region. Admin
//! and ops ports are reached directly, so that faults don't interfere with the checks. [`nodes`] starts the nodes.

use super::admin::{self, Admin, timed};
use super::certificates::Certificates;
use super::clocks::Clocks;
use super::debian::{self, Package};
use super::disk::Disk;
use super::dns::DnsServer;
use super::folder::{self, Folder};
use super::namespaces::{self, Namespaces};
use super::nodes::{self, Node, Setup, start_node};
use super::plan::{Plan, Workers};

use super::process::Process;
use super::{WITHIN, wait_for, wait_within};
use crate::error::Error;
use crate::net::{self, Ports, local};
use crate::part;
use pontoon_netem::Site;
use pontoon_netem::emulator::Emulator;
use pontoon_proto::admin as pb;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::JoinSet;

/// A running cluster with its workers, sidecars and network.
#[derive(Debug)]
pub struct World {
    /// The id of the cluster.
    #[cfg_attr(
        not(feature = "bench"),
        expect(dead_code, reason = "only benchmarks read it")
    )]
    pub(super) id: [u8; 16],
    /// Nodes, region by region.
    pub nodes: Vec<Node>,
    /// Workers with their sidecars, region by region.
    pub workers: Vec<Worker>,
    /// The names of the regions.
    pub regions: Vec<String>,
    /// The links between all of them.
    pub emulator: Emulator,
    /// The function that clients call.
    pub function: Function,
    /// The DNS server of the nodes' names, if the plan has one.
    pub dns: Option<DnsServer>,
    /// The nodes' certificates, if the plan has any.
    pub certificates: Option<Certificates>,
    /// The network namespaces of nodes and sidecars, if the plan has any.
    pub namespaces: Option<Namespaces>,
    program: PathBuf,
    kind: Workers,
    environment: Environment,
    // The emulator's tasks, which end when this is dropped.
    _links: JoinSet<()>,
    /// The nodes' own disks, if the plan has any. Dropped after the processes that write to them.
    pub disks: Vec<Disk>,
    // Dropped last: the processes write into it.
    folder: Folder,
}

/// A worker and its sidecar.
#[derive(Debug)]
pub struct Worker {
    /// Its name, such as `us-east-1`.
    pub name: String,
    /// The index of its region.
    pub region: usize,
    /// The number of times it was started. Its responses include this, to identify the worker incarnation.
    pub life: u32,
    /// The worker's process.
    pub process: Process,
    /// The sidecar's process.
    pub sidecar: Process,
    /// The sidecar's address for metrics.
    ops: SocketAddr,
    port: u16,
}

impl Worker {
    /// The name in the responses of the current worker incarnation.
    pub(crate) fn incarnation_name(&self) -> String {
        format!("{}/{}", self.name, self.life)
    }

    /// The address that its sidecar dials.
    pub fn address(&self) -> SocketAddr {
        local(self.port)
    }
}

/// The function that clients call, and their keys.
#[derive(Clone, Debug, Default)]
pub struct Function {
    /// A key of the tenant that owns the function.
    pub key: String,
    /// A key of another tenant, which may call the function, but not use the owner's sessions.
    pub guest_key: String,
    /// The function's id.
    pub id: String,
    /// Its version's id.
    pub version: String,
    /// The reconnect window that clients request, if their workload enables that.
    pub window: Option<Duration>,
}

impl World {
    /// Starts everything with its data below `home`, and waits until the cluster is healthy.
    pub async fn start(home: &Path, program: &Path, plan: &Plan) -> Result<Self, Error> {
        let mut world = Self::start_nodes(home, program, plan).await?;
        let deployed = world.deploy(plan).await;
        deployed.map_err(|error| world.with_logs(&error))?;
        Ok(world)
    }

    /// Starts only the nodes, and does not wait for them.
    pub(super) async fn start_nodes(
        home: &Path,
        program: &Path,
        plan: &Plan,
    ) -> Result<Self, Error> {
        let folder = Folder::inside(home)?;
        let emulator = Emulator::new(plan.links(), plan.seed.clone());
        let mut tasks = JoinSet::new();
        let environment = Environment::new(home, folder.path(), plan).await?;
        let disks = mount_disks(folder.path(), plan).await?;
        let namespaces = nodes::create_namespaces(plan, folder.path()).await?;
        for site in namespaces.iter().flat_map(Namespaces::sites) {
            emulator.assign_address(namespaces::address(site).into(), site);
        }
        let dns = nodes::start_dns(plan).await?;
        let certificates = nodes::issue_certificates(plan, folder.path())?;
        let setup = Setup {
            plan,
            folder: &folder,
            emulator: &emulator,
            dns: dns.as_ref(),
            certificates: certificates.as_ref(),
        };
        let start = |node: usize, name: &str| {
            let launcher = launcher(namespaces.as_ref(), Site::Node(node));
            let variables = environment.variables(name)?;
            start_node(&folder, program, name, &launcher, &variables)
        };
        let (id, nodes) = setup.start_nodes(&mut tasks, start).await?;
        let regions = plan.regions.iter().map(|region| region.name.clone());
        Ok(Self {
            id,
            nodes,
            workers: Vec::new(),
            regions: regions.collect(),
            emulator,
            function: Function::default(),
            dns,
            certificates,
            namespaces,
            program: program.to_owned(),
            kind: plan.workers,
            environment,
            _links: tasks,
            disks,
            folder,
        })
    }

    /// Adds the end of each node's log to an error.
    pub(super) fn with_logs(&self, error: &Error) -> Error {
        let tails: Vec<_> = self
            .nodes
            .iter()
            .map(|node| node.process.log_tail())
            .collect();
        Error(format!("{error}\n{}", tails.join("\n")))
    }

    /// Creates the function once the nodes are healthy, and starts its workers.
    async fn deploy(&mut self, plan: &Plan) -> Result<(), Error> {
        self.wait_until_healthy(0).await?;
        self.create_shared_function(plan).await?;
        self.start_workers(plan)?;
        self.wait_until_healthy(self.workers.len()).await?;
        for disk in &self.disks {
            disk.sync().await?;
        }
        Ok(())
    }

    /// Number of lines with this text in the nodes' logs.
    pub fn count_log_lines(&self, text: &str) -> usize {
        let logs = self.nodes.iter().map(|node| node.process.log());
        logs.map(|log| log.lines().filter(|line| line.contains(text)).count())
            .sum()
    }

    /// The first panic in the logs of nodes and sidecars: a task may panic while its process keeps running. Panics of the
    /// storage engine on corrupt pages don't count, because the node then starts afresh.
    pub fn find_panic(&self) -> Option<String> {
        let nodes = self.nodes.iter().map(|node| &node.process);
        let sidecars = self.workers.iter().map(|worker| &worker.sidecar);
        let mut logs = nodes.chain(sidecars).map(Process::log);
        logs.find_map(|log| {
            let mut lines = log.lines();
            lines
                .find(|line| line.contains("panicked at") && !line.contains("/sled-"))
                .map(str::to_owned)
        })
    }

    /// For the id of each stateless call, the worker incarnations that started it.
    pub fn begun_calls(&self) -> BTreeMap<String, Vec<String>> {
        let mut begun = BTreeMap::<String, Vec<String>>::new();
        for worker in &self.workers {
            for line in worker.process.log().lines() {
                if let Some((worker, id)) = line.split_once(part::BEGINS) {
                    let workers = begun.entry(id.to_owned()).or_default();
                    workers.push(worker.to_owned());
                }
            }
        }
        begun
    }

    /// The number of false `NOT_SERVING` health responses of all workers.
    pub fn count_lies(&self) -> u64 {
        let logs = self.workers.iter().map(|worker| worker.process.log());
        let lies = logs.map(|log| {
            log.lines()
                .filter(|line| line.ends_with(part::LIES))
                .count()
        });
        lies.sum::<usize>() as u64
    }

    /// Copies the logs of all processes into `to`, which is created if it is missing.
    pub fn copy_logs(&self, to: &Path) -> Result<(), Error> {
        std::fs::create_dir_all(to).map_err(|error| Error::file("create", to, &error))?;
        let files = std::fs::read_dir(self.folder());
        let files = files.map_err(|error| Error::file("read", self.folder(), &error))?;
        let logs = files.flatten().map(|entry| entry.path());
        for log in logs.filter(|path| path.extension().is_some_and(|end| end == "log")) {
            let copy = to.join(log.file_name().unwrap_or_default());
            std::fs::copy(&log, &copy).map_err(|error| Error::file("write", &copy, &error))?;
        }
        Ok(())
    }

    /// The temporary directory with all configurations, data and logs. It is removed with this cluster.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Creates the function of the plan, and shares it with a second tenant.
    async fn create_shared_function(&mut self, plan: &Plan) -> Result<(), Error> {
        let window = plan.window.as_millis() as u64;
        let policy = match plan.workers {
            Workers::Demo | Workers::Echo => pb::VersionPolicy {
                slots: plan.slots,
                window_ms: Some(window),
                window_max_ms: Some(window.max(300_000)),
                ..Default::default()
            },
            Workers::Stateless => pb::VersionPolicy {
                slots: plan.slots,
                stateless: Some(true),
                ..Default::default()
            },
            // The flags of the README.
            Workers::Openai => pb::VersionPolicy {
                slots: plan.slots,
                stateless: Some(true),
                api: "openai".to_owned(),
                models: vec!["auto".to_owned()],
                ..Default::default()
            },
        };

        self.function = self.create_function(policy).await?;
        self.function.window = Some(plan.window);
        let mut admin = self.admin(0);
        let guest = admin::create_tenant(&mut admin, "guest").await?;
        self.function.guest_key = admin::create_client_key(&mut admin, &guest).await?;
        let share = pb::SetShareRequest {
            function_id: self.function.id.clone(),
            tenant: guest,
            shared: true,
            ..Default::default()
        };
        admin.set_share(timed(share)).await?;
        Ok(())
    }

    /// Creates a function with one version. The sidecars that start afterwards serve it.
    pub(super) async fn create_function(
        &self,
        policy: pb::VersionPolicy,
    ) -> Result<Function, Error> {
        let mut admin = self.admin(0);
        wait_for("an entry format with shares", async || {
            let cluster = admin
                .clone()
                .get_cluster(timed(pb::GetClusterRequest {}))
                .await?
                .into_inner();
            // Released builds write at least this one, soon after their first start.
            if cluster.format >= 5 {
                Ok(())
            } else {
                Err(Error(format!(
                    "the cluster writes format {}",
                    cluster.format
                )))
            }
        })
        .await?;
        let owner = admin::create_tenant(&mut admin, "chaos").await?;
        let id = admin::create_function(&mut admin, &owner, "demo").await?;
        let version = admin::create_version(&mut admin, &id, policy).await?;
        let worker_key = admin::create_worker_key(&mut admin, &owner, &version).await?;
        folder::write(&self.worker_key_file(), &worker_key)?;
        Ok(Function {
            key: admin::create_client_key(&mut admin, &owner).await?,
            guest_key: String::new(),
            id,
            version,
            window: None,
        })
    }

    fn worker_key_file(&self) -> PathBuf {
        self.folder.path().join("worker-key")
    }

    fn start_workers(&mut self, plan: &Plan) -> Result<(), Error> {
        let mut ports = Ports::default();
        for (index, region) in plan.regions.iter().enumerate() {
            for number in 1..=region.workers {
                let name = format!("{}-{number}", region.name);
                let port = ports.take()?;
                let site = Site::Sidecar(self.workers.len());
                let at = match self.namespaces {
                    Some(_) => namespaces::address(site),
                    None => Ipv4Addr::LOCALHOST,
                };
                let ops = SocketAddr::from((at, ports.take()?));
                let sidecar = self.start_sidecar((site, ops), &name, index, port, plan.slots)?;
                self.emulator.assign_process(sidecar.pid(), site);
                self.workers.push(Worker {
                    process: self.start_worker(self.workers.len(), &name, 1, port)?,
                    sidecar,
                    name,
                    region: index,
                    life: 1,
                    ops,
                    port,
                });
            }
        }
        Ok(())
    }

    fn start_worker(
        &self,
        number: usize,
        name: &str,
        life: u32,
        port: u16,
    ) -> Result<Process, Error> {
        let listen = local(port).to_string();
        let log = format!("worker-{name}");
        let name = format!("{name}/{life}");
        let launcher = launcher(self.namespaces.as_ref(), Site::Sidecar(number));
        let folder = self.folder.path();
        let own = std::env::current_exe().map_err(|error| Error(error.to_string()))?;
        let demo = ["demo-worker", "--exit-with-stdin", "--listen"];
        let (program, arguments) = match self.kind {
            Workers::Demo => (
                &self.program,
                [&demo[..], &[&listen, "--name", &name]].concat(),
            ),
            Workers::Echo => (&own, vec!["part", "echo", &listen, "--far"]),
            Workers::Stateless => (&own, vec!["part", "stateless", &listen, &name]),
            Workers::Openai => (&own, vec!["bench", "event-worker", &listen]),
        };
        Process::start_with(&log, folder, (&launcher, program), arguments, &[])
    }

    fn start_sidecar(
        &self,
        (site, ops): (Site, SocketAddr),
        name: &str,
        region: usize,
        port: u16,
        slots: u32,
    ) -> Result<Process, Error> {
        // The nodes of its own region, and one of each other region. The sidecar discovers the rest through these.
        let mut seen = BTreeSet::new();
        let nodes = self.nodes.iter().filter(|node| {
            let first = seen.insert(node.region);
            node.region == region || first
        });
        let nodes = nodes.map(|node| node.worker.clone());
        let worker = local(port);
        // A stateless sidecar claims more slots than its version allows.
        let claimed = match self.kind {
            Workers::Demo | Workers::Echo | Workers::Openai => slots,
            Workers::Stateless => 2 * slots,
        };
        let mut flags = vec![
            ("--worker", worker.to_string()),
            ("--nodes", nodes.collect::<Vec<_>>().join(",")),
            ("--region", self.regions[region].clone()),
            ("--slots", claimed.to_string()),
            ("--name", name.to_owned()),
            ("--ops", ops.to_string()),
        ];
        flags.push(match self.kind {
            Workers::Demo => ("--on-end", format!("http://{worker}/session-ended")),
            Workers::Echo | Workers::Openai => ("--health", "tcp".to_owned()),
            Workers::Stateless => ("--health", "grpc".to_owned()),
        });
        self.start_sidecar_with(site, name, flags)
    }

    /// Starts a sidecar with these flags, and with those that all sidecars of this cluster need.
    pub(super) fn start_sidecar_with(
        &self,
        site: Site,
        name: &str,
        mut flags: Vec<(&str, String)>,
    ) -> Result<Process, Error> {
        flags.push((
            "--worker-key-file",
            self.worker_key_file().display().to_string(),
        ));
        if let Some(dns) = &self.dns {
            flags.push(("--dns", dns.address().to_string()));
        }
        if let Some(certificates) = &self.certificates {
            flags.push(("--ca-file", certificates.ca_file().display().to_string()));
        }
        let flags = flags.into_iter();
        let flags = flags.flat_map(|(flag, value)| [flag.to_owned(), value]);
        let arguments = ["sidecar", "--exit-with-stdin"].map(str::to_owned);
        let arguments = arguments.into_iter().chain(flags);
        let log = format!("sidecar-{name}");
        let folder = self.folder.path();
        let launcher = launcher(self.namespaces.as_ref(), site);
        Process::start_with(&log, folder, (&launcher, &self.program), arguments, &[])
    }

    /// Starts a node again, after killing it if it still runs.
    pub fn restart_node(&mut self, node: usize) -> Result<(), Error> {
        // A node that received SIGTERM may still be draining, and hold the ports that the new process needs.
        self.nodes[node].process.kill_and_wait();
        let name = self.nodes[node].name.clone();
        let variables = self.environment.variables(&name)?;
        let launcher = launcher(self.namespaces.as_ref(), Site::Node(node));
        let started = start_node(&self.folder, &self.program, &name, &launcher, &variables);
        self.nodes[node].process = started?;
        let pid = self.nodes[node].process.pid();
        self.emulator.assign_process(pid, Site::Node(node));
        Ok(())
    }

    /// Whether a node has exited because it could not write to its disk.
    pub fn has_disk_failure(&self, node: usize) -> bool {
        let process = &self.nodes[node].process;
        let ended = matches!(process.state(), None | Some('Z'));
        ended
            && process
                .log_tail()
                .contains("exiting so that a supervisor can restart")
    }

    /// A client of a node's admin API.
    pub(crate) fn admin(&self, node: usize) -> Admin {
        self.nodes[node].admin.clone()
    }

    /// The address at which others reach a node.
    pub fn address(&self, node: usize) -> IpAddr {
        IpAddr::V4(nodes::address(node, self.namespaces.is_some()))
    }

    /// A node's data directory.
    pub fn data(&self, node: usize) -> PathBuf {
        self.folder.path().join(&self.nodes[node].name)
    }

    /// Sets a node's wall clock `seconds` ahead of the real time. Returns the evidence, which is empty if the node hasn't
    /// loaded libfaketime.
    pub fn set_clock(&self, node: usize, seconds: i64) -> Result<String, Error> {
        let node = &self.nodes[node];
        let clocks = self.environment.clocks.as_ref();
        let clocks = clocks.ok_or_else(|| Error("the nodes use the machine's clock".into()))?;
        clocks.set(&node.name, seconds)?;
        if clocks.is_loaded(node.process.pid()) {
            Ok(format!("its clock is {seconds:+} s"))
        } else {
            Ok(String::new())
        }
    }

    /// Restarts a worker, after killing it if it still runs. The new process has no session state.
    pub fn restart_worker(&mut self, worker: usize) -> Result<(), Error> {
        let name = self.workers[worker].name.clone();
        let port = self.workers[worker].port;
        let life = self.workers[worker].life + 1;
        self.workers[worker].process.kill_and_wait();
        self.workers[worker].process = self.start_worker(worker, &name, life, port)?;
        self.workers[worker].life = life;
        Ok(())
    }

    /// Starts a sidecar again, after killing it if it still runs.
    pub fn restart_sidecar(&mut self, worker: usize, slots: u32) -> Result<(), Error> {
        self.workers[worker].sidecar.kill_and_wait();
        let old = &self.workers[worker];
        let site = Site::Sidecar(worker);
        let sidecar =
            self.start_sidecar((site, old.ops), &old.name, old.region, old.port, slots)?;
        self.emulator.assign_process(sidecar.pid(), site);
        self.workers[worker].sidecar = sidecar;
        Ok(())
    }

    /// Waits until every node runs and is connected to all groups, all agree on the leaders, and this many workers are
    /// ready, each attached at two nodes or the only one.
    pub async fn wait_until_healthy(&mut self, workers: usize) -> Result<(), Error> {
        self.wait_until_healthy_within(WITHIN, workers).await
    }

    /// Like [`World::wait_until_healthy`], with a timeout other than [`WITHIN`].
    pub async fn wait_until_healthy_within(
        &mut self,
        within: Duration,
        workers: usize,
    ) -> Result<(), Error> {
        for node in &mut self.nodes {
            node.process.check_running()?;
        }
        let look = async || {
            let mut leaders = BTreeSet::new();
            for node in 0..self.nodes.len() {
                let mut known = BTreeSet::new();
                for group in self.groups(node).await? {
                    known.insert(group.name.clone());
                    if !group.connected || group.leader.is_empty() {
                        let name = &self.nodes[node].name;
                        return Err(Error(format!("{name} is not connected to {}", group.name)));
                    }
                    leaders.insert((group.name, group.leader));
                }
                if known.len() <= self.regions.len() {
                    return Err(Error(format!("a node has only the groups {known:?}")));
                }
            }
            if leaders.len() != self.regions.len() + 1 {
                return Err(Error(format!("the nodes disagree on leaders: {leaders:?}")));
            }
            let mut ready = 0;
            for worker in self.list_workers(0).await? {
                let well =
                    worker.state == "ready" && worker.attached_at.len() >= self.nodes.len().min(2);
                ready += usize::from(well);
            }
            if ready == workers {
                Ok(())
            } else {
                Err(Error(format!("{ready} of {workers} workers are ready")))
            }
        };
        wait_within(within, "a healthy cluster", look).await
    }

    /// Waits until, in each group, all replicas have applied the same entries and are equal.
    pub async fn wait_until_replicas_agree(&self, within: Duration) -> Result<(), Error> {
        wait_within(within, "equality of all replicas", async || {
            let mut seen = BTreeMap::<String, BTreeSet<(u64, String)>>::new();
            for node in 0..self.nodes.len() {
                for group in self.list_groups(node, true).await? {
                    if group.state_hash.is_empty() {
                        return Err(Error(format!("{} has no hash", group.name)));
                    }
                    let state = (group.applied, group.state_hash);
                    seen.entry(group.name).or_default().insert(state);
                }
            }
            let mut groups = seen.iter();
            match groups.find(|(_, states)| states.len() > 1) {
                None => Ok(()),
                Some((name, states)) => Err(Error(format!("{name}: {states:?}"))),
            }
        })
        .await
    }

    /// The groups as a node sees them.
    pub async fn groups(&self, node: usize) -> Result<Vec<pb::Group>, Error> {
        self.list_groups(node, false).await
    }

    async fn list_groups(&self, node: usize, with_hash: bool) -> Result<Vec<pb::Group>, Error> {
        let request = timed(pb::ListGroupsRequest { with_hash });
        let list = self.admin(node).list_groups(request).await?;
        Ok(list.into_inner().groups)
    }

    /// The index of a group's leader, according to the first node that knows one.
    pub async fn leader(&mut self, group: &str) -> Option<usize> {
        for node in 0..self.nodes.len() {
            if self.nodes[node].process.has_exited() {
                continue;
            }
            let groups = self.groups(node).await.unwrap_or_default();
            let found = groups.into_iter().find(|found| found.name == group);
            let leader = found.and_then(|found| self.node_index(&found.leader));
            if leader.is_some() {
                return leader;
            }
        }
        None
    }

    /// The index of a node.
    pub fn node_index(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    /// The workers of all regions, in the replicas of one node.
    pub async fn list_workers(&self, node: usize) -> Result<Vec<pb::Worker>, Error> {
        let mut all = Vec::new();
        for region in &self.regions {
            let request = timed(pb::ListWorkersRequest {
                region: region.clone(),
                ..Default::default()
            });
            let list = self.admin(node).list_workers(request).await?;
            all.extend(list.into_inner().workers);
        }
        Ok(all)
    }

    /// The ops addresses of all nodes. They don't change on restart.
    pub fn ops(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.listen.ops).collect()
    }

    /// The sum of these metrics over all nodes and sidecars; `None` if any process doesn't respond.
    pub async fn sum_metrics(&self, names: &[&str]) -> Option<u64> {
        let mut sum = 0.0;
        let sidecars = self.workers.iter().map(|worker| worker.ops);
        for at in self.ops().into_iter().chain(sidecars) {
            let page = net::get(at, "/metrics").await.ok()?;
            for line in page.lines() {
                let (name, value) = line.rsplit_once(' ').unwrap_or((line, ""));
                if names.contains(&name) {
                    sum += value.parse::<f64>().unwrap_or_default();
                }
            }
        }
        Some(sum as u64)
    }
}

/// libeatmydata, which turns syncs into no-ops.
const EATMYDATA: Package = Package {
    name: "libeatmydata1",
    binary: "usr/lib/x86_64-linux-gnu/libeatmydata.so",
};

/// Libraries that nodes are started with.
#[derive(Debug)]
struct Environment {
    clocks: Option<Clocks>,
    eatmydata: Option<PathBuf>,
}

impl Environment {
    async fn new(home: &Path, folder: &Path, plan: &Plan) -> Result<Self, Error> {
        Ok(Self {
            clocks: if plan.clocks {
                Some(Clocks::find(home, folder).await?)
            } else {
                None
            },
            eatmydata: if plan.skip_fsync {
                Some(debian::binary(home, EATMYDATA).await?)
            } else {
                None
            },
        })
    }

    /// The environment variables of a node.
    fn variables(&self, node: &str) -> Result<Vec<(&'static str, String)>, Error> {
        match (&self.clocks, &self.eatmydata) {
            (Some(clocks), _) => clocks.environment(node),
            (None, Some(library)) => Ok(vec![("LD_PRELOAD", library.display().to_string())]),
            (None, None) => Ok(Vec::new()),
        }
    }
}

/// Downloads the libraries that nodes may be started with.
pub async fn download_libraries(home: &Path, clocks: bool, skip_fsync: bool) -> Result<(), Error> {
    if clocks {
        Clocks::find(home, home).await?;
    }
    if skip_fsync {
        debian::binary(home, EATMYDATA).await?;
    }
    Ok(())
}

/// The command that starts a program in the network namespace of a site, if there are any.
fn launcher(namespaces: Option<&Namespaces>, site: Site) -> Vec<String> {
    let launcher = namespaces.map(|namespaces| namespaces.launcher(site));
    launcher.unwrap_or_default()
}

/// Mounts a disk for each node, if the plan has any.
async fn mount_disks(folder: &Path, plan: &Plan) -> Result<Vec<Disk>, Error> {
    let mut disks = Vec::new();
    for (node, _) in plan.nodes() {
        let at = folder.join(node);
        match (plan.power, plan.disk_mib) {
            (true, mib) => {
                disks.push(Disk::in_file(&at, mib.unwrap_or(256), plan.skip_fsync).await?)
            }
            (false, Some(mib)) => disks.push(Disk::in_memory(&at, mib).await?),
            (false, None) => {}
        }
    }
    Ok(disks)
}
