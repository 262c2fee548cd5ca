//! Declares each setting of a version once. Its flag, its key in catalog files, its column, its range and its default follow from that.
//!
//! Flags and catalog files fill in a [`VersionPolicy`] as a patch, which the node resolves. `CONTRIBUTING.md` lists the files that a new
//! setting touches.

use pontoon_net::duration;
use pontoon_proto::admin::VersionPolicy;
use serde_json::Value;

const WEEK_MS: u64 = 7 * 24 * 3_600_000;

/// The value of `models` that allows every model of the workers.
pub const AUTO: &str = "auto";

/// The type and range of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A number, with its minimum and maximum.
    Count(u64, u64),
    /// The same for a duration, in milliseconds.
    Time(u64, u64),
    /// On or off.
    Switch,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A text of this form.
    Text(&'static str),
    /// Several texts.
    List(&'static str),
}

/// The versions that a setting applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All.
    All,
    /// Those with sessions.
    Sessions,
    /// Stateless ones.
    Stateless,
}

/// One setting.
#[derive(Debug)]
pub struct Setting {
    /// Its key in a catalog file. Its flag has hyphens in place of underscores.
    pub key: &'static str,
    /// Its field in the admin API.
    pub field: &'static str,
    /// The help of its flag.
    pub help: &'static str,
    /// Its type and range.
    pub kind: Kind,
    /// The versions that have it.
    pub scope: Scope,
    /// Its default, as typed in a flag; empty if it has none, or one that the help explains.
    pub default: &'static str,
    /// Whether it can be changed in an existing version.
    pub is_mutable: bool,
    /// Reads it; `None` if it is unset.
    pub get: fn(&VersionPolicy) -> Option<Value>,
    /// Sets or unsets it.
    pub set: fn(&mut VersionPolicy, Option<Value>),
}

