//! Sets up logging to standard error, as text or JSON.
//!
//! No credential, ticket, cookie or key is ever logged (contract O-LOG-1): secrets are kept in types
//! whose `Debug` hides them, and call events name fields one by one.

mod consensus;
mod deferred;
mod fields;
mod output;
mod recent;
mod repeat_filter;

pub use deferred::defer;
pub use output::dropped;

use consensus::OnceAMinute;
pub use repeat_filter::RepeatFilter;
use serde::{Deserialize, Serialize};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, fmt, registry};

/// The default log filter: INFO, except for openraft, which logs each election at length at that level.
///
/// Three of its modules are off. They only log errors about messages to a stopped group, as at every clean stop, and
/// about heartbeats without a response. If a group stops for another reason, `openraft::core` logs it, and lost
/// connections between nodes have their own lines.
pub const FILTER: &str = "info,openraft=warn,openraft::core::heartbeat=off,openraft::raft::raft_inner=off,\
                          openraft::raft::stream_append=off";

/// The target of each call's access log line. It must not change, because log collectors select lines by it.
pub const CALLS: &str = "pontoon::call::story";

/// `text` or `json`.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the names say it")]
pub enum LogFormat {
    Text,
    Json,
}

/// Starts logging for this process. The filter is `level` or `target=level,...`.
///
/// # Errors
///
/// When the filter does not parse; the text says which part.
pub fn start(filter: &str, format: LogFormat) -> Result<(), String> {
    let filter = EnvFilter::try_new(filter).map_err(|error| {
        format!("log.filter: {error}; write a level (info) or target=level pairs (info,h2=warn)")
    })?;
    let lines = fmt::layer()
        .with_timer(deferred::Timer)
        .with_writer(|| deferred::Output);
    let chosen = registry().with(OnceAMinute::default()).with(filter);
    // A second start in one process (tests) keeps the first one's settings.
    let started = match format {
        LogFormat::Text => chosen
            .with(lines.with_ansi(false).fmt_fields(fields::Fields))
            .try_init(),
        LogFormat::Json => chosen.with(lines.json().flatten_event(true)).try_init(),
    };
    if started.is_ok() {
        output::start()
            .and_then(|()| deferred::start())
            .map_err(|error| format!("cannot start the logging thread: {error}"))?;
    }
    Ok(())
}

/// The variable that overrides a node's `log.filter`. Programs without a configuration file read it too.
pub const FILTER_VARIABLE: &str = "PONTOON__LOG__FILTER";

/// As [`start`], with the filter of [`FILTER_VARIABLE`], or else [`FILTER`].
///
/// # Errors
///
/// When the filter does not parse.
pub fn start_from_environment() -> Result<(), String> {
    let filter = std::env::var(FILTER_VARIABLE)
        .ok()
        .filter(|filter| !filter.is_empty());
    start(filter.as_deref().unwrap_or(FILTER), LogFormat::Text)
        .map_err(|error| format!("{FILTER_VARIABLE}: {error}"))
}

/// Writes all pending lines, unless their reader stalls. Call it before the process exits.
pub fn flush() {
    deferred::flush();
    output::flush();
}

/// The latest lines of this process's log, oldest first.
pub fn recent() -> Vec<u8> {
    deferred::flush();
    recent::lines()
}

/// Prints a line for the user on standard error. A simulated host has none, and logs the line instead.
pub fn print(line: impl std::fmt::Display) {
    if pontoon_host::is_simulated() {
        tracing::info!("{line}")
    } else {
        output::write(format!("{line}\n").as_bytes())
    }
}
