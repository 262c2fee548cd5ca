//! Gets and renews the client port's certificates from an ACME CA, by TLS-ALPN-01 (O-ACM).
//!
//! The catalog has the hosts, orders, challenges and certificates. Every node serves what it finds there. A node with `[acme]` also
//! makes each `order` that its `schedule` says is due, unless another node has recorded it first.

mod order;
mod schedule;

pub use schedule::is_limited;

use pontoon_net::tls::dial::Trust;
use pontoon_net::tls::explain::date;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::tls::public::{ByHost, Certified};
use pontoon_net::{clock, tasks};
use pontoon_proto::admin as pb;
use pontoon_proto::peer::Warning;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::{Acme, Host, Issued};
use pontoon_raft::group::Group;
use pontoon_raft::machine::ISOLATION_FORMAT;
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How often the schedule is checked, besides after each change of the catalog.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How many hosts a node warns about.
const WARNINGS_MAX: usize = 5;

/// The validated `[acme]` table.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The account's contact.
    pub email: String,
    /// The URL of the CA's directory.
    pub directory: String,
    /// The CAs of that URL's certificate; `None` for the system's.
    pub trust: Option<Trust>,
    /// The node's public names, in lower case.
    pub hosts: Vec<String>,
    /// `clients.function_domain`.
    pub function_domain: Option<String>,
}

impl Settings {
    /// The hosts that this node orders for: its own first, then the function hosts that have been requested.
    fn wanted<'a>(&'a self, acme: &'a Acme) -> impl Iterator<Item = (&'a str, Option<&'a Host>)> {
        let own = self.hosts.iter();
        let own = own.map(|name| (name.as_str(), acme.hosts.get(name).map(AsRef::as_ref)));
        let functions = acme.hosts.iter().filter(|(name, host)| {
            let domain = name.split_once('.').map(|(_, domain)| domain);
            host.function.is_some() && domain == self.function_domain.as_deref()
        });
        own.chain(functions.map(|(name, host)| (name.as_str(), Some(&**host))))
    }

    /// The state of the node's own hosts, for the admin API.
    pub fn certificates(&self, catalog: &Catalog) -> Vec<pb::PublicCertificate> {
        let describe = |name: &String| {
            let host = catalog.acme().hosts.get(name);
            let issued = host.and_then(|host| host.issued.as_ref());
            pb::PublicCertificate {
                host: name.clone(),
                expires_unix: issued.map_or(0, |issued| issued.not_after),
                error: host.map(|host| host.error.clone()).unwrap_or_default(),
            }
        };
        self.hosts.iter().map(describe).collect()
    }

    /// The hosts whose last order has failed, whose certificate has expired, or that can't be ordered for.
    pub fn warnings(&self, catalog: &Catalog) -> Vec<Warning> {
        if catalog.format() < ISOLATION_FORMAT && catalog.format_supported() < ISOLATION_FORMAT {
            return vec![Warning {
                what: format!("ACME certificates need the stored format {ISOLATION_FORMAT}"),
                cure: "upgrade all nodes, and remove cluster.max_format".to_owned(),
            }];
        }
        let acme = catalog.acme();
        let now = clock::unix_seconds();
        let warn = |(name, host): (&str, Option<&Host>)| {
            let host = host?;
            let state = match &host.issued {
                Some(issued) if issued.not_after > now => {
                    format!("its certificate expires on {}", date(issued.not_after))
                }
                Some(_) => "its certificate has expired".to_owned(),
                None => "it has no public certificate".to_owned(),
            };
            if host.issued.is_none() && !schedule::may_add_host(acme, host, now) {
                return Some(Warning {
                    what: format!(
                        "the order for {name} waits, because the CA limits new hosts per week, and {state}"
                    ),
                    cure: "wait, or use a wildcard certificate in tls.client_cert_file".to_owned(),
                });
            }
            let has_expired = host.issued.as_ref().is_some_and(|one| one.not_after <= now);
            if has_expired && host.error.is_empty() {
                return Some(Warning {
                    what: format!("{name} has not been renewed, and {state}"),
                    cure: "check the nodes' clocks, and that the catalog has a quorum".to_owned(),
                });
            }
            // The order was for another CA, which is no longer configured.
            let is_current = |issued: &Issued| {
                issued.directory == self.directory && now < schedule::last_third(issued)
            };
            (!host.error.is_empty() && !host.issued.as_ref().is_some_and(is_current)).then(|| Warning {
                what: format!("the order for {name} has failed, and {state}: {}", host.error),
                cure: format!(
                    "check that {name} resolves to the nodes, that their port 443 is open, and that they can reach {}; the next order \
                     is at {}",
                    self.directory,
                    clock::utc(schedule::retry_at(host))
                ),
            })
        };
        self.wanted(acme)
            .filter_map(warn)
            .take(WARNINGS_MAX)
            .collect()
    }
}

