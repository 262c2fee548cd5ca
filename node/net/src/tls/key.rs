//! The types of the keys that Pontoon generates.

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384};
use serde::{Deserialize, Serialize};

/// The curve of an ECDSA key. It is named here, because rcgen's default changes between releases.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum KeyType {
    /// For TLS 1.2 clients that support no other curve. Releases up to 0.5.0 generated these.
    P256,
    /// The type of all new keys, unless `acme.key_type` is set.
    #[default]
    P384,
}

impl KeyType {
    /// The type of a private key in PEM; `None` if it is malformed or of another type.
    pub fn of(pem: &str) -> Option<Self> {
        let key = KeyPair::from_pem(pem).ok()?;
        [Self::P256, Self::P384]
            .into_iter()
            .find(|kind| key.is_compatible(kind.algorithm()))
    }

    pub(super) fn generate(self) -> Result<KeyPair, rcgen::Error> {
        KeyPair::generate_for(self.algorithm())
    }

    fn algorithm(self) -> &'static rcgen::SignatureAlgorithm {
        match self {
            Self::P256 => &PKCS_ECDSA_P256_SHA256,
            Self::P384 => &PKCS_ECDSA_P384_SHA384,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::make::{self, Authority, Validity};
    use super::super::public;
    use super::*;
    use x509_parser::certification_request::X509CertificationRequest;
    use x509_parser::prelude::FromDer as _;
    use x509_parser::x509::SubjectPublicKeyInfo;

    /// The object identifiers of the curves (RFC 5480 2.1.1.1).
    const P256: &str = "1.2.840.10045.3.1.7";
    const P384: &str = "1.3.132.0.34";

    fn curve(key: &SubjectPublicKeyInfo<'_>) -> String {
        let parameters = key.algorithm.parameters.as_ref().unwrap();
        parameters.as_oid().unwrap().to_id_string()
    }

    fn curve_of_certificate(pem: &str) -> String {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
        curve(pem.parse_x509().unwrap().public_key())
    }

    /// Proves O-TLS-1c.
    #[test]
    fn o_tls_1_new_keys_are_p384_and_a_renewal_keeps_an_older_key() {
        let validity = Validity::of_days(1_000_000, 1);
        let ca = make::authority("dev", validity).unwrap();
        let authority = Authority::parse(&ca.cert, &ca.key).unwrap();
        let node = make::node(&authority, "n1", &[], validity).unwrap();
        assert_eq!(curve_of_certificate(&ca.cert), P384);
        assert_eq!(curve_of_certificate(&node.cert), P384);

        let old = KeyType::P256.generate().unwrap().serialize_pem();
        let renewed = make::renew(&authority, "n1", &["n1".to_owned()], &old, validity);
        assert_eq!(curve_of_certificate(&renewed.unwrap().pem()), P256);
    }

    #[test]
    fn signing_request_has_a_key_of_the_given_type() {
        for (key_type, expected) in [(KeyType::P256, P256), (KeyType::P384, P384)] {
            let (key, request) = public::signing_request("gw.example.com", key_type).unwrap();
            let (_, request) = X509CertificationRequest::from_der(&request).unwrap();
            let public = &request.certification_request_info.subject_pki;
            assert_eq!(curve(public), expected);
            assert_eq!(KeyType::of(&key), Some(key_type));
        }
        assert_eq!(KeyType::of("no key"), None);
    }
}
