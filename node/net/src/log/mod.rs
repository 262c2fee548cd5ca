//! Logs: lines for people, or JSON for machines, on standard error.
//!
//! No credential, ticket, cookie or key is ever logged (contract O-LOG-1): secrets are kept in types
//! whose `Debug` hides them, and call events name fields one by one.

mod consensus;
mod deferred;
mod fields;
mod recent;
mod repeat_filter;

pub use deferred::{defer, flush};
pub use recent::recent;

use consensus::OnceAMinute;
pub use repeat_filter::RepeatFilter;
use serde::{Deserialize, Serialize};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, fmt, registry};

/// The default log filter: ours at INFO. The consensus library tells each election there, at length.
/// Three of its modules speak only of messages that find a group stopped, as at every clean stop, and of heartbeats that
/// got no answer, and call that an error; when a group stops for another reason, `openraft::core` says which, and lost
/// connections between nodes have lines of their own.
pub const FILTER: &str = "info,openraft=warn,openraft::core::heartbeat=off,openraft::raft::raft_inner=off,\
                          openraft::raft::stream_append=off";

/// The target of the line of each call. Collectors of access logs select lines by it, so it stays.
pub const CALLS: &str = "pontoon::call::story";

/// Where the modules of version 0.1.0 are now, so that filters which name them still work. Longer names come first.
const MOVED: [(&str, &str); 16] = [
    ("pontoon::boot::introduce", "pontoon::boot::registration"),
    ("pontoon::boot::leaving", "pontoon::boot::drain"),
    ("pontoon::call", "pontoon_proxy::call"),
    ("pontoon::dev::leash", "pontoon_net::shutdown"),
    ("pontoon::discovery", "pontoon_net::discovery"),
    ("pontoon::listen::greet", "pontoon_proxy::listen::acceptor"),
    ("pontoon::listen", "pontoon_proxy::listen"),
    ("pontoon::net", "pontoon_net::socket"),
    ("pontoon::peer", "pontoon_proxy::peer"),
    ("pontoon::relay", "pontoon_proxy::relay"),
    ("pontoon::session", "pontoon_proxy::session"),
    ("pontoon::sidecar", "pontoon_sidecar"),
    ("pontoon::tasks", "pontoon_net::tasks"),
    ("pontoon::tls", "pontoon_net::tls"),
    (
        "pontoon::tunnel::landing",
        "pontoon_proxy::tunnel::relaying",
    ),
    ("pontoon::tunnel", "pontoon_proxy::tunnel"),
];

/// The same for the modules of version 0.2.0, within `pontoon_proxy`. A filter for a parent of the old module applies too.
const MOVED_IN_PROXY: [(&str, &str); 11] = [
    ("session::local", "session::joined"),
    ("session::stateless", "balance::assignment"),
    ("tunnel::accept", "port::accept"),
    ("tunnel::attach", "port::attach"),
    ("tunnel::control", "port::control"),
    ("tunnel::hello", "port::hello"),
    ("tunnel::key_watch", "port::key_watch"),
    ("tunnel::open", "port::request"),
    ("tunnel::propose", "port::propose"),
    ("tunnel::relaying", "port::relaying"),
    ("tunnel::spare", "upstream::spare"),
];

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
    let filter = EnvFilter::try_new(with_moved(filter)).map_err(|error| {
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
        deferred::start().map_err(|error| format!("cannot start the logging thread: {error}"))?;
    }
    Ok(())
}

/// Prints a line for the user on standard error. A simulated host has none, and logs the line instead.
pub fn print(line: impl std::fmt::Display) {
    match pontoon_host::is_simulated() {
        true => tracing::info!("{line}"),
        false => eprintln!("{line}"),
    }
}

/// The filter, and for each module that has moved the same directive under its present name.
fn with_moved(filter: &str) -> String {
    let mut all = filter.to_owned();
    for directive in filter.split(',').map(str::trim) {
        let moved = MOVED.iter().find_map(|(old, new)| {
            let rest = directive.strip_prefix(old)?;
            let whole = rest.is_empty() || rest.starts_with(['=', '[']) || rest.starts_with("::");
            whole.then(|| format!(",{new}{rest}"))
        });
        all.extend(moved);
    }
    let added = MOVED_IN_PROXY.map(|(old, new)| {
        let (old, new) = (
            format!("pontoon_proxy::{old}"),
            format!("pontoon_proxy::{new}"),
        );
        // As in the filter itself, the longest target wins. One that covers the new name needs no copy.
        let (target, rest) = all
            .split(',')
            .map(str::trim)
            .map(|directive| {
                directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()))
            })
            .filter(|(target, _)| old.starts_with(target) || new.starts_with(target))
            .max_by_key(|(target, _)| (target.matches("::").count(), new.starts_with(target)))?;
        (!new.starts_with(target)).then(|| format!(",{new}{rest}"))
    });
    all.extend(added.into_iter().flatten());
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_a_module_that_has_moved_still_works() {
        assert_eq!(with_moved(FILTER), FILTER);
        assert_eq!(
            with_moved("warn, pontoon::call=debug,pontoon::sidecar"),
            "warn, pontoon::call=debug,pontoon::sidecar,pontoon_proxy::call=debug,pontoon_sidecar"
        );
        assert_eq!(with_moved("pontoon::callers=off"), "pontoon::callers=off");
    }

    #[test]
    fn a_filter_for_a_parent_module_covers_what_has_moved_out_of_it() {
        let level = |filter: &str, module: &str| {
            let (all, start) = (with_moved(filter), format!("pontoon_proxy::{module}="));
            let mut levels = all.split(',').filter_map(|one| one.strip_prefix(&start));
            levels.next_back().map(str::to_owned)
        };
        let table = [
            (
                "pontoon_proxy::tunnel=debug",
                "port::control",
                Some("debug"),
            ),
            ("pontoon::tunnel=off", "upstream::spare", Some("off")),
            (
                "pontoon::tunnel::landing=off",
                "port::relaying",
                Some("off"),
            ),
            ("pontoon::tunnel::landing=off", "port::control", None),
            ("pontoon::session=warn", "balance::assignment", Some("warn")),
            (
                "pontoon_proxy::tunnel::open=debug,pontoon_proxy::tunnel=off",
                "port::request",
                Some("debug"),
            ),
            (
                "pontoon_proxy::port=debug,pontoon_proxy::tunnel=off",
                "port::request",
                None,
            ),
            ("pontoon_proxy=debug", "port::control", None),
        ];
        for (filter, module, expected) in table {
            assert_eq!(level(filter, module).as_deref(), expected, "{filter}");
        }
    }
}
