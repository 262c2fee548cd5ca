//! Turns TLS handshake and certificate errors into texts for operators, with the cause and advice.
//!
//! Every text is about the other side ("its certificate ..."), so that it can follow a node's name or a caller's
//! address.

use super::verify::{NotANode, list};
use crate::clock::date;
use rustls::{AlertDescription, CertificateError, Error};
use std::io;

const NO_PROTOCOL: &str = "the server does not offer this HTTP version: for HTTP/2 through nginx, add `http2` to its `listen`";

/// Explains a failed read, write or handshake.
pub(super) fn io(error: &io::Error) -> String {
    let inner = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<Error>());
    match inner {
        Some(error) => tls(error),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the peer closed the connection during the TLS handshake: check its log".into()
        }
        None => format!("connection lost during the TLS handshake: {error}"),
    }
}

/// As [`io()`], for a server that may be an HTTP proxy instead of a node.
pub(super) fn ingress(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => {
            "its certificate is not signed by a trusted CA: set --ca-file to the CA that signed it"
                .into()
        }
        _ => io(error),
    }
}

/// As [`io()`], for a server outside the cluster, which is verified with this machine's CAs.
pub(super) fn external(error: &io::Error) -> String {
    use CertificateError as E;
    match error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<Error>())
    {
        Some(Error::InvalidCertificate(E::UnknownIssuer | E::BadSignature)) => {
            "its certificate is not signed by a trusted CA: install that CA, or set SSL_CERT_FILE"
                .into()
        }
        Some(Error::InvalidCertificate(E::NotValidForNameContext {
            expected,
            presented,
        })) => format!(
            "its certificate is for {}, and not for {}: check the host name in the URL",
            names(presented),
            expected.to_str()
        ),
        Some(Error::InvalidMessage(_)) => {
            "the server does not use TLS: check the URL's scheme and port".into()
        }
        _ => io(error),
    }
}

/// Lists the names of a certificate. webpki writes them as Rust prints them: `DnsName("a")`, `IpAddress(127.0.0.1)`.
fn names(presented: &[String]) -> String {
    let names: Vec<String> = presented
        .iter()
        .map(|name| {
            let inner = name
                .split_once('(')
                .map_or(name.as_str(), |(_, inner)| inner);
            inner.trim_matches(['"', ')']).to_owned()
        })
        .collect();
    list(&names)
}

/// Spells out an enum of the TLS library that has no message: `HandshakeFailure` becomes "handshake failure".
fn words(variant: &impl std::fmt::Debug) -> String {
    let name = format!("{variant:?}");
    // The certificate verifier's own errors are wrapped.
    let name = name.trim_start_matches("Other(OtherError(");
    let mut words = String::new();
    let mut in_word = false;
    for letter in name.chars().take_while(char::is_ascii_alphanumeric) {
        if in_word && letter.is_ascii_uppercase() {
            words.push(' ');
        }
        in_word = !letter.is_ascii_uppercase();
        words.push(letter.to_ascii_lowercase());
    }
    words
}

/// Explains an error of the TLS library.
pub(super) fn tls(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => certificate(error),
        Error::NoCertificatesPresented => {
            "the peer presented no certificate: set tls.cert_file and tls.key_file on it".into()
        }
        Error::InvalidMessage(_) => {
            "the peer uses plaintext, but this side uses TLS: configure [tls] on that node, or disable TLS here"
                .into()
        }
        Error::AlertReceived(alert) => alerted(*alert),
        Error::PeerIncompatible(why) => {
            format!("no TLS 1.3 configuration in common with the peer: {}", words(why))
        }
        Error::PeerMisbehaved(why) => format!("TLS protocol violation by the peer: {}", words(why)),
        error => format!("TLS failed: {error}"),
    }
}

fn certificate(error: &CertificateError) -> String {
    use CertificateError as E;
    match error {
        // Two CAs of one name differ in their signatures only.
        E::UnknownIssuer | E::BadSignature => {
            "its certificate is not signed by a trusted CA: it belongs to another cluster, or the two sides have \
             different CA files; both need the CA that signed the certificates"
                .into()
        }
        E::ExpiredContext { not_after, .. } => format!(
            "its certificate expired on {}: issue it a new one",
            date(not_after.as_secs())
        ),
        E::Expired => "its certificate has expired: issue it a new one".into(),
        E::NotValidYetContext { not_before, .. } => format!(
            "its certificate is not valid before {}: check the clocks of both machines",
            date(not_before.as_secs())
        ),
        E::NotValidYet => "its certificate is not valid yet: check the clocks of both machines".into(),
        E::NotValidForNameContext {
            expected,
            presented,
        } => {
            format!(
                "its certificate is for {}, and not for {}: the address belongs to another node, or \
                 this one has the wrong certificate",
                names(presented),
                expected.to_str()
            )
        }
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "its certificate is not valid for this purpose: it needs the extended key usages serverAuth and clientAuth"
                .into()
        }
        E::Other(other) if other.0.is::<NotANode>() => other.0.to_string(),
        error => format!("its certificate is invalid: {}", words(error)),
    }
}

/// Explains why the peer rejected the handshake, according to its alert (RFC 8446 6.2).
fn alerted(alert: AlertDescription) -> String {
    use AlertDescription as A;
    let why = match alert {
        A::UnknownCA | A::DecryptError => "it does not trust the CA that signed it",
        A::CertificateExpired => {
            "the certificate has expired or is not valid yet, according to the peer's clock"
        }
        A::BadCertificate | A::CertificateUnknown => {
            "the certificate is not for the node or cluster that the peer expects"
        }
        A::UnsupportedCertificate => {
            "the certificate lacks the extended key usages serverAuth and clientAuth"
        }
        A::CertificateRequired => "a client certificate is required, but none was sent",
        A::NoApplicationProtocol => return NO_PROTOCOL.into(),
        A::ProtocolVersion => return "the peer does not support TLS 1.3: upgrade it".into(),
        alert => return format!("the peer aborted the TLS handshake: {}", words(&alert)),
    };
    format!("the peer rejected our certificate: {why}; check its log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_of_the_tls_library_is_spelled_out() {
        let presented = ["DnsName(\"localhost\")", "IpAddress(::1)"].map(str::to_owned);
        assert_eq!(names(&presented), "localhost, ::1");
        assert_eq!(
            words(&AlertDescription::HandshakeFailure),
            "handshake failure"
        );
    }
}
