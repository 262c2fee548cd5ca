//! Renews a node's certificate with the key of the cluster's own CA (O-TLS-1).
//!
//! The configured files are never written. A renewed certificate has the same key and lifetime as the configured one, and
//! replaces it for as long as that stays in its file. It keeps all names, and gets those that the node advertises. It is also stored in the data directory, for a start without the CA's key.

use super::files::{ConfiguredFile, names};
use super::make::{self, Authority, Validity};
use crate::text;
use pontoon_host::atomic_file;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;

/// The name of the renewed certificate in the data directory.
pub const STORE: &str = "renewed.pem";

/// The renewal in `store` of the configured certificate `pem`, if there is one. It has all names that the node has ever had.
pub fn stored_pem(store: &Path, pem: &str) -> Option<String> {
    let leaf = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    stored(store, &parse(&leaf)?)?;
    text::read(store).ok()
}

/// The files of the renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The CA's key; `None` for the places where `pontoon init` and `pontoon cert ca` write it.
    pub ca_key: Option<PathBuf>,
    /// The file for the renewed certificate.
    pub store: PathBuf,
    /// That file is not written, as for a check of the configuration.
    pub is_read_only: bool,
    /// The names that the certificate must cover.
    pub names: Vec<String>,
}

/// Whether a node renews its certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RenewalStatus {
    /// Another CA has issued it, or this CA expires too soon for a renewal to help.
    #[default]
    Never,
    /// It does, as soon as the time is outside this period, in seconds since 1970.
    External(Range<u64>),
    /// It has no usable key of the CA.
    Cannot {
        /// The reason.
        why: String,
        /// When it would renew, in seconds since 1970.
        due: u64,
    },
}

/// The inputs of a renewal.
pub(super) struct Configured<'a> {
    pub(super) leaf: &'a CertificateDer<'static>,
    pub(super) key: ConfiguredFile<'a>,
    pub(super) ca: ConfiguredFile<'a>,
    /// The node's name in the certificate.
    pub(super) name: &'a str,
}

impl Renewal {
    /// The files that may have the CA's key.
    pub(super) fn key_paths(&self, ca_file: &Path) -> Vec<PathBuf> {
        let usual = || {
            ["ca.key", "ca/ca.key"]
                .map(|name| ca_file.with_file_name(name))
                .to_vec()
        };
        self.ca_key.clone().map_or_else(usual, |path| vec![path])
    }

    /// The certificate to use at this time. If the configured one is unusable, it is returned for its checks to fail.
    pub(super) fn current(
        &self,
        configured: &Configured<'_>,
        now: u64,
    ) -> (CertificateDer<'static>, RenewalStatus) {
        let unchanged = || (configured.leaf.clone(), RenewalStatus::Never);
        let Some(leaf) = parse(configured.leaf).filter(make::is_own) else {
            return unchanged();
        };
        let authorities = configured.ca.certificates().unwrap_or_default();
        let is_issuer =
            |der: &&CertificateDer<'_>| parse(der).is_some_and(|ca| ca.subject() == leaf.issuer());
        let Some(ca) = authorities.iter().find(is_issuer) else {
            return unchanged();
        };
        let original = Validity::of(&leaf);
        let stored = stored(&self.store, &leaf);
        let mut wanted = stored
            .as_ref()
            .map_or_else(|| names(&leaf), |(.., names)| names.clone());
        let (current, span, present) = stored
            .filter(|(_, span, _)| (span.from..span.until).contains(&now))
            .unwrap_or_else(|| (configured.leaf.clone(), original, names(&leaf)));
        for name in &self.names {
            if !make::covers(&wanted, name) {
                wanted.push(name.clone());
            }
        }
        let is_complete = wanted == present;
        let authority = match self.authority(ca, configured.ca.path) {
            Ok(authority) => authority,
            Err(why) => {
                return (
                    current,
                    RenewalStatus::Cannot {
                        why,
                        due: span.renewal(),
                    },
                );
            }
        };
        if now < span.renewal() && is_complete {
            return (current, RenewalStatus::External(span.from..span.renewal()));
        }
        let mut next = original.repeated(now);
        next.until = next.until.max(original.until).min(authority.until);
        if next.until <= now || (next.until <= span.until && is_complete) {
            return (current, RenewalStatus::Never);
        }
        let key = text::read(configured.key.path).map_err(|error| error.to_string());
        match key.and_then(|key| make::renew(&authority, configured.name, &wanted, &key, next)) {
            Ok(renewed) => {
                if !self.is_read_only {
                    self.store(&renewed.pem());
                }
                (
                    renewed.der().clone(),
                    RenewalStatus::External(next.from..next.renewal()),
                )
            }
            Err(why) => (
                current,
                RenewalStatus::Cannot {
                    why,
                    due: span.renewal(),
                },
            ),
        }
    }

    fn store(&self, pem: &str) {
        let temporary = self.store.with_extension("new");
        let options = atomic_file::Options::default();
        // Before the first start, there is no data directory.
        if let Err(error) = atomic_file::write(&self.store, &temporary, pem.as_bytes(), options)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, file = %self.store.display(), "cannot store the renewed certificate; the next start renews it again");
        }
    }

    fn authority(&self, ca: &CertificateDer<'_>, ca_file: &Path) -> Result<Authority, String> {
        let paths = self.key_paths(ca_file);
        let path = paths.iter().find(|path| path.exists()).unwrap_or(&paths[0]);
        let key =
            text::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        Authority::from_der(ca, &key)
            .map_err(|_| format!("{} is not the key of its CA", path.display()))
    }
}

