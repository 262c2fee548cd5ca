//! Computes a node's own warnings for `pontoon cluster health`, such as an expiring certificate or a second cluster.

use super::parts::Parts;
use crate::admin::kind_of_failures;
use crate::config::Config;
use crate::config::raw::TimingName;
use pontoon_auth::{Authority, Expiry};
use pontoon_ctl::findings::Kind;
use pontoon_net::clock;
use pontoon_net::clock::date;
use pontoon_net::text::shell_word;
use pontoon_net::tls::Tls;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::tls::renewal::RenewalStatus;
use pontoon_proto::format::FORMAT;
use pontoon_proto::peer::Warning;
use pontoon_proxy::peer::{Detour, Peers};
use pontoon_proxy::telemetry::activity::Activity;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::Node;
use pontoon_raft::cluster::Cluster;
use std::path::Path;
use std::time::Duration;

const DAY: u64 = 24 * 60 * 60;

/// How long before its expiry a certificate that the node does not renew is reported, in seconds.
const CERTIFICATE_NOTICE: u64 = 30 * DAY;

/// The same for a CA, whose replacement needs a new token at every sidecar.
const CA_NOTICE: u64 = 365 * DAY;

/// The longest supported round trip between two voters, in milliseconds.
const ROUND_TRIP_MAX_MS: u64 = 400;

/// The limit if `cluster.timing` is set, because that rules out `far`.
const FIXED_TIMING_MAX_MS: u64 = 250;

/// The allowance for a node's own delay in a measured round trip.
const ROUND_TRIP_SLACK: Duration = Duration::from_millis(20);

pub(super) fn of_node(parts: &Parts) -> impl Fn() -> Vec<Warning> + Send + Sync + 'static {
    let config = parts.config.clone();
    let cluster = parts.cluster.clone();
    let authority = parts.authority.clone();
    let tls = parts.peers.tls().cloned();
    let front = parts.clients.frontend.clone();
    let peers = parts.peers.clone();
    let activity = parts.activity.clone();
    let dns = parts.dns.clone();
    let resources = super::resources::watch(config.clone(), parts.counters.clone());
    move || {
        let catalog = cluster.catalog().state();
        let warnings = [
            second_cluster(&config, &catalog),
            held_format(&config, &catalog),
            tls.as_ref().and_then(|tls| own_certificate(&config, tls)),
            tls.as_ref().and_then(|tls| ca(&config, tls)),
            front
                .as_ref()
                .and_then(|front| client_certificate(&config, front)),
            authority
                .as_ref()
                .and_then(|authority| authority_token(&config, authority)),
            early_failures(&config, &activity),
        ];
        let acme = config.acme.iter().zip(&front);
        let of_acme = acme.flat_map(|(acme, front)| acme.warnings(&config.name, &catalog, front));
        let detours = catalog
            .members()
            .filter_map(|node| detour(&config, &catalog, &peers, node));
        let distant = catalog
            .members()
            .filter_map(|node| distance(&config, &cluster, &peers, node));
        warnings
            .into_iter()
            .flatten()
            .chain(config.missing_names(tls.as_ref(), front.as_ref()))
            .chain(of_acme)
            .chain(dns.iter().flat_map(|dns| dns.warnings(&config.name)))
            .chain(detours)
            .chain(distant)
            .chain(resources.borrow().clone())
            .collect()
    }
}

fn warning(kind: Kind, what: String, cure: impl Into<String>) -> Warning {
    Warning {
        kind: kind.into(),
        what,
        cure: cure.into(),
        ..Warning::default()
    }
}

/// Reports the calls that have failed before their function was known, so that no function has them.
fn early_failures(config: &Config, activity: &Activity) -> Option<Warning> {
    let failures = activity.traffic.early_failures();
    Some(warning(
        kind_of_failures(&failures)?,
        format!(
            "node {} has failed calls before their authorization: {} failed in 5 min (the last: {})",
            config.name, failures.failed, failures.cause
        ),
        "see the `call` lines in its log",
    ))
}

fn detour(config: &Config, catalog: &Catalog, peers: &Peers, to: &Node) -> Option<Warning> {
    let Detour { via, cause } = peers.detour(to.at.node)?;
    let what = format!(
        "node {} reaches {} only through {}: {cause}",
        config.name,
        to.name,
        catalog.node(via)?.name
    );
    let cure =
        "repair the network or firewall between them; direct connections return within a minute";
    Some(Warning {
        subject: format!("{}/{}", config.name, to.name),
        ..warning(Kind::Detour, what, cure)
    })
}