macro_rules! settings {
    ($($(#[doc = $help:literal])+ $key:ident($field:ident): $kind:expr, $scope:ident, $default:literal, $change:ident;)*) => {
        /// All settings, in the order of a catalog file.
        pub const SETTINGS: &[Setting] = &[$(Setting {
            key: stringify!($key),
            field: stringify!($field),
            help: concat!($($help),+),
            kind: { use Kind::*; $kind },
            scope: Scope::$scope,
            default: $default,
            is_mutable: $change,
            get: |policy| Some(Value::from(policy.$field.clone())).filter(|_| !is_default(&policy.$field)),
            set: |policy, value| policy.$field = value.and_then(|value| serde_json::from_value(value).ok()).unwrap_or_default(),
        },)*];
    };
}

const MUTABLE: bool = true;
const FIXED: bool = false;

settings! {
    /// Number of concurrent sessions or stateless calls per worker.
    slots(slots): Count(1, 16_384), All, "1", MUTABLE;
    /// The workers' API, as served by llama.cpp, vLLM and Ollama. Requests under /v1/ are then routed by their `model`. Implies --stateless.
    api(api): Choice(&["openai"]), All, "", FIXED;
    /// Route each call to a worker that lists its model in GET /v1/models. `auto` allows all their models, and a list only those.
    models(models): List("auto|NAME,..."), Stateless, "", FIXED;
    /// The workers keep no state between calls: each call goes to any free worker, and a slot is one call.
    stateless(stateless): Switch, All, "off", FIXED;
    /// Calls with the same value of this request header are routed to the same worker while it has a free slot, so that prompt caches work.
    affinity(affinity): Text("header:NAME"), Stateless, "header:x-pontoon-affinity", FIXED;
    /// Header in which the workers issue their own session ids, such as mcp-session-id. Requests with such an id reach the same
    /// worker. Sets the defaults of --protect and --window to 30m.
    session_header(session_header): Text("NAME"), Sessions, "", FIXED;
    /// The part of a request that names the session to get or create: query:NAME, header:NAME, or path:N for the Nth segment.
    /// With `subject`, each user has one session. That implies --private, and the others --shared unless you add --private.
    session_key(session_key): Text("KEY"), Sessions, "", FIXED;
    /// The session of a call without a request id. With `strict` and `connection`, it is that of its connection. If that has ended,
    /// `strict` fails the next gRPC call with NOT_FOUND, and `connection` silently opens a new one, as NVCF does. With `never`, each
    /// call gets a new session.
    pin(pin): Choice(&["strict", "connection", "never"]), Sessions, "strict", FIXED;
    /// Give each user session names of their own, so that two users' sessions can have the same name.
    private(private): Switch, Sessions, "", FIXED;
    /// Forward the clients' credentials to the worker.
    forward_credentials(forward_credentials): Switch, All, "off", FIXED;
    /// The worker for a new session or call. `spread` selects the least busy one. `pack` selects the busiest one with a free slot, so
    /// that other workers become empty and can be stopped.
    placement(placement): Choice(&["spread", "pack"]), All, "spread", MUTABLE;
    /// Maximum number of slots that one key, JWT subject or token subject holds; further calls wait. 0 is no limit. Sessions that were
    /// opened without one don't count.
    per_user(per_user): Count(0, 16_384), All, "0", MUTABLE;
    /// Retry a call once on another worker after a lost connection or a 429, 500, 502 or 503. The call may then run twice.
    retry(retry): Switch, Stateless, "off", MUTABLE;
    /// Whether a worker gets only trial calls for a model after five consecutive failures.
    eject(eject): Switch, All, "on", MUTABLE;
    /// Reconnect window: how long a session keeps its slot after its client's connection breaks.
    window(window_ms): Time(0, WEEK_MS), Sessions, "30s", MUTABLE;
    /// Longest reconnect window that a client may request. It rises with --window.
    window_max(window_max_ms): Time(0, WEEK_MS), Sessions, "5m", MUTABLE;
    /// Idle timeout: how long a connection without calls keeps its session in use.
    idle(idle_ms): Time(1, WEEK_MS), Sessions, "30s", MUTABLE;
    /// How long a call or a new session may wait for a worker, if there is none or all have failed.
    wait(wait_ms): Time(0, WEEK_MS), All, "30s", MUTABLE;
    /// How long it may wait while its workers are busy. The default is 2m with sessions, and 10m with --api. It follows --wait if that is
    /// given, and for other stateless versions.
    queue(queue_ms): Time(0, WEEK_MS), All, "", MUTABLE;
    /// How long a session keeps its slot after its client disconnects; after that, a waiting call can preempt it.
    protect(protect_ms): Time(0, WEEK_MS), Sessions, "0s", MUTABLE;
    /// How long an unreachable worker keeps its sessions and streams, 5s to 1h. A longer period also delays "not found" for a machine
    /// that has died.
    grace(grace_ms): Time(5_000, 3_600_000), All, "1m", MUTABLE;
    /// Keep each named session's state across workers: sidecars restore it before the first call, and save it after the end. They
    /// need --restore and --save, and every session needs a name.
    saved(saved): Switch, Sessions, "off", FIXED;
    /// End each new session this long after it has got its slot, even if it is in use. 0s is no limit.
    max_age(max_age_ms): Time(0, WEEK_MS), Sessions, "0s", MUTABLE;
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Scope {
    /// Whether it includes a version.
    pub fn includes(self, is_stateless: bool) -> bool {
        self == Self::All || (self == Self::Stateless) == is_stateless
    }
}

impl Setting {
    /// Parses a value as it is typed in a flag; `None` if it is not [`Self::expected`]. A list has commas.
    pub fn parse(&self, text: &str) -> Option<Value> {
        let value = match (self.kind, text) {
            (_, "") => return None,
            (Kind::Count(..), _) => text.parse::<u64>().ok()?.into(),
            (Kind::Time(..), _) => u64::try_from(duration::parse(text).ok()?.as_millis())
                .ok()?
                .into(),
            (Kind::Switch, "on" | "true") => true.into(),
            (Kind::Switch, "off" | "false") => false.into(),
            (Kind::Switch, _) => return None,
            (Kind::Choice(_) | Kind::Text(_), _) => text.into(),
            (Kind::List(_), _) => text.split(',').collect(),
        };
        self.allows(&value).then_some(value)
    }

    /// Whether a value is within its range.
    pub fn allows(&self, value: &Value) -> bool {
        match self.kind {
            Kind::Count(min, max) | Kind::Time(min, max) => value
                .as_u64()
                .is_some_and(|number| (min..=max).contains(&number)),
            Kind::Choice(words) => words.iter().any(|word| value == word),
            Kind::Switch | Kind::Text(_) | Kind::List(_) => true,
        }
    }

    /// Its valid values, for errors.
    pub fn expected(&self) -> String {
        match self.kind {
            Kind::Count(min, max) => format!("an integer from {min} to {max}"),
            Kind::Time(min, max) => format!(
                "a duration from \"{}\" to \"{}\"",
                duration::show(min),
                duration::show(max)
            ),
            Kind::Switch => "`on` or `off`".to_owned(),
            Kind::Choice(words) => format!("`{}`", words.join("` or `")),
            Kind::Text(form) | Kind::List(form) => form.to_owned(),
        }
    }

    /// Its default, unless that depends on other settings.
    pub fn default_value(&self) -> Option<Value> {
        self.parse(self.default)
    }
}
