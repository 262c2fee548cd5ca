//! Collects the facts from which a node's own warnings are computed.

use super::parts::Parts;
use crate::config::Config;
use crate::config::raw::TimingName;
use pontoon_admin::{OwnCertificate, OwnFacts, PeerPath};
use pontoon_auth::Expiry;
use pontoon_net::clock;
use pontoon_net::tls::Tls;
use pontoon_peer::Peers;
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::Warning;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::cluster::Cluster;
use std::path::Path;

pub(super) fn of_node(parts: &Parts) -> impl Fn() -> Vec<Warning> + Send + Sync + 'static {
    let config = parts.config.clone();
    let cluster = parts.cluster.clone();
    let authority = parts.authority.clone();
    let front = parts.clients.frontend.clone();
    let peers = parts.peers.clone();
    let traffic = parts.activity.traffic.clone();
    let dns = parts.dns.clone();
    let resources = super::resources::watch(config.clone(), parts.counters.clone());
    let counters = parts.counters.clone();
    let deliveries = parts.deliveries.clone();
    move || {
        let catalog = cluster.catalog().state();
        let missing = config.missing_names(peers.tls(), front.as_ref());
        let acme = config.acme.iter().zip(&front);
        let reported = (missing.into_iter().map(|missing| missing.warning))
            .chain(acme.flat_map(|(acme, front)| acme.warnings(&config.name, &catalog, front)))
            .chain(dns.iter().flat_map(|dns| dns.warnings(&config.name)))
            .chain(deliveries.warning(&config.name));
        let founds_alone =
            config.bootstrap && config.members.len() == 1 && config.number().is_some();
        let resources = *resources.borrow();
        let facts = OwnFacts {
            name: config.name.clone(),
            now: clock::unix_seconds(),
            would_found_second_cluster: founds_alone && catalog.members().count() > 1,
            held_format: Some(config.max_format).filter(|held| *held < FORMAT),
            stored_format: catalog.format(),
            has_fixed_timing: config.timing != TimingName::Auto,
            certificate: peers.tls().map(|tls| certificate(&config, tls)),
            client_certificate_expiry: front
                .as_ref()
                .filter(|front| !front.is_that_of_node())
                .map(|front| front.expires()),
            authority_token_expiry: match authority
                .as_ref()
                .and_then(|authority| authority.expiry())
            {
                Some(Expiry::Soon(at)) => Some(at),
                _ => None,
            },
            early_failures: traffic.early_failures(),
            reported: reported.collect(),
            paths: paths(&cluster, &catalog, &peers),
            disk: resources.disk,
            has_rejected_clients: resources.has_rejected_clients,
            memory_user: counters.memory_user(super::resources::REJECTIONS_SHOWN_FOR),
        };
        facts.warnings()
    }
}

fn certificate(config: &Config, tls: &Tls) -> OwnCertificate {
    let expiry = tls.expiry();
    OwnCertificate {
        expiry: expiry.node,
        ca_expiry: expiry.ca,
        renewal: tls.renews(),
        expects_ca_key: config
            .tls
            .as_ref()
            .is_some_and(|tls| tls.renewal.ca_key.is_some()),
        directory: tls.files().cert.parent().unwrap_or(Path::new(".")).into(),
    }
}

fn paths(cluster: &Cluster, catalog: &Catalog, peers: &Peers) -> Vec<PeerPath> {
    let own = cluster.at().node;
    let votes_with = |node: NodeId| {
        let directories = cluster
            .regions()
            .into_iter()
            .map(|(_, group)| group.status());
        let mut groups = directories.chain([cluster.catalog().status()]);
        own < node
            && groups.any(|group| group.voters.contains(&own) && group.voters.contains(&node))
    };
    let paths = catalog.members().map(|to| PeerPath {
        to: to.name.clone(),
        detour: peers.detour(to.at.node).and_then(|detour| {
            Some((
                catalog.node(detour.via)?.name.clone(),
                detour.cause.to_string(),
            ))
        }),
        between_voters: peers
            .rtt_floor(to.at.node)
            .filter(|time| *time > PeerPath::NEAR && votes_with(to.at.node)),
    });
    paths.collect()
}
