//! The TLS server configuration and certificate of the client port.
//!
//! Its certificate is usually not the node's own but one from a public CA, for the names that clients dial. Any server
//! name gets this one certificate. TLS 1.2 is allowed beside 1.3, because clients may be old. Client certificates are
//! not supported: clients authenticate with tokens.

use super::Tls;
use super::files::{ConfiguredFile, Problem};
use super::material::{H2, HTTP1, certified, check_validity, provider};
use crate::clock;
use arc_swap::ArcSwap;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::sign::SingleCertAndKey;
use std::path::PathBuf;
use std::sync::Arc;

/// The files of the certificate for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrontendFiles {
    /// The certificate and the intermediate ones, PEM.
    pub cert: PathBuf,
    /// Its private key, PEM.
    pub key: PathBuf,
}

/// The certificate for clients; cheap to clone. New handshakes use the files that were loaded last; existing
/// connections are not affected.
#[derive(Clone)]
pub struct FrontendTls(Arc<Inner>);

struct Inner {
    files: FrontendFiles,
    /// The node's own certificate, whose renewals apply here too if the files have the same one.
    node: Option<Tls>,
    now: ArcSwap<Loaded>,
}

struct Loaded {
    config: Arc<ServerConfig>,
    expires: u64,
    /// The certificate in the file, and the one in use.
    leaves: [CertificateDer<'static>; 2],
}

impl FrontendTls {
    /// Reads and checks the files.
    ///
    /// # Errors
    ///
    /// The first problem found: the file, what is wrong with it, and what to do.
    pub fn open(files: FrontendFiles) -> Result<Self, Problem> {
        Self::open_beside(files, None)
    }

    /// Like [`FrontendTls::open`]. If the files have the certificate of `node`, its renewals are used.
    pub fn open_beside(files: FrontendFiles, node: Option<Tls>) -> Result<Self, Problem> {
        let now = load(&files, node.as_ref())?;
        Ok(Self(Arc::new(Inner {
            files,
            node,
            now: ArcSwap::from_pointee(now),
        })))
    }

    /// Reloads the files; on an error the previous certificate stays in use.
    pub fn reload(&self) -> Result<(), Problem> {
        self.0
            .now
            .store(Arc::new(load(&self.0.files, self.0.node.as_ref())?));
        Ok(())
    }

    /// Whether the node has renewed this certificate since it was loaded.
    pub(super) fn is_outdated(&self) -> bool {
        let [configured, used] = &self.0.now.load().leaves;
        self.0
            .node
            .as_ref()
            .is_some_and(|node| node.current(configured) != *used)
    }

    /// Whether this is the node's own certificate.
    pub fn is_that_of_node(&self) -> bool {
        let [configured, _] = &self.0.now.load().leaves;
        // The two are reloaded independently, so they differ for a moment after a shared file has changed.
        self.0.node.as_ref().is_some_and(|node| {
            node.files().cert == self.0.files.cert || node.0.now.load().leaves[0] == *configured
        })
    }

    /// The paths of the files.
    pub fn files(&self) -> &FrontendFiles {
        &self.0.files
    }

    /// When the certificate expires, in seconds since 1970.
    pub fn expires(&self) -> u64 {
        self.0.now.load().expires
    }

    /// The configuration for the next handshake.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.0.now.load().config.clone()
    }
}

fn load(files: &FrontendFiles, node: Option<&Tls>) -> Result<Loaded, Problem> {
    let cert = ConfiguredFile::new("tls.client_cert_file", &files.cert);
    let key = ConfiguredFile::new("tls.client_key_file", &files.key);
    let mut chain = cert.certificates()?;
    let leaves = [
        chain[0].clone(),
        node.map_or_else(|| chain[0].clone(), |node| node.current(&chain[0])),
    ];
    chain[0] = leaves[1].clone();
    let expires = check_validity(&cert, &cert.parse(&chain[0])?, clock::unix_seconds())?;
    let certified = certified(&cert, chain, &key)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| cert.problem(format!("can't be used: {error}")))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    config.alpn_protocols = vec![H2.to_vec(), HTTP1.to_vec()];
    Ok(Loaded {
        config: Arc::new(config),
        expires,
        leaves,
    })
}
