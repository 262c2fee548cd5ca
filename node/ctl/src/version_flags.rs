//! The settings of a version on the command line: their flags, their columns, and the message that they become.

use super::values::duration;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use pontoon_proto::admin as pb;
use std::collections::BTreeSet;
use std::time::Duration;

/// Session settings of a version.
#[derive(Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("no_sessions").args(["stateless", "worker_api"]).multiple(true))]
pub struct Policy {
    /// Number of concurrent sessions per worker.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16384))]
    pub slots: u32,
    /// Reconnect window: how long a session keeps its slot after its client's connection breaks [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub window: Option<Duration>,
    /// Longest reconnect window that a client may request [default: 300s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub window_max: Option<Duration>,
    /// Idle timeout: how long a connection without calls keeps its session in use [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub idle: Option<Duration>,
    /// How long a new session may wait for a free worker [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub wait: Option<Duration>,
    /// How long a session keeps its slot after its client disconnects; after that, a waiting call can preempt
    /// it [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub protect: Option<Duration>,
    /// How long an unreachable worker keeps its sessions and streams, 5s to 1h. A longer period also delays
    /// "not found" for a machine that has died [default: 9s; 60s with `publish` or `apply`].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub grace: Option<Duration>,
    /// Forward the clients' credentials to the worker.
    #[arg(long)]
    pub forward_credentials: bool,
    /// Only the caller that opened a session may resume or end it; other callers of the tenant get "not found".
    #[arg(long, conflicts_with = "stateless")]
    pub private: bool,
    /// How calls without a request id are assigned to sessions.
    #[arg(long, value_enum, default_value_t = Pin::Connection)]
    pub pin: Pin,
    /// The workers keep no state between calls: each call goes to any free worker, and a slot is one call.
    #[arg(long, conflicts_with_all = ["pin", "window", "window_max", "idle", "protect"])]
    pub stateless: bool,
    /// Calls with the same value of this request header are routed to the same worker while it has a free
    /// slot, so that prompt caches work [default: header:x-pontoon-affinity].
    #[arg(long, value_name = "header:NAME", requires = "no_sessions")]
    pub affinity: Option<String>,
    /// The workers' API. Requests under /v1/ are then routed by their `model`. Implies --stateless.
    #[arg(id = "worker_api", long = "api", value_name = "API", value_enum, conflicts_with_all = ["pin", "window", "window_max", "idle", "protect", "private"])]
    pub api: Option<Api>,
    /// Route each call to a worker that lists its model in GET /v1/models. `auto` allows all their models, and a list only those.
    #[arg(long, value_name = "auto|NAME,...", value_delimiter = ',', requires = "worker_api", value_parser = NonEmptyStringValueParser::new())]
    pub models: Vec<String>,
    /// Header in which the workers issue their own session ids, such as mcp-session-id. Requests with such an id reach the same
    /// worker. Sets the defaults of --protect and --window to 30m.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["no_sessions", "pin"], value_parser = NonEmptyStringValueParser::new())]
    pub session_header: Option<String>,
    /// The part of a request that names the session to get or create: query:NAME, header:NAME, or path:N for the Nth segment.
    /// With `subject`, each user has one session; that implies --private.
    #[arg(long, value_name = "KEY", conflicts_with = "no_sessions", value_parser = NonEmptyStringValueParser::new())]
    pub session_key: Option<String>,
    /// How a worker is selected for a new session or call [default: spread].
    #[arg(long, value_enum)]
    pub placement: Option<Placement>,
    /// Maximum number of slots that one key, JWT subject or token subject holds; further calls wait [default: no limit].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16384))]
    pub per_user: Option<u32>,
    /// Retry a call once on another worker after a lost connection or a 500, 502 or 503. The call may then run twice.
    #[arg(long, requires = "no_sessions")]
    pub retry: bool,
    /// Whether a worker gets no new work for a while after five consecutive failures [default: on].
    #[arg(long, value_enum)]
    pub eject: Option<Switch>,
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
    /// The session of their connection.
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

impl Policy {
    /// The first flag that is set, and that nodes before format 7 would ignore.
    pub(super) fn first_of_format_7(&self) -> Option<&'static str> {
        let newer = [
            ("--private", self.private),
            ("--grace", self.grace.is_some()),
            ("--api", self.api.is_some()),
            ("--session-header", self.session_header.is_some()),
            ("--session-key", self.session_key.is_some()),
            ("--placement", self.placement.is_some()),
        ];
        newer
            .into_iter()
            .find_map(|(flag, is_set)| is_set.then_some(flag))
    }

