//! The settings of a version on the command line: their flags, their columns, and the message that they become.

use super::exit::{Code, CommandError};
use super::values::duration;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use pontoon_proto::admin as pb;
use std::collections::BTreeSet;
use std::time::Duration;

/// The settings that `version create`, `publish` and `version set` share.
#[derive(Args, Clone, Debug)]
pub struct Mutable {
    /// Number of concurrent sessions or stateless calls per worker.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=16384), display_order = 0)]
    pub slots: Option<u32>,
    /// Reconnect window: how long a session keeps its slot after its client's connection breaks [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Sessions")]
    pub window: Option<Duration>,
    /// Longest reconnect window that a client may request [default: 300s].
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Sessions")]
    pub window_max: Option<Duration>,
    /// Idle timeout: how long a connection without calls keeps its session in use [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Sessions")]
    pub idle: Option<Duration>,
    /// How long a call or a new session may wait for a worker, if there is none or all have failed [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Queues and routing")]
    pub wait: Option<Duration>,
    /// How long it may wait while its workers are busy [default: --wait; with `publish`, 2m for sessions and 10m for --api].
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Queues and routing")]
    pub queue: Option<Duration>,
    /// How long a session keeps its slot after its client disconnects; after that, a waiting call can preempt
    /// it [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Sessions")]
    pub protect: Option<Duration>,
    /// How long an unreachable worker keeps its sessions and streams, 5s to 1h. A longer period also delays
    /// "not found" for a machine that has died [default: 9s; 60s with `publish` or `apply`].
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Sessions")]
    pub grace: Option<Duration>,
    /// How a worker is selected for a new session or call [default: spread].
    #[arg(long, value_enum, help_heading = "Queues and routing")]
    pub placement: Option<Placement>,
    /// Maximum number of slots that one key, JWT subject or token subject holds; further calls wait. `version set` takes 0 to
    /// remove the limit. Sessions that were opened without one don't count [default: no limit].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=16384), help_heading = "Queues and routing")]
    pub per_user: Option<u32>,
    /// Retry a call once on another worker after a lost connection or a 429, 500, 502 or 503. The call may then run twice.
    #[arg(long, value_enum, num_args = 0..=1, default_missing_value = "on", help_heading = "Queues and routing")]
    pub retry: Option<Switch>,
    /// Whether a worker gets only trial calls for a model after five consecutive failures [default: on].
    #[arg(long, value_enum, help_heading = "Queues and routing")]
    pub eject: Option<Switch>,
}

/// The settings of a new version.
#[derive(Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("no_sessions").args(["stateless", "worker_api"]).multiple(true))]
// The flags that imply a stateless version, and an API. `version create` joins both groups, because it may copy those.
#[command(group = clap::ArgGroup::new("may_be_stateless").args(["stateless", "worker_api"]).multiple(true))]
#[command(group = clap::ArgGroup::new("may_have_api").args(["worker_api"]).multiple(true))]
#[command(mut_arg("slots", |slots| slots.help("Number of concurrent sessions or stateless calls per worker [default: 1]")))]
#[command(mut_arg("per_user", |limit| limit.value_parser(clap::value_parser!(u32).range(1..=16384))))]
// With an optional value, `publish --retry NAME` would take the name for it.
#[command(mut_arg("retry", |retry| retry.num_args(0).requires("may_be_stateless")))]
pub struct Policy {
    /// The workers' API. Requests under /v1/ are then routed by their `model`. Implies --stateless.
    #[arg(id = "worker_api", long = "api", value_name = "API", value_enum, conflicts_with_all = ["pin", "window", "window_max", "idle", "protect", "private", "shared"], display_order = 0)]
    pub api: Option<Api>,
    /// Route each call to a worker that lists its model in GET /v1/models. `auto` allows all their models, and a list only those.
    #[arg(long, value_name = "auto|NAME,...", value_delimiter = ',', requires = "may_have_api", value_parser = NonEmptyStringValueParser::new(), display_order = 0)]
    pub models: Vec<String>,
    #[command(flatten)]
    pub mutable: Mutable,
    /// Forward the clients' credentials to the worker.
    #[arg(long, help_heading = "Queues and routing")]
    pub forward_credentials: bool,
    /// Let all callers of the tenant use a session whose id or name they know. Otherwise only the user who opened it can.
    #[arg(long, conflicts_with_all = ["stateless", "private"], help_heading = "Sessions")]
    pub shared: bool,
    /// Give each user session names of their own, so that two users' sessions can have the same name.
    #[arg(long, conflicts_with = "stateless", help_heading = "Sessions")]
    pub private: bool,
    /// How calls without a request id are assigned to sessions [default: strict].
    #[arg(long, value_enum, help_heading = "Sessions")]
    pub pin: Option<Pin>,
    /// The workers keep no state between calls: each call goes to any free worker, and a slot is one call.
    #[arg(long, conflicts_with_all = ["pin", "window", "window_max", "idle", "protect"], display_order = 0)]
    pub stateless: bool,
    /// Calls with the same value of this request header are routed to the same worker while it has a free
    /// slot, so that prompt caches work [default: header:x-pontoon-affinity].
    #[arg(
        long,
        value_name = "header:NAME",
        requires = "may_be_stateless",
        help_heading = "Queues and routing"
    )]
    pub affinity: Option<String>,
    /// Header in which the workers issue their own session ids, such as mcp-session-id. Requests with such an id reach the same
    /// worker. Sets the defaults of --protect and --window to 30m.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["no_sessions", "pin"], value_parser = NonEmptyStringValueParser::new(), help_heading = "Sessions")]
    pub session_header: Option<String>,
    /// The part of a request that names the session to get or create: query:NAME, header:NAME, or path:N for the Nth segment.
    /// With `subject`, each user has one session. That implies --private, and the others --shared unless you add --private.
    #[arg(long, value_name = "KEY", conflicts_with = "no_sessions", value_parser = NonEmptyStringValueParser::new(), help_heading = "Sessions")]
    pub session_key: Option<String>,
}

