//! Parses and validates scenario files (`chaos/scenarios/*.toml`), which describe the cluster, the workload, the faults and the
//! expected results of a run.
//!
//! Unknown keys, node names and region names are errors.

use crate::error::Error;
use pontoon_netem::Link;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// A scenario file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// A one-sentence description of the scenario.
    pub about: String,
    /// The seed of all random choices.
    #[serde(default)]
    pub seed: u64,
    /// Whether `suite` runs it alone, because it saturates the machine or tolerates no failed operation.
    #[serde(default)]
    pub alone: bool,
    /// The overrides, as for `--set`, that `suite` applies for a short run.
    #[serde(default)]
    pub short: Vec<String>,
    /// The cluster.
    pub topology: Topology,
    /// The clients.
    pub workload: Workload,
    /// Faults at fixed times.
    #[serde(default)]
    pub fault: Vec<Fault>,
    /// Random faults.
    pub nemesis: Option<Nemesis>,
    /// More random faults, independent of the nemesis, so that two overlap: bad links, for instance.
    pub weather: Option<Nemesis>,
    /// Limits to check, in addition to the invariants of every run.
    #[serde(default)]
    pub expect: Expect,
}

/// The cluster.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Topology {
    /// The names of its regions.
    pub regions: Vec<String>,
    /// Number of nodes in each region.
    #[serde(default = "one")]
    pub nodes: usize,
    /// Number of workers in each region, each with a sidecar.
    #[serde(default = "one")]
    pub workers: usize,
    /// Round trips between regions; 0 for pairs that are missing here.
    #[serde(default)]
    pub round_trip: Vec<RoundTrip>,
    /// Round trip inside a region, in milliseconds.
    #[serde(default)]
    pub local_ms: u64,
    /// Number of slots of each worker.
    #[serde(default = "slots")]
    pub slots: u32,
    /// How long a session is held while no client is connected to it, in milliseconds.
    #[serde(default = "window")]
    pub window_ms: u64,
    /// Time without a heartbeat after which a node is declared lost, in milliseconds.
    #[serde(default = "node_lost_after")]
    pub node_lost_after_ms: u64,
    /// Size of each node's own disk, in MiB. Without it, nodes use the machine's disk.
    pub disk_mib: Option<u64>,
    /// Gives nodes wall clocks that can be set.
    #[serde(default)]
    pub clocks: bool,
    /// Lets nodes and sidecars find each other by names, through a DNS server of the run.
    #[serde(default)]
    pub names: bool,
    /// Gives nodes certificates: all connections but those of clients use TLS.
    #[serde(default)]
    pub tls: bool,
    /// Gives each node a disk of `disk_mib` whose power can be cut.
    #[serde(default)]
    pub power: bool,
    /// Plants a bug: the nodes' syncs are no-ops.
    #[serde(default)]
    pub skip_fsync: bool,
}

/// A round trip between two regions.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoundTrip {
    /// The names of the two regions.
    pub between: [String; 2],
    /// Round trip in milliseconds.
    pub ms: u64,
}

/// The behaviour of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Each client opens a session, makes some calls, streams and resumes at any node, releases the session, and repeats.
    Churn,
    /// Each client keeps one session for the whole run.
    Hold,
    /// Each session is resumed at the farthest node as soon as its first response headers arrive.
    Race,
    /// The function is stateless. Each client makes sequential calls, and reconnects to a random node before the fraction
    /// `resumes` of them.
    Calls,
}

