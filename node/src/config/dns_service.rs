//! Validates `[dns_service]`.

use super::raw::{self, Raw};
use super::{ConfigError, bad};
use pontoon_dns::{DnsService, GeoFile, Location, PREFIXES_MAX, Prefix, Prefixes, Zone};
use pontoon_net::discovery::is_label;
use std::net::SocketAddr;
use trust_dns_resolver::proto::rr::Name;

/// Maximum length of the zone's name. With the longest labels in front, a name must not exceed 255 bytes (RFC 1035
/// 2.3.4). `_pontoon-worker`, `_tcp` and a 63-byte region take 85.
const ZONE_MAX: usize = 160;

/// Checks the keys; `None` when the server is off.
pub(super) fn check(raw: &Raw) -> Result<Option<DnsService>, ConfigError> {
    let service = &raw.dns_service;
    let Some(listen) = service.listen else {
        return unused(service);
    };
    check_port(raw, listen)?;
    let Some(zone) = &service.zone else {
        return bad(
            "dns_service.listen without dns_service.zone: set the zone to serve, for example zone = \"grpc.example.com\"",
        );
    };
    let name = name("zone", zone)?;
    if name.is_root() || name.len() > ZONE_MAX {
        return bad(format!(
            "dns_service.zone is {zone:?}: it must have at least one label, and at most {ZONE_MAX} characters"
        ));
    }
    let servers = service.name_servers.iter();
    let servers = servers.map(|server| self::name("name_servers", server));
    Ok(Some(DnsService {
        listen,
        zone: Zone {
            contact: contact(service.contact.as_deref(), &name)?,
            servers: servers.collect::<Result<_, _>>()?,
            prefixes: prefixes(service)?,
            function_domain: (raw.clients.function_domain.as_deref())
                .and_then(|domain| self::name("function_domain", domain).ok()),
            ttl: service.ttl_seconds,
            name,
        },
        rate: service.answers_per_second,
        geo_file: service.geo_file.clone().map(|path| GeoFile {
            path,
            is_default: false,
        }),
    }))
}

/// Checks `location`, which other nodes use even if this one serves no DNS.
pub(super) fn location(raw: &Raw) -> Result<Option<Location>, ConfigError> {
    let Some([latitude, longitude]) = raw.dns_service.location else {
        return Ok(None);
    };
    match Location::new(latitude, longitude) {
        Some(location) => Ok(Some(location)),
        None => bad(format!(
            "dns_service.location is [{latitude}, {longitude}]: give a latitude from -90 to 90, and then a longitude from -180 to \
             180, such as [50.11, 8.68]"
        )),
    }
}

/// Rejects keys that have no effect because the server is off.
fn unused(service: &raw::DnsService) -> Result<Option<DnsService>, ConfigError> {
    let set = [
        ("zone", service.zone.is_some()),
        ("name_servers", !service.name_servers.is_empty()),
        ("contact", service.contact.is_some()),
        ("prefixes", !service.prefixes.is_empty()),
        ("geo_file", service.geo_file.is_some()),
    ];
    match set.iter().find(|(_, set)| *set) {
        None => Ok(None),
        Some((key, _)) => bad(format!(
            "dns_service.{key} without dns_service.listen: the DNS server is disabled without an address; set one, \
             for example listen = \"0.0.0.0:10053\""
        )),
    }
}

/// Rejects an address that another TCP listener uses.
fn check_port(raw: &Raw, listen: SocketAddr) -> Result<(), ConfigError> {
    let mut others = raw.listen.all().into_iter();
    match others.find(|(_, address)| *address == listen && listen.port() != 0) {
        None => Ok(()),
        Some((key, _)) => bad(format!(
            "dns_service.listen and listen.{key} are both {listen}: each needs its own port"
        )),
    }
}

/// Parses a domain name of letters, digits, hyphens and underscores.
fn name(key: &str, text: &str) -> Result<Name, ConfigError> {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let parsed = text.bytes().all(good).then(|| Name::from_ascii(text));
    match parsed {
        Some(Ok(mut name)) if !text.is_empty() => {
            name.set_fqdn(true);
            Ok(name)
        }
        _ => bad(format!(
            "dns_service.{key}: {text:?} is not a domain name like grpc.example.com"
        )),
    }
}

/// Encodes an email address as a domain name. The local part becomes one label, even if it has dots (RFC 1035 8).
fn contact(address: Option<&str>, zone: &Name) -> Result<Name, ConfigError> {
    let wrong = |text: &str| {
        bad(format!(
            "dns_service.contact: {text:?} is not an email address like hostmaster@example.com"
        ))
    };
    let (local, domain) = match address {
        None => ("hostmaster", zone.clone()),
        Some(address) => match address.split_once('@') {
            Some((local, domain)) if !domain.is_empty() => (local, name("contact", domain)?),
            _ => return wrong(address),
        },
    };
    match domain.prepend_label(local.as_bytes()) {
        Ok(name) if !local.is_empty() => Ok(name),
        _ => wrong(address.unwrap_or_default()),
    }
}

