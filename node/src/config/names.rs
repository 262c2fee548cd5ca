//! Lists the names that a node gives out, and finds those that its certificates lack (O-TLS-2).

use super::raw::{Raw, host_of};
use super::{Config, ConfigError, bad};
use pontoon_net::discovery::is_label;
use pontoon_net::text::shell_word;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::tls::make::covers;
use pontoon_net::tls::renewal::RenewalStatus;
use pontoon_net::tls::{Tls, node_name};
use pontoon_proto::peer::Warning;
use std::net::IpAddr;
use std::path::Path;

/// The names that a configured certificate lacks.
pub struct MissingNames {
    /// The host names and addresses.
    pub names: Vec<String>,
    /// Their description for operators.
    pub warning: Warning,
}

pub(super) fn cluster_host(raw: &Raw) -> Result<Option<String>, ConfigError> {
    match raw.cluster_host() {
        Some(host) if !host.split('.').all(is_label) => bad(format!(
            "cluster.host is {host:?}: give a DNS name such as gw.example.com, without scheme or port"
        )),
        host => Ok(host),
    }
}

/// The names that a node with the CA's key puts into its certificate.
pub(super) fn advertised(raw: &Raw) -> Vec<String> {
    let all = &raw.advertise;
    let addresses = [&all.client, &all.worker, &all.admin, &all.ops];
    let hosts = addresses
        .into_iter()
        .flatten()
        .filter_map(|address| certifiable(address));
    let wildcard = wildcard(raw.clients.function_domain.as_deref());
    let of_region = raw.regional_host(&raw.region);
    let of_region = of_region.and_then(|host| certifiable(&format!("{host}:0")));
    let shared = raw
        .cluster_host()
        .into_iter()
        .chain(wildcard)
        .chain(of_region);
    hosts.chain(shared).collect()
}

/// The host of an address, as a certificate would have it.
fn certifiable(address: &str) -> Option<String> {
    let host = host_of(address)?;
    match host.parse::<IpAddr>() {
        Ok(ip) => Some(ip.to_string()),
        Err(_) => host.split('.').all(is_label).then_some(host),
    }
}

/// Links under `localhost` have no TLS.
fn wildcard(function_domain: Option<&str>) -> Option<String> {
    let domain = function_domain?.trim_matches('.').to_ascii_lowercase();
    let has_tls = domain.split('.').all(is_label) && domain.rsplit('.').next() != Some("localhost");
    has_tls.then(|| format!("*.{domain}"))
}

impl Config {
    /// The names that clients use on the TLS port and that ACME doesn't cover. Behind a load balancer, they are not known.
    fn client_names(&self) -> Vec<String> {
        let mut names = Vec::new();
        if self
            .advertise
            .client
            .ends_with(&format!(":{}", self.listen.client_tls.port()))
        {
            names.extend(certifiable(&self.advertise.client));
            names.extend(self.cluster_host.clone());
            names.extend(wildcard(self.clients.function_domain.as_deref()));
        }
        if let Some(acme) = &self.acme {
            names.retain(|name| !name.starts_with('*') && !acme.hosts.contains(name));
        }
        names
    }

    /// The names that sidecars use. Worker tokens also list the cluster's name, but it is known to lead to the worker port
    /// only if clients and sidecars share a host.
    fn worker_names(&self) -> Vec<String> {
        let is_public =
            self.advertise.worker != self.listen.worker.to_string() || !self.clear_sidecars;
        let own = certifiable(&self.advertise.worker).filter(|_| is_public);
        let is_shared = own == certifiable(&self.advertise.client);
        own.into_iter()
            .chain(self.cluster_host.clone().filter(|_| is_shared))
            .collect()
    }

