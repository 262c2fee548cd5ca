//! The clap definitions of `pontoon <noun> <verb>`: the list of nouns, and the verbs for the cluster, regions, nodes, groups,
//! workers, sessions, contexts, auditing and debugging. `catalog` has the others.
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
    /// Shows the URL, each model or function with its machines and load, and any problems.
    ///
    /// The exit code is 0 whenever a node responds; `pontoon cluster health` is for monitors.
    Status(ListArgs),
    /// Shows calls, failures, slot time and tokens by user, key, model or function.
    ///
    /// Each node keeps daily totals for 90 days. Example: pontoon usage --by user,model --since 30d
    Usage(UsageArgs),
    /// Lists recent calls with their results and times, to find out why one has failed or was slow.
    ///
    /// Each node keeps its last calls in memory. Example: pontoon calls --user ada --slower 2s
    Calls(CallsArgs),
    /// Checks the cluster's health, exports or imports its catalog, and pauses the autopilot.
    #[command(subcommand)]
    Cluster(ClusterVerb),
    /// Shows the Raft groups: the catalog and one per region.
    #[command(subcommand)]
    Group(GroupVerb),
    /// Lists, recovers and removes regions, and changes which failures they tolerate.
    #[command(subcommand)]
    Region(RegionVerb),
    /// Shows the audit log of changes by operators and the autopilot.
    #[command(subcommand)]
    Audit(AuditVerb),
    /// Manages contexts: saved endpoints and credentials of clusters.
    #[command(subcommand)]
    Context(ContextVerb),
    /// Collects diagnostics for a bug report.
    #[command(subcommand)]
    Debug(DebugVerb),
    /// Lists, drains and evicts workers, and shows how their connections ended.
    #[command(subcommand)]
    Worker(WorkerVerb),
    /// Lists, shows and ends sessions between clients and workers.
    #[command(subcommand)]
    Session(SessionVerb),
    /// Manages tenants (client accounts), their limits and their identity providers.
    #[command(subcommand)]
    Tenant(TenantVerb),
    /// Creates, lists and revokes the keys of clients, workers and operators.
    #[command(subcommand)]
    Key(KeyVerb),
    /// Manages and shares functions, and splits their traffic between versions.
    #[command(subcommand)]
    Function(FunctionVerb),
    /// Manages the versions of functions: slots, limits, regions and other settings.
    #[command(subcommand)]
    Version(VersionVerb),
    /// Creates a function with keys, and prints the commands that serve and call it.
    ///
    /// For LLM servers:         pontoon publish llm --api openai --models auto --slots 8
    ///
    /// For other web services:  pontoon publish app --stateless --slots 64
    ///
    /// For stateful servers:    pontoon publish speech --slots 4
    ///
    /// A second run creates only what is missing.
    Publish(Publish),
    /// Saves the catalog and the cluster's identity, for `pontoon init --restore`.
    ///
    /// The file holds secrets, and only its owner can read it. Example: pontoon backup pontoon.backup
    Backup(Backup),
    /// Makes tenants, functions, versions, keys and trusts match a file.
    ///
    /// A file with errors changes nothing. Example: pontoon apply -f catalog.toml --dry-run
    Apply(Apply),
    /// Prints the catalog as a file for `apply`.
    #[command(subcommand)]
    Catalog(CatalogVerb),
    /// Prints a URL with which a browser can open a function.
    ///
    /// It needs an admin key, or a client key with --may-mint. Example: pontoon link notebook --expires-in 8h --subject ada
    Link(Link),
}

