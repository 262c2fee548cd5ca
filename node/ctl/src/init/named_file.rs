//! The files that a node's configuration names.

use pontoon_schema::node_config::Raw;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NamedFile {
    JoinToken,
    Ca,
    Cert,
    Key,
    CaKey,
    AcmeCa,
    AuthorityToken,
    WebhookSecret,
    ClientCert,
    ClientKey,
}

impl NamedFile {
    pub(super) const ALL: [Self; 10] = [
        Self::JoinToken,
        Self::Ca,
        Self::Cert,
        Self::Key,
        Self::CaKey,
        Self::AcmeCa,
        Self::AuthorityToken,
        Self::WebhookSecret,
        Self::ClientCert,
        Self::ClientKey,
    ];

    /// Whether every node with TLS has it.
    pub(super) fn is_required(self) -> bool {
        matches!(self, Self::JoinToken | Self::Ca | Self::Cert | Self::Key)
    }

    /// Its key in the configuration. Backups store the file under it.
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::JoinToken => "cluster.join_token_file",
            Self::Ca => "tls.ca_file",
            Self::Cert => "tls.cert_file",
            Self::Key => "tls.key_file",
            Self::CaKey => "tls.ca_key_file",
            Self::AcmeCa => "acme.ca_file",
            Self::AuthorityToken => "authority.credential_file",
            Self::WebhookSecret => "webhook.secret_file",
            Self::ClientCert => "tls.client_cert_file",
            Self::ClientKey => "tls.client_key_file",
        }
    }

    /// Its name in a new node's directory.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::JoinToken => "join-token",
            Self::Ca => "ca.pem",
            Self::Cert => "node.pem",
            Self::Key => "node.key",
            Self::CaKey => "ca.key",
            Self::AcmeCa => "acme-ca.pem",
            Self::AuthorityToken => "authority-token",
            Self::WebhookSecret => "webhook-secret",
            Self::ClientCert => "fullchain.pem",
            Self::ClientKey => "privkey.pem",
        }
    }

    pub(super) fn path(self, config: &Raw) -> Option<&Path> {
        match self {
            Self::JoinToken => {
                Some(&*config.cluster.join_token_file).filter(|path| *path != Path::new(""))
            }
            Self::Ca => config.tls.ca_file.as_deref(),
            Self::Cert => config.tls.cert_file.as_deref(),
            Self::Key => config.tls.key_file.as_deref(),
            Self::CaKey => config.tls.ca_key_file.as_deref(),
            Self::AcmeCa => config.acme.ca_file.as_deref(),
            Self::AuthorityToken => config.authority.credential_file.as_deref(),
            Self::WebhookSecret => config.webhook.secret_file.as_deref(),
            Self::ClientCert => config.tls.client_cert_file.as_deref(),
            Self::ClientKey => config.tls.client_key_file.as_deref(),
        }
    }

    pub(super) fn set_path(self, config: &mut Raw, path: Option<PathBuf>) {
        match self {
            Self::JoinToken => config.cluster.join_token_file = path.unwrap_or_default(),
            Self::Ca => config.tls.ca_file = path,
            Self::Cert => config.tls.cert_file = path,
            Self::Key => config.tls.key_file = path,
            Self::CaKey => config.tls.ca_key_file = path,
            Self::AcmeCa => config.acme.ca_file = path,
            Self::AuthorityToken => config.authority.credential_file = path,
            Self::WebhookSecret => config.webhook.secret_file = path,
            Self::ClientCert => config.tls.client_cert_file = path,
            Self::ClientKey => config.tls.client_key_file = path,
        }
    }
}
