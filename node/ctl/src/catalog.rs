//! The arguments of `pontoon tenant`, `key`, `function`, `version`, `apply`, `catalog`, `publish` and `link`.

use super::args::{ApiArgs, ListArgs, Output};
use super::values::{UserLimitValue, user_limit};
use super::values::{count, lifetime, rate, weight};
use super::version_flags::{Mutable, Policy, Switch};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use pontoon_schema::user_limits::Per;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Subcommand, Clone, Debug)]
pub enum TenantVerb {
    /// Creates a tenant.
    ///
    /// Example: pontoon tenant create acme --if-not-exists
    Create {
        /// Name of the tenant; must be unique.
        name: String,
        /// Return the existing tenant of this name, if there is one.
        #[arg(long, conflicts_with = "id")]
        if_not_exists: bool,

        /// Id to use [default: a new one].
        #[arg(long, value_name = "UUID")]
        id: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Lists all tenants, with their limits and number of sessions.
    List(ListArgs),
    /// Suspends a tenant: new calls are rejected, and calls in flight are aborted. Nothing is deleted.
    Suspend(Named),
    /// Resumes a suspended tenant.
    Resume(Named),
    /// Renames a tenant; its id does not change.
    Rename(Rename),
    /// Deletes a tenant that has no functions, sessions or valid keys.
    Delete(Named),
    /// Limits a tenant's new sessions and each of its users on all nodes, or shows the limits if no flag is given.
    ///
    /// Limits without a flag keep their values. Resumed sessions are not limited.
    Limit {
        /// Name or id of the tenant.
        name: String,
        #[command(flatten)]
        limit: LimitArgs,
        #[command(flatten)]
        users: UserLimitArgs,
        /// Validate the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Accepts tokens from an identity provider, or keys of an external authority, for a tenant's calls.
    ///
    /// For an existing trust, each flag replaces only its own setting, and the others are kept. --clear removes a restriction.
    Trust(NewTrust),
    /// Removes a trust that `trust` added, and aborts its calls in flight.
    Distrust(Trust),
    /// Lists the trusted issuers and accounts of each tenant.
    Trusts(ListArgs),
}

/// Whom to trust, and with which tenant.
#[derive(Args, Clone, Debug)]
pub struct Trust {
    /// Name or id of the tenant.
    pub name: String,
    /// Issuer URL of the OpenID Connect provider: the `iss` claim of its tokens.
    #[arg(
        long,
        value_name = "URL",
        requires = "audience",
        required_unless_present = "account"
    )]
    pub issuer: Option<String>,
    /// Audience of this tenant's tokens: their `aud` claim.
    #[arg(long, value_name = "TEXT", requires = "issuer")]
    pub audience: Option<String>,
    /// Account at the external authority that is configured under `[authority]` on the nodes.
    #[arg(long, value_name = "ID", conflicts_with_all = ["issuer", "audience"])]
    pub account: Option<String>,
    /// Validate the request, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

/// A trust with its restrictions and signing keys.
#[derive(Args, Clone, Debug)]
pub struct NewTrust {
    #[command(flatten)]
    pub of: Trust,
    /// Accept only callers whose whole subject matches; `*` matches any text. Can be repeated: one must match.
    #[arg(long, value_name = "PATTERN", value_parser = NonEmptyStringValueParser::new())]
    pub subject: Vec<String>,
    /// Accept only tokens with this claim, also inside a list or `scope`. Can be repeated: all must match.
    #[arg(long, value_name = "NAME=VALUE", conflicts_with = "account")]
    pub claim: Vec<String>,
    /// Function that callers may invoke; can be repeated [default: all that the tenant may call].
    #[arg(long, value_name = "NAME|UUID", value_parser = NonEmptyStringValueParser::new())]
    pub function: Vec<String>,
    /// Remove this restriction from an existing trust; can be repeated.
    #[arg(long, value_name = "RESTRICTION", value_delimiter = ',', value_parser = ["subjects", "claims", "functions"])]
    pub clear: Vec<String>,
    /// URL of the issuer's JWK Set, for an issuer without public discovery.
    #[arg(long, value_name = "URL", conflicts_with_all = ["account", "jwks_file"], value_parser = NonEmptyStringValueParser::new())]
    pub jwks_uri: Option<String>,
    /// File with the issuer's JWK Set. Its public keys are stored in the catalog: repeat the command when they change.
    #[arg(long, value_name = "PATH", conflicts_with = "account")]
    pub jwks_file: Option<PathBuf>,
    /// Let callers manage the servers of --api openai versions, as with `key create --manage` [default: off for a new trust].
    #[arg(long, value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    pub manage: Option<Switch>,
}

/// A tenant or a function.
#[derive(Args, Clone, Debug)]
pub struct Named {
    /// Name or id.
    pub name: String,
    /// Validate the request, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

/// A tenant or a function, and what it is called from now on.
#[derive(Args, Clone, Debug)]
pub struct Rename {
    /// Name or id.
    pub name: String,
    /// New name.
    pub to: String,
    /// Validate the request, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

/// Limits of new sessions.
#[derive(Args, Clone, Debug)]
pub struct LimitArgs {
    /// Maximum number of concurrent sessions; 0 or `none` for no limit.
    #[arg(long, value_name = "N", value_parser = count, allow_negative_numbers = true)]
    pub sessions: Option<u64>,
    /// New sessions per second, for example 20 or 0.5; 0 or `none` for no limit.
    #[arg(long, value_name = "R", value_parser = rate, allow_negative_numbers = true)]
    pub rate: Option<f64>,
    /// Maximum burst of new sessions [default: one second's worth of the rate].
    #[arg(long, value_name = "B", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub burst: Option<u64>,
}

/// Limits of each user.
#[derive(Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("of_users").multiple(true))]
pub struct UserLimitArgs {
    /// New sessions and stateless calls of each user, for example 60/min; `none` for no limit.
    #[arg(long, value_name = "N/min", value_parser = |text: &str| user_limit(text, Per::Minute), group = "of_users")]
    pub user_rate: Option<UserLimitValue>,
    /// Tokens of each user in a day in UTC, without cached input, for example 2M/day; `none` for no limit.
    #[arg(long, value_name = "N/day", value_parser = |text: &str| user_limit(text, Per::Day), group = "of_users")]
    pub user_tokens: Option<UserLimitValue>,
    /// Apply those two flags only to this user. `inherit` as their value removes such an override.
    #[arg(long, requires = "of_users", conflicts_with_all = ["sessions", "rate", "burst"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub subject: Option<String>,
}

/// What a key gives access to.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// Calling a tenant's functions.
    Client,
    /// Attaching workers of one version.
    Worker,
    /// Reading from the admin API.
    Viewer,
    /// Reading, ending sessions, draining nodes, suspending tenants, and changing limits, weights, regions and leaders.
    Operator,
    /// Everything in the admin API.
    Admin,
}

#[derive(Subcommand, Clone, Debug)]
pub enum KeyVerb {
    /// Creates a key, and prints its secret, which can't be shown again.
    ///
    /// Example: pontoon key create --kind client --tenant acme --subject ada --expires-in 90d
    Create {
        /// Kind of key, which determines its permissions.
        #[arg(long, value_enum, default_value_t = KeyKind::Client)]
        kind: KeyKind,
        /// Tenant of a client or worker key [default: the only one].
        #[arg(long, value_name = "NAME|UUID")]
        tenant: Option<String>,
        /// Name of the key's holder; workers receive it as `nvcf-sub`.
        #[arg(long, default_value = "", hide_default_value = true)]
        subject: String,
        /// Function that a client key may call; can be repeated [default: all that the tenant may call].
        #[arg(long, value_name = "NAME|UUID", value_parser = NonEmptyStringValueParser::new())]
        function: Vec<String>,
        /// Version whose workers a worker key can attach.
        #[arg(
            long,
            value_name = "FUNCTION/NAME|UUID",
            required_if_eq("kind", "worker")
        )]
        version: Option<String>,
        /// Lifetime of the key, for example 12h or 90d [default: unlimited].
        #[arg(long, value_name = "DURATION", value_parser = lifetime)]
        expires_in: Option<Duration>,
        /// Route all calls with this client key to one session at a time, for clients that use several
        /// connections for one conversation. In a cluster with several regions, restrict the function's
        /// versions to one: see `version set --regions`.
        #[arg(long)]
        one_session: bool,
        /// Let this client key mint session tokens and links, for a backend that must keep its key out of browsers.
        #[arg(long)]
        may_mint: bool,
        /// Let this client key name its user in a request header, for a front end that many people share. It is trusted to name anyone.
        #[arg(long, value_name = "HEADER", conflicts_with = "one_session", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        user_header: Option<String>,
        /// Let this client key use every route of --api openai versions, such as those that pull models or list all users' files.
        #[arg(long)]
        manage: bool,
        /// Limit this client key, and the tokens that it mints. `inference` allows only the models of --api openai versions.
        /// Other rules have a method and a path, such as 'POST /v1/chat/*'. Repeatable.
        #[arg(long, value_name = "RULE")]
        allow: Vec<String>,
        /// Create a key without a secret, for webhooks: anyone can call its --allow routes on the host of its --function, which needs a
        /// stateless version.
        #[arg(long, requires_all = ["function", "allow"], conflicts_with_all = ["may_mint", "manage", "one_session", "user_header"])]
        public: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Generates a secret and its SHA-256 for a catalog file. Needs no cluster.
    ///
    /// Example: pontoon key generate --kind worker -o json
    Generate {
        /// The kind of key that the secret is for.
        #[arg(long, value_enum, default_value_t = KeyKind::Client)]
        kind: KeyKind,
        /// Output format.
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Lists all keys, without their secrets.
    List(ListArgs),
    /// Revokes a key, and aborts its calls. Its workers get no more calls unless they present another key.
    ///
    /// A client key's sessions stay; `pontoon session end --key` ends them.
    Revoke {
        /// Id, subject or secret of the key, or a worker token. `-` reads it from standard input.
        id: String,
        /// Revoke it even if it is the last admin key.
        #[arg(long)]
        force: bool,
        /// For a rotation: let calls in flight finish, and let workers keep their sessions while they drain.
        #[arg(long)]
        keep_calls: bool,
        /// Show the key, but don't revoke it.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Subcommand, Clone, Debug)]
pub enum FunctionVerb {
    /// Creates a function.
    ///
    /// Example: pontoon function create llm --tenant acme
    Create {
        /// Name of the function; workers receive it as `nvcf-function-name`.
        name: String,
        /// Tenant that owns the function.
        #[arg(long, value_name = "NAME|UUID")]
        tenant: String,
        /// Return the existing function of this name, if there is one.
        #[arg(long, conflicts_with = "id")]
        if_not_exists: bool,

        /// Id to use [default: a new one].
        #[arg(long, value_name = "UUID")]
        id: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Splits new sessions between a function's versions by weight; open sessions are unaffected.
    ///
    /// The weights replace all earlier ones. They apply to calls that name no version.
    Weigh {
        /// Name or id of the function.
        id: String,
        /// Name or id of a version and its weight, for example 95; versions that are not listed get 0.
        #[arg(value_name = "VERSION=WEIGHT", value_parser = weight, required_unless_present = "none")]
        weights: Vec<(String, u32)>,
        /// Remove all weights: a new session goes to the first version with a free slot.
        #[arg(long, conflicts_with = "weights")]
        none: bool,
        /// Validate the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Shares a function with another tenant. Its calls run on the owner's workers, and its sessions belong to
    /// the caller.
    Share(Share),
    /// Stops sharing a function: the other tenant's new calls are rejected, and its calls in flight are aborted.
    Unshare(Share),
    /// Renames a function; its id does not change. Workers receive the name as `nvcf-function-name`.
    Rename(Rename),
    /// Adds an alias for a function, such as the `model` that OpenAI clients send.
    ///
    /// Example: pontoon function alias llm meta-llama/Llama-3.1-8B-Instruct
    Alias {
        /// Name or id of the function.
        id: String,
        /// The alias, at most 128 bytes.
        alias: String,
        /// Remove the alias.
        #[arg(long)]
        remove: bool,
        /// Validate the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Deletes a function. It must have no versions, must not be shared, and no valid key may be restricted to
    /// it.
    Delete(Named),
    /// Lists all functions.
    List {
        /// Show only functions that this tenant may call: its own and shared ones.
        #[arg(long, value_name = "NAME|UUID")]
        tenant: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
}

/// A function, and the tenant that it is shared with.
#[derive(Args, Clone, Debug)]
pub struct Share {
    /// Name or id of the function.
    pub id: String,
    /// Name or id of the other tenant.
    #[arg(long, value_name = "TENANT")]
    pub tenant: String,
    /// Validate the request, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

const VERSION_NAME: &str =
    "Name of the version, unique within its function. Commands take it in place of the id";

/// The arguments of `pontoon version set`.
#[derive(Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("change").args(Mutable::ids()).args(["name", "state", "regions", "sessions", "rate", "burst"]).multiple(true).required(true))]
#[command(override_usage = "pontoon version set <ID> <OPTIONS>")]
pub struct SetVersion {
    /// Id, name or FUNCTION/NAME of the version.
    pub id: String,
    #[command(flatten)]
    pub mutable: Mutable,
    #[arg(long, help = VERSION_NAME, value_parser = NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// Whether the version can be called. Open sessions continue.
    #[arg(long, value_enum)]
    pub state: Option<VersionState>,
    /// Regions for new sessions: any (the nearest with a free slot), home (only the one that the client has called), or a list in
    /// the order in which they are tried. Open sessions are unaffected.
    #[arg(long, value_name = "any|home|REGION,...", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    pub regions: Vec<String>,
    #[command(flatten)]
    pub limit: LimitArgs,
    /// Validate the request, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

/// The arguments of `pontoon apply`.
#[derive(Args, Clone, Debug)]
pub struct Apply {
    /// The catalog file, or - for standard input.
    #[arg(short, long, value_name = "PATH")]
    pub file: PathBuf,
    /// Print the diff, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Also remove the functions, versions, keys and trusts of the file's tenants that are not in the file. Needs --yes.
    #[arg(long)]
    pub prune: bool,
    /// Let the calls of pruned keys finish, as with `key revoke --keep-calls`.
    #[arg(long, requires = "prune")]
    pub keep_calls: bool,
    /// Confirm --prune.
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Subcommand, Clone, Debug)]
pub enum CatalogVerb {
    /// Prints tenants, functions, versions, trusts and key hashes as TOML.
    ///
    /// Example: pontoon catalog show --tenant acme > catalog.toml
    Show {
        /// Print only this tenant, without operator keys.
        #[arg(long, value_name = "NAME|UUID")]
        tenant: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

/// The tenant that `init` creates and `publish` uses.
pub(super) const DEFAULT_TENANT: &str = "default";

/// The arguments of `pontoon publish`.
#[derive(Args, Clone, Debug)]
pub struct Publish {
    /// Name of the function.
    pub name: String,
    #[command(flatten)]
    pub policy: Policy,
    /// Name of the tenant that owns it; created if missing.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_TENANT)]
    pub tenant: String,
    /// Alias for the function, such as the `model` that OpenAI clients send; can be repeated.
    #[arg(long, value_name = "MODEL")]
    pub alias: Vec<String>,
    /// Create an additional worker token and client key. The earlier ones stay valid until `pontoon key
    /// revoke`.
    #[arg(long)]
    pub new_keys: bool,
    /// Home region of the workers [default: that of the node that responds].
    #[arg(long, value_name = "NAME")]
    pub region: Option<String>,
    #[command(flatten)]
    pub api: ApiArgs,
}

/// The arguments of `pontoon link`.
#[derive(Args, Clone, Debug)]
pub struct Link {
    /// Name or id of the function.
    pub function: String,
    /// Lifetime of the link, at most 24h.
    #[arg(long, value_name = "DURATION", value_parser = super::values::interval, default_value = "1h")]
    pub expires_in: Duration,
    /// Name of the link's user; workers receive it as `nvcf-sub`. A link reaches only sessions of its subject
    /// [default: a random one].
    #[arg(long, value_name = "NAME")]
    pub subject: Option<String>,
    #[command(flatten)]
    pub api: ApiArgs,
}

/// Whether a version can be called.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionState {
    /// The version accepts calls.
    Active,
    /// Calls fail with `function not found`.
    Inactive,
}

#[derive(Subcommand, Clone, Debug)]
pub enum VersionVerb {
    /// Creates a version of a function; it is active immediately.
    ///
    /// Example: pontoon version create --function llm --name v2 --slots 8
    Create {
        /// Function of the version.
        #[arg(long, value_name = "NAME|UUID", groups = ["may_be_stateless", "may_have_api"])]
        function: String,
        #[arg(long, help = VERSION_NAME, value_parser = NonEmptyStringValueParser::new())]
        name: Option<String>,
        /// Id to use [default: a new one].
        #[arg(long, value_name = "UUID")]
        id: Option<String>,
        /// Copy all settings, limits and regions of this version, and then apply the flags. `none` starts from the defaults
        /// [default: the newest version that gets calls].
        #[arg(long, value_name = "VERSION|none", value_parser = NonEmptyStringValueParser::new(), display_order = 0)]
        from: Option<String>,
        #[command(flatten)]
        policy: Policy,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Changes settings of a version. Its workers and their keys are unaffected.
    ///
    /// Settings without a flag keep their values; the defaults below are those of a new version. A change of slots reaches attached
    /// workers within 10 s, and ends no session or call.
    ///
    /// Example: pontoon version set llm/v1 --slots 16
    Set(SetVersion),
    /// Forgets a model whose workers have departed, so that its calls no longer wait.
    ///
    /// Otherwise a version remembers it for seven days. Its calls then get 404. The findings about the model's failed calls and lost
    /// machines end too.
    ForgetModel {
        /// Id, name or FUNCTION/NAME of the version; or the name of a function, for all its versions.
        id: String,
        /// Name of the model.
        model: String,
        /// Validate the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Lists all versions.
    List {
        /// Show only versions of this function.
        #[arg(long, value_name = "NAME|UUID")]
        function: Option<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Deletes a version that has no workers, sessions or valid worker keys.
    Delete {
        /// Id, name or FUNCTION/NAME of the version.
        id: String,
        /// Validate the request, but change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
}