    /// The same for format 8.
    pub(super) fn first_of_format_8(&self) -> Option<&'static str> {
        let key = self.session_key.as_deref().unwrap_or_default();
        if !self.models.is_empty() {
            Some("--models")
        } else if key == "subject" || key.starts_with("path:") {
            Some("--session-key with a path or subject")
        } else {
            first_of_format_8(self.per_user.is_some(), self.retry, self.eject.is_some())
        }
    }

    /// The first flag that differs from the settings of an existing version. Flags with their default values never differ.
    pub(super) fn differs_from(&self, existing: &pb::VersionPolicy) -> Option<&'static str> {
        let wanted = self.message();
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
            (
                "--slots",
                wanted.slots != 1 && wanted.slots != existing.slots,
            ),
            ("--window", time(wanted.window_ms, existing.window_ms)),
            (
                "--window-max",
                time(wanted.window_max_ms, existing.window_max_ms),
            ),
            ("--idle", time(wanted.idle_ms, existing.idle_ms)),
            ("--wait", time(wanted.wait_ms, existing.wait_ms)),
            ("--protect", time(wanted.protect_ms, existing.protect_ms)),
            ("--grace", time(wanted.grace_ms, existing.grace_ms)),
            (
                "--forward-credentials",
                wanted.forward_credentials && !existing.forward_credentials,
            ),
            ("--private", wanted.private && !existing.private),
            ("--stateless", wanted.stateless && !existing.stateless),
            (
                "--pin",
                self.pin == Pin::Never && wanted.pin != existing.pin,
            ),
            ("--affinity", text(&wanted.affinity, &existing.affinity)),
            ("--api", text(&wanted.api, &existing.api)),
            (
                "--models",
                !wanted.models.is_empty() && names(&wanted.models) != names(&existing.models),
            ),
            ("--placement", text(&wanted.placement, &existing.placement)),
            (
                "--per-user",
                self.per_user
                    .is_some_and(|limit| limit != existing.per_user),
            ),
            ("--retry", wanted.retry && !existing.retry),
            (
                "--eject",
                wanted.eject.is_some() && wanted.eject != existing.eject,
            ),
            (
                "--session-header",
                text(&wanted.session_header, &existing.session_header),
            ),
            (
                "--session-key",
                text(&wanted.session_key, &existing.session_key),
            ),
        ];
        flags
            .into_iter()
            .find_map(|(flag, differs)| differs.then_some(flag))
    }

    pub(super) fn message(&self) -> pb::VersionPolicy {
        pb::VersionPolicy {
            slots: self.slots,
            window_ms: ms(self.window),
            window_max_ms: ms(self.window_max),
            idle_ms: ms(self.idle),
            wait_ms: ms(self.wait),
            protect_ms: ms(self.protect),
            grace_ms: ms(self.grace),
            forward_credentials: self.forward_credentials,
            pin: match self.pin {
                Pin::Connection => "connection",
                Pin::Never => "never",
            }
            .into(),
            stateless: self.stateless,
            private: self.private,
            api: self.api.map_or("", |Api::Openai| "openai").into(),
            session_header: self.session_header.clone().unwrap_or_default(),
            session_key: self.session_key.clone().unwrap_or_default(),
            affinity: self.affinity.clone().unwrap_or_default(),
            placement: placement(self.placement),
            per_user: self.per_user.unwrap_or(0),
            retry: self.retry,
            eject: self.eject.map(Switch::is_on),
            models: self.models.clone(),
        }
    }
}

/// The first of these flags that is set.
pub(super) fn first_of_format_8(per_user: bool, retry: bool, eject: bool) -> Option<&'static str> {
    [
        ("--per-user", per_user),
        ("--retry", retry),
        ("--eject", eject),
    ]
    .into_iter()
    .find_map(|(flag, is_set)| is_set.then_some(flag))
}

pub(super) fn ms(span: Option<Duration>) -> Option<u64> {
    span.map(|span| span.as_millis() as u64)
}

pub(super) fn placement(placement: Option<Placement>) -> String {
    let name = placement.map(|placement| match placement {
        Placement::Spread => "spread",
        Placement::Pack => "pack",
    });
    name.unwrap_or_default().to_owned()
}
