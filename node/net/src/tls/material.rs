//! Checks a node's certificates and key, and builds the rustls configurations from them.

use super::files::{ConfiguredFile, Files, Problem, names, seconds};
use super::renewal::{Configured, Renewal, RenewalStatus};
use super::verify::{CallerVerifier, Rule, ServerVerifier, list};
use super::{Expiry, explain, node_name};
use crate::clock;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, Error, RootCertStore, ServerConfig, SupportedProtocolVersion,
};
use std::sync::Arc;
use std::time::Duration;
use x509_parser::certificate::X509Certificate;

/// HTTP/2, and HTTP/1.1 for CONNECT (RFC 7301's registry).
pub(super) const H2: &[u8] = b"h2";
pub(super) const HTTP1: &[u8] = b"http/1.1";

/// The configurations that were built from the files.
pub(super) struct Material {
    pub(super) nodes: Arc<ServerConfig>,
    pub(super) others: Arc<ServerConfig>,
    pub(super) to_node: Arc<ClientConfig>,
    pub(super) to_any: Arc<ClientConfig>,
    pub(super) expiry: Expiry,
    pub(super) renews: RenewalStatus,
    /// The certificate in the configured file, and the one in use, which may be its renewal.
    pub(super) leaves: [CertificateDer<'static>; 2],
}

/// The only cryptography provider. Servers keep rustls's ranking of key exchange groups, even if that costs a client
/// a second round trip: X25519MLKEM768, then P-384, then X25519 or P-256.
pub fn provider() -> Arc<CryptoProvider> {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    // The first use seeds the generator from CPU jitter, which takes 70 ms of CPU and must not count toward a handshake's
    // timeout. An error would recur in that handshake.
    provider.secure_random.fill(&mut [0]).ok();
    Arc::new(provider)
}

/// Checked certificates and key, with the verifiers for other nodes' certificates.
struct Checked {
    roots: Arc<RootCertStore>,
    key: Arc<CertifiedKey>,
    servers: Arc<WebPkiServerVerifier>,
    callers: Arc<dyn ClientCertVerifier>,
    expiry: Expiry,
}

impl Material {
    /// Reads the files, and checks that they match each other and this node and are valid now.
    pub(super) fn load(
        files: &Files,
        renewal: Option<&Renewal>,
        node: &str,
        cluster: &str,
        now: u64,
    ) -> Result<Self, Problem> {
        let name = &node_name(node, cluster);
        let ca = ConfiguredFile::new("tls.ca_file", &files.ca);
        let cert = ConfiguredFile::new("tls.cert_file", &files.cert);
        let key = ConfiguredFile::new("tls.key_file", &files.key);
        let authorities = ca.authorities()?;
        let mut chain = cert.certificates()?;
        let leaf = chain[0].clone();
        let mut renews = RenewalStatus::Never;
        if let Some(renewal) = renewal {
            (chain[0], renews) = renewal.current(
                &Configured {
                    leaf: &leaf,
                    key,
                    ca,
                    name,
                },
                now,
            );
        }
        let leaves = [leaf, chain[0].clone()];
        let checked = check([ca, cert, key], authorities, chain, name, now)?;
        let expiry = checked.expiry;
        checked
            .configure(cluster)
            .map(|(nodes, others, to_node, to_any)| Self {
                nodes: Arc::new(nodes),
                others: Arc::new(others),
                to_node: Arc::new(to_node),
                to_any: Arc::new(to_any),
                expiry,
                renews,
                leaves,
            })
            .map_err(|error| Problem(format!("tls: cannot load the certificate files: {error}")))
    }
}

fn check(
    [ca, cert, key]: [ConfiguredFile<'_>; 3],
    (roots, ca_ends): (RootCertStore, u64),
    chain: Vec<CertificateDer<'static>>,
    name: &str,
    now: u64,
) -> Result<Checked, Problem> {
    let ends = check_own(&cert, &chain[0], name, now)?;
    let certified = certified(&cert, chain, &key)?;
    let roots = Arc::new(roots);
    let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider()).build();
    let callers = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build();
    let (Ok(servers), Ok(callers)) = (servers, callers) else {
        return Err(ca.problem("contains no CA certificate"));
    };
    let checked = Checked {
        roots,
        key: certified,
        servers,
        callers,
        expiry: Expiry {
            node: ends,
            ca: ca_ends,
        },
    };
    checked
        .verify_as_peer(name, now)
        .map_err(|error| match error {
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => cert.problem(format!(
                "is not signed by a CA in tls.ca_file, {}: use the CA that issued it",
                ca.path.display()
            )),
            error => cert.problem(format!(
                "would be rejected by the other nodes: {}",
                explain::tls(&error)
            )),
        })?;
    Ok(checked)
}

/// Loads the key, and checks that it belongs to the certificate.
pub(super) fn certified(
    cert: &ConfiguredFile<'_>,
    chain: Vec<CertificateDer<'static>>,
    key: &ConfiguredFile<'_>,
) -> Result<Arc<CertifiedKey>, Problem> {
    let signing = provider()
        .key_provider
        .load_private_key(key.key()?)
        .map_err(|_| {
            key.problem(
                "contains a key of an unsupported type: use ECDSA P-256, P-384, Ed25519 or RSA",
            )
        })?;
    let certified = Arc::new(CertifiedKey::new(chain, signing));
    match certified.keys_match() {
        Err(Error::InconsistentKeys(_)) => Err(key.problem(format!(
            "does not match the certificate in {}: use the key that belongs to that certificate",
            cert.path.display()
        ))),
        _ => Ok(certified),
    }
}

/// Checks the name and validity of this node's certificate; returns its expiry.
fn check_own(
    cert: &ConfiguredFile<'_>,
    der: &CertificateDer<'_>,
    name: &str,
    now: u64,
) -> Result<u64, Problem> {
    let leaf = cert.parse(der)?;
    let ends = check_validity(cert, &leaf, now)?;
    let names = names(&leaf);
    if !names.iter().any(|one| one == name) {
        return Err(cert.problem(format!(
            "is for {}, and not for {name} (<name>.<cluster.name>.pontoon): give this node its own \
             certificate, or correct `name` or `cluster.name`",
            list(&names)
        )));
    }
    Ok(ends)
}

/// Checks that a certificate is valid at this time; returns its expiry.
pub(super) fn check_validity(
    cert: &ConfiguredFile<'_>,
    leaf: &X509Certificate<'_>,
    now: u64,
) -> Result<u64, Problem> {
    let starts = seconds(leaf.validity().not_before);
    let ends = seconds(leaf.validity().not_after);
    if ends < now {
        return Err(cert.problem(format!(
            "expired on {}: issue a new certificate (`pontoon cert node --force` does that for the cluster's own CA)",
            clock::date(ends)
        )));
    }
    if starts > now {
        return Err(cert.problem(format!(
            "is not valid before {}: check this machine's clock",
            clock::date(starts)
        )));
    }
    Ok(ends)
}

impl Checked {
    /// Checks our certificate as other nodes with the same CA file would.
    fn verify_as_peer(&self, name: &str, now: u64) -> Result<(), Error> {
        use rustls::client::danger::ServerCertVerifier as _;
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        let Some((leaf, between)) = self.key.cert.split_first() else {
            return Err(Error::NoCertificatesPresented);
        };
        let name = ServerName::try_from(name)
            .map_err(|error| Error::General(format!("{name} is not a valid DNS name: {error}")))?;
        self.servers
            .verify_server_cert(leaf, between, &name, &[], now)?;
        self.callers.verify_client_cert(leaf, between, now)?;
        Ok(())
    }

