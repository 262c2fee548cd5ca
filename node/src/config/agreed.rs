//! Extracts the configuration values on which all nodes must agree, so that a call gets the same result at any node.

use super::raw::Raw;
use pontoon_ctl::node_config::{AGREED_SETTINGS, CLUSTER_HOST};
use std::collections::BTreeMap;
use toml::Value;

/// Their values, by dotted key. Those that are unset are left out.
pub(super) fn settings(raw: &Raw) -> BTreeMap<String, String> {
    let file = Value::try_from(raw).ok();
    let value = |key: &str| {
        let (table, name) = key.split_once('.')?;
        Some((
            key.to_owned(),
            file.as_ref()?.get(table)?.get(name)?.to_string(),
        ))
    };
    let host = raw
        .cluster_host()
        .map(|host| (CLUSTER_HOST.to_owned(), host));
    AGREED_SETTINGS
        .into_iter()
        .filter_map(value)
        .chain(host)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;

    #[test]
    fn an_explicit_default_agrees_with_an_omitted_one() {
        let with = |lines: &str| load(|file| file + lines).unwrap().agreed;
        assert_eq!(with(""), with("[clients]\ncookie_http_only = false\n"));
        let domain = with("[clients]\nfunction_domain = \"apps.test\"\n");
        assert_eq!(domain["clients.function_domain"], "\"apps.test\"");
    }
}
