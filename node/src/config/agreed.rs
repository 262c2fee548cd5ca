//! Extracts the configuration values on which all nodes must agree, so that a call gets the same result at any node.

use super::DnsService;
use super::raw::Raw;
use pontoon_schema::node_config::{AGREED_SETTINGS, CLUSTER_HOST, DNS_SETTINGS};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use toml::Value;

/// A digest of each of the [`DNS_SETTINGS`], because every ping carries them. Order and case don't count.
pub(super) fn of_dns_service(service: &DnsService) -> impl Iterator<Item = (String, String)> {
    let zone = &service.zone;
    let mut servers = Vec::from_iter(
        zone.servers
            .iter()
            .map(|name| name.to_ascii().to_lowercase()),
    );
    servers.sort();
    let values = [
        zone.name.to_ascii(),
        servers.join(" "),
        zone.contact.to_ascii(),
        zone.ttl.to_string(),
        service.rate.to_string(),
        zone.prefixes.to_string(),
    ];
    let digests = values.map(|value| hex::encode(&Sha256::digest(value.to_lowercase())[..4]));
    DNS_SETTINGS.map(str::to_owned).into_iter().zip(digests)
}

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

    /// Proves O-DNS-4.
    #[test]
    fn o_dns_4_only_the_meaning_of_shared_dns_settings_is_compared() {
        let with = |lines: &str| {
            load(|file| file + "[dns_service]\n" + lines)
                .unwrap()
                .agreed
        };
        let first = with(
            "listen = '10.0.0.1:53'\nzone = 'gw.test'\nname_servers = ['a.test', 'b.test']\n\
             prefixes = { '2001:db8::/32' = 'eu' }",
        );
        let second = "listen = '10.0.0.2:53'\nzone = 'GW.test.'\nname_servers = ['B.test', 'a.test']\nttl_seconds = 5\n\
                      geo_file = '/g'\nlocation = [50, 8]\nprefixes = { '2001:0db8::/32' = 'eu' }";
        assert_eq!(with(second), first);
        let mut changed = with(&second.replace("'eu'", "'us'"));
        changed.retain(|key, value| first[key] != *value);
        assert_eq!(Vec::from_iter(changed.keys()), ["dns_service.prefixes"]);
    }
}
