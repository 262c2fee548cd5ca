//! The arguments of `pontoon <noun> <verb>`.
//!
//! Every command that changes or removes something that exists has `--dry-run`. Secrets are never flag values, because
//! other users of the machine can read those.

use super::values::{duration, interval, region};

pub(super) use super::args::{ApiArgs, ListArgs, Output};
pub(super) use super::catalog::*;
use clap::{Args, Subcommand, ValueEnum};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

#[expect(
    missing_docs,
    reason = "clap would show a doc comment here as the help of the whole command"
)]
#[derive(Subcommand, Clone, Debug)]
pub enum Noun {
    /// Shows the cluster; saves its tenants, functions and keys, and brings them into another one; pauses the autopilot.
    #[command(subcommand)]
    Cluster(ClusterVerb),
    /// Shows the Raft groups: the catalog and one per region.
    #[command(subcommand)]
    Group(GroupVerb),
    /// Lists, recovers and removes regions, and changes which failures they survive.
    #[command(subcommand)]
    Region(RegionVerb),
    /// Shows the changes that operators and the autopilot have made.
    #[command(subcommand)]
    Audit(AuditVerb),
    /// Names clusters, so that commands need no endpoint and no files.
    #[command(subcommand)]
    Context(ContextVerb),
    /// Gathers what a report of a problem needs.
    #[command(subcommand)]
    Debug(DebugVerb),
    /// Lists, drains and evicts workers, and shows how their connections ended.
    #[command(subcommand)]
    Worker(WorkerVerb),
    /// Lists, shows and ends sessions between clients and workers.
    #[command(subcommand)]
    Session(SessionVerb),
    /// Creates, lists, limits, suspends and deletes tenants, the accounts that clients call for, and says who speaks for them.
    #[command(subcommand)]
    Tenant(TenantVerb),
    /// Creates, lists and revokes the keys of clients, workers and operators.
    #[command(subcommand)]
    Key(KeyVerb),
    /// Creates, lists, shares and deletes functions, and splits their traffic between versions.
    #[command(subcommand)]
    Function(FunctionVerb),
    /// Creates, lists and deletes versions of functions, and changes their limits, protection, grace period, regions and state.
    #[command(subcommand)]
    Version(VersionVerb),
    /// Creates a function with a version and keys, and prints the commands that start a worker and call it.
    ///
    /// A second run creates only what is missing. Example: pontoon publish llm --api openai --slots 8
    Publish(Publish),
    /// Makes tenants, functions, versions, keys and trusts match a catalog file, and prints the diff.
    ///
    /// A file with errors changes nothing. Example: pontoon apply -f catalog.toml --dry-run
    Apply(Apply),
    /// Prints the catalog as a file for `apply`.
    #[command(subcommand)]
    Catalog(CatalogVerb),
    /// Prints a URL with which a browser can open a function. Needs an admin key, or a client key with --may-mint.
    ///
    /// Example: pontoon link notebook --expires-in 8h --subject ada
    Link(Link),
}

#[derive(Subcommand, Clone, Debug)]
pub enum ClusterVerb {
    /// Lists what is wrong with the cluster now, and what to do about it.
    ///
    /// The exit code is 0 if nothing is, 75 if anything is, and 69 if no node answers. Warnings don't change it without --strict.
    Health {
        /// Exit with 75 on warnings, too.
        #[arg(long)]
        strict: bool,
        /// Node that is about to stop: says whether the cluster can do without it.
        #[arg(long, value_name = "NODE")]
        without: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Shows the cluster's id, format and regions.
    Show(ApiArgs),
    /// Pauses or resumes the autopilot, which moves the groups' voters. Pause it before manual changes.
    Autopilot {
        /// The new state.
        #[arg(value_enum)]
        state: AutopilotState,
        /// Show the present state, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Saves tenants, functions, versions and keys to a file, for `cluster import`.
    ///
    /// The file has no secrets, only the hashes of keys. Sessions and workers are not in it.
    Export(Export),
    /// Adds what an export has and this cluster lacks, so that all keys work here, too.
    ///
    /// If anything conflicts, nothing is changed. An import can be repeated.
    Import(Import),
    /// Replaces the secret that signs session tokens. All existing tokens and links stop working; calls in flight continue.
    RotateTokenSecret {
        /// Check the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
}

/// What to export, and where to.
#[derive(Args, Clone, Debug)]
pub struct Export {
    /// File to write, or - for standard output.
    #[arg(
        value_name = "FILE",
        required_unless_present = "to",
        conflicts_with = "to"
    )]
    pub file: Option<PathBuf>,
    /// Folder to write to instead; the file gets a name with the time.
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Repeat the export at this interval, for example 1h, until the command is stopped.
    #[arg(long, value_name = "DURATION", value_parser = interval, requires = "to")]
    pub every: Option<Duration>,
    /// Number of exports to keep in the folder; older ones are deleted [default: all].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), requires = "to")]
    pub keep: Option<u32>,
    /// Overwrite an existing file.
    #[arg(long, conflicts_with = "to")]
    pub force: bool,
    /// Without a quorum, export what the queried node has; the latest changes may be missing.
    #[arg(long)]
    pub stale: bool,
    /// The cluster to talk to.
    #[command(flatten)]
    pub api: ApiArgs,
}

/// What to import.
#[derive(Args, Clone, Debug)]
pub struct Import {
    /// File that `cluster export` has written, or - for standard input.
    pub file: PathBuf,
    /// Region of this cluster that stands for one in the file; can be repeated.
    #[arg(long, value_name = "OLD=NEW", value_parser = region)]
    pub region: Vec<(String, String)>,
    /// Show what would be added, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// The cluster to talk to.
    #[command(flatten)]
    pub api: ApiArgs,
}

/// Whether the autopilot acts.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutopilotState {
    /// The voters stay as they are.
    Pause,
    /// The autopilot moves voters where needed.
    Resume,
}