/// The clients.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Workload {
    /// Their behaviour.
    pub mode: Mode,
    /// Number of clients.
    pub clients: usize,
    /// Length of the run in milliseconds, for all modes but `race`.
    #[serde(default)]
    pub run_ms: u64,
    /// Total number of sessions, for the mode `race`.
    #[serde(default)]
    pub count: u64,
    /// Pause between two operations of a client, in milliseconds.
    #[serde(default)]
    pub pause_ms: u64,
    /// The node, or the region with the nodes, at which sessions are opened. Without it, they are opened at any node.
    pub entry: Option<String>,
    /// Share of operations that are streams, 0 to 1.
    #[serde(default)]
    pub streams: f64,
    /// Share of operations that resume the session at a random node, 0 to 1.
    #[serde(default)]
    pub resumes: f64,
    /// Maximum time without a connection before such a resume, in milliseconds.
    #[serde(default)]
    pub away_ms: u64,
    /// Whether clients request `topology.window_ms` as their window. Otherwise a clean close reserves no slot.
    #[serde(default)]
    pub request_window: bool,
    /// Maximum number of operations in a session, for the mode `churn`.
    #[serde(default = "calls")]
    pub calls_max: usize,
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Harm {
    /// SIGKILL. Undone by a restart.
    Kill,
    /// SIGSTOP. Undone by SIGCONT.
    Pause,
    /// SIGTERM. Undone by a restart.
    Stop,
    /// Partitions `target` from `to`, in both directions.
    Cut,
    /// Blocks traffic from `target` to `to`.
    CutOneWay,
    /// Existing connections between `target` and `to` silently drop their data.
    HalfOpen,
    /// The links between `target` and `to` become `link`.
    Link,
    /// Disconnects the target's network namespace, so that packets are silently dropped. Undone by reconnecting it. Needs root.
    Unplug,
    /// A file fills the disk. Undone by removing the file and a restart. Needs `topology.disk_mib`.
    FillDisk,
    /// SIGKILL, and a bit of the Raft log is flipped. Undone by a restart.
    Damage,
    /// The wall clock jumps by `by_s`. Undone by resetting it. Needs `topology.clocks`.
    Clock,
    /// Restarts the nodes one at a time, and waits for a healthy cluster after each.
    RollingRestart,
    /// SIGKILL, and unsynced writes are lost. Undone by a restart. Needs `topology.power`.
    Power,
    /// SIGKILL, and the data directory is wiped. Undone by a restart, as a new member.
    LoseDisk,
    /// DNS returns `answer` for the target's names. Needs `topology.names`.
    Names,
    /// The certificates expire. Undone by valid ones. Needs `topology.tls`.
    Expire,
    /// Hostile clients send `flood`.
    Flood,
    /// The node is removed from the cluster. Undone by a new node with its name.
    Remove,
    /// Sets the failure that the region's directory must tolerate to `survive`, which moves its voters. Undone by the other value.
    Survive,
    /// The worker alternates between healthy and unhealthy reports, and keeps serving. Needs `workload.mode = "calls"`.
    Lie,
}

/// A fault.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// Its start time, in milliseconds after the start of the workload. A nemesis sets this itself.
    #[serde(default)]
    pub at_ms: u64,
    /// Time until it is undone, in milliseconds. Defaults to the nemesis's `for_ms`, or else the end of the run.
    pub for_ms: Option<u64>,
    /// Its kind.
    pub harm: Harm,
    /// The victims: see `chaos/src/fault/target.rs`.
    #[serde(default)]
    pub target: String,
    /// The other end of links.
    #[serde(default)]
    pub to: String,
    /// The changed link, for the harm `link`.
    pub link: Option<Link>,
    /// Changes the link from `target` to `to` only.
    #[serde(default)]
    pub one_way: bool,
    /// Jump of the clock in seconds.
    #[serde(default)]
    pub by_s: i64,
    /// The DNS response, for the harm `names`.
    pub answer: Option<DnsAnswer>,
    /// The kind of flood, for the harm `flood`.
    pub flood: Option<Flood>,
    /// The failure to tolerate, for the harm `survive`.
    #[serde(default)]
    pub survive: Survive,
}

/// The failure that a region's directory must tolerate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Survive {
    /// The loss of a zone: its voters are in the region.
    #[default]
    Zone,
    /// The loss of a region: its voters are spread over regions.
    Region,
}

/// The kinds of wrong DNS responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DnsAnswer {
    /// SERVFAIL.
    Fails,
    /// No response: the query times out.
    Silent,
    /// NXDOMAIN.
    Nothing,
    /// An address at which nothing listens, like that of a dead machine.
    Nowhere,
    /// The address of the next node, as when a machine's address was given to another.
    Another,
}

