//! Writes one node's configuration directory: its configuration file, certificates and secrets.

use super::config::{Node, Paths, Shared};
use super::files::{self, NewFiles, Owner};
use super::named_file::NamedFile;
use super::options::{SYSTEM_DATA, SYSTEM_DIRECTORY};
use super::usage;
use crate::cert;
use crate::exit::CommandError;
use crate::reply::CommandResult;
use pontoon_net::text::shell_word;
use pontoon_net::tls::make::{self, Authority, Pair};
use std::path::Path;

const NODE_DAYS: u64 = 365;

pub(super) const REMOTE_STEPS: &str = "\nOn each machine, copy the files to /etc/pontoon, then:\n  \
    chown -R pontoon: /etc/pontoon && systemctl enable --now pontoon\nCheck with: pontoon cluster health\n";

/// The secrets that all nodes of a cluster share, and the CA that issues their certificates.
pub(super) struct Secrets {
    /// The CA with its files; `None` if its key is offline.
    pub(super) issuer: Option<(Authority, Pair)>,
    /// The certificate that a restored node keeps without an `issuer`.
    pub(super) existing: Option<Pair>,
    /// The trusted CAs, PEM.
    pub(super) ca: String,
    pub(super) join_token: String,
    /// The cluster's public names, which every certificate gets.
    pub(super) names: Vec<String>,
    /// Further secrets.
    pub(super) files: Vec<(NamedFile, String)>,
}

impl Secrets {
    fn certificate(&self, node: &Node) -> Result<Pair, CommandError> {
        let own = [node.host.clone(), node.private_ip.to_string()];
        if let Some((authority, _)) = &self.issuer {
            let (pair, ..) = cert::issue(
                authority,
                &node.name,
                &[&own[..], &self.names].concat(),
                NODE_DAYS,
            )
            .map_err(usage)?;
            return Ok(pair);
        }
        let fits = |pair: &&Pair| {
            let names = make::names_in(&pair.cert);
            own.iter().all(|name| names.contains(name))
                && names
                    .iter()
                    .any(|name| name.starts_with(&format!("{}.", node.name)))
        };
        let pair = self
            .existing
            .as_ref()
            .filter(fits)
            .map(|Pair { cert, key }| Pair {
                cert: cert.clone(),
                key: key.clone(),
            });
        pair.ok_or_else(|| usage(format!("a certificate for {} needs the CA's key: copy it to ca/ca.key in --dir, and repeat this command", own.join(" and "))))
    }
}

/// Writes the directory of a node that runs on another machine, and returns a line about it.
pub(super) fn prepare_remote(
    files: &mut NewFiles,
    directory: &Path,
    node: &Node,
    shared: &Shared,
    secrets: &Secrets,
    gets_ca_key: bool,
) -> CommandResult {
    let own = directory.join(&node.name);
    let ca_key = secrets.issuer.as_ref().filter(|_| gets_ca_key);
    let paths = Paths {
        config: Path::new(SYSTEM_DIRECTORY),
        data: Path::new(SYSTEM_DATA),
        ca_key: ca_key.map(|_| NamedFile::CaKey.name()),
    };
    write(
        files,
        &own,
        node,
        &shared.render(node, &paths)?,
        secrets,
        None,
    )?;
    if let Some((_, ca)) = ca_key {
        files.write(&own.join(NamedFile::CaKey.name()), &ca.key, files::SECRET)?;
    }
    Ok(format!(
        "The files for {} are in {}\n",
        node.host,
        shell_word(&own.to_string_lossy())
    ))
}

pub(super) fn write(
    files: &mut NewFiles,
    directory: &Path,
    node: &Node,
    config: &str,
    secrets: &Secrets,
    owner: Option<Owner>,
) -> Result<(), CommandError> {
    let pair = secrets.certificate(node)?;
    let usual = [
        ("node.toml", config, files::PUBLIC),
        (NamedFile::Ca.name(), &secrets.ca, files::PUBLIC),
        (NamedFile::Cert.name(), &pair.cert, files::PUBLIC),
        (NamedFile::Key.name(), &pair.key, files::SECRET),
        (
            NamedFile::JoinToken.name(),
            &secrets.join_token,
            files::SECRET,
        ),
    ];
    let further = secrets
        .files
        .iter()
        .map(|(file, content)| (file.name(), &**content, files::SECRET));
    for (name, content, mode) in usual.into_iter().chain(further) {
        let path = directory.join(name);
        files.write(&path, content, mode)?;
        if mode == files::SECRET {
            files::give(&path, owner)?;
        }
    }
    Ok(())
}
