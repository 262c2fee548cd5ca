//! Collects this node's files for a diagnostic report: configuration, readiness, metrics and log, without secrets.

use crate::config::Config;
use crate::ops::{self, Sources};
use pontoon_net::log;
use pontoon_peer::DiagnoseHandler;
use pontoon_proto::key;
use std::sync::{Arc, OnceLock};

/// The handler returns no files until `sources` is set.
pub(super) fn handler(config: &Config, sources: Arc<OnceLock<Sources>>) -> DiagnoseHandler {
    let config = config.shown.clone();
    Arc::new(move || {
        let Some(sources) = sources.get() else {
            return Vec::new();
        };

        let file = |name: &str, text: &str| (name.to_owned(), key::hide(text).into_bytes());
        vec![
            file("config.toml", &config),
            file("ready.json", &ready(sources)),
            file("metrics.txt", &ops::metrics_page(sources)),
            file("log.txt", &String::from_utf8_lossy(&log::recent())),
        ]
    })
}

fn ready(sources: &Sources) -> String {
    serde_json::to_string_pretty(&ops::ready_report(sources)).unwrap_or_default()
}
