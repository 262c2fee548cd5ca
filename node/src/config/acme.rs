//! Validates the `[acme]` table of a node's configuration, which enables automatic TLS certificates for the client port.

use super::raw::{Raw, host_of};
use super::{ConfigError, bad};
use pontoon_acme::{Delegation, Settings};
use pontoon_net::external::ExternalServer;
use pontoon_net::tls::dial::Trust;
use pontoon_schema::node_config::{is_email, is_public_name};

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// `None` without `acme.email`.
pub(super) fn check(raw: &Raw) -> Result<Option<Settings>, ConfigError> {
    let acme = &raw.acme;
    let Some(email) = acme.email.clone() else {
        if acme.directory.is_some()
            || acme.ca_file.is_some()
            || acme.hosts.is_some()
            || acme.key_type.is_some()
        {
            return bad("[acme] without acme.email: set it, or remove the table");
        }
        return Ok(None);
    };
    if !is_email(&email) {
        return bad(format!(
            "acme.email is {email:?}, which is not an email address"
        ));
    }
    if raw.tls.client_cert_file.is_none() {
        return bad(
            "acme.email without tls.client_cert_file: the port needs a certificate until the first order succeeds, so set it and \
             tls.client_key_file, for example to the node's own",
        );
    }
    let directory = acme.directory.as_deref().unwrap_or(LETS_ENCRYPT);
    ExternalServer::parse(directory, false)
        .map_err(|why| ConfigError(format!("acme.directory {why}")))?;
    let trust = acme.ca_file.as_deref().map(Trust::open).transpose();
    let trust =
        trust.map_err(|problem| ConfigError(problem.0.replace("--ca-file", "acme.ca_file")))?;
    let hosts = acme.hosts.clone().unwrap_or_else(|| {
        let own = raw.advertise.client.as_deref().and_then(host_of);
        let mut hosts = Vec::from_iter(raw.cluster_host().into_iter().chain(own));
        hosts.retain(|host| is_public_name(host));
        hosts.dedup();
        hosts
    });
    if let Some(host) = hosts.iter().find(|host| !is_public_name(host)) {
        return bad(format!(
            "acme.hosts has {host:?}: give DNS names such as gw.example.com, without wildcards, addresses or ports"
        ));
    }
    let hosts = Vec::from_iter(hosts.iter().map(|host| host.to_ascii_lowercase()));
    let zone = raw.dns_service.zone.as_deref();
    let zone = zone.map(|zone| format!(".{}", zone.trim_end_matches('.').to_ascii_lowercase()));
    let is_served = |host: &&String| {
        zone.as_ref()
            .is_some_and(|zone| format!(".{host}").ends_with(zone))
    };
    let delegations = hosts
        .iter()
        .filter(is_served)
        .map(|host| (host.clone(), Delegation::Pending));
    Ok(Some(Settings {
        delegations: parking_lot::Mutex::new(delegations.collect()),
        zone,
        email,
        unreachable: Default::default(),
        directory: directory.to_owned(),
        trust,
        key_type: acme.key_type,
        hosts,
        function_domain: raw
            .clients
            .function_domain
            .as_deref()
            .map(|domain| domain.trim_matches('.').to_ascii_lowercase()),
    }))
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;

    #[test]
    fn hosts_default_to_the_advertised_name_and_each_wrong_key_is_named() {
        let front = "[tls]\nclient_cert_file = \"/c\"\nclient_key_file = \"/k\"\n";
        let with = |client: &str, lines: &str| {
            load(|file| format!("{file}{front}[advertise]\nclient = \"{client}\"\n[acme]\n{lines}"))
        };
        let email = "email = \"a@example.com\"\n";
        let hosts = |client| with(client, email).unwrap().acme.unwrap().hosts.clone();
        assert_eq!(hosts("GW.example.com:443"), ["gw.example.com"]);
        assert!(hosts("10.0.0.2:443").is_empty());
        for (key, lines) in [
            ("acme.email", "email = \"nobody\"".to_owned()),
            ("acme.email", "hosts = []".to_owned()),
            ("acme.email", "key_type = \"p256\"".to_owned()),
            ("`p256` or `p384`", format!("{email}key_type = \"rsa\"")),
            ("acme.hosts", format!("{email}hosts = [\"*.example.com\"]")),
            (
                "acme.directory",
                format!("{email}directory = \"http://ca.example.com\""),
            ),
            ("acme.ca_file", format!("{email}ca_file = \"/missing\"")),
        ] {
            let error = with("gw.example.com:443", &lines).unwrap_err();
            assert!(error.0.contains(key), "{error}");
        }
    }
}
