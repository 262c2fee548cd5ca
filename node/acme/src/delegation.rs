//! Tracks whether a host in the zone that the nodes serve resolves yet (O-ACM-7). Until the operator has delegated the zone, an order
//! would fail, and delay the next one.

use super::Settings;
use pontoon_net::{clock, discovery};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::Acme;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a host's name before its first certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delegation {
    /// It does not resolve.
    Pending,
    /// It has resolved since this time, in seconds since 1970.
    Since(u64),
}

impl Settings {
    pub(super) fn delegation(&self, host: &str) -> Option<Delegation> {
        self.delegations.lock().get(host).copied()
    }

    /// Looks up the hosts that are still pending, and forgets those that have a certificate.
    pub(super) async fn check_delegations(&self, catalog: &Catalog, started: u64) {
        let acme = catalog.acme();
        let has_certificate = |name: &str| {
            acme.hosts
                .get(name)
                .is_some_and(|host| host.issued.is_some())
        };
        self.delegations
            .lock()
            .retain(|name, _| !has_certificate(name));
        let is_proven = self.zone.as_ref().is_some_and(|zone| {
            proves_delegation(
                acme,
                catalog
                    .regions()
                    .map(|region| format!("{}{zone}", region.name)),
                started,
            )
        });
        for name in &self.hosts {
            if self.delegation(name) == Some(Delegation::Pending)
                && (is_proven || resolves(name, catalog).await)
            {
                let since = Delegation::Since(clock::unix_seconds());
                self.delegations.lock().insert(name.clone(), since);
            }
        }
    }
}

/// Whether one of the regions' names has got a certificate since that time, so that the CA finds the nodes' DNS servers. One for the zone's
/// own name proves nothing, because the parent zone may have an A record for it.
fn proves_delegation(acme: &Acme, mut names: impl Iterator<Item = String>, since: u64) -> bool {
    names.any(|name| {
        acme.hosts.get(&name).is_some_and(|host| {
            host.issued.is_some() && host.attempts == 0 && host.attempted_unix >= since
        })
    })
}

/// Whether a name leads to a member. It may still have an old record, match a wildcard, or be in `/etc/hosts`.
async fn resolves(name: &str, catalog: &Catalog) -> bool {
    let address = format!("{name}:443");
    let found = clock::within(LOOKUP_TIMEOUT, discovery::resolve(&address)).await;
    let sockets = found.and_then(Result::ok).unwrap_or_default();
    // The address of a member that advertises a name is not known here.
    let is_member = |ip: IpAddr| {
        let mut advertised = catalog
            .members()
            .map(|node| node.client.parse::<SocketAddr>());
        advertised.any(|address| address.map_or(!ip.is_loopback(), |address| address.ip() == ip))
    };
    sockets.iter().any(|socket| is_member(socket.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_raft::catalog::acme::{Host, Issued, Private};

    /// Proves O-ACM-7b.
    #[test]
    fn only_a_new_certificate_of_a_region_proves_the_delegation() {
        let issued = Issued {
            directory: String::new(),
            chain: String::new(),
            key: Private(String::new()),
            not_before: 0,
            not_after: 1,
        };
        for (name, attempts, attempted_unix, expected) in [
            ("eu.gw.test", 0, 100, true),
            ("eu.gw.test", 0, 99, false),
            ("eu.gw.test", 1, 100, false),
            ("gw.test", 0, 100, false),
        ] {
            let mut acme = Acme::default();
            let host = Host {
                issued: Some(issued.clone()),
                attempts,
                attempted_unix,
                ..Host::default()
            };
            acme.hosts.insert(name.to_owned(), host.into());
            let names = ["eu.gw.test".to_owned()].into_iter();
            assert_eq!(
                proves_delegation(&acme, names, 100),
                expected,
                "{name} {attempts} {attempted_unix}"
            );
        }
    }
}