/// The fields of a version in tables.
pub(super) const VERSION: &[&str] = &[
    "id",
    "function_id",
    "state",
    "policy.slots",
    "policy.window_ms",
    "policy.window_max_ms",
    "policy.idle_ms",
    "policy.wait_ms",
    "policy.pin",
    "policy.stateless",
    "policy.private",
    "policy.affinity",
    "policy.api",
    "policy.session_header",
    "policy.session_key",
    "policy.protect_ms",
    "policy.grace_ms",
    "sessions_now",
    "waiting",
    "limit.sessions_max",
    "limit.rate",
    "limit.burst",
    "weight",
    "spill",
    "regions",
    "policy.placement",
    "function",
    "name",
    "policy.per_user",
    "policy.retry",
    "policy.eject",
    "policy.models",
    "policy.queue_ms",
];

/// The value of a setting that is on or off.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    #[value(alias = "true")]
    On,
    #[value(alias = "false")]
    Off,
}

impl Switch {
    pub(super) fn is_on(self) -> bool {
        self == Self::On
    }
}

/// The worker that a new session or call goes to.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The least busy one.
    Spread,
    /// The busiest one with a free slot, so that other workers become empty and can be stopped.
    Pack,
}

/// Which session calls without a request id belong to.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pin {
    /// The session of their connection. If that has ended, the next gRPC call fails with NOT_FOUND.
    Strict,
    /// The session of their connection, or silently a new one, as in NVCF.
    Connection,
    /// A new session for each call.
    Never,
}

/// The API that a version's workers serve.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    /// OpenAI's API, as served by llama.cpp, vLLM and Ollama.
    Openai,
}

impl Mutable {
    /// The names of its flags' fields.
    pub(super) fn ids() -> Vec<clap::Id> {
        let command = Self::augment_args(clap::Command::new(""));
        command
            .get_arguments()
            .map(|flag| flag.get_id().clone())
            .collect()
    }

    /// A request with these settings.
    pub(super) fn request(&self) -> pb::UpdateVersionRequest {
        let Self {
            slots,
            window,
            window_max,
            idle,
            wait,
            queue,
            protect,
            grace,
            placement,
            per_user,
            retry,
            eject,
        } = *self;
        pb::UpdateVersionRequest {
            slots,
            window_ms: ms(window),
            window_max_ms: ms(window_max),
            idle_ms: ms(idle),
            wait_ms: ms(wait),
            queue_ms: ms(queue),
            protect_ms: ms(protect),
            grace_ms: ms(grace),
            placement: value_name(placement),
            per_user,
            retry: retry.map(Switch::is_on),
            eject: eject.map(Switch::is_on),
            ..Default::default()
        }
    }
}

