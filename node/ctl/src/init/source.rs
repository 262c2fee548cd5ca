//! Reads an existing node's configuration and the files that it names. `init --join` copies from them, and a backup stores
//! them.

use super::named_file::NamedFile;
use super::usage;
use crate::exit::CommandError;
use crate::reply::note;
use pontoon_net::text;
use pontoon_net::tls::make::Authority;
use pontoon_net::tls::public::Certified;
use pontoon_net::tls::renewal;
use pontoon_proto::key;
use pontoon_schema::node_config::{Raw, Seed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use toml::{Table, Value};

/// A node's configuration and files.
#[derive(Deserialize, Serialize)]
pub(super) struct Source {
    /// The text of `node.toml`.
    config: String,
    #[serde(skip)]
    parsed: OnceLock<Raw>,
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
        for file in NamedFile::ALL
            .into_iter()
            .filter(|file| *file != NamedFile::CaKey)
        {
            let key = file.key();
            if let Some(path) = file.path(source.config()) {
                let content = read(&locate(path.to_owned()))?;
                source.files.insert(key.to_owned(), content);
            } else if file.is_required() {
                return Err(usage(format!(
                    "{} has no {key}, and this command needs a cluster with TLS: copy its configuration by hand",
                    own.join("node.toml").display()
                )));
            }
        }
        source.use_renewal(&own.join(&source.config().data_dir));
        let ca_keys = [directory.join("ca/ca.key"), own.join("ca.key")]
            .into_iter()
            .chain(source.config().tls.ca_key_file.clone());
        for path in ca_keys.filter(|path| path.exists()) {
            // The key of a replaced CA may still be there.
            let key = read(&path)?;
            if Authority::find(source.file(NamedFile::Ca), &key).is_ok() {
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

    /// Replaces the node's certificate with the one that it serves, which has the names that it has added since.
    fn use_renewal(&mut self, data_dir: &Path) {
        let configured = self.file(NamedFile::Cert).to_owned();
        if let Some(renewed) = renewal::stored_pem(&data_dir.join(renewal::STORE), &configured) {
            let copies = self.files.values_mut().filter(|pem| **pem == configured);
            copies.for_each(|pem| pem.clone_from(&renewed));
        }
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
            parsed: OnceLock::new(),
            files: BTreeMap::new(),
            admin_token_sha256: None,
        })
    }

    pub(super) fn config(&self) -> &Raw {
        self.parsed.get_or_init(|| parse(&self.config))
    }

    /// The keys of the file, without defaults.
    pub(super) fn explicit(&self) -> Table {
        self.config.parse().unwrap_or_default()
    }

    /// `listen.peer`, if it is in the file. The node may get it from its environment.
    fn listen_peer(&self) -> Option<SocketAddr> {
        self.explicit().get("listen")?.get("peer")?;
        Some(self.config().listen.peer)
    }

    /// The cluster's name, which must be in the file.
    pub(super) fn cluster_name(&self) -> Result<String, CommandError> {
        let name = Some(self.config().cluster.name.clone()).filter(|name| !name.is_empty());
        name.ok_or_else(|| missing("cluster.name"))
    }

    /// The content of a file; empty if there is none.
    pub(super) fn file(&self, file: NamedFile) -> &str {
        self.files.get(file.key()).map_or("", String::as_str)
    }

    pub(super) fn has(&self, file: NamedFile) -> bool {
        self.files.contains_key(file.key())
    }

    pub(super) fn add_ca_key(&mut self, key: String) {
        self.files.insert(NamedFile::CaKey.key().to_owned(), key);
    }

    /// Keeps the configuration's admin token if it is `token`, which the operator uses. Any other one may have been retired on
    /// the nodes, and copying it would make it valid again.
    pub(super) fn keep_admin_token(&mut self, token: &str) {
        let hash = hex::encode(key::hash(token));
        let configured = self.config().cluster.admin_token_sha256.clone();
        self.admin_token_sha256 = configured.filter(|own| own.eq_ignore_ascii_case(&hash));
    }

    /// Drops a separate certificate for clients that has expired by `now`, because a node would not start with it.
    pub(super) fn drop_expired_client_certificate(&mut self, now: u64) {
        let keys = [NamedFile::ClientCert, NamedFile::ClientKey];
        let [chain, key] = keys.map(|key| self.file(key));
        let is_expired = Certified::parse(chain, key).is_ok_and(|(_, valid)| valid.end <= now);
        if is_expired && chain != self.file(NamedFile::Cert) {
            note(
                "the certificate for clients has expired, so the node uses its own: name a new one in tls.client_cert_file",
            );
            self.files
                .retain(|key, _| keys.iter().all(|file| file.key() != key));
        }
    }

    /// The node's public host.
    pub(super) fn host(&self) -> Option<String> {
        let address = self.config().advertise.client.as_ref()?;
        Some(
            address
                .rsplit_once(':')?
                .0
                .trim_matches(['[', ']'])
                .to_owned(),
        )
    }

    pub(super) fn private_ip(&self) -> Option<IpAddr> {
        let peer = self.listen_peer()?;
        Some(peer.ip()).filter(|ip| !ip.is_unspecified())
    }

    /// The nodes that this configuration knows: the node itself, its seeds and the initial members.
    pub(super) fn known_nodes(&self) -> Vec<Seed> {
        let config = self.config();
        let peer = config
            .advertise
            .peer
            .clone()
            .or_else(|| Some(self.listen_peer()?.to_string()));
        let own = peer.map(|peer| Seed {
            name: config.name.clone(),
            peer,
        });
        let members = config.cluster.members.iter().map(|member| Seed {
            name: member.name.clone(),
            peer: member.peer.clone(),
        });
        let all = own
            .into_iter()
            .chain(config.cluster.seeds.iter().cloned())
            .chain(members);
        all.filter(|node| !node.name.is_empty()).collect()
    }
}

/// The error for a required key that the file lacks.
pub(super) fn missing(key: &str) -> CommandError {
    usage(format!(
        "the existing node's configuration has no valid {key}: check it with `pontoon node --check`"
    ))
}

/// Reads the valid values of a file. It may lack required keys, which the node gets from its environment, and a backup must open
/// even if its file had a mistake.
pub(super) fn parse(text: &str) -> Raw {
    let mut config = Raw::default();
    let mut set = |table: Option<&str>, key: String, value: Value| {
        let mut file = Table::try_from(&config).unwrap_or_default();
        let target = match table {
            Some(name) => file.get_mut(name).and_then(Value::as_table_mut),
            None => Some(&mut file),
        };
        let name = table.map_or(key.clone(), |table| format!("{table}.{key}"));
        let is_known = target.map(|target| target.insert(key, value)).is_some();
        match file.try_into() {
            Ok(changed) if is_known => config = changed,
            _ => note(&format!(
                "ignoring {name:?} of the existing node's configuration, which is unknown or invalid"
            )),
        }
    };
    for (name, value) in text.parse::<Table>().unwrap_or_default() {
        match value {
            Value::Table(table) => table
                .into_iter()
                .for_each(|(key, value)| set(Some(&name), key, value)),
            value => set(None, name, value),
        }
    }
    config
}

/// Reads a file. A byte-order mark in a token file is kept, because it is part of the token.
fn read(path: &Path) -> Result<String, CommandError> {
    let is_config = path
        .extension()
        .is_some_and(|extension| extension == "toml" || extension == "pem" || extension == "key");
    let text = if is_config {
        text::read(path)
    } else {
        text::read_token(path)
    };
    text.map_err(|error| usage(format!("cannot read {}: {error}", path.display())))
}

#[cfg(test)]
mod tests;
