//! The certificates that the cluster gets from an ACME CA, and the orders that it has made for them (O-ACM).
//!
//! They are in the catalog so that one node orders, any node responds to the challenge, all serve the result, and the backoff
//! survives restarts. Exports have none of this; backups have the accounts and the certificates.

use super::reply::Reply;
use super::valid::{self, ensure};
use super::{Catalog, Outcome};
use crate::format::{ACME_FORMAT, ACME_LIMITS_FORMAT, ACME_RENEWAL_FORMAT};
use imbl::OrdMap;
use pontoon_proto::id::FunctionId;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// How many of the last orders and first certificates are remembered, for the CA's rate limits.
const REMEMBERED: usize = 100;

/// How many orders without a certificate are remembered for each host. Let's Encrypt allows this many per hour.
pub const FAILURES_MAX: usize = 5;

/// A text with a private key. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Private(pub String);

impl fmt::Debug for Private {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Private(..)")
    }
}

/// A certificate of the CA. Times are in seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The URL of the CA's directory.
    pub directory: String,
    /// The certificate and its intermediates, PEM.
    pub chain: String,
    /// Its key, PEM.
    pub key: Private,
    /// The beginning of its validity.
    pub not_before: u64,
    /// The end of its validity.
    pub not_after: u64,
}

/// A host name that needs a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Set for the host of a function, whose deletion removes it.
    pub function: Option<FunctionId>,
    /// The last certificate, even if it has expired.
    pub issued: Option<Issued>,
    /// The SHA-256 of the key authorization, while the CA validates the host (RFC 8737 3).
    pub challenge: Option<[u8; 32]>,
    /// The number of orders since the last certificate, including one in flight.
    pub attempts: u32,
    /// When the last order began, in seconds since 1970.
    pub attempted_unix: u64,
    /// The error of the last order that has failed since the last certificate.
    pub error: String,
}

/// The state of a host between two certificates, from format 9 on. Times are in seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewing {
    /// When its last orders began.
    pub orders: Vec<u64>,
    /// The last order has failed, so none is in flight.
    pub has_failed: bool,
    /// The CA has asked for no order before this time. Format 9 does not store which CA that was.
    pub retry_after: u64,
    /// An operator or the CA has asked for a new certificate.
    pub is_requested: bool,
    /// No order has begun since that request.
    pub skips_backoff: bool,
}

/// All ACME records of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acme {
    /// The credentials of the account, as JSON, by the URL of the CA's directory.
    pub accounts: OrdMap<String, Private>,
    /// The hosts, by their names in lower case.
    pub hosts: OrdMap<String, Arc<Host>>,
    /// When the last orders began.
    pub orders: Vec<u64>,
    /// When the last hosts got their first certificate.
    pub first_certificates: Vec<u64>,
    /// By host; see [`Acme::renewing`]. Snapshots store it in a part of its own.
    #[serde(skip)]
    pub(super) renewing: OrdMap<String, Renewing>,
    /// The time before which a CA wants no order, by host and the URL of its directory. Snapshots store it in a part of its own.
    #[serde(skip)]
    pub(super) retry_after: OrdMap<(String, String), u64>,
}

/// A change of the records of one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// The host of this function needs a certificate.
    Want(FunctionId),
    /// A node begins an order. It is rejected unless `after` is the host's last one, so that only one node does.
    Order {
        /// The host's `attempted_unix`, as the node knows it.
        after: u64,
        /// The node's wall clock, in seconds since 1970.
        unix: u64,
    },
    /// The order has created an account.
    Account {
        /// The URL of the CA's directory.
        directory: String,
        /// The account's credentials.
        credentials: Private,
    },
    /// The CA is about to validate the host.
    Challenge([u8; 32]),
    /// The order has succeeded.
    Issued(Issued),
    /// The order has failed.
    Failed(String),
    /// The CA has asked for no order before this time. This and the following steps need format 9.
    RetryAfter(u64),
    /// The host needs a new certificate now.
    Renew,
    /// The host is no longer wanted. It is rejected if it has had another order than this one.
    Drop {
        /// The host's `attempted_unix`.
        after: u64,
    },
    /// A certificate from a backup, for a host that has none.
    Restore(Option<FunctionId>, Issued),
    /// As `RetryAfter`, for the CA with this directory. It needs format 10.
    RetryAfterOf(String, u64),
}

fn remember(times: &mut Vec<u64>, unix: u64, max: usize) {
    times.push(unix);
    times.drain(..times.len().saturating_sub(max));
}

impl Acme {
    /// The state of a host since its last certificate. Orders from before format 9 count as made at the time of the last one.
    pub fn renewing(&self, name: &str) -> Renewing {
        self.renewing.get(name).cloned().unwrap_or_else(|| {
            let host = self.hosts.get(name);
            let orders = host
                .map(|host| vec![host.attempted_unix; FAILURES_MAX.min(host.attempts as usize)]);
            Renewing {
                orders: orders.unwrap_or_default(),
                ..Renewing::default()
            }
        })
    }

