//! Access control for the console, by the request's `Host` and whether it uses TLS.
//!
//! | the node | `Host` is localhost | any other `Host` |
//! | --- | --- | --- |
//! | has all its ports on loopback, without TLS | allowed | rejected |
//! | has TLS | token required | TLS and token required |
//! | has neither, with `insecure = true` | token required | token required |
//!
//! The peer address proves nothing: a local forwarder connects from loopback, and a website can point its own name at
//! loopback and read the responses (DNS rebinding).

use std::net::IpAddr;

/// The parts of the node's configuration that decide access to the console.
#[derive(Clone, Copy, Debug)]
pub(super) struct AccessPolicy {
    /// The ops port also supports TLS.
    pub(super) has_tls: bool,
    /// All of the node's ports are on loopback, so every client is on its machine.
    pub(super) is_open: bool,
}

/// The access decision for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessDecision {
    Allow,
    RequireToken,
    RequireTls,
    RejectHost,
}

impl AccessPolicy {
    /// Decides access by the request's `Host`, and whether it came over TLS.
    pub(super) fn decide(self, host: &str, secure: bool) -> AccessDecision {
        match (is_local(host), self.is_open) {
            (true, true) => AccessDecision::Allow,
            (false, true) => AccessDecision::RejectHost,
            (false, false) if self.has_tls && !secure => AccessDecision::RequireTls,
            (_, false) => AccessDecision::RequireToken,
        }
    }
}

/// Whether `host` is localhost or a loopback address, as sent by a browser on this machine or through a port forward.
fn is_local(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']');
    let is_loopback = |address: IpAddr| address.is_loopback();
    name.eq_ignore_ascii_case("localhost") || address.parse().is_ok_and(is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_con_1_local_hosts_are_recognized() {
        for host in [
            "localhost",
            "LOCALHOST:10083",
            "127.0.0.1:1",
            "[::1]:10083",
            "[::1]",
        ] {
            assert!(is_local(host), "{host}");
        }
        for host in [
            "",
            "10.0.0.1:10083",
            "localhost.example:1",
            "127.0.0.1.example",
            "node-1",
        ] {
            assert!(!is_local(host), "{host}");
        }
    }

    #[test]
    fn o_con_1_remote_access_needs_a_token_and_tls_if_available() {
        let access = |has_tls, is_open| AccessPolicy { has_tls, is_open };
        for (access, host, secure, wanted) in [
            (
                access(false, true),
                "localhost:1",
                false,
                AccessDecision::Allow,
            ),
            (
                access(false, true),
                "evil.example",
                false,
                AccessDecision::RejectHost,
            ),
            (
                access(true, false),
                "localhost:1",
                false,
                AccessDecision::RequireToken,
            ),
            (
                access(true, false),
                "10.0.0.1:1",
                false,
                AccessDecision::RequireTls,
            ),
            (
                access(true, false),
                "10.0.0.1:1",
                true,
                AccessDecision::RequireToken,
            ),
            (
                access(false, false),
                "10.0.0.1:1",
                false,
                AccessDecision::RequireToken,
            ),
        ] {
            assert_eq!(
                access.decide(host, secure),
                wanted,
                "{access:?} {host} {secure}"
            );
        }
    }
}