/// The stored renewal of a certificate, with its validity and its names.
fn stored(
    store: &Path,
    leaf: &X509Certificate<'_>,
) -> Option<(CertificateDer<'static>, Validity, Vec<String>)> {
    let der = CertificateDer::from_pem_file(store).ok()?;
    let stored = parse(&der)?;
    let span = Validity::of(&stored);
    let all = names(&stored);
    let is_renewal = stored.public_key() == leaf.public_key()
        && stored.issuer() == leaf.issuer()
        && all.starts_with(&names(leaf))
        && span.until >= Validity::of(leaf).until;
    is_renewal.then(|| (der.clone(), span, all))
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    Some(X509Certificate::from_der(der).ok()?.1)
}

#[cfg(test)]
mod tests {
    use super::super::{Files, Problem, Tls};
    use super::*;
    use std::fs;

    const DAY: u64 = 24 * 60 * 60;
    const START: u64 = 20_000 * DAY;

    /// The temporary filesystem directory of the node `one`, whose certificate lasts 300 days from [`START`].
    struct Directory(tempfile::TempDir);

    impl Directory {
        fn new(ca_days: u64) -> Self {
            let directory = Self(tempfile::tempdir().unwrap());
            let ca = make::authority("test", Validity::of_days(START, ca_days)).unwrap();
            directory.write("ca.pem", &ca.cert);
            directory.write("ca.key", &ca.key);
            directory.issue(0);
            directory
        }

        fn issue(&self, day: u64) {
            let authority = Authority::parse(&self.read("ca.pem"), &self.read("ca.key")).unwrap();
            let names = ["gw.example.com", "10.0.0.1"].map(str::to_owned);
            let span = Validity {
                from: START + day * DAY,
                until: START + (day + 300) * DAY,
            };
            let pair = make::node(&authority, "one", &names, span).unwrap();
            self.write("node.pem", &pair.cert);
            self.write("node.key", &pair.key);
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn write(&self, name: &str, text: &str) {
            fs::write(self.path(name), text).unwrap();
        }

        fn read(&self, name: &str) -> String {
            fs::read_to_string(self.path(name)).unwrap()
        }

        fn open(&self, day: u64) -> Result<Tls, Problem> {
            self.open_as(day, &[])
        }

        fn open_as(&self, day: u64, names: &[&str]) -> Result<Tls, Problem> {
            let files = Files {
                ca: self.path("ca.pem"),
                cert: self.path("node.pem"),
                key: self.path("node.key"),
            };
            let renewal = Renewal {
                ca_key: None,
                store: self.path("renewed.pem"),
                is_read_only: false,
                names: names.iter().map(|name| (*name).to_owned()).collect(),
            };
            Tls::load(files, Some(renewal), "one", "test", START + day * DAY)
        }

        /// The day on which the certificate of a node that starts on `day` expires, rounded up.
        fn expiry(&self, day: u64) -> u64 {
            (self.open(day).unwrap().expiry().node - START).div_ceil(DAY)
        }
    }

    #[test]
    fn o_tls_1_a_certificate_is_renewed_after_two_thirds_with_its_names_and_without_writing_its_file()
     {
        let directory = Directory::new(3_650);
        let configured = directory.read("node.pem");
        let expiries = [199, 200, 399, 400, 2_000].map(|day| directory.expiry(day));
        assert_eq!(expiries, [300, 500, 500, 700, 2_300]);
        assert_eq!(directory.read("node.pem"), configured);
        assert_eq!(
            make::names_in(&directory.read("renewed.pem")),
            make::names_in(&configured)
        );
    }

    #[test]
    fn o_tls_1_a_stored_renewal_outlasts_the_key_but_not_a_new_file_or_a_wrong_clock() {
        let directory = Directory::new(3_650);
        assert_eq!((directory.expiry(250), directory.expiry(10)), (550, 300));
        let key = directory.read("ca.key");
        fs::remove_file(directory.path("ca.key")).unwrap();
        assert_eq!(directory.expiry(320), 550);
        assert!(matches!(
            directory.open(320).unwrap().renews(),
            RenewalStatus::Cannot { .. }
        ));
        assert!(directory.open(551).err().unwrap().0.contains("expired"));
        directory.write("ca.key", &key);
        directory.issue(240);
        assert_eq!(directory.expiry(260), 540);
    }

    /// Proves O-TLS-2b.
    #[test]
    fn o_tls_2_advertised_names_are_added_with_the_key_and_never_dropped() {
        let directory = Directory::new(3_650);
        let added = |day, names| directory.open_as(day, names).unwrap().names()[3..].join(" ");
        assert_eq!(added(1, &["GW.example.com", "10.0.0.1"]), "");
        assert_eq!(
            added(1, &["*.fn.test", "a.fn.test", "::2"]),
            "*.fn.test ::2"
        );
        assert_eq!(added(2, &["new.test"]), "*.fn.test ::2 new.test");
        assert_eq!(added(900, &[]), "*.fn.test ::2 new.test");
        fs::remove_file(directory.path("ca.key")).unwrap();
        assert_eq!(added(901, &["other.test"]), "*.fn.test ::2 new.test");
    }

    #[test]
    fn o_tls_1_a_renewal_needs_the_right_key_and_ends_with_the_ca() {
        let directory = Directory::new(450);
        assert_eq!((directory.expiry(200), directory.expiry(440)), (450, 450));
        assert_eq!(directory.open(440).unwrap().renews(), RenewalStatus::Never);
        let other = Directory::new(3_650);
        other.write("ca.key", &directory.read("ca.key"));
        assert_eq!(other.expiry(250), 300);
    }
}