fn prefixes(service: &raw::DnsService) -> Result<Prefixes, ConfigError> {
    if service.prefixes.len() > PREFIXES_MAX {
        return bad(format!(
            "dns_service.prefixes has {} entries; the maximum is {PREFIXES_MAX}",
            service.prefixes.len()
        ));
    }
    let mut entries: Vec<(Prefix, String)> = Vec::new();
    for (text, region) in &service.prefixes {
        let prefix = text
            .parse()
            .map_err(|why| ConfigError(format!("dns_service.prefixes: {text:?} {why}")))?;
        if !is_label(region) {
            return bad(format!(
                "dns_service.prefixes: {text:?} is set to {region:?}, which is not a valid region name"
            ));
        }
        if entries.iter().any(|(other, _)| *other == prefix) {
            return bad(format!("dns_service.prefixes has {text:?} twice"));
        }
        entries.push((prefix, region.clone()));
    }
    Ok(Prefixes::new(entries))
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;
    use super::*;

    const GOOD: &str = "[dns_service]\nlisten = \"127.0.0.1:10053\"\nzone = \"grpc.example.com\"\n\
                        name_servers = [\"ns1.example.com\", \"a.client.grpc.example.com.\"]\n";

    fn settings(text: &str) -> Result<DnsService, ConfigError> {
        let loaded = load(|file| file + text)?;
        Ok(loaded.dns_service.expect("it listens"))
    }

    #[test]
    fn server_is_off_without_a_listen_address() {
        assert!(load(|file| file).unwrap().dns_service.is_none());
        for line in [
            "zone = \"z\"",
            "name_servers = [\"n\"]",
            "contact = \"a@b\"",
            "[dns_service.prefixes]\n\"10.0.0.0/8\" = \"us-east\"",
        ] {
            let error = load(|file| format!("{file}[dns_service]\n{line}\n")).unwrap_err();
            assert!(error.0.contains("without dns_service.listen"), "{error}");
        }
    }

    #[test]
    fn names_and_contact_are_fully_qualified() {
        let good = settings(GOOD).unwrap();
        assert_eq!(good.zone.name.to_ascii(), "grpc.example.com.");
        assert_eq!((good.zone.ttl, good.rate), (5, 1_000));
        let servers: Vec<String> = good.zone.servers.iter().map(Name::to_ascii).collect();
        assert_eq!(servers, ["ns1.example.com.", "a.client.grpc.example.com."]);
        let contact = good.zone.contact.to_ascii();
        assert_eq!(contact, "hostmaster.grpc.example.com.");
        let other = settings(&format!("{GOOD}contact = \"dns.admin@example.org\"\n")).unwrap();
        assert_eq!(other.zone.contact.to_ascii(), "dns\\.admin.example.org.");
    }

    #[test]
    fn drain_notice_follows_the_dns_ttl() {
        let notice = |text: &str| {
            let loaded = load(|file| file + text).expect("a good file");
            loaded.drain_notice().as_secs()
        };
        assert_eq!(notice(""), 0);
        assert_eq!(notice(GOOD), 8);
        assert_eq!(notice(&format!("{GOOD}ttl_seconds = 3600\n")), 15);
        assert_eq!(notice(&format!("{GOOD}[limits]\ndrain_notice_ms = 0\n")), 0);
    }

    #[test]
    fn o_cfg_1_invalid_dns_settings_name_their_key() {
        let cases = [
            ("zone = \"grpc.example.com\"\n", "", "dns_service.zone"),
            ("\"grpc.example.com\"", "\".\"", "at least one label"),
            ("\"grpc.example.com\"", "\"a b\"", "dns_service.zone"),
            ("\"grpc.example.com\"", "\"a..b\"", "dns_service.zone"),
            (
                "\"ns1.example.com\", ",
                "\"\", ",
                "dns_service.name_servers",
            ),
            ("127.0.0.1:10053", "127.0.0.1:10085", "listen.peer"),
        ];
        for (from, to, expected) in cases {
            let error = settings(&GOOD.replacen(from, to, 1)).unwrap_err();
            assert!(error.0.contains(expected), "{expected}: {error}");
        }
        let long = format!("\"{}\"", ["a"; 90].join("."));
        let error = settings(&GOOD.replacen("\"grpc.example.com\"", &long, 1)).unwrap_err();
        assert!(error.0.contains("160 characters"), "{error}");
        for (line, expected) in [
            ("location = [139.69, 35.68]", "dns_service.location"),
            ("location = \"Tokyo\"", "dns_service.location"),
            ("contact = \"nobody\"", "not an email address"),
            ("contact = \"@example.com\"", "not an email address"),
            ("prefixes = { \"10.0.0.1/8\" = \"eu\" }", "host bits set"),
            (
                "prefixes = { \"10.0.0.0/8\" = \"E U\" }",
                "not a valid region name",
            ),
            (
                "prefixes = { \"10.0.0.0/8\" = \"eu\", \"10.0.0.0/08\" = \"us\" }",
                "twice",
            ),
        ] {
            let error = settings(&format!("{GOOD}{line}\n")).unwrap_err();
            assert!(error.0.contains(expected), "{expected}: {error}");
        }
    }
}
