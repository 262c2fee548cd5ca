//! The TLS server configuration and certificate of the client port.
//!
//! Its certificate is usually not the node's own but one from a public CA: the [`public`](super::public) one for the client's
//! server name or the configured one, whichever is valid (O-ACM-5). TLS 1.2 is allowed beside 1.3, because clients may be old. Client certificates are
//! not supported: clients authenticate with tokens.
//!
//! Two other kinds of peers share the port, and say so by ALPN: sidecars, and a CA that validates a host.

use super::files::{ConfiguredFile, Problem};
use super::make::{self, covers};
use super::material::{H2, HTTP1, certified, check_validity, provider};
use super::public::{ByHost, Certified};
use super::{Stream, Tls};
use crate::clock;
use crate::socket::TcpStream;
use arc_swap::ArcSwap;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::OnceLock;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::{StartHandshake, TlsStream};

/// Sidecars offer this beside their real protocol (K-CON-12). It is never negotiated, so proxies ignore it.
pub(super) const SIDECAR: &[u8] = b"pontoon-sidecar";

/// The only protocol that a CA offers when it validates a host (RFC 8737 4).
const CHALLENGE: &[u8] = b"acme-tls/1";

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
    public: Arc<ArcSwap<ByHost>>,
    /// The worker port, if sidecars may connect here.
    sidecars: OnceLock<mpsc::Sender<Stream>>,
}

/// The properties of the configured certificate.
#[derive(Debug)]
pub struct Configured {
    names: Vec<String>,
    expires: u64,
    /// The cluster's CA has issued it, so clients don't trust it by default.
    pub is_private: bool,
}

impl Configured {
    /// Whether it has a host's name.
    pub fn covers(&self, host: &str) -> bool {
        covers(&self.names, host)
    }

    /// Whether it is valid for a host now.
    pub fn serves(&self, host: &str) -> bool {
        self.covers(host) && clock::unix_seconds() < self.expires
    }
}

/// Selects a certificate by the server name.
#[derive(Debug)]
struct Resolver {
    configured: Arc<CertifiedKey>,
    info: Arc<Configured>,
    public: Arc<ArcSwap<ByHost>>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // rustls has put the name in lower case.
        let public = self.public.load();
        let name = hello.server_name().unwrap_or_default();
        let key = |found: &Certified| Arc::clone(&found.0);
        if offers(&hello, CHALLENGE) {
            return public.challenges.get(name).map(key);
        }
        let found = public.served.get(name).filter(|(_, expires)| {
            let yields = public.prefers_configured || *expires <= clock::unix_seconds();
            !(yields && self.info.serves(name))
        });
        Some(found.map_or_else(|| Arc::clone(&self.configured), |(found, _)| key(found)))
    }
}

fn offers(hello: &ClientHello<'_>, protocol: &[u8]) -> bool {
    hello
        .alpn()
        .is_some_and(|mut offered| offered.any(|one| one == protocol))
}

struct Loaded {
    config: Arc<ServerConfig>,
    info: Arc<Configured>,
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
        let public = Arc::default();
        let now = load(&files, node.as_ref(), &public)?;
        Ok(Self(Arc::new(Inner {
            files,
            node,
            now: ArcSwap::from_pointee(now),
            public,
            sidecars: OnceLock::new(),
        })))
    }

    /// Reloads the files; on an error the previous certificate stays in use.
    pub fn reload(&self) -> Result<(), Problem> {
        let inner = &*self.0;
        // The node may add names to a new certificate, and clients must not miss them for a moment. It logs its own errors.
        if let Some(node) = inner
            .node
            .as_ref()
            .filter(|node| node.files().cert == inner.files.cert)
        {
            let _or_previous = node.reload();
        }
        let loaded = load(&inner.files, inner.node.as_ref(), &inner.public)?;
        inner.now.store(Arc::new(loaded));
        Ok(())
    }

    /// Replaces the certificates that are selected by the server name.
    pub fn set_public(&self, certificates: ByHost) {
        self.0.public.store(Arc::new(certificates));
    }

    /// Sends the connections of sidecars to the worker port from now on.
    pub fn admit_sidecars(&self, worker_port: mpsc::Sender<Stream>) {
        self.0.sidecars.get_or_init(|| worker_port);
    }

    /// Whether sidecars or a CA may connect now.
    pub fn is_shared(&self) -> bool {
        self.0.sidecars.get().is_some() || !self.0.public.load().challenges.is_empty()
    }

    /// Performs the server's side of a handshake, of which `read` has arrived. `None` if the peer was no client, and has been served.
    ///
    /// # Errors
    ///
    /// If the handshake fails; `QuotaExceeded` for a client, unless `admits_clients`.
    pub async fn accept(
        &self,
        stream: TcpStream,
        mut read: &[u8],
        admits_clients: bool,
    ) -> io::Result<Option<TlsStream<TcpStream>>> {
        let mut acceptor = Acceptor::default();
        while !read.is_empty() && acceptor.read_tls(&mut read)? > 0 {}
        let start = match acceptor
            .accept()
            .map_err(|(error, _)| io::Error::other(error))?
        {
            Some(accepted) => StartHandshake::from_parts(accepted, stream),
            None => LazyConfigAcceptor::new(acceptor, stream).await?,
        };
        if let Some((node, worker_port)) = self.0.node.as_ref().zip(self.0.sidecars.get())
            && offers(&start.client_hello(), SIDECAR)
        {
            let stream = start.into_stream(node.config_for_others()).await?;
            let _or_stopping = worker_port.send(Stream::tls(stream.into())).await;
            return Ok(None);
        }
        let is_ca = offers(&start.client_hello(), CHALLENGE);
        if !is_ca && !admits_clients {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        let mut stream = start.into_stream(self.config()).await?;
        if is_ca {
            let _or_closed = stream.shutdown().await;
            return Ok(None);
        }
        Ok(Some(stream))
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
        self.0.now.load().info.expires
    }

    /// The configured certificate.
    pub fn configured(&self) -> Arc<Configured> {
        self.0.now.load().info.clone()
    }

    /// The configuration for the next handshake.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.0.now.load().config.clone()
    }
}

fn load(
    files: &FrontendFiles,
    node: Option<&Tls>,
    public: &Arc<ArcSwap<ByHost>>,
) -> Result<Loaded, Problem> {
    let cert = ConfiguredFile::new("tls.client_cert_file", &files.cert);
    let key = ConfiguredFile::new("tls.client_key_file", &files.key);
    let mut chain = cert.certificates()?;
    let leaves = [
        chain[0].clone(),
        node.map_or_else(|| chain[0].clone(), |node| node.current(&chain[0])),
    ];
    chain[0] = leaves[1].clone();
    let leaf = cert.parse(&leaves[1])?;
    let has_same_issuer = |node: &Tls| {
        let material = node.0.now.load();
        cert.parse(&material.leaves[1])
            .is_ok_and(|own| own.issuer() == leaf.issuer())
    };
    let info = Arc::new(Configured {
        names: make::names_of(&leaves[1]),
        expires: check_validity(&cert, &leaf, clock::unix_seconds())?,
        is_private: make::is_own(&leaf) || node.is_some_and(has_same_issuer),
    });
    let certified = certified(&cert, chain, &key)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| cert.problem(format!("can't be used: {error}")))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Resolver {
            configured: certified,
            info: Arc::clone(&info),
            public: Arc::clone(public),
        }));
    config.alpn_protocols = vec![H2.to_vec(), HTTP1.to_vec(), CHALLENGE.to_vec()];
    Ok(Loaded {
        config: Arc::new(config),
        info,
        leaves,
    })
}