/// Makes the data directory private, because the catalog holds the certificates' keys.
pub fn protect(data_dir: &Path) {
    if let Err(error) = fs::set_permissions(data_dir, Permissions::from_mode(0o700)) {
        tracing::warn!(%error, "cannot make the data directory private: check that other users can't read it");
    }
}

/// Serves the catalog's certificates from now on, and orders those that are due if there are `settings`.
pub fn start(catalog: &Group<Catalog>, front: &FrontendTls, settings: Option<Arc<Settings>>) {
    let mut served = Served::default();
    served.update(catalog.state().acme(), front);
    let group = catalog.clone();
    let front = front.clone();
    let mut changed = catalog.changed();
    tasks::spawn(tasks::Kind::Worker, "public certificates", async move {
        loop {
            served.update(group.state().acme(), &front);
            if changed.changed().await.is_err() {
                return;
            }
        }
    });
    if let Some(settings) = settings {
        tasks::spawn(
            tasks::Kind::Worker,
            "ACME",
            keep_current(catalog.clone(), settings),
        );
    }
}

async fn keep_current(catalog: Group<Catalog>, settings: Arc<Settings>) {
    let started = clock::unix_seconds();
    let mut changed = catalog.changed();
    loop {
        let state = catalog.state();
        let now = clock::unix_seconds();
        let facts = schedule::Facts {
            acme: state.acme(),
            directory: &settings.directory,
            started,
            now,
        };
        let due = settings
            .wanted(state.acme())
            .find(|(_, host)| facts.is_due(*host));
        if let Some((name, host)) = due.filter(|_| state.format() >= ISOLATION_FORMAT) {
            let after = host.map_or(0, |host| host.attempted_unix);
            if order::run(&catalog, &settings, name, after).await {
                continue;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        } else if let Ok(Err(_stopped)) =
            tokio::time::timeout(CHECK_INTERVAL, changed.changed()).await
        {
            return;
        }
    }
}

/// The records that the client port has, so that each certificate is parsed once.
#[derive(Default)]
struct Served {
    records: Arc<Acme>,
    parsed: BTreeMap<String, [Option<Certified>; 2]>,
}

impl Served {
    fn update(&mut self, acme: &Arc<Acme>, front: &FrontendTls) {
        if Arc::ptr_eq(acme, &self.records) {
            return;
        }
        let mut certificates = ByHost::default();
        self.parsed
            .retain(|name, _| acme.hosts.get(name) == self.records.hosts.get(name));
        for (name, host) in &acme.hosts {
            let [served, challenge] = self.parsed.entry(name.clone()).or_insert_with(|| {
                let issued = host.issued.as_ref();
                let served = issued.and_then(|one| Certified::parse(&one.chain, &one.key.0).ok());
                let challenge = host
                    .challenge
                    .and_then(|one| Certified::challenge(name, &one).ok());
                [served.map(|(certified, _)| certified), challenge]
            });
            let entry = |found: &Option<Certified>| Some((name.clone(), found.clone()?));
            certificates.served.extend(entry(served));
            certificates.challenges.extend(entry(challenge));
        }
        front.set_public(certificates);
        self.records = Arc::clone(acme);
    }
}
