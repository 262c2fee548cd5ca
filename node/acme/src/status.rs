//! Reports the state of a node's public certificates to the admin API, `cluster health` and the metrics (O-ACM-4).

use super::{Delegation, Settings, schedule};
use pontoon_findings::Kind;
use pontoon_net::clock;
use pontoon_net::clock::date;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_proto::admin as pb;
use pontoon_proto::peer::Warning;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::{Acme, Host, Issued};

/// How many hosts a node warns about.
const WARNINGS_MAX: usize = 5;

/// Whether stock clients accept the configured certificate for a host.
fn has_fallback(front: &FrontendTls, name: &str) -> bool {
    let configured = front.configured();
    !configured.is_private && configured.serves(name)
}

impl Settings {
    /// The state of the node's own hosts.
    pub fn certificates(&self, catalog: &Catalog) -> Vec<pb::PublicCertificate> {
        self.hosts
            .iter()
            .map(|name| self.describe(catalog.acme(), name))
            .collect()
    }

    /// The hosts that this node orders for, each with whether `pontoon cert renew` includes it by default.
    pub fn renewable<'a>(&'a self, acme: &'a Acme) -> impl Iterator<Item = (&'a str, bool)> {
        // While a host waits for its delegation, the command is meant for that. The CA limits the renewals of the others.
        let is_waiting = self.hosts.iter().any(|name| {
            self.delegation(name).is_some()
                && acme
                    .hosts
                    .get(name)
                    .is_none_or(|host| host.issued.is_none())
        });
        let is_default = move |host: &Host| {
            !host.error.is_empty()
                || host.function.is_none() && !(is_waiting && host.issued.is_some())
        };
        self.wanted(acme)
            .map(move |(name, host)| (name, host.is_none_or(is_default)))
    }

    /// The state of one host.
    pub fn describe(&self, acme: &Acme, name: &str) -> pb::PublicCertificate {
        let host = acme.hosts.get(name).cloned().unwrap_or_default();
        let renewing = acme.renewing_at(name, &self.directory);
        let now = clock::unix_seconds();
        let limit = schedule::limited_until(&renewing);
        let is_ordering = renewing.skips_backoff || schedule::is_in_flight(&host, &renewing, now);
        let unreachable = self
            .unreachable
            .lock()
            .as_ref()
            .map(|error| format!("cannot reach the CA: {error}"));
        pb::PublicCertificate {
            host: name.to_owned(),
            expires_unix: host.issued.as_ref().map_or(0, |issued| issued.not_after),
            error: unreachable
                .filter(|_| host.issued.is_none() || is_ordering)
                .unwrap_or_else(|| host.error.clone()),
            is_ordering,
            limited_until_unix: if limit > now && renewing.has_failed {
                limit
            } else {
                0
            },
        }
    }

    /// The earliest expiry of the certificates that clients depend on.
    pub fn first_expiry(&self, catalog: &Catalog, front: &FrontendTls) -> Option<u64> {
        let now = clock::unix_seconds();
        let ends = self.wanted(catalog.acme()).filter_map(|(name, host)| {
            let end = host?.issued.as_ref()?.not_after;
            (end > now || !has_fallback(front, name)).then_some(end)
        });
        ends.min()
    }

    /// The hosts whose last order has failed, whose certificate has expired, or that can't be ordered for.
    pub fn warnings(&self, node: &str, catalog: &Catalog, front: &FrontendTls) -> Vec<Warning> {
        let acme = catalog.acme();
        let now = clock::unix_seconds();
        let never = Host::default();
        let warn = |(name, host): (&str, Option<&Host>)| {
            let host = host.unwrap_or(&never);
            let (what, cure) = self.trouble(node, acme, name, host, now)?;
            let has_expired = host.issued.as_ref().is_some_and(|one| one.not_after <= now);
            Some(Warning {
                what,
                cure,
                is_problem: has_expired && !has_fallback(front, name),
                kind: Kind::Expiry.into(),
                subject: name.to_owned(),
            })
        };
        let mut warnings = Vec::from_iter(self.wanted(acme).filter_map(warn));
        warnings.sort_by_key(|warning| !warning.is_problem);
        warnings.truncate(WARNINGS_MAX);
        warnings
    }

    /// A host's problem, and its remedy.
    fn trouble(
        &self,
        node: &str,
        acme: &Acme,
        name: &str,
        host: &Host,
        now: u64,
    ) -> Option<(String, String)> {
        let renewing = acme.renewing_at(name, &self.directory);
        let state = match &host.issued {
            Some(issued) if issued.not_after > now => {
                format!("its certificate expires on {}", date(issued.not_after))
            }
            Some(_) => "its certificate has expired".to_owned(),
            None => "it has no public certificate".to_owned(),
        };
        // Its failed order was for another CA, which is no longer configured.
        let is_current = |issued: &Issued| {
            issued.directory == self.directory && now < schedule::last_third(issued)
        };
        if host.issued.as_ref().is_some_and(is_current) && !renewing.is_requested {
            return None;
        }
        if host.issued.is_none() && !schedule::may_add_host(acme, host, now) {
            return Some((
                format!(
                    "the order for {name} waits, because the CA limits new hosts per week, and {state}"
                ),
                "wait, or use a wildcard certificate in tls.client_cert_file".to_owned(),
            ));
        }
        if let Some(error) = &*self.unreachable.lock() {
            return Some((
                format!("node {node} can't reach the CA to order for {name}, and {state}: {error}"),
                format!("check that it can connect to {}", self.directory),
            ));
        }
        match self.delegation(name).filter(|_| host.issued.is_none()) {
            Some(Delegation::Pending) => {
                let failure = match &*host.error {
                    "" => String::new(),
                    error => format!("; an earlier order has failed: {error}"),
                };
                return Some((
                    format!(
                        "{name} has no public certificate yet, because its order waits until that name leads to the nodes{failure}"
                    ),
                    format!(
                        "add the NS and glue records to the parent zone; `pontoon cert renew {name}` orders immediately"
                    ),
                ));
            }
            Some(Delegation::Since(_)) if host.error.is_empty() => {
                return Some((
                    format!("the first certificate for {name} is being ordered"),
                    "wait a few seconds".to_owned(),
                ));
            }
            _ => {}
        }
        if !host.error.is_empty() {
            return Some((
                format!(
                    "the order for {name} has failed, and {state}: {}",
                    host.error
                ),
                format!(
                    "check that {name} resolves to the nodes, and that their port 443 is open; then run `pontoon cert renew {name}`, or \
                     wait: the next order is at {}",
                    clock::utc(schedule::retry_at(host).max(schedule::limited_until(&renewing)))
                ),
            ));
        }
        host.issued
            .as_ref()
            .filter(|issued| issued.not_after <= now)
            .map(|_| {
                (
                    format!("{name} has not been renewed, and {state}"),
                    "check the nodes' clocks, and that the catalog has a quorum".to_owned(),
                )
            })
    }
}
