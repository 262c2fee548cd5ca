//! Gives the client port the catalog's certificates, and drops expired records that no node wants (O-ACM-5).

use super::{CHECK_INTERVAL, Settings};
use pontoon_net::clock;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::tls::make::covers;
use pontoon_net::tls::public::{ByHost, Certified};
use pontoon_peer::Peers;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::{Acme, Host, Step};
use pontoon_raft::catalog::command::{Command, NodeStatus};
use pontoon_raft::group::Group;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long the record of a host without a certificate is kept after its last order, in seconds: the period of the CA's limit.
const FAILURES_KEPT: u64 = 60 * 60;

/// The records that the client port has, so that each certificate is parsed once.
#[derive(Default)]
struct Served {
    records: Arc<Acme>,
    prefers_configured: bool,
    parsed: BTreeMap<String, Parsed>,
}

struct Parsed {
    served: Option<(Certified, u64)>,
    challenge: Option<Certified>,
}

/// Updates the port now, and returns the task that keeps doing so.
pub(super) fn follow(
    catalog: Group<Catalog>,
    peers: Peers,
    front: FrontendTls,
    settings: Option<Arc<Settings>>,
) -> impl Future<Output = ()> {
    let mut served = Served::default();
    let mut changed = catalog.changed();
    let group = catalog.clone();
    let mut update = move || {
        let state = group.state();
        let wanted = wanted(&state, &peers, settings.as_deref());
        // A node without `[acme]` must not replace the other nodes' public certificates with a private one.
        let is_unused = wanted.as_ref().is_some_and(Vec::is_empty);
        let prefers_configured =
            settings.is_none() && (is_unused || !front.configured().is_private);
        served.update(state.acme(), prefers_configured, &front);
        let wanted = wanted.filter(|_| group.status().leader == Some(peers.at().node))?;
        let mut hosts = state.acme().hosts.iter();
        let (name, host) =
            hosts.find(|(name, host)| is_obsolete(name, host, &wanted, clock::unix_seconds()))?;
        Some(Command::Acme {
            host: name.clone(),
            step: Step::Drop {
                after: host.attempted_unix,
            },
        })
    };
    update();
    async move {
        loop {
            if let Some(drop) = update() {
                let _or_repeated = catalog.propose(drop, CHECK_INTERVAL).await;
            }
            if let Ok(Err(_stopped)) = tokio::time::timeout(CHECK_INTERVAL, changed.changed()).await
            {
                return;
            }
        }
    }
}

/// The hosts that any node orders for; `None` while a node's are unknown.
fn wanted(catalog: &Catalog, peers: &Peers, own: Option<&Settings>) -> Option<Vec<String>> {
    if !catalog.can_serve() || catalog.acme().hosts.is_empty() {
        return None;
    }
    let mut all = own.map(Settings::patterns).unwrap_or_default();
    for node in catalog.members() {
        if node.at.node != peers.at().node && node.status == NodeStatus::Member {
            all.extend(peers.state(node.at.node)?.acme_hosts);
        }
    }
    Some(all)
}

fn is_obsolete(name: &str, host: &Host, wanted: &[String], now: u64) -> bool {
    let end = host
        .issued
        .as_ref()
        .map_or(host.attempted_unix + FAILURES_KEPT, |issued| {
            issued.not_after
        });
    let is_wanted = if host.function.is_some() {
        covers(wanted, name)
    } else {
        wanted.iter().any(|one| one == name)
    };
    end <= now && !is_wanted
}

impl Served {
    fn update(&mut self, acme: &Arc<Acme>, prefers_configured: bool, front: &FrontendTls) {
        if Arc::ptr_eq(acme, &self.records) && prefers_configured == self.prefers_configured {
            return;
        }
        let mut certificates = ByHost {
            prefers_configured,
            ..ByHost::default()
        };
        self.parsed
            .retain(|name, _| acme.hosts.get(name) == self.records.hosts.get(name));
        for (name, host) in &acme.hosts {
            let Parsed { served, challenge } =
                self.parsed.entry(name.clone()).or_insert_with(|| {
                    let issued = host.issued.as_ref();
                    let served =
                        issued.and_then(|one| Certified::parse(&one.chain, &one.key.0).ok());
                    Parsed {
                        served: served.map(|(certified, validity)| (certified, validity.end)),
                        challenge: host
                            .challenge
                            .and_then(|one| Certified::challenge(name, &one).ok()),
                    }
                });
            certificates
                .served
                .extend(served.clone().map(|one| (name.clone(), one)));
            certificates
                .challenges
                .extend(challenge.clone().map(|one| (name.clone(), one)));
        }
        front.set_public(certificates);
        self.records = Arc::clone(acme);
        self.prefers_configured = prefers_configured;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::FunctionId;

    /// Proves O-ACM-5b.
    #[test]
    fn o_acm_5_record_is_dropped_only_once_it_is_unwanted_and_over() {
        let wanted = ["gw.test", "*.apps.test"].map(str::to_owned);
        let function = Some(FunctionId::from_random([1; 16]));
        for (name, function, now, expected) in [
            ("gw.test", None, 9_000, false),
            ("old.test", None, 3_599, false),
            ("old.test", None, 3_600, true),
            ("old.apps.test", None, 3_600, true),
            ("f.apps.test", function, 9_000, false),
            ("f.old.test", function, 9_000, true),
        ] {
            let host = Host {
                function,
                ..Host::default()
            };
            assert_eq!(is_obsolete(name, &host, &wanted, now), expected, "{name}");
        }
    }
}