    /// One entry for each configured certificate that lacks a name.
    pub fn missing_names(
        &self,
        tls: Option<&Tls>,
        front: Option<&FrontendTls>,
    ) -> Vec<MissingNames> {
        let mut of_node = self.worker_names();
        let mut warnings = Vec::new();
        match front {
            Some(front) if front.is_that_of_node() => of_node.extend(self.client_names()),
            Some(front) => {
                let mut missing = self.client_names();
                // Public CAs issue no certificates for private addresses, and clients then use a DNS name.
                missing.retain(|name| {
                    name.parse::<IpAddr>().is_err() && !front.configured().covers(name)
                });
                let cure =
                    "write a certificate with those names into that file; no restart is needed";
                warnings.extend(self.lacks("tls.client_cert_file", missing, cure.to_owned()));
            }
            None => {}
        }
        if let Some(tls) = tls {
            let present = tls.names();
            of_node.retain(|name| !covers(&present, name));
            of_node.sort();
            of_node.dedup();
            let cure = self.reissue(tls, present.iter().chain(&of_node));
            warnings.extend(self.lacks("tls.cert_file", of_node, cure));
        }
        warnings
    }

    fn lacks(&self, key: &str, mut missing: Vec<String>, cure: String) -> Option<MissingNames> {
        missing.dedup();
        (!missing.is_empty()).then(|| MissingNames {
            warning: Warning {
                what: format!(
                    "the certificate in {key} of node {} lacks {}",
                    self.name,
                    missing.join(", ")
                ),
                cure,
                kind: pontoon_findings::Kind::Setting.into(),
                ..Warning::default()
            },
            names: missing,
        })
    }

    /// Describes how to get a node's certificate with these names.
    fn reissue<'a>(&self, tls: &Tls, names: impl Iterator<Item = &'a String>) -> String {
        if tls.renews() == RenewalStatus::Never {
            return "have its CA issue one that also has those names; no restart is needed"
                .to_owned();
        }
        let own = node_name(&self.name, tls.cluster());
        let flags = names
            .filter(|name| **name != own)
            .map(|name| format!(" --san {}", shell_word(name)));
        let directory = tls.files().cert.parent().unwrap_or(Path::new("."));
        format!(
            "give it the CA's key, or run `pontoon cert node --ca CA-DIR --name {} --out {} --force{}` there; no restart is needed",
            self.name,
            shell_word(&directory.to_string_lossy()),
            flags.collect::<String>()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str, members: &[&str], lines: &str) -> Option<String> {
        let members = members
            .iter()
            .map(|name| format!("{{ name = '{name}', region = 'r', peer = 'p:1' }},"));
        let members: String = members.collect();
        let file = format!(
            "name = '{name}'\nregion = 'r'\ndata_dir = '/d'\n[cluster]\nname = 'c'\njoin_token_file = '/t'\nmembers = [{members}]\n{lines}"
        );
        cluster_host(&toml::from_str(&file).unwrap()).unwrap()
    }

    /// Proves O-TLS-2b.
    #[test]
    fn o_tls_2_certificate_has_the_name_of_the_region_in_the_served_zone() {
        let file = "name = 'a'\nregion = 'EU'\ndata_dir = '/d'\ndns_service.zone = 'gw.test.'\n\
                    cluster = { name = 'c', join_token_file = '/t', members = [] }";
        assert_eq!(advertised(&toml::from_str(file).unwrap()), ["eu.gw.test"]);
    }

    #[test]
    fn o_tls_2_cluster_has_the_name_of_its_first_server_at_every_node() {
        let client = |host: &str| format!("[advertise]\nclient = '{host}:443'\n");
        let gw = Some("gw.test".to_owned());
        assert_eq!(host("a", &["a"], &client("GW.test")), gw);
        assert_eq!(
            host(
                "b",
                &["a"],
                &format!("host = 'gw.test'\n{}", client("b.test"))
            ),
            gw
        );
        assert_eq!(
            host(
                "b",
                &["a"],
                &(client("b.test") + "[acme]\nhosts = ['gw.test', 'b.test']")
            ),
            gw
        );
        assert_eq!(host("b", &["a"], &client("b.test")), None);
        assert_eq!(host("a", &["a"], &client("10.0.0.1")), None);
        assert_eq!(host("a", &["a", "b"], &client("a.test")), None);
    }
}
