//! A simulated node: its configuration, its disk, and the successive processes that run the real node code on them. Tests
//! start, stop and kill it, run admin commands against it, and read its ops port.

use crate::http1;
use crate::machine::{Exit, Machine, Process};
use crate::millis;
use crate::sim::Sim;
use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use futures::FutureExt as _;
use parking_lot::Mutex;
use pontoon::boot::{self, StartGroups};
use pontoon::config::{Config, Layers};
use pontoon_ctl::exit::CommandError;
use pontoon_ctl::{NodeVerb, Noun, members, verbs};
use pontoon_net::tasks::{self, Kind};
use pontoon_peer::{LocalNode, Peers};
use pontoon_raft::catalog::command::HighestNumbers;
use pontoon_raft::cluster::Cluster as Groups;
use pontoon_raft::cluster::recovery::Survivor;
use pontoon_raft::group::network::Transport;
use pontoon_raft::identity::Identity;
use pontoon_raft::store::memory::SimulatedDisk;
use pontoon_raft::store::{Store, StoreError};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use tokio::time::sleep;

/// The bootstrap token of every simulated cluster.
pub const ADMIN_TOKEN: &str = "an-admin-token-for-tests-only";
const JOIN_TOKEN: &str = "a join token for tests only";

/// The listeners, with their ports.
const PORTS: [(&str, u16); 5] = [
    ("client", 10081),
    ("worker", 10086),
    ("peer", 10085),
    ("admin", 10080),
    ("ops", 10083),
];

/// Wraps a node's Raft transport at each start, to observe its messages or to corrupt them.
pub type WrapTransport = Arc<dyn Fn(Arc<dyn Transport>) -> Arc<dyn Transport> + Send + Sync>;

/// A node. Clones share it.
#[derive(Clone)]
pub struct Node {
    sim: Sim,
    /// Its name.
    pub name: String,
    /// Its region.
    pub region: String,
    state: Arc<Mutex<State>>,
}

struct State {
    machine: Machine,
    /// Configuration keys such as `limits.idle_ms`, and their values.
    settings: Vec<(String, toml::Value)>,
    join_tokens: (String, Option<String>),
    directory: PathBuf,
    disk: SimulatedDisk,
    snapshot_every: u64,
    wrap_transport: Option<WrapTransport>,
    process: Option<Process>,
    /// The groups of the running process, once it has opened them.
    groups: Option<Groups>,
}

/// The admin commands of `pontoon`.
#[derive(Parser)]
enum Command {
    #[command(subcommand)]
    Node(NodeVerb),
    #[command(flatten)]
    Noun(Box<Noun>),
}

impl Command {
    fn from_words(words: Vec<&str>) -> Result<Command, clap::Error> {
        // Building the parser takes longer than most commands.
        static PARSER: LazyLock<Mutex<clap::Command>> =
            LazyLock::new(|| Mutex::new(Command::command()));
        let matches = PARSER.lock().try_get_matches_from_mut(words)?;
        Command::from_arg_matches(&matches)
    }
}