    /// The configurations: server for nodes, server for others, client of a known node, client of any node.
    fn configure(
        self,
        cluster: &str,
    ) -> Result<(ServerConfig, ServerConfig, ClientConfig, ClientConfig), Error> {
        let own = Arc::new(SingleCertAndKey::from(self.key));
        let callers = CallerVerifier {
            chain: self.callers,
            cluster: cluster.to_owned(),
        };
        let any = ServerVerifier {
            rule: Rule::AnyNode {
                roots: self.roots,
                algorithms: provider().signature_verification_algorithms,
                cluster: cluster.to_owned(),
            },
            plain: self.servers.clone(),
        };
        let server =
            || ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let mut nodes = server()?
            .with_client_cert_verifier(Arc::new(callers))
            .with_cert_resolver(own.clone());
        nodes.alpn_protocols = vec![H2.to_vec()];
        // A resumed TLS session would skip certificate verification.
        nodes.session_storage = Arc::new(NoServerSessionStorage {});
        nodes.send_tls13_tickets = 0;
        let mut others = server()?
            .with_no_client_auth()
            .with_cert_resolver(own.clone());
        others.alpn_protocols = vec![H2.to_vec(), HTTP1.to_vec()];
        let client =
            || ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let mut to_node = client()?
            .with_webpki_verifier(self.servers)
            .with_client_cert_resolver(own.clone());
        let mut to_any = client()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(any))
            .with_client_cert_resolver(own);
        for client in [&mut to_node, &mut to_any] {
            client.alpn_protocols = vec![H2.to_vec()];
            client.resumption = Resumption::disabled();
        }
        Ok((nodes, others, to_node, to_any))
    }
}

/// A client configuration without a certificate. It trusts the CAs in `roots`, and what `rule` adds.
pub(super) fn client_without_certificate(
    roots: RootCertStore,
    rule: Rule,
    protocol: &[u8],
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ClientConfig, Error> {
    let plain = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
    let plain = plain.map_err(|error| Error::General(error.to_string()))?;
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier { rule, plain }))
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(config)
}