/// The kinds of floods that hostile clients send.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Flood {
    /// Calls that are reset immediately (CVE-2023-44487).
    RapidReset,
    /// A header block that never ends (CVE-2024-27983 and similar).
    Continuation,
    /// SETTINGS, which must be acknowledged.
    Settings,
    /// PINGs, which must be acknowledged.
    Ping,
    /// Header blocks of 1 MiB.
    Headers,
    /// Calls whose responses can't be sent, because the flow-control window is zero (CVE-2019-9517 and similar).
    ZeroWindow,
    /// Requests on 2,000 connections, one byte at a time.
    SlowHead,
    /// 10,000 idle connections.
    Idle,
}

/// Random faults, one at a time.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nemesis {
    /// Start of the first fault, in milliseconds.
    pub from_ms: u64,
    /// No fault starts at or after this time, in milliseconds.
    pub until_ms: u64,
    /// Interval between the starts of two faults, in milliseconds.
    pub every_ms: u64,
    /// Duration of a fault that has no `for_ms` of its own, in milliseconds.
    pub for_ms: u64,
    /// The faults to choose from. One that is listed twice comes twice as often.
    pub harms: Vec<Fault>,
}

/// The limits that a run must meet.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Expect {
    /// Maximum time without a successful response in a surviving session, in milliseconds.
    pub gap_ms: Option<u64>,
    /// Maximum time from the start of a fault to the last failed operation before the next fault, in milliseconds.
    pub recovery_ms: Option<u64>,
    /// Limit on the time without a successful open, as the median over all faults, in milliseconds. The longest may be twice this.
    pub stall_ms: Option<u64>,
    /// Maximum time from the end of the last fault until the cluster is healthy and its replicas are equal, in
    /// milliseconds.
    pub well_ms: u64,
    /// Maximum number of leader changes in any group.
    pub elections: Option<usize>,
    /// Minimum number of sessions opened.
    pub opens: usize,
    /// Minimum number of resumes.
    pub resumes: usize,
    /// Minimum number of workers killed.
    pub worker_kills: usize,
    /// Minimum number of nodes killed.
    pub node_kills: usize,
    /// Minimum number of sessions that end with their worker, and whose clients are notified.
    pub lost: usize,
    /// Minimum number of sessions that end after their window.
    pub expired: usize,
    /// Maximum time from the loss of a worker until a client is notified, in milliseconds.
    pub told_ms: Option<u64>,
    /// Minimum number of operations during each fault.
    pub ops_in_fault: usize,
    /// Minimum number of operations during all faults.
    pub ops_in_faults: usize,
    /// Minimum number of failed operations, to show that the fault had an effect.
    pub hurt: usize,
    /// Maximum number of operations that fail.
    pub hurt_max: Option<usize>,
    /// Maximum time for which a call waits while a worker has a free slot, in milliseconds, for the mode `calls`.
    pub idle_ms: Option<u64>,
    /// Texts that must be in the nodes' logs.
    pub logged: Vec<String>,
    /// Maximum memory that any node ever uses, in MiB.
    pub peak_mib: Option<u64>,
    /// Maximum growth of the memory of all processes, in MiB.
    pub memory_mib: Option<u64>,
    /// Maximum growth of the number of descriptors of all processes.
    pub descriptors: Option<u64>,
}

impl Default for Expect {
    fn default() -> Self {
        Self {
            gap_ms: None,
            recovery_ms: None,
            stall_ms: None,
            well_ms: 60_000,
            elections: None,
            opens: 1,
            resumes: 0,
            worker_kills: 0,
            node_kills: 0,
            lost: 0,
            expired: 0,
            told_ms: None,
            ops_in_fault: 5,
            ops_in_faults: 200,
            hurt: 0,
            hurt_max: None,
            idle_ms: None,
            logged: Vec::new(),
            peak_mib: None,
            memory_mib: None,
            descriptors: None,
        }
    }
}

fn one() -> usize {
    1
}

