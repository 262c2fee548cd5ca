//! Formats a node's configuration as the commented TOML file that `pontoon init` writes.

use super::usage;
use crate::reply::CommandResult;
use pontoon_schema::node_config::Raw;
use toml::{Table, Value};

const HEADER: &str = "# All keys are described in configuration.md. Check this file with: pontoon node --config FILE --check\n\n";

/// The tables and keys that come first, in this order. The other ones follow alphabetically.
const ORDER: [(&str, &[&str]); 6] = [
    ("", &["name", "region", "data_dir"]),
    (
        "cluster",
        &[
            "name",
            "join_token_file",
            "join",
            "bootstrap",
            "admin_token_sha256",
        ],
    ),
    (
        "listen",
        &["client_tls", "worker", "peer", "admin", "ops", "client"],
    ),
    ("advertise", &[]),
    ("tls", &["ca_file", "cert_file", "key_file", "ca_key_file"]),
    ("limits", &[]),
];

fn comment(table: &str, key: &str) -> Option<&'static str> {
    Some(match (table, key) {
        ("cluster", "bootstrap") => {
            "With an empty data directory, this node waits for its cluster and never bootstraps a new one."
        }
        ("cluster", "admin_token_sha256") => "Remove this line once you have created an admin key.",
        ("tls", "ca_key_file") => "With this key, the node renews its certificate.",
        ("tls", "client_cert_file") => {
            "For clients. Name a public CA's certificate here, and they need no copy of ca.pem."
        }
        _ => return None,
    })
}

/// Writes the listen addresses, the values that differ from their defaults, and those that the `explicit` file of an existing node has
/// too.
pub(super) fn render(config: &Raw, explicit: &Table) -> CommandResult {
    let mut rest = config
        .without_defaults(explicit)
        .map_err(|error| usage(format!("cannot write the configuration: {error}")))?;
    let mut text = HEADER.to_owned();
    for (name, first) in ORDER {
        let mut table: Table = match rest.remove(name) {
            Some(Value::Table(table)) => table,
            _ if name.is_empty() => first
                .iter()
                .filter_map(|key| rest.remove_entry(*key))
                .collect(),
            _ => Table::new(),
        };
        if name == "listen" {
            table.extend(
                config
                    .listen
                    .all()
                    .map(|(key, address)| (key.to_owned(), address.to_string().into())),
            );
        }
        if !name.is_empty() {
            text += &format!("[{name}]\n");
        }
        let mut entries = Vec::from_iter(table);
        // Lists of tables take several lines, so they come last.
        entries.sort_by_key(|(key, value)| {
            (
                first
                    .iter()
                    .position(|one| one == key)
                    .unwrap_or(first.len()),
                tables(value).is_some(),
            )
        });
        for (key, value) in entries {
            text.extend(comment(name, &key).map(|comment| format!("# {comment}\n")));
            text += &format!("{key} = {}\n", format(&value));
        }
        text.push('\n');
    }
    Ok(format!("{text}{rest}").trim_end().to_owned() + "\n")
}

fn tables(value: &Value) -> Option<&[Value]> {
    value
        .as_array()
        .map(Vec::as_slice)
        .filter(|items| items.iter().any(Value::is_table))
}

/// A list of tables gets one line for each.
fn format(value: &Value) -> String {
    match tables(value) {
        Some(items) => format!(
            "[\n{}]",
            String::from_iter(items.iter().map(|item| format!("    {item},\n")))
        ),
        None => value.to_string(),
    }
}
