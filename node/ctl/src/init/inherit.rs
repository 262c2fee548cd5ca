//! Decides which settings, files and secrets a new or restored node takes from an existing one.

use super::config::{Node, Shared};
use super::named_file::NamedFile;
use super::node_files::Secrets;
use super::source::Source;
use super::usage;
use crate::exit::CommandError;
use pontoon_net::tls::make::{self, Authority};
use pontoon_schema::node_config::{Advertise, Cluster, DnsService, Raw, Tls};
use std::net::IpAddr;
use std::path::PathBuf;

impl Source {
    /// The settings for a new node whose DNS server would listen on `dns_ip`.
    pub(super) fn settings(&self, region: &str, dns_ip: IpAddr) -> Shared {
        let own = self.config().clone();
        let location = own.dns_service.location.filter(|_| own.region == region);
        let mut settings = Raw {
            insecure: false,
            cluster: Cluster {
                host: self.config().cluster_host(),
                old_join_token_file: None,
                admin_token_sha256: self.admin_token_sha256.clone(),
                bootstrap: None,
                new_region: false,
                seeds: Vec::new(),
                ..own.cluster
            },
            advertise: Advertise::default(),
            tls: Tls::default(),
            dns_service: DnsService {
                location,
                ..dns_service(own.dns_service, dns_ip)
            },
            ..own
        };
        for file in NamedFile::ALL {
            let name = self.is_copied(file).then(|| PathBuf::from(file.name()));
            file.set_path(&mut settings, name);
        }
        Shared {
            config: settings,
            explicit: self.explicit(),
        }
    }

    /// The `acme.hosts` of a new node: the cluster's names, which must be renewed even after this node is gone, and its own. It
    /// gets its region's name if this node has that of its own.
    pub(super) fn acme_hosts(&self, node: &Node) -> Vec<String> {
        let own = &node.host;
        let config = self.config();
        let of_cluster = config.cluster_host();
        let mut hosts = config.acme.hosts.clone().unwrap_or_default();
        hosts
            .retain(|host| Some(host) != self.host().as_ref() && Some(host) != of_cluster.as_ref());
        let old = config.regional_host(&config.region);
        let new = config
            .regional_host(&node.region)
            .filter(|new| !hosts.contains(new));
        if let Some((old, new)) = hosts
            .iter_mut()
            .find(|host| Some(&**host) == old.as_ref())
            .zip(new)
        {
            *old = new;
        }
        hosts.splice(..0, of_cluster);
        hosts.retain(|host| host != own);
        hosts.push(own.to_owned());
        hosts.retain(|host| pontoon_schema::node_config::is_public_name(host));
        hosts
    }

    /// Whether a new node gets a copy of an optional file. It gets none of a certificate for clients that is the node's own.
    fn is_copied(&self, file: NamedFile) -> bool {
        let is_own = self.file(NamedFile::ClientCert) == self.file(NamedFile::Cert);
        match file {
            NamedFile::CaKey => false,
            NamedFile::ClientCert | NamedFile::ClientKey if is_own => false,
            _ => !file.is_required() && self.has(file),
        }
    }

    /// The secrets for a new node of this cluster. Its certificate keeps the public names, so that DNS can be pointed at it.
    pub(super) fn secrets(&self) -> Result<Secrets, CommandError> {
        let ca = self.file(NamedFile::Ca);
        let mut issuer = None;
        if self.has(NamedFile::CaKey) {
            let key = self.file(NamedFile::CaKey).to_owned();
            let (authority, cert) = Authority::find(ca, &key).map_err(usage)?;
            issuer = Some((authority, make::Pair { cert, key }));
        }
        let mut names = make::names_in(self.file(NamedFile::Cert));
        names.retain(|name| {
            !name.ends_with(".pontoon")
                && (name.parse::<IpAddr>().is_err() || Some(name) == self.host().as_ref())
        });
        let copied = NamedFile::ALL
            .into_iter()
            .filter(|file| self.is_copied(*file));
        Ok(Secrets {
            issuer,
            existing: Some(make::Pair {
                cert: self.file(NamedFile::Cert).to_owned(),
                key: self.file(NamedFile::Key).to_owned(),
            }),
            ca: ca.to_owned(),
            join_token: self.file(NamedFile::JoinToken).to_owned(),
            names,
            files: copied
                .map(|file| (file, self.file(file).to_owned()))
                .collect(),
        })
    }
}

/// The DNS server of a new node listens on `ip`, unless the existing one listens on all addresses.
fn dns_service(mut service: DnsService, ip: IpAddr) -> DnsService {
    match &mut service.listen {
        Some(listen) if !listen.ip().is_unspecified() => listen.set_ip(ip),
        Some(_) => {}
        None => return DnsService::default(),
    }
    service
}