fn slots() -> u32 {
    256
}

fn window() -> u64 {
    120_000
}

fn node_lost_after() -> u64 {
    5_000
}

fn calls() -> usize {
    6
}

impl Scenario {
    /// Reads a file, and replaces the values of some keys: `workload.count=200`.
    pub fn read(path: &Path, sets: &[String]) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path);
        let text = text.map_err(|error| Error::file("read", path, &error))?;
        let named = |error: Error| Error(format!("{}: {error}", path.display()));
        Self::parse(&text, sets).map_err(named)
    }

    /// Parses a scenario, and replaces the values of some keys.
    pub fn parse(text: &str, sets: &[String]) -> Result<Self, Error> {
        let failed = |error: toml::de::Error| Error(error.to_string().trim().replace('\n', " "));
        let mut table: toml::Table = toml::from_str(text).map_err(failed)?;
        for set in sets {
            let (key, value) = set
                .split_once('=')
                .ok_or_else(|| Error(format!("--set {set}: the form is KEY=VALUE")))?;
            let value: toml::Table = toml::from_str(&format!("value = {value}")).map_err(failed)?;
            set_key(&mut table, key, value["value"].clone())?;
        }
        let scenario: Self = toml::Value::Table(table).try_into().map_err(failed)?;
        scenario.validate()?;
        Ok(scenario)
    }

    fn validate(&self) -> Result<(), Error> {
        let topology = &self.topology;
        if topology.regions.is_empty() || topology.nodes == 0 || topology.regions.len() > 8 {
            return Err(Error(
                "topology: set 1 to 8 regions, and at least 1 node for each".into(),
            ));
        }
        for round_trip in &topology.round_trip {
            for name in &round_trip.between {
                self.region(name)?;
            }
        }
        if self.workload.clients == 0 {
            return Err(Error("workload.clients: set at least 1".into()));
        }
        if self.workload.request_window && !topology.window_ms.is_multiple_of(1_000) {
            return Err(Error(
                "workload.request_window: set topology.window_ms to whole seconds".into(),
            ));
        }
        let end = match self.workload.mode {
            Mode::Race => self.workload.count,
            Mode::Churn | Mode::Hold | Mode::Calls => self.workload.run_ms,
        };
        if end == 0 {
            return Err(Error(
                "workload: set count for the mode race, and run_ms for all others".to_owned(),
            ));
        }
        if let Some(entry) = &self.workload.entry
            && !self.node_names().contains(entry)
            && !topology.regions.contains(entry)
        {
            return Err(Error(format!(
                "workload.entry: there is no node and no region {entry}"
            )));
        }
        for nemesis in self.random_faults() {
            let longest = nemesis.harms.iter().filter_map(|fault| fault.for_ms).max();
            let longest = longest.unwrap_or(nemesis.for_ms).max(nemesis.for_ms);
            if longest >= nemesis.every_ms || nemesis.harms.is_empty() {
                return Err(Error(
                    "nemesis: set harms, and a for_ms below every_ms, because faults come one at a time"
                        .into(),
                ));
            }
        }
        let one_way = |fault: &Fault| fault.one_way && fault.harm != Harm::Link;
        if self.faults().any(one_way) {
            return Err(Error(
                "one_way: it is for the harm link only; use cut_one_way to cut one direction"
                    .into(),
            ));
        }
        self.check_equipment()
    }

    /// All faults that are possible.
    fn faults(&self) -> impl Iterator<Item = &Fault> {
        let random = self.random_faults().flat_map(|nemesis| &nemesis.harms);
        self.fault.iter().chain(random)
    }

    /// Checks that the topology has what the faults need.
    fn check_equipment(&self) -> Result<(), Error> {
        let topology = &self.topology;
        let harms: Vec<Harm> = self.faults().map(|fault| fault.harm).collect();
        for (harm, there, what) in [
            (
                Harm::FillDisk,
                topology.disk_mib.is_some(),
                "fill_disk: set topology.disk_mib to the size of the nodes' disks",
            ),
            (
                Harm::Clock,
                topology.clocks,
                "clock: set topology.clocks = true",
            ),
            (
                Harm::Power,
                topology.power,
                "power: set topology.power = true",
            ),
            (
                Harm::Names,
                topology.names,
                "names: set topology.names = true",
            ),
            (
                Harm::Expire,
                topology.tls,
                "expire: set topology.tls = true",
            ),
            (
                Harm::Lie,
                self.workload.mode == Mode::Calls,
                "lie: set workload.mode = \"calls\"",
            ),
        ] {
            if harms.contains(&harm) && !there {
                return Err(Error(what.to_owned()));
            }
        }
        Ok(())
    }

    /// The sources of random faults.
    pub fn random_faults(&self) -> impl Iterator<Item = &Nemesis> {
        self.nemesis.iter().chain(&self.weather)
    }

    /// The index of a region.
    pub fn region(&self, name: &str) -> Result<usize, Error> {
        let mut regions = self.topology.regions.iter();
        let found = regions.position(|region| region == name);
        found.ok_or_else(|| Error(format!("there is no region {name}")))
    }

    /// The names of all nodes, in their order.
    pub fn node_names(&self) -> Vec<String> {
        let numbers = 1..=self.topology.nodes;
        let regions = self.topology.regions.iter();
        regions
            .flat_map(|region| {
                let numbers = numbers.clone();
                numbers.map(move |number| format!("{region}-{number}"))
            })
            .collect()
    }
}

