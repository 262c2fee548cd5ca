//! Saves the list of nodes across restarts, because those in the worker token may no longer exist by then (K-ATT-2).
//!
//! Only with TLS: the file may be outdated or altered, and only a certificate proves that an address still leads to this cluster.

use super::selector::KnownNode;
use crate::options::Settings;
use crate::state_file::{read, write};
use pontoon_net::tasks;
use std::path::PathBuf;

/// Maximum number of bytes read from the file: enough for a thousand nodes.
const FILE_MAX: u64 = 256 << 10;

/// Maximum number of CAs that get a file. A CA file with more is a system bundle.
const CAS_MAX: usize = 4;

/// One file for each CA. Its name also covers the configured nodes, because a company's CA may sign for several clusters.
fn files(settings: &Settings) -> Vec<PathBuf> {
    let (Some(directory), Some(trust)) = (&settings.state_directory, settings.transport.trust())
    else {
        return Vec::new();
    };
    let mut nodes = settings.nodes.clone();
    nodes.sort();
    let file = |key: Vec<u8>| {
        let hash = pontoon_proto::key::hash(&format!("{} {}", hex::encode(key), nodes.join(",")));
        directory.join(format!("nodes-{}.json", hex::encode(&hash[..16])))
    };
    trust.keys().into_iter().take(CAS_MAX).map(file).collect()
}

/// The remembered nodes; none if no file is readable and valid.
pub(crate) fn load(settings: &Settings) -> Vec<KnownNode> {
    let entries = files(settings)
        .iter()
        .find_map(|file| serde_json::from_str(&read(file, FILE_MAX).ok()?).ok());
    let entries: Vec<(String, Option<String>, Option<String>)> = entries.unwrap_or_default();
    let allowed = entries
        .into_iter()
        .filter(|(address, ..)| settings.transport.may_dial(address));
    allowed
        .map(|(address, name, region)| KnownNode {
            address,
            name,
            region,
        })
        .collect()
}

/// Writes the list in the background, if it has changed.
pub(super) fn store(settings: &Settings, nodes: &[KnownNode]) {
    let files = files(settings);
    if files.is_empty() || nodes.is_empty() {
        return;
    }
    let entries: Vec<_> = nodes
        .iter()
        .map(|node| (&node.address, &node.name, &node.region))
        .collect();
    let text = serde_json::json!(entries).to_string();
    let write_all = move || {
        for file in files
            .iter()
            .filter(|file| read(file, FILE_MAX).ok().as_ref() != Some(&text))
        {
            if let Err(error) = write(file, &text) {
                tracing::info!(%error, file = %file.display(), "cannot remember the cluster's nodes; after a restart only the configured ones are known");
            }
        }
    };
    tasks::spawn(tasks::Kind::Worker, "known-nodes", async {
        drop(tasks::blocking(write_all).await)
    });
}
