//! Reads certificates and keys from files.
//!
//! Errors are one line: the file, what is wrong, and what to do. None repeats the file's content, which may be a key.

use crate::text;
use rustls::RootCertStore;
use rustls::pki_types::pem::{Error as PemError, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;
use x509_parser::time::ASN1Time;

/// Maximum file size: a CA bundle of 500 certificates. The limit keeps a wrong path, such as a disk image's, from
/// filling memory.
const FILE_MAX: u64 = 1 << 20;

/// The files of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The trusted CAs, PEM.
    pub ca: PathBuf,
    /// The node's certificate and the intermediate ones, PEM.
    pub cert: PathBuf,
    /// Its private key, PEM.
    pub key: PathBuf,
}

/// An error in a certificate or key file: the configuration key or flag, the path, and advice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Problem(pub String);

/// A file and the setting that names it: a configuration key or a flag.
#[derive(Clone, Copy)]
pub(super) struct ConfiguredFile<'a> {
    pub(super) setting: &'a str,
    pub(super) path: &'a Path,
}

impl<'a> ConfiguredFile<'a> {
    pub(super) fn new(setting: &'a str, path: &'a Path) -> Self {
        Self { setting, path }
    }

    /// A problem of this file.
    pub(super) fn problem(&self, text: impl std::fmt::Display) -> Problem {
        Problem(format!("{}: {} {text}", self.setting, self.path.display()))
    }

    fn read(&self) -> Result<Vec<u8>, Problem> {
        let unreadable = |error: &dyn std::fmt::Display| {
            Problem(format!(
                "{}: cannot read {}: {error}",
                self.setting,
                self.path.display()
            ))
        };
        let about = std::fs::metadata(self.path).map_err(|error| unreadable(&error))?;
        if about.len() > FILE_MAX {
            return Err(self.problem("is larger than 1 MiB: it is not a PEM file of certificates"));
        }
        let bytes = std::fs::read(self.path).map_err(|error| unreadable(&error))?;
        // The comments between PEM blocks may have any encoding.
        let text = text::decode(&bytes).unwrap_or_else(text::Damaged::into_text);
        let bytes = text.into_owned().into_bytes();
        if bytes.iter().all(u8::is_ascii_whitespace) {
            Err(self.problem("is empty: `pontoon cert` creates certificates"))
        } else {
            Ok(bytes)
        }
    }

    /// All certificates of the file, at least one.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, Problem> {
        let bytes = self.read()?;
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
        let found = found.map_err(|error| self.malformed(&error))?;
        if !found.is_empty() {
            return Ok(found);
        }
        let holds = match PrivateKeyDer::from_pem_slice(&bytes) {
            Ok(_) => "contains a private key but no certificate: specify the certificate file",
            Err(_) => "contains no PEM certificate (-----BEGIN CERTIFICATE-----)",
        };
        Err(self.problem(holds))
    }

    /// The private key of the file.
    pub(super) fn key(&self) -> Result<PrivateKeyDer<'static>, Problem> {
        let bytes = self.read()?;
        PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| match error {
            PemError::NoItemsFound => {
                let encrypted = bytes
                    .windows(ENCRYPTED.len())
                    .any(|window| window == ENCRYPTED);
                self.problem(if encrypted {
"is encrypted, which is not supported: decrypt it (openssl pkey -in OLD -out NEW), and make \
                         it readable only by this process's user"
} else {
"contains no PEM private key (-----BEGIN PRIVATE KEY-----)"
})
            }
            error => self.malformed(&error),
        })
    }

    /// The CAs of the file, and when the first of them expires.
    pub(super) fn authorities(&self) -> Result<(RootCertStore, u64), Problem> {
        self.authorities_except(|_| false)
    }

    /// As [`Self::authorities`], for a file that may also have servers' self-signed certificates. Those can't sign others.
    pub(super) fn authorities_besides_self_signed(&self) -> Result<RootCertStore, Problem> {
        let found = self.authorities_except(|one| !one.is_ca() && one.subject() == one.issuer());
        Ok(found?.0)
    }

    fn authorities_except(
        &self,
        is_skipped: fn(&X509Certificate<'_>) -> bool,
    ) -> Result<(RootCertStore, u64), Problem> {
        let mut roots = RootCertStore::empty();
        let mut ends = u64::MAX;
        for der in self.certificates()? {
            let certificate = self.parse(&der)?;
            if is_skipped(&certificate) {
                continue;
            }
            if !certificate.is_ca() {
                return Err(self.problem(format!(
                    "contains a certificate that is not a CA certificate ({}): specify the CA certificate file",
                    certificate.subject()
                )));
            }
            ends = ends.min(seconds(certificate.validity().not_after));
            roots
                .add(der.clone())
                .map_err(|error| self.problem(format!("can't be used: {error}")))?;
        }
        Ok((roots, ends))
    }

    /// Parses a certificate of this file.
    pub(super) fn parse<'d>(
        &self,
        der: &'d CertificateDer<'_>,
    ) -> Result<X509Certificate<'d>, Problem> {
        match X509Certificate::from_der(der) {
            Ok((_, certificate)) => Ok(certificate),
            Err(error) => Err(self.problem(format!("contains a malformed certificate: {error}"))),
        }
    }

    /// Describes a PEM error. The library's own text repeats the malformed line, which may be part of a key.
    fn malformed(&self, error: &PemError) -> Problem {
        self.problem(match error {
            PemError::MissingSectionEnd { .. } => {
                "is truncated: a section has no end line (-----END ...-----)"
            }
            PemError::Base64Decode(_) => "is not PEM: a section is not base64",
            PemError::SectionTooLarge => "is not PEM: a section is too large",
            _ => "is not PEM: a section's begin or end line is malformed",
        })
    }
}

/// The label of an encrypted key (RFC 5958, 7468).
const ENCRYPTED: &[u8] = b"ENCRYPTED";

/// Seconds since 1970; earlier times become 0.
pub(super) fn seconds(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0)
}

/// The DNS names and IP addresses of a certificate.
pub(super) fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let names = extension.value.general_names.iter();
    names
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let four = <[u8; 4]>::try_from(*bytes).map(std::net::IpAddr::from);
                let six = <[u8; 16]>::try_from(*bytes).map(std::net::IpAddr::from);
                four.or(six).ok().map(|address| address.to_string())
            }
            _ => None,
        })
        .collect()
}