fn set_key(table: &mut toml::Table, key: &str, value: toml::Value) -> Result<(), Error> {
    match key.split_once('.') {
        None => {
            table.insert(key.to_owned(), value);
            Ok(())
        }
        Some((first, rest)) => {
            let inner = table
                .entry(first)
                .or_insert_with(|| toml::Value::Table(toml::Table::new()));
            let inner = inner.as_table_mut();
            let inner = inner.ok_or_else(|| Error(format!("--set: {first} is not a table")))?;
            set_key(inner, rest, value)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: &str = "about = \"x\"\n[topology]\nregions = [\"a\", \"b\"]\n\
                         [workload]\nmode = \"hold\"\nclients = 2\nrun_ms = 10\n";

    #[test]
    fn an_unknown_key_is_named() {
        for (more, key) in [
            ("[expect]\ngap = 3\n", "gap"),
            (
                "[[fault]]\nat_ms = 1\nharm = \"kill\"\nwho = \"x\"\n",
                "who",
            ),
            ("[nemesis]\nfaults = 3\n", "faults"),
        ] {
            let error = Scenario::parse(&format!("{SMALL}{more}"), &[]).unwrap_err();
            assert!(
                error.0.contains(&format!("unknown field `{key}`")),
                "{error}"
            );
        }
        assert!(Scenario::parse(SMALL, &[]).is_ok());
    }

    #[test]
    fn overrides_are_applied_and_validated() {
        let sets = |text: &str| Scenario::parse(SMALL, &[text.to_owned()]);
        assert_eq!(sets("workload.run_ms=70").unwrap().workload.run_ms, 70);
        assert_eq!(sets("expect.opens=9").unwrap().expect.opens, 9);
        let full = "fault=[{at_ms=1,harm=\"fill_disk\",target=\"any node\"}]";
        assert!(sets(full).unwrap_err().0.contains("topology.disk_mib"));
        let one_way = "fault=[{at_ms=1,harm=\"kill\",target=\"any node\",one_way=true}]";
        assert!(sets(one_way).unwrap_err().0.contains("cut_one_way"));
        assert!(sets("workload.runs=1").unwrap_err().0.contains("runs"));
        let error = sets("workload.entry=\"c-1\"").unwrap_err();
        assert!(error.0.contains("c-1"), "{error}");
    }

    #[test]
    fn every_shipped_scenario_parses_and_has_a_plan() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
        let mut read = 0;
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let scenario = Scenario::read(&path, &[]).unwrap();
            crate::fault::plan(&scenario).unwrap();
            read += 1;
        }
        assert!(read > 5);
    }
}