/// Reports a node that votes in a group with this one, and is too far away. Of each pair, the node with the lower number reports.
fn distance(config: &Config, cluster: &Cluster, peers: &Peers, to: &Node) -> Option<Warning> {
    let (limit_ms, cure) = if config.timing == TimingName::Auto {
        (ROUND_TRIP_MAX_MS, "shorten the route between them")
    } else {
        (
            FIXED_TIMING_MAX_MS,
            "remove cluster.timing from all nodes, and restart them",
        )
    };
    let pair = [cluster.at().node, to.at.node];
    let is_beyond = |time: &Duration| *time > Duration::from_millis(limit_ms) + ROUND_TRIP_SLACK;
    let round_trip = peers.rtt_floor(to.at.node).filter(is_beyond)?;
    let directories = cluster
        .regions()
        .into_iter()
        .map(|(_, group)| group.status());
    let mut groups = directories.chain([cluster.catalog().status()]);
    let vote_together = groups.any(|status| pair.iter().all(|node| status.voters.contains(node)));
    let what = format!(
        "nodes {} and {} are {} ms apart, and a quorum works only up to {limit_ms} ms",
        config.name,
        to.name,
        round_trip.as_millis()
    );
    (vote_together && pair[0] < pair[1]).then(|| Warning {
        subject: format!("{}/{}", config.name, to.name),
        ..warning(Kind::Distance, what, cure)
    })
}

fn second_cluster(config: &Config, catalog: &Catalog) -> Option<Warning> {
    let founds_alone = config.bootstrap && config.members.len() == 1 && config.number().is_some();
    (founds_alone && catalog.members().count() > 1).then(|| {
        warning(
            Kind::Setting,
            format!("node {} would bootstrap a second cluster if it lost its data directory", config.name),
            "add `bootstrap = false` under [cluster] in its configuration (cluster.bootstrap = false), and restart it",
        )
    })
}

fn held_format(config: &Config, catalog: &Catalog) -> Option<Warning> {
    let name = &config.name;
    let held = config.max_format;
    let stored = catalog.format();
    (held < FORMAT).then(|| {
        if stored > held {
            warning(
                Kind::Setting,
                format!("node {name} has cluster.max_format = {held}, but the stored format is {stored} already"),
                "remove that setting; a rollback is no longer possible",
            )
        } else {
            warning(
                Kind::Setting,
                format!("the stored format is held at {held} by node {name}, so features of format {FORMAT} are rejected"),
                "once you need no rollback, remove cluster.max_format from its configuration, and restart it",
            )
        }
    })
}

/// Describes a certificate that expires within `notice`.
fn expiring(config: &Config, key: &str, until: u64, notice: u64) -> Option<String> {
    let now = clock::unix_seconds();
    let verb = if until <= now { "expired" } else { "expires" };
    (until < now + notice).then(|| {
        format!(
            "the certificate in {key} of node {} {verb} on {}",
            config.name,
            date(until)
        )
    })
}

const REPLACE: &str = "write a new one into that file; no restart is needed";

fn own_certificate(config: &Config, tls: &Tls) -> Option<Warning> {
    let name = &config.name;
    let until = tls.expiry().node;
    let soon = expiring(config, "tls.cert_file", until, CERTIFICATE_NOTICE);
    match tls.renews() {
        RenewalStatus::External(_) => None,
        RenewalStatus::Never => Some(warning(Kind::Expiry, soon?, REPLACE)),
        RenewalStatus::Cannot { why, due } => {
            // Without `tls.ca_key_file` the key may be offline on purpose, and nothing needs to be done yet.
            let expects_key = config
                .tls
                .as_ref()
                .is_some_and(|tls| tls.renewal.ca_key.is_some());
            if !expects_key && soon.is_none() && clock::unix_seconds() < due {
                return None;
            }
            let expires = expiring(config, "tls.cert_file", until, u64::from(u32::MAX))?;
            let directory = tls.files().cert.parent().unwrap_or(Path::new("."));
            Some(warning(
                Kind::Expiry,
                format!("{expires}, and the node can't renew it: {why}"),
                format!(
                    "give it the CA's key, or run `pontoon cert node --ca CA-DIR --name {name} --out {} --force` there; no restart is needed",
                    shell_word(&directory.to_string_lossy())
                ),
            ))
        }
    }
}

fn ca(config: &Config, tls: &Tls) -> Option<Warning> {
    Some(warning(
        Kind::Expiry,
        expiring(config, "tls.ca_file", tls.expiry().ca, CA_NOTICE)?,
        "replace the CA, as described under [tls] in configuration.md; sidecars then need new tokens",
    ))
}

fn client_certificate(config: &Config, front: &FrontendTls) -> Option<Warning> {
    let what = expiring(
        config,
        "tls.client_cert_file",
        front.expires(),
        CERTIFICATE_NOTICE,
    )?;
    (!front.is_that_of_node()).then(|| warning(Kind::Expiry, what, REPLACE))
}

fn authority_token(config: &Config, authority: &Authority) -> Option<Warning> {
    let Expiry::Soon(at) = authority.expiry()? else {
        return None;
    };
    Some(warning(
        Kind::Expiry,
        format!(
            "the token of node {} for the authority expires at {}",
            config.name,
            clock::utc(at)
        ),
        "write a new token into authority.credential_file; no restart is needed",
    ))
}
