//! Reads an existing node's configuration and the files that it names. `init --join` copies from them, and a backup stores
//! them.

use super::config::{AGREED_SETTINGS, Member, Ports, Seed};
use super::node_files::Secrets;
use super::usage;
use crate::exit::CommandError;
use crate::reply::note;
use pontoon_net::text;
use pontoon_net::tls::make::{self, Authority};
use pontoon_net::tls::public::Certified;
use pontoon_proto::key;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The tables that a new node gets whole.
const COPIED_TABLES: [&str; 8] = [
    "acme",
    "authority",
    "clients",
    "dns",
    "limits",
    "log",
    "traces",
    "webhook",
];

/// The keys that it gets besides those and [`AGREED_SETTINGS`].
const COPIED_KEYS: [&str; 7] = [
    "cluster.max_format",
    "listen.client_forwarded_from",
    "listen.client_proxy_from",
    "listen.client_tls_proxy_from",
    "listen.client_tls_sidecars",
    "listen.ops_proxy_from",
    "listen.worker_bbr",
];

/// The files that every node with TLS has, by key.
const REQUIRED_FILES: [&str; 4] = [
    "cluster.join_token_file",
    "tls.ca_file",
    "tls.cert_file",
    "tls.key_file",
];

/// The other files, each with its name in a new node's directory.
const OPTIONAL_FILES: [(&str, &str); 5] = [
    ("acme.ca_file", super::public::CA_FILE),
    ("authority.credential_file", "authority-token"),
    ("webhook.secret_file", "webhook-secret"),
    ("tls.client_cert_file", "fullchain.pem"),
    ("tls.client_key_file", "privkey.pem"),
];

const CA_KEY: &str = "tls.ca_key_file";

/// A node's configuration and files.
#[derive(Deserialize, Serialize)]
pub(super) struct Source {
    /// The text of `node.toml`.
    config: String,
    /// The content of each file, by the key that names it.
    files: BTreeMap<String, String>,
    /// `cluster.admin_token_sha256`, if that token is still in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) admin_token_sha256: Option<String>,
}

/// The directories of the nodes that were prepared in `directory`, in the order of their names.
pub(super) fn prepared(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.join("node.toml").exists())
        .collect();
    found.sort_by_key(|path| (path.as_os_str().len(), path.clone()));
    found
}

impl Source {
    /// Reads the node in `directory`, or else the first that was prepared there.
    pub(super) fn read(directory: &Path) -> Result<Self, CommandError> {
        let own = Some(directory.to_owned()).filter(|own| own.join("node.toml").exists());
        let own = own.or_else(|| prepared(directory).into_iter().next()).ok_or_else(|| {
            usage(format!("{} has no cluster: give the directory that `pontoon init` has written with --dir", directory.display()))
        })?;
        if own != directory {
            note(&format!(
                "using the configuration in {}: if you have changed those of the nodes since, run this on a node, with --dir /etc/pontoon",
                own.display()
            ));
        }
        let mut source = Self::config_in(&own)?;
        // The paths in a prepared or copied directory are those on the node's own machine.
        let locate = |path: PathBuf| {
            let beside = path
                .file_name()
                .map(|name| own.join(name))
                .filter(|beside| beside.exists() && !path.starts_with(&own));
            beside.unwrap_or(path)
        };
        for key in REQUIRED_FILES
            .into_iter()
            .chain(OPTIONAL_FILES.map(|(key, _)| key))
        {
            if let Some(path) = source.get(key) {
                source.files.insert(key.to_owned(), read(&locate(path))?);
            } else if REQUIRED_FILES.contains(&key) {
                return Err(usage(format!(
                    "{} has no {key}, and this command needs a cluster with TLS: copy its configuration by hand",
                    own.join("node.toml").display()
                )));
            }
        }
        let ca_keys = [directory.join("ca/ca.key"), own.join("ca.key")]
            .into_iter()
            .chain(source.get(CA_KEY));
        for path in ca_keys.filter(|path| path.exists()) {
            // The key of a replaced CA may still be there.
            let key = read(&path)?;
            if Authority::find(source.file("tls.ca_file"), &key).is_ok() {
                source.add_ca_key(key);
                break;
            }
            note(&format!(
                "ignoring {}, which is not the key of this cluster's CA",
                path.display()
            ));
        }
        Ok(source)
    }