    /// The same, with the `Retry-After` of the CA that has this directory.
    pub fn renewing_at(&self, name: &str, directory: &str) -> Renewing {
        let mut renewing = self.renewing(name);
        let asked = self
            .retry_after
            .get(&(name.to_owned(), directory.to_owned()));
        renewing.retry_after = renewing.retry_after.max(asked.copied().unwrap_or(0));
        renewing
    }

    pub(super) fn remove_function(&mut self, function: FunctionId) {
        let hosts = self.hosts.iter();
        let names = hosts.filter(|(_, host)| host.function == Some(function));
        for name in names.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.hosts.remove(&name);
            self.renewing.remove(&name);
        }
    }
}

impl Catalog {
    pub(super) fn acme_step(&mut self, name: String, step: Step) -> Outcome {
        self.in_format(ACME_FORMAT, "ACME certificates need")?;
        valid::filled("a host", &name)?;
        if matches!(
            step,
            Step::RetryAfter(_) | Step::Renew | Step::Drop { .. } | Step::Restore(..)
        ) {
            self.in_format(ACME_RENEWAL_FORMAT, "this change of a certificate needs")?;
        }
        if matches!(step, Step::RetryAfterOf(..)) {
            self.in_format(ACME_LIMITS_FORMAT, "the limit of one CA needs")?;
        }
        let has_renewing = self.format() >= ACME_RENEWAL_FORMAT;
        let known = self.records.acme.hosts.get(&name);
        let mut host = known.map(|host| Host::clone(host)).unwrap_or_default();
        let mut renewing = self.records.acme.renewing(&name);
        match &step {
            Step::Want(function) | Step::Restore(Some(function), _)
                if self.function(*function).is_none() =>
            {
                return Err(Reply::NotFound(format!("there is no function {function}")));
            }
            Step::Order { after, unix } if *after != host.attempted_unix || unix == after => {
                return Err(Reply::Conflict(format!("another node orders for {name}")));
            }
            Step::Drop { after } if *after != host.attempted_unix => {
                return Err(Reply::Conflict(format!("another node orders for {name}")));
            }
            Step::Restore(..) if host.issued.is_some() => return Ok(()),
            Step::Want(_) | Step::Order { .. } | Step::Renew | Step::Restore(..) => {}
            Step::Account { .. } if has_renewing => {}
            _ => ensure(known.is_some(), || format!("{name} has no order"))?,
        }
        let acme = Arc::make_mut(&mut self.records.acme);
        match step {
            Step::Want(function) => host.function = Some(function),
            Step::Order { unix, .. } => {
                host.attempts = host.attempts.saturating_add(1);
                host.attempted_unix = unix;
                remember(&mut acme.orders, unix, REMEMBERED);
                remember(&mut renewing.orders, unix, FAILURES_MAX);
                renewing.has_failed = false;
                renewing.skips_backoff = false;
            }
            Step::Account {
                directory,
                credentials,
            } => {
                acme.accounts.insert(directory, credentials);
                return Ok(());
            }
            Step::Challenge(digest) => host.challenge = Some(digest),
            Step::Issued(issued) => {
                if host.issued.replace(issued).is_none() {
                    remember(
                        &mut acme.first_certificates,
                        host.attempted_unix,
                        REMEMBERED,
                    );
                }
                host.challenge = None;
                host.attempts = 0;
                host.error = String::new();
                renewing = Renewing::default();
            }
            Step::Failed(error) => {
                (host.challenge, host.error) = (None, error);
                renewing.has_failed = true;
            }
            Step::RetryAfter(unix) => renewing.retry_after = unix,
            Step::RetryAfterOf(directory, unix) => {
                let pending = acme
                    .retry_after
                    .clone()
                    .into_iter()
                    .filter(|(_, until)| *until > host.attempted_unix);
                acme.retry_after = pending.chain([((name.clone(), directory), unix)]).collect();
            }
            Step::Renew => (renewing.is_requested, renewing.skips_backoff) = (true, true),
            Step::Drop { .. } => {
                acme.hosts.remove(&name);
                acme.renewing.remove(&name);
                return Ok(());
            }
            Step::Restore(function, issued) => {
                host = Host {
                    function,
                    attempted_unix: issued.not_before,
                    issued: Some(issued),
                    ..Host::default()
                };
                renewing = Renewing::default();
            }
        }
        if has_renewing && renewing != Renewing::default() {
            acme.renewing.insert(name.clone(), renewing);
        } else {
            acme.renewing.remove(&name);
        }
        acme.hosts.insert(name, Arc::new(host));
        Ok(())
    }

    /// The ACME records. The pointer changes when they do.
    pub fn acme(&self) -> &Arc<Acme> {
        &self.records.acme
    }
}