impl Node {
    /// A node on a machine of its own, with an empty disk. It needs `cluster.members` before it starts.
    pub(crate) fn new(sim: &Sim, name: &str, region: &str) -> Node {
        let machine = sim.machine(name, region);
        let state = State {
            directory: sim.directory().join(format!("{name}-{}", machine.ip())),
            machine,
            settings: Vec::new(),
            join_tokens: (JOIN_TOKEN.to_owned(), None),
            disk: SimulatedDisk::default(),
            snapshot_every: 20_000,
            wrap_transport: None,
            process: None,
            groups: None,
        };
        Node {
            sim: sim.clone(),
            name: name.into(),
            region: region.into(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Sets a configuration key for the next start, such as `limits.idle_ms`.
    pub fn set(&self, key: &str, value: impl Into<toml::Value>) -> &Node {
        self.state.lock().settings.push((key.into(), value.into()));
        self
    }

    /// Sets the join token and the previous one for the next start.
    pub fn set_join_tokens(&self, token: &str, old: Option<&str>) {
        self.state.lock().join_tokens = (token.into(), old.map(Into::into));
    }

    /// Sets the number of entries between two snapshots for the next start.
    pub fn set_snapshot_every(&self, entries: u64) {
        self.state.lock().snapshot_every = entries;
    }

    /// See [`WrapTransport`].
    pub fn wrap_transport(&self, wrap: WrapTransport) {
        self.state.lock().wrap_transport = Some(wrap);
    }

    /// Its machine.
    pub fn machine(&self) -> Machine {
        self.state.lock().machine.clone()
    }

    /// The address of its machine.
    pub fn ip(&self) -> IpAddr {
        self.machine().ip()
    }

    /// Moves its disk to a new machine, which has another address. It must not be running.
    pub fn move_to_new_machine(&self) {
        self.state.lock().machine = self.sim.machine(&self.name, &self.region);
    }

    /// The address of a listener: `client`, `worker`, `peer`, `admin` or `ops`.
    pub fn address(&self, listener: &str) -> SocketAddr {
        let port = PORTS.iter().find(|(name, _)| *name == listener);
        self.machine()
            .address(port.expect("the name of a listener").1)
    }

    /// The disk with its logs.
    pub fn disk(&self) -> SimulatedDisk {
        self.state.lock().disk.clone()
    }

    /// Its data directory, which has the identity and the snapshots.
    pub fn directory(&self) -> PathBuf {
        self.state.lock().directory.clone()
    }

    /// Replaces the disk with its logs. It must not be running.
    pub fn set_disk(&self, disk: SimulatedDisk) {
        self.state.lock().disk = disk;
    }

    /// Deletes all its data. It must not be running.
    pub fn wipe(&self) {
        fs::remove_dir_all(self.directory()).ok();
        self.set_disk(SimulatedDisk::default());
    }

    /// Its latest process, which may have exited.
    pub fn process(&self) -> Process {
        self.state
            .lock()
            .process
            .clone()
            .expect("the node was started")
    }

    /// Whether it has a process that has not exited.
    pub fn is_running(&self) -> bool {
        self.state
            .lock()
            .process
            .as_ref()
            .is_some_and(|process| process.exit().is_none())
    }

    /// The newest format that its configuration allows.
    pub(crate) fn max_format(&self) -> u16 {
        let state = self.state.lock();
        let setting = state
            .settings
            .iter()
            .rfind(|(key, _)| key == "cluster.max_format");
        setting.map_or(pontoon_proto::format::FORMAT, |(_, value)| {
            value.clone().try_into().expect("a format")
        })
    }

    /// The Raft groups of its running process, for checks that no API offers.
    pub fn groups(&self) -> Option<Groups> {
        let groups = self.state.lock().groups.clone();
        groups.filter(|_| self.is_running())
    }

    /// Starts a process. It does not wait until the node is ready.
    pub fn start(&self) -> Process {
        assert!(!self.is_running(), "{} is running", self.name);
        let config = self.config();
        let start_groups = self.start_groups();
        let process = self.machine().process(&self.name);
        let mut state = self.state.lock();
        // A process that ends loses nothing that it has written.
        state.disk.cut(&mut |choices| choices - 1);
        // The lock of a killed process lasts until the last of its values is dropped.
        fs::remove_file(state.directory.join("lock")).ok();
        state.process = Some(process.clone());
        state.groups = None;
        process.main(async move {
            let served = async { boot::serve(config?, None, None, start_groups).await };
            match served.await {
                Ok(()) => Exit::default(),
                Err(error) => Exit {
                    code: error.exit_code(),
                    text: error.to_string(),
                },
            }
        });
        process
    }

    /// SIGKILL.
    pub fn kill(&self) {
        self.process().kill();
    }

    /// Switches its machine off. The disk loses some of the writes that were not synced. Returns whether it lost any.
    pub fn power_off(&self) -> bool {
        self.process().power_off();
        self.disk().cut(&mut |choices| self.sim.below(choices))
    }

    /// Sends SIGTERM, and waits for the exit.
    pub async fn stop(&self) -> Exit {
        self.process().terminate();
        self.process().exited().await
    }

    /// Recovers the catalog from its disk, as `node recover-catalog` does after its checks. It must not be running.
    pub async fn recover_catalog(&self) -> Result<(), String> {
        let config = self.config().map_err(|error| error.to_string())?;
        fs::remove_file(config.data_dir.join("lock")).ok();
        let identity = Identity::open_stopped(
            &config.data_dir,
            config.join_tokens,
            &config.name,
            config.number(),
        );
        let identity = identity.map_err(|error| error.to_string())?;
        let me = LocalNode {
            cluster: identity.cluster(),
            join_tokens: config.join_tokens,
            name: config.name,
            at: identity.at(),
        };
        let store = open_store(self.disk()).map_err(|error| error.to_string())?;
        let recover = async {
            let survivor =
                Survivor::open_with_store(identity, Arc::new(Peers::new(me, None)), store).await?;
            survivor
                .recover(HighestNumbers::default(), &[], "test")
                .await
        };
        recover.await.map(drop).map_err(|error| error.to_string())
    }

    /// The log of all its processes.
    pub fn log(&self) -> String {
        self.process().log()
    }

    /// Runs an admin command of `pontoon` against this node, and returns its standard output.
    pub async fn command(&self, arguments: &[&str]) -> Result<String, CommandError> {
        self.command_as(ADMIN_TOKEN, arguments).await
    }

    /// As [`Node::command`], with another token.
    pub async fn command_as(
        &self,
        token: &str,
        arguments: &[&str],
    ) -> Result<String, CommandError> {
        let token_file = self
            .sim
            .directory()
            .join(format!("token-{}", hex::encode(Sha256::digest(token))));
        fs::write(&token_file, token).expect("a writable directory");
        let endpoint = format!("http://{}", self.address("admin"));
        let target = [
            "--endpoint",
            &endpoint,
            "--token-file",
            &token_file.to_string_lossy(),
        ];
        let words = [&["pontoon"], arguments, &target].concat();
        match Command::from_words(words).unwrap_or_else(|error| panic!("{error}")) {
            Command::Node(verb) => members::node(verb).boxed_local().await,
            Command::Noun(noun) => verbs::run(*noun).boxed_local().await,
        }
    }

    /// Runs an admin command with `-o json`.
    pub async fn try_admin(&self, arguments: &[&str]) -> Result<Value, CommandError> {
        let text = self.command(&[arguments, &["-o", "json"]].concat()).await?;
        Ok(serde_json::from_str(&text)
            .unwrap_or_else(|_| panic!("{arguments:?} printed no JSON: {text}")))
    }

    /// As [`Node::try_admin`], for a command that must succeed.
    pub async fn admin(&self, arguments: &[&str]) -> Value {
        let result = self.try_admin(arguments).await;
        result.unwrap_or_else(|error| panic!("{arguments:?} at {}: {error}", self.name))
    }

    /// The status and the body of a page of its ops port; `None` if it does not respond.
    pub async fn page(&self, path: &str) -> Option<(u16, String)> {
        http1::get(self.sim.process(), self.address("ops"), path).await
    }

    /// Whether `/readyz` returns 200.
    pub async fn is_ready(&self) -> bool {
        matches!(self.page("/readyz").await, Some((200, _)))
    }

    /// The value of a series on `/metrics`, such as `pontoon_calls_total{outcome="ok"}`; 0 if it is missing.
    pub async fn metric(&self, series: &str) -> f64 {
        http1::metric(self.sim.process(), self.address("ops"), series).await
    }

    fn config(&self) -> Result<Config, boot::Error> {
        let listen = PORTS.map(|(name, _)| {
            (
                format!("listen.{name}"),
                self.address(name).to_string().into(),
            )
        });
        let state = self.state.lock();
        let defaults: [(&str, toml::Value); 9] = [
            ("name", self.name.as_str().into()),
            ("region", self.region.as_str().into()),
            ("data_dir", (*state.directory.to_string_lossy()).into()),
            ("insecure", true.into()),
            ("cluster.name", "simulation".into()),
            ("cluster.timing", "wan".into()),
            ("cluster.join_token_file", "unused".into()),
            // Simulated nodes send no probes.
            ("cluster.probe_client_addresses", false.into()),
            (
                "cluster.admin_token_sha256",
                hex::encode(Sha256::digest(ADMIN_TOKEN)).into(),
            ),
        ];
        let defaults = defaults.map(|(key, value)| (key.to_owned(), value));
        let mut file = toml::Table::new();
        for (key, value) in defaults.iter().chain(&listen).chain(&state.settings) {
            let (table, key) = match key.split_once('.') {
                None => (&mut file, key.as_str()),
                Some((table, key)) => {
                    let table = file
                        .entry(table)
                        .or_insert_with(|| toml::Table::new().into());
                    (table.as_table_mut().expect("a table"), key)
                }
            };
            table.insert(key.into(), value.clone());
        }
        let raw = Layers::new("node.toml", &file.to_string(), &[], &[])?.raw()?;
        let (token, old) = &state.join_tokens;
        Ok(Config::validate(raw, token, old.as_deref())?)
    }

    /// Starts the groups on the simulated disk.
    fn start_groups(&self) -> StartGroups {
        let state = Arc::clone(&self.state);
        Box::new(move |identity, mut options| {
            let (disk, snapshot_every) = {
                let state = state.lock();
                if let Some(wrap) = &state.wrap_transport {
                    options.transport = wrap(options.transport.clone());
                }
                (state.disk.clone(), state.snapshot_every)
            };
            async move {
                let store = open_store(disk)?;
                let groups =
                    Groups::start_with_store(identity, options, store, snapshot_every).await?;
                state.lock().groups = Some(groups.clone());
                Ok(groups)
            }
            .boxed()
        })
    }
}

/// Opens the store on a simulated disk. A task replaces the storage thread.
fn open_store(disk: SimulatedDisk) -> Result<Store, StoreError> {
    let (store, mut steps) = Store::stepped(Box::new(disk.engine()))?;
    tasks::spawn(Kind::Worker, "store", async move {
        while steps.ready().await {
            sleep(disk.sync_time().max(millis(1))).await;
            steps.step();
        }
    });
    Ok(store)
}