    /// Reads only the configuration in a directory.
    pub(super) fn config_in(directory: &Path) -> Result<Self, CommandError> {
        let path = directory.join("node.toml");
        let config = read(&path)?;
        config
            .parse::<Table>()
            .map_err(|error| usage(format!("{}: {error}", path.display())))?;
        Ok(Self {
            config,
            files: BTreeMap::new(),
            admin_token_sha256: None,
        })
    }

    /// The value of a dotted key; `None` if it is unset or has another type.
    pub(super) fn get<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let file = Value::Table(self.config.parse().ok()?);
        key.split('.')
            .try_fold(&file, |table, name| table.get(name))?
            .clone()
            .try_into()
            .ok()
    }

    /// The value of a required key.
    pub(super) fn require<T: DeserializeOwned>(&self, key: &str) -> Result<T, CommandError> {
        self.get(key).ok_or_else(|| usage(format!("the existing node's configuration has no valid {key}: check it with `pontoon node --check`")))
    }

    /// The content of the file that a key names; empty if there is none.
    pub(super) fn file(&self, key: &str) -> &str {
        self.files.get(key).map_or("", String::as_str)
    }

    pub(super) fn has_ca_key(&self) -> bool {
        self.files.contains_key(CA_KEY)
    }

    pub(super) fn add_ca_key(&mut self, key: String) {
        self.files.insert(CA_KEY.to_owned(), key);
    }

    /// Keeps the configuration's admin token if it is `token`, which the operator uses. Any other one may have been retired on
    /// the nodes, and copying it would make it valid again.
    pub(super) fn keep_admin_token(&mut self, token: &str) {
        let hash = hex::encode(key::hash(token));
        let configured = self.get::<String>("cluster.admin_token_sha256");
        self.admin_token_sha256 = configured.filter(|own| own.eq_ignore_ascii_case(&hash));
    }

    /// Drops a separate certificate for clients that has expired by `now`, because a node would not start with it.
    pub(super) fn drop_expired_client_certificate(&mut self, now: u64) {
        let keys = ["tls.client_cert_file", "tls.client_key_file"];
        let [chain, key] = keys.map(|key| self.file(key));
        let is_expired = Certified::parse(chain, key).is_ok_and(|(_, valid)| valid.end <= now);
        if is_expired && chain != self.file("tls.cert_file") {
            note(
                "the certificate for clients has expired, so the node uses its own: name a new one in tls.client_cert_file",
            );
            self.files.retain(|key, _| !keys.contains(&key.as_str()));
        }
    }

    /// The node's public host.
    pub(super) fn host(&self) -> Option<String> {
        let address: String = self.get("advertise.client")?;
        Some(
            address
                .rsplit_once(':')?
                .0
                .trim_matches(['[', ']'])
                .to_owned(),
        )
    }

    pub(super) fn private_ip(&self) -> Option<IpAddr> {
        self.get::<SocketAddr>("listen.peer")
            .map(|peer| peer.ip())
            .filter(|ip| !ip.is_unspecified())
    }

    pub(super) fn ports(&self) -> Ports {
        let usual = Ports::default();
        let port = |name, usual| {
            self.get::<SocketAddr>(&format!("listen.{name}"))
                .map_or(usual, |address| address.port())
        };
        Ports {
            client_tls: port("client_tls", usual.client_tls),
            worker: port("worker", usual.worker),
            peer: port("peer", usual.peer),
            admin: port("admin", usual.admin),
            ops: port("ops", usual.ops),
            plaintext: port("client", usual.plaintext),
        }
    }

    /// The nodes that this configuration knows: the node itself, its seeds and the initial members.
    pub(super) fn known_nodes(&self) -> Vec<Seed> {
        let own = self.get("name").zip(
            self.get("advertise.peer")
                .or_else(|| self.get("listen.peer")),
        );
        let members = self
            .get::<Vec<Member>>("cluster.members")
            .into_iter()
            .flatten()
            .map(|member| (member.name, member.peer));
        let seeds = self
            .get::<Vec<Seed>>("cluster.seeds")
            .into_iter()
            .flatten()
            .map(|seed| (seed.name, seed.peer));
        own.into_iter()
            .chain(seeds)
            .chain(members)
            .map(|(name, peer)| Seed { name, peer })
            .collect()
    }

    /// The settings that a new node at `private_ip` gets, as [`super::config::Cluster::settings`].
    pub(super) fn settings(&self, private_ip: IpAddr) -> Table {
        let tables = COPIED_TABLES
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), self.get(name)?)));
        let dns_service = self.dns_service(private_ip);
        let dns_service = dns_service.map(|table| ("dns_service".to_owned(), table.into()));
        let mut settings: Table = tables.chain(dns_service).collect();
        let values = AGREED_SETTINGS
            .into_iter()
            .chain(COPIED_KEYS)
            .filter_map(|key| Some((key, self.get(key)?)));
        for (key, value) in values.chain(self.copied_files().map(|(key, name)| (key, name.into())))
        {
            if let Some((table, name)) = key.split_once('.')
                && let Value::Table(table) =
                    settings.entry(table).or_insert_with(|| Table::new().into())
            {
                table.insert(name.to_owned(), value);
            }
        }
        settings
    }

    /// The `acme.hosts` of a new node: the cluster's names, which must be renewed even after this node is gone, and `own`.
    pub(super) fn acme_hosts(&self, own: &str) -> Vec<String> {
        let members = self.get::<Vec<Value>>("cluster.members");
        let is_first_server = members.is_some_and(|members| members.len() == 1)
            && self.get("cluster.join") != Some(true);
        let mut hosts: Vec<String> = self
            .get("acme.hosts")
            .unwrap_or(Vec::from_iter(self.host()));
        // Only the name of a first server is that of the cluster.
        hosts.retain(|host| (is_first_server || Some(host) != self.host().as_ref()) && host != own);
        hosts.push(own.to_owned());
        hosts.retain(|host| super::is_public_name(host));
        hosts
    }

    /// The table of the DNS server, if the node has one. It listens on `private_ip`, unless it listened on all addresses.
    fn dns_service(&self, private_ip: IpAddr) -> Option<Table> {
        let mut listen: SocketAddr = self.get("dns_service.listen")?;
        if !listen.ip().is_unspecified() {
            listen.set_ip(private_ip);
        }
        let mut table: Table = self.get("dns_service")?;
        table.insert("listen".to_owned(), listen.to_string().into());
        Some(table)
    }

    /// Those of [`OPTIONAL_FILES`] that a new node gets. A certificate for clients that is the node's own is not among them.
    fn copied_files(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let is_own = self.file("tls.client_cert_file") == self.file("tls.cert_file");
        OPTIONAL_FILES.into_iter().filter(move |(key, _)| {
            self.files.contains_key(*key) && !(is_own && key.starts_with("tls."))
        })
    }

    /// The secrets for a new node of this cluster. Its certificate keeps the public names, so that DNS can be pointed at it.
    pub(super) fn secrets(&self) -> Result<Secrets, CommandError> {
        let ca = self.file("tls.ca_file");
        let authority = self
            .files
            .get(CA_KEY)
            .map(|key| Ok((Authority::find(ca, key).map_err(usage)?, key)));
        let mut names = make::names_in(self.file("tls.cert_file"));
        names.retain(|name| {
            !name.ends_with(".pontoon")
                && (name.parse::<IpAddr>().is_err() || Some(name) == self.host().as_ref())
        });
        Ok(Secrets {
            issuer: authority.transpose()?.map(|((authority, cert), key)| {
                (
                    authority,
                    make::Pair {
                        cert,
                        key: key.clone(),
                    },
                )
            }),
            existing: Some(make::Pair {
                cert: self.file("tls.cert_file").to_owned(),
                key: self.file("tls.key_file").to_owned(),
            }),
            ca: ca.to_owned(),
            join_token: self.file("cluster.join_token_file").to_owned(),
            names,
            files: self
                .copied_files()
                .map(|(key, name)| (name, self.file(key).to_owned()))
                .collect(),
        })
    }
}

/// Reads a file. A byte-order mark in a token file is kept, because it is part of the token.
fn read(path: &Path) -> Result<String, CommandError> {
    let is_config = path
        .extension()
        .is_some_and(|extension| extension == "toml" || extension == "pem" || extension == "key");
    let text = if is_config {
        text::read(path)
    } else {
        std::fs::read_to_string(path)
    };
    text.map_err(|error| usage(format!("cannot read {}: {error}", path.display())))
}

#[cfg(test)]
mod tests;