#[derive(Subcommand, Clone, Debug)]
pub enum ClusterVerb {
    /// Lists the cluster's current problems, with suggested fixes.
    ///
    /// The exit code is 0 if there are none, 75 if there are any, and 69 if no node responds. Warnings affect
    /// it only with --strict. Example: pontoon cluster health --strict
    Health {
        /// Exit with 75 on warnings, too.
        #[arg(long)]
        strict: bool,
        /// Check whether this node can be stopped safely.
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
        /// Show the current state, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Raises the stored format now, instead of a day after the upgrade. You can't roll back afterwards.
    FinishUpgrade {
        /// Check that all nodes are upgraded, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Saves tenants, functions, versions and keys to a file, for `cluster import`.
    ///
    /// The file contains key hashes, but no secrets, sessions or workers. Example: pontoon cluster export
    /// catalog.json
    Export(Export),
    /// Adds the records of an export that this cluster lacks, including its keys.
    ///
    /// If any record conflicts, nothing is changed. An import is safe to repeat.
    Import(Import),
    /// Replaces the secret that signs session tokens. All existing tokens and links stop working, and their calls are aborted.
    RotateTokenSecret {
        /// Validate the request, but change nothing.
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
    /// Directory to write to instead; the file name contains a timestamp.
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Repeat the export at this interval, for example 1h, until the command is stopped.
    #[arg(long, value_name = "DURATION", value_parser = interval, requires = "to")]
    pub every: Option<Duration>,
    /// Number of exports to keep in the directory; older ones are deleted [default: all].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), requires = "to")]
    pub keep: Option<u32>,
    /// Overwrite an existing file.
    #[arg(long, conflicts_with = "to")]
    pub force: bool,
    /// Without a quorum, export the queried node's replica; the latest changes may be missing.
    #[arg(long)]
    pub stale: bool,
    /// The cluster to connect to.
    #[command(flatten)]
    pub api: ApiArgs,
}

/// The arguments of `pontoon backup`.
#[derive(Args, Clone, Debug)]
pub struct Backup {
    /// File to write, or - for standard output. An earlier backup of this cluster is replaced.
    pub file: PathBuf,
    /// Directory that `pontoon init` has written, or a node's configuration directory [default: that of the context's CA file].
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Overwrite any existing file.
    #[arg(long)]
    pub force: bool,
    /// Without a quorum, save the queried node's replica; the latest changes may be missing.
    #[arg(long)]
    pub stale: bool,
    /// The cluster to connect to.
    #[command(flatten)]
    pub api: ApiArgs,
}

/// What to import.
#[derive(Args, Clone, Debug)]
pub struct Import {
    /// File that `cluster export` has written, or - for standard input.
    pub file: PathBuf,
    /// Map a region in the file to a region of this cluster; can be repeated.
    #[arg(long, value_name = "OLD=NEW", value_parser = region)]
    pub region: Vec<(String, String)>,
    /// Show what would be added, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// The cluster to connect to.
    #[command(flatten)]
    pub api: ApiArgs,
}

/// Whether the autopilot acts.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutopilotState {
    /// Voters are not moved.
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
    /// Changes which failures a region's group tolerates; its voters are then moved one at a time.
    Survive {
        /// Name of the region.
        name: String,
        /// The failure to tolerate.
        #[arg(value_enum)]
        what: Survive,
        /// Show the current setting, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Recovers a region's group that has permanently lost its quorum, from one node's replica.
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
        /// Validate the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Permanently removes a region that has no nodes, including its workers and sessions.
    Remove {
        /// Name of the region.
        name: String,
        /// Remove it even if its workers are serving through other regions.
        #[arg(long)]
        force: bool,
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
    /// The catalog keeps the last 1,000. Each change is also logged by the node that handled it.
    List {
        /// Maximum number of entries; the newest are shown.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        limit: u32,
        /// Show only entries newer than this, for example 1h.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        since: Option<Duration>,
        /// Show only entries by this actor: the subject or id of a key, `bootstrap`, `autopilot` or `cluster`.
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
    /// Lists all nodes, and whether the queried node can reach them.
    List(ListArgs),
    /// Shows one node.
    Show {
        /// Name of the node.
        name: String,
        /// The cluster to connect to.
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Makes this machine's node use the installed binary and its current configuration, without ending a stream.
    ///
    /// The old process keeps its connections until they close. If the new one fails, the binary from before the reload serves on with its settings.
    /// Example: pontoon node reload --deadline 10m
    #[cfg(unix)]
    Reload {
        /// Longest time for which any old process may keep its connections [default: 24h].
        #[arg(long, value_name = "DURATION", value_parser = pontoon_net::duration::parse)]
        deadline: Option<Duration>,
        /// The node, which must be on this machine.
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Drains a node, so that it can be stopped without aborting calls.
    ///
    /// It accepts no new work, finishes its calls, and hands clients, sidecars and the leadership of groups
    /// over to other nodes. Then it is `drained`, and keeps running until it is stopped. The request can go to
    /// any node. Example: pontoon node drain eu-1 --wait
    Drain {
        /// Name of the node.
        name: String,
        /// Timeout for calls in flight; the remaining ones are aborted [default: 30s].
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        deadline: Option<Duration>,
        /// Wait until the node is drained, and print the progress; exit with 1 if work is left at the deadline.
        #[arg(long)]
        wait: bool,
        /// Drain even if no other node is ready.
        #[arg(long)]
        force: bool,
        /// Show the node, but change nothing.
        #[arg(long)]
        dry_run: bool,
        /// The cluster to connect to.
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Returns a draining or drained node to service.
    Undrain {
        /// Name of the node.
        name: String,
        /// The cluster to connect to.
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Removes a node permanently; other nodes replace it in all groups. Stop or drain it first.
    ///
    /// Example: pontoon node remove eu-1 --dry-run
    Remove {
        /// Name of the node.
        name: String,
        /// Remove it even if it is serving, or if a group would have no fault tolerance left.
        #[arg(long)]
        force: bool,
        /// Show what would be removed, but change nothing.
        #[arg(long)]
        dry_run: bool,
        /// The cluster to connect to.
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
    /// Transfers a group's leadership to another node, for example before maintenance on the leader.
    TransferLeader {
        /// `catalog`, or the name of a region.
        name: String,
        /// The new leader; it must be a voter of the group.
        #[arg(long, value_name = "NODE")]
        to: String,
        /// Validate the request, but change nothing.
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
    /// Sets the current context. Commands use it unless they specify an endpoint or another context.
    Use {
        /// Name of the context.
        name: String,
    },
    /// Creates or changes a context. Omitted flags keep their values.
    ///
    /// Example: pontoon context set prod --endpoint https://gw.example.com:10080 --ca-file ca.pem
    #[allow(rustdoc::bare_urls, reason = "this is a help text")]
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
    /// Saves the configuration, state, metrics and latest log lines of all reachable nodes to one .tar.gz
    /// file.
    ///
    /// It contains no secrets: only the file paths of tokens, keys and certificates. It does contain addresses
    /// and the names of tenants, functions and operators.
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
    /// Creates a worker token for a function, and prints the line that installs a sidecar with it.
    Token(TokenArgs),
    /// Stops placing new sessions and calls on a worker. Those in use continue; sessions whose client has left end.
    ///
    /// The drain lasts as long as the worker's id. Example: pontoon worker drain gpu-7 --wait
    Drain {
        /// Id, name or host of the worker.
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
        /// Id, name or host of the worker.
        id: String,
        /// Show the worker, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Closes a worker's tunnels and ends its sessions. Revoke its key first, or its sidecar attaches again.
    Evict {
        /// Id, name or host of the worker, as `worker list` shows it.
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
        #[arg(long, value_name = "NAME|UUID")]
        worker: Option<String>,
        /// Show only tunnels of this session.
        #[arg(long, value_name = "NAME|UUID")]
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
        /// Show only sessions of this user: the subject of a key or token.
        #[arg(long, value_name = "SUBJECT")]
        user: Option<String>,
        /// Maximum number of sessions.
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Shows one session, read from its home region's group.
    Show {
        /// The session's request id or name.
        id: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Shows the history of a session, for up to an hour after it ends: its worker, its clients, and how and
    /// why it ended.
    ///
    /// Example: pontoon session explain $ID
    Explain {
        /// The session's request id or name, or the id that a rejected call has sent.
        id: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Ends a session, a stateless call, or all sessions and calls of a key or user, and waits until the sidecars have closed the
    /// tunnels. New calls are still accepted: revoke the credential first.
    ///
    /// Example: pontoon session end --tenant acme --subject ada
    End(EndSessions),
}

/// The arguments of `pontoon session end`.
#[derive(Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("which").required(true))]
pub struct EndSessions {
    /// The request id or name of a session, or the request id of a stateless call.
    #[arg(group = "which")]
    pub id: Option<String>,
    /// End everything of this key, and of the session tokens that it has minted.
    #[arg(long, group = "which", value_name = "UUID")]
    pub key: Option<String>,
    /// End everything of this subject, with any key or token.
    #[arg(long, group = "which", value_name = "NAME", requires = "tenant")]
    pub subject: Option<String>,
    /// Tenant of --subject.
    #[arg(long, value_name = "NAME|UUID", conflicts_with_all = ["id", "key"])]
    pub tenant: Option<String>,
    /// On a version with --saved: don't save the session's state, or give up a save that fails. The name's next session gets the
    /// state that was saved before.
    #[arg(long, conflicts_with_all = ["key", "subject"])]
    pub discard: bool,
    /// Show the sessions and calls, but don't end them.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

impl Noun {
    /// The arguments of a list; none for other commands.
    pub(super) fn list(&self) -> Option<&ListArgs> {
        match self {
            Noun::Status(list)
            | Noun::Usage(UsageArgs { list, .. })
            | Noun::Calls(CallsArgs { list, .. })
            | Noun::Group(GroupVerb::List(list) | GroupVerb::Hash(list))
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

/// The arguments of `pontoon worker token`.
#[derive(Args, Clone, Debug)]
pub struct TokenArgs {
    /// Name or id of the function, or FUNCTION/VERSION.
    pub function: String,
    /// Name of the machine, for its key and its worker.
    #[arg(long, value_name = "MACHINE")]
    pub name: Option<String>,
    /// Lifetime of the token. Its workers drain when it expires [default: none].
    #[arg(long, value_name = "DURATION", value_parser = interval)]
    pub expires_in: Option<Duration>,
    /// Name or id of the version [default: the function's only active one].
    #[arg(long, value_name = "NAME|UUID")]
    pub version: Option<String>,
    /// Home region of the worker [default: that of the node that responds].
    #[arg(long, value_name = "NAME")]
    pub region: Option<String>,
    /// Print the commands for PowerShell on Windows.
    #[arg(long)]
    pub powershell: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

/// The arguments of `pontoon usage`.
#[derive(Args, Clone, Debug)]
pub struct UsageArgs {
    /// Group by these fields.
    #[arg(long, value_name = "FIELD,...", value_delimiter = ',', default_value = "user", value_parser = ["user", "key", "model", "function"])]
    pub by: Vec<String>,
    /// Period to sum, at most 90d. It is extended to the start of its first day in UTC, so 0 is today.
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = pontoon_net::duration::or_seconds)]
    pub since: Duration,
    #[command(flatten)]
    pub list: ListArgs,
}

/// The arguments of `pontoon calls`.
#[derive(Args, Clone, Debug)]
pub struct CallsArgs {
    /// Only the calls with this x-request-id, nvcf-reqid or trace id.
    pub id: Option<String>,
    /// Only those of this user: the subject of a key or token.
    #[arg(long, value_name = "SUBJECT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub user: Option<String>,
    /// Only those of the current and recent sessions with this name.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// Only those that were in flight in this minute: 14:05 in UTC, as in the table, or 2027-01-09T14:05:00+01:00.
    #[arg(long, value_name = "TIME", value_parser = super::values::minute)]
    pub at: Option<u64>,
    /// Only those of this function.
    #[arg(long, value_name = "NAME|UUID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub function: Option<String>,
    /// Only those that took at least this long, for example 2s.
    #[arg(long, value_name = "DURATION", value_parser = pontoon_net::duration::or_seconds)]
    pub slower: Option<Duration>,
    /// Only those that got an error from a worker, or no complete response.
    #[arg(long)]
    pub failed: bool,
    /// Only those that Pontoon has rejected, for example for their key or a limit.
    #[arg(long)]
    pub rejected: bool,
    #[command(flatten)]
    pub list: ListArgs,
}
