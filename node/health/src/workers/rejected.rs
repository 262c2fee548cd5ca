//! Remembers the sidecars that this node has rejected for a reason that needs their operator, until their hosts attach again (O-WRN-10b).

use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::{KeyId, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// A sidecar repeats the report of another user's listener every 20 s.
const REPORT_KEPT_FOR: Duration = Duration::from_secs(60);

/// The maximum number of hosts. Each is a note in every ping.
const HOSTS_MAX: usize = 16;

/// The rejected sidecars, by host name. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct RejectedSidecars(Arc<Mutex<BTreeMap<String, Rejection>>>);

/// The reason for a rejection that only the machine's operator can remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RejectedFor {
    /// This worker key has expired.
    ExpiredKey(KeyId),
    /// The sidecar has this version, which is not served.
    OldBuild(String),
    /// The sidecar has reported that another user's server has its worker's port, in these words.
    ForeignListener(String),
}

#[derive(Debug)]
struct Rejection {
    reason: RejectedFor,
    at: Instant,
    /// The host's workers in the first listing afterwards. Any other has attached since, possibly at another node.
    earlier_workers: Option<BTreeSet<WorkerId>>,
}

impl Rejection {
    fn is_current(&self) -> bool {
        let is_report = matches!(self.reason, RejectedFor::ForeignListener(_));
        self.at.elapsed() < if is_report { REPORT_KEPT_FOR } else { KEPT_FOR }
    }
}

impl RejectedSidecars {
    /// Returns whether the rejection is new.
    pub fn reject(&self, host: &str, reason: RejectedFor) -> bool {
        let mut hosts = self.0.lock();
        hosts.retain(|_, one| one.is_current());
        let rejection = Rejection {
            reason: reason.clone(),
            at: clock::now(),
            earlier_workers: None,
        };
        (hosts.len() < HOSTS_MAX || hosts.contains_key(host))
            && hosts
                .insert(host.to_owned(), rejection)
                .is_none_or(|known| known.reason != reason)
    }

    /// Forgets a host's rejection, because a sidecar of it has attached.
    pub fn attach(&self, host: &str) {
        self.0.lock().remove(host);
    }

    /// The hosts with their reasons. `workers_of` returns the current workers of a host.
    pub fn list(
        &self,
        workers_of: impl Fn(&str) -> BTreeSet<WorkerId>,
    ) -> Vec<(String, RejectedFor)> {
        let mut hosts = self.0.lock();
        hosts.retain(|host, one| {
            let workers = workers_of(host);
            let earlier = one.earlier_workers.get_or_insert_with(|| workers.clone());
            workers.is_subset(earlier) && one.is_current()
        });
        hosts
            .iter()
            .map(|(host, one)| (host.clone(), one.reason.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn o_wrn_10b_rejection_lasts_a_day_or_until_its_host_attaches_at_any_node() {
        let rejected = RejectedSidecars::default();
        let key = || RejectedFor::ExpiredKey(KeyId::from_random([1; 16]));
        let hosts = |workers_of_b: u8| {
            let workers_of = |host: &str| {
                let count = if host == "b" { workers_of_b } else { 0 };
                (0..count)
                    .map(|id| WorkerId::from_random([id; 16]))
                    .collect()
            };
            String::from_iter(rejected.list(workers_of).into_iter().map(|(host, _)| host))
        };
        assert!(
            ["a", "b", "c"]
                .iter()
                .all(|host| rejected.reject(host, key()))
        );
        assert!(!rejected.reject("a", key()));
        assert_eq!(hosts(1), "abc");
        rejected.attach("a");
        assert_eq!(
            (hosts(1), hosts(2), hosts(0)),
            ("bc".into(), "c".into(), "c".into())
        );
        tokio::time::advance(KEPT_FOR).await;
        assert_eq!(hosts(0), "");
    }
}