impl Policy {
    /// The first flag that differs from the settings of an existing version. `--slots 1` never differs.
    pub(super) fn differs_from(&self, existing: &pb::VersionPolicy) -> Option<&'static str> {
        let pb::VersionPolicy {
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
            queue_ms,
            forward_credentials,
            pin,
            protect_ms,
            stateless,
            affinity,
            private,
            grace_ms,
            api,
            session_header,
            session_key,
            placement,
            per_user,
            retry,
            eject,
            models,
            shared_names: _,
        } = self.message();
        let time = |wanted: Option<u64>, existing: Option<u64>| {
            wanted.is_some_and(|ms| ms != existing.unwrap_or(0))
        };
        let text = |wanted: &str, existing: &str| {
            !wanted.is_empty() && !wanted.eq_ignore_ascii_case(existing)
        };
        let names = |all: &[String]| -> BTreeSet<String> {
            all.iter().map(|name| name.trim().to_owned()).collect()
        };
        let flags = [
            ("--slots", slots != 1 && slots != existing.slots),
            ("--window", time(window_ms, existing.window_ms)),
            ("--window-max", time(window_max_ms, existing.window_max_ms)),
            ("--idle", time(idle_ms, existing.idle_ms)),
            ("--wait", time(wait_ms, existing.wait_ms)),
            (
                "--queue",
                time(queue_ms, existing.queue_ms.or(existing.wait_ms)),
            ),
            ("--protect", time(protect_ms, existing.protect_ms)),
            ("--grace", time(grace_ms, existing.grace_ms)),
            (
                "--forward-credentials",
                forward_credentials && !existing.forward_credentials,
            ),
            (
                "--private",
                private && (!existing.private || existing.shared_names),
            ),
            ("--shared", self.shared && existing.private),
            ("--stateless", stateless && !existing.stateless),
            ("--pin", text(&pin, &existing.pin)),
            ("--affinity", text(&affinity, &existing.affinity)),
            ("--api", text(&api, &existing.api)),
            (
                "--models",
                !models.is_empty() && names(&models) != names(&existing.models),
            ),
            ("--placement", text(&placement, &existing.placement)),
            ("--per-user", per_user != 0 && per_user != existing.per_user),
            ("--retry", retry && !existing.retry),
            ("--eject", eject.is_some() && eject != existing.eject),
            (
                "--session-header",
                text(&session_header, &existing.session_header),
            ),
            ("--session-key", text(&session_key, &existing.session_key)),
        ];
        flags
            .into_iter()
            .find_map(|(flag, differs)| differs.then_some(flag))
    }

    /// Whether a flag applies only to a version with sessions.
    pub(super) fn needs_sessions(&self) -> bool {
        let given = self.message();
        let times = [
            given.window_ms,
            given.window_max_ms,
            given.idle_ms,
            given.protect_ms,
        ];
        let texts = [given.pin, given.session_header, given.session_key];
        self.shared
            || self.private
            || times.iter().any(Option::is_some)
            || texts.iter().any(|text| !text.is_empty())
    }

    /// Rejects the contradiction that clap can't express.
    pub(super) fn check(&self) -> Result<(), CommandError> {
        if self.shared && self.session_key.as_deref() == Some("subject") {
            return Err(CommandError::new(
                Code::Usage,
                "--session-key subject gives each user a private session: omit --shared",
            ));
        }
        Ok(())
    }

    /// The settings that the flags give, with a strict pin and private sessions unless they prevent that.
    pub(super) fn safe_message(&self) -> pb::VersionPolicy {
        let mut safe = self.message();
        if !self.stateless && self.api.is_none() {
            if self.pin.is_none() && self.session_header.is_none() {
                safe.pin = value_name(Some(Pin::Strict));
            }
            safe.shared_names = !self.shared && !self.private && self.session_key.is_none();
            safe.private |= safe.shared_names;
        }
        safe
    }

    /// The settings that the flags give.
    pub(super) fn message(&self) -> pb::VersionPolicy {
        let mutable = self.mutable.request();
        pb::VersionPolicy {
            slots: mutable.slots.unwrap_or(1),
            window_ms: mutable.window_ms,
            window_max_ms: mutable.window_max_ms,
            idle_ms: mutable.idle_ms,
            wait_ms: mutable.wait_ms,
            queue_ms: mutable.queue_ms,
            protect_ms: mutable.protect_ms,
            grace_ms: mutable.grace_ms,
            placement: mutable.placement,
            per_user: mutable.per_user.unwrap_or(0),
            retry: mutable.retry.unwrap_or(false),
            eject: mutable.eject,
            forward_credentials: self.forward_credentials,
            pin: value_name(self.pin),
            stateless: self.stateless,
            private: self.private,
            shared_names: false,
            api: value_name(self.api),
            session_header: self.session_header.clone().unwrap_or_default(),
            session_key: self.session_key.clone().unwrap_or_default(),
            affinity: self.affinity.clone().unwrap_or_default(),
            models: self.models.clone(),
        }
    }
}

fn ms(span: Option<Duration>) -> Option<u64> {
    span.map(|span| span.as_millis() as u64)
}

/// A flag's value as it is typed, which is also its name in the admin API; empty if it is not set.
pub(super) fn value_name(value: Option<impl ValueEnum>) -> String {
    let value = value.and_then(|value| value.to_possible_value());
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}
