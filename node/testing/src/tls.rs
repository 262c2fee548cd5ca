//! Certificates for tests: a temporary CA, and the valid or expired node certificates that it issues.

use pontoon_net::clock;
use pontoon_net::tls::make::{self, Authority, Pair, Validity};
use pontoon_net::tls::{Files, Tls};
use std::fs;
use std::path::PathBuf;

/// The cluster name in all certificates.
pub const CLUSTER: &str = "dev";

/// A CA whose files are temporary.
pub struct Ca {
    /// The filesystem directory with all its files.
    pub folder: tempfile::TempDir,
    authority: Authority,
}

impl Default for Ca {
    fn default() -> Self {
        Self::new()
    }
}

impl Ca {
    /// Makes a CA, valid for 30 days.
    pub fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let pair = make::authority(CLUSTER, span()).unwrap();
        fs::write(folder.path().join("ca.pem"), &pair.cert).unwrap();
        let authority = Authority::parse(&pair.cert, &pair.key).unwrap();
        Self { folder, authority }
    }

    /// The path of the CA's certificate.
    pub fn pem(&self) -> PathBuf {
        self.folder.path().join("ca.pem")
    }

    /// Makes a certificate for this node and 127.0.0.1.
    pub fn issue(&self, node: &str, span: Validity) -> Pair {
        make::node(&self.authority, node, &["127.0.0.1".to_owned()], span).unwrap()
    }

    /// Makes a certificate for this node, valid for 30 days, and writes its files.
    pub fn files(&self, node: &str) -> Files {
        self.put(node, &self.issue(node, span()))
    }

    /// Writes a certificate and key to this node's files.
    pub fn put(&self, node: &str, pair: &Pair) -> Files {
        let path = |end: &str| self.folder.path().join(format!("{node}{end}"));
        let files = Files {
            ca: self.pem(),
            cert: path(".pem"),
            key: path(".key"),
        };
        fs::write(&files.cert, &pair.cert).unwrap();
        fs::write(&files.key, &pair.key).unwrap();
        files
    }

    /// Makes a certificate for this node, and loads it.
    pub fn tls(&self, node: &str) -> Tls {
        Tls::open(self.files(node), node, CLUSTER).unwrap()
    }

    /// A node with a certificate that expired an hour ago, loaded while it was valid.
    pub fn expired(&self, node: &str) -> Tls {
        let now = clock::unix_seconds();
        let past = Validity {
            from: now - 7200,
            until: now - 3600,
        };
        let files = self.put(node, &self.issue(node, past));
        Tls::open_at(files, node, CLUSTER, now - 5400).unwrap()
    }
}

fn span() -> Validity {
    Validity::of_days(clock::unix_seconds(), 30)
}