/// The failures that a region's group survives.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survive {
    /// The loss of any one region, this one included.
    Region,
    /// The loss of nodes of its own region.
    Zone,
}

#[derive(Subcommand, Clone, Debug)]
pub enum RegionVerb {
    /// Lists all regions.
    List(ListArgs),
    /// Changes which failures a region's group survives; its voters are then moved step by step.
    Survive {
        /// Name of the region.
        name: String,
        /// The failure to survive.
        #[arg(value_enum)]
        what: Survive,
        /// Show the present setting, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Recovers a region's group that has lost its quorum for good, from one node's replica.
    ///
    /// Changes that this replica does not have are lost, and the replicas of all other nodes are discarded.
    Recover {
        /// Name of the region.
        name: String,
        /// The node whose replica is kept: the one with the highest `applied` in `pontoon group show`.
        #[arg(long, value_name = "NODE")]
        seed: String,
        /// Confirm that changes which the seed does not have may be lost.
        #[arg(long, required = true)]
        accept_loss: bool,
        /// Check the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Removes a region without nodes for good, with its sessions.
    Remove {
        /// Name of the region.
        name: String,
        /// Show what would be removed, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Subcommand, Clone, Debug)]
pub enum AuditVerb {
    /// Lists the latest changes and autopilot steps, oldest first.
    ///
    /// The catalog remembers 1,000 of them; the log of the node that was asked has all.
    List {
        /// Maximum number of entries, of which the newest are shown.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        limit: u32,
        /// Show only what was done in the last so much time, for example 1h.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        since: Option<Duration>,
        /// Show only what was done by this one: the subject or id of a key, `bootstrap`, `autopilot` or `cluster`.
        #[arg(long, value_name = "NAME")]
        by: Option<String>,
        /// Show only entries that contain this text, for example the name or id of a tenant.
        #[arg(long, value_name = "TEXT")]
        about: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
}

#[expect(
    missing_docs,
    reason = "clap would show a doc comment here as the help of the whole command"
)]
#[derive(Subcommand, Clone, Debug)]
pub enum NodeVerb {
    /// Lists all nodes, and whether the queried one reaches them.
    List(ListArgs),
    /// Shows one node.
    #[command(alias = "describe")]
    Show {
        /// Name of the node.
        name: String,
        /// The cluster to talk to.
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Drains a node, so that it can be stopped without cutting calls.
    ///
    /// It takes no new work, finishes its calls, and hands clients, sidecars and the leadership of groups over to other
    /// nodes. Then it is `drained`, and keeps running until it is stopped. The request can go to any node.
    Drain {
        /// Name of the node.
        name: String,
        /// Time for calls to finish; what is left then is cut [default: 30s].
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        deadline: Option<Duration>,
        /// Wait until the node is drained, and print the progress; exit with 1 if calls were cut.
        #[arg(long)]
        wait: bool,
        /// Drain even if no other node is ready.
        #[arg(long)]
        force: bool,
        /// Show the node, but change nothing.
        #[arg(long)]
        dry_run: bool,
        /// The cluster to talk to.
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Returns a draining or drained node to service.
    Undrain {
        /// Name of the node.
        name: String,
        /// The cluster to talk to.
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Removes a node for good; other nodes take its place in all groups. Stop or drain it first.
    Remove {
        /// Name of the node.
        name: String,
        /// Remove it also while it serves, or if a group can lose no further node then.
        #[arg(long)]
        force: bool,
        /// Show what would be removed, but change nothing.
        #[arg(long)]
        dry_run: bool,
        /// The cluster to talk to.
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Subcommand, Clone, Debug)]
pub enum GroupVerb {
    /// Lists all groups as the queried node sees them.
    List(ListArgs),
    /// Shows one group.
    Show {
        /// `catalog`, or the name of a region.
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Lets another node lead a group, for example before a test of its old leader.
    TransferLeader {
        /// `catalog`, or the name of a region.
        name: String,
        /// Node that shall lead; it needs a vote in the group.
        #[arg(long, value_name = "NODE")]
        to: String,
        /// Check the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Shows a hash of each group's state; nodes with the same applied index must have the same hash.
    Hash(ListArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub enum ContextVerb {
    /// Lists all contexts.
    List {
        /// Output format.
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Sends all further commands to a context, unless they name an endpoint or another context.
    Use {
        /// Name of the context.
        name: String,
    },
    /// Creates or changes a context. What has no flag stays as it is.
    Set(SetContext),
    /// Deletes a context.
    Delete {
        /// Name of the context.
        name: String,
    },
}

/// How a cluster is reached.
#[derive(Args, Clone, Debug)]
pub struct SetContext {
    /// Name of the context.
    pub name: String,
    /// Admin address of any node, or several.
    #[arg(long, value_name = "URL,...")]
    pub endpoint: Option<String>,
    /// DNS servers to use.
    #[arg(long, value_name = "IP:PORT,...", value_delimiter = ',')]
    pub dns: Vec<SocketAddr>,
    /// File with the CA of the nodes' certificates.
    #[arg(long, value_name = "PATH")]
    pub ca_file: Option<PathBuf>,
    /// File with the admin token. Only its path is saved.
    #[arg(long, value_name = "PATH")]
    pub token_file: Option<PathBuf>,
}

#[derive(Subcommand, Clone, Debug)]
pub enum DebugVerb {
    /// Saves configurations, states, metrics and latest log lines of all nodes that answer to one .tar.gz file.
    ///
    /// There is no secret in it: of tokens, keys and certificates it has at most the paths of their files. It names tenants,
    /// functions, operators and addresses.
    Bundle {
        /// File to write, or - for standard output [default: pontoon-debug-TIME.tar.gz].
        file: Option<PathBuf>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Subcommand, Clone, Debug)]
pub enum WorkerVerb {
    /// Lists attached workers.
    List {
        /// Show only this region.
        #[arg(long, value_name = "NAME")]
        region: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Stops placing new sessions and calls on a worker. Existing ones continue.
    ///
    /// The drain lasts as long as the worker's id. Example: pontoon worker drain gpu-7 --wait
    Drain {
        /// Id or name of the worker.
        id: String,
        /// Wait until the worker has no sessions and no calls.
        #[arg(long)]
        wait: bool,
        /// Stop waiting after this time, and exit with 75; the drain continues [default: none].
        #[arg(long, value_name = "DURATION", value_parser = duration, requires = "wait")]
        timeout: Option<Duration>,
        /// Show the worker, but change nothing.
        #[arg(long, conflicts_with = "wait")]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Returns a drained worker to service.
    Undrain {
        /// Id or name of the worker.
        id: String,
        /// Show the worker, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Closes a worker's tunnels and ends its sessions. Revoke its key first, or its sidecar attaches again.
    Evict {
        /// Id of the worker, as `worker list` shows it.
        id: String,
        /// Show the worker, but don't evict it.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Lists recently closed tunnels and control streams of sidecars, from all nodes, newest first.
    Closes {
        /// Show only this worker.
        #[arg(long, value_name = "UUID")]
        worker: Option<String>,
        /// Show only tunnels of this session.
        #[arg(long, value_name = "UUID")]
        session: Option<String>,
        /// Maximum number of entries; each node keeps its last 1,000 in memory.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        limit: u32,
        #[command(flatten)]
        list: ListArgs,
    },
}

#[derive(Subcommand, Clone, Debug)]
pub enum SessionVerb {
    /// Lists open sessions.
    List {
        /// Show only this region.
        #[arg(long, value_name = "NAME")]
        region: Option<String>,
        /// Show only sessions with this name.
        #[arg(long)]
        name: Option<String>,
        /// Maximum number of sessions.
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Shows one session, as its home region's group has it.
    Show {
        /// The session's request id.
        id: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Says what became of a session, for an hour after its end: where it was, who was in it, how it ended and why.
    Explain {
        /// The session's request id or name, or the id that a rejected call has sent.
        id: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Ends a session, and waits until its sidecar has closed the tunnels.
    End {
        /// The session's request id.
        id: String,
        /// Show the session, but don't end it.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
}

impl Noun {
    /// The arguments of a list; none for other commands.
    pub(super) fn list(&self) -> Option<&ListArgs> {
        match self {
            Noun::Group(GroupVerb::List(list) | GroupVerb::Hash(list))
            | Noun::Region(RegionVerb::List(list))
            | Noun::Audit(AuditVerb::List { list, .. })
            | Noun::Worker(WorkerVerb::List { list, .. } | WorkerVerb::Closes { list, .. })
            | Noun::Session(SessionVerb::List { list, .. })
            | Noun::Tenant(TenantVerb::List(list) | TenantVerb::Trusts(list))
            | Noun::Key(KeyVerb::List(list))
            | Noun::Function(FunctionVerb::List { list, .. })
            | Noun::Version(VersionVerb::List { list, .. }) => Some(list),
            _ => None,
        }
    }
}
