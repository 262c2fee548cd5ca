//! Checks a new session against the rate and concurrency limits of its tenant and version, and keeps this node's token buckets
//! and pending opens for them.
//!
//! Pure: limits, counts and time in, the decision out. A limit without an entry has a full bucket and no pending opens.

use pontoon_net::rate::{self, Bucket};
use pontoon_raft::catalog::command::{Limit, Limited, Rate};
use std::collections::BTreeMap;
use std::time::Duration;

/// How often buckets that are full again are forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The `retry-after` for a concurrency limit. It is unknown when a session will end.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// One limit that a new session has to pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct LimitCheck {
    /// The tenant or version.
    pub(super) of: Limited,
    pub(super) limit: Limit,
    /// The sessions that exist as far as the replicas know.
    pub(super) live: u64,
}

/// The limit that rejected a new session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rejection {
    /// The label of its metric; one of `OPENS_REFUSED`.
    pub(super) by: &'static str,
    /// When to try again.
    pub(super) wait: Duration,
}

/// The state of the limits in use.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The buckets that are not full: at most one per rate limit in the catalog.
    buckets: BTreeMap<Limited, Bucket>,
    /// The opens of this node that the replicas don't show yet. No entry is zero.
    pending: BTreeMap<Limited, u64>,
    swept: Duration,
}

impl Ledger {
    /// Whether a gate lets one more session through.
    pub(super) fn check(&mut self, gate: &LimitCheck, now: Duration) -> Result<(), Rejection> {
        let tenant = matches!(gate.of, Limited::Tenant(_));
        let pending = self.pending.get(&gate.of).copied().unwrap_or(0);
        if let Some(limit) = gate.limit.sessions
            && gate.live.saturating_add(pending) >= limit
        {
            return Err(Rejection {
                by: if tenant {
                    "tenant_sessions"
                } else {
                    "version_sessions"
                },
                wait: RETRY_AFTER,
            });
        }
        if let Some(rate) = gate.limit.rate
            && let Some(bucket) = self.buckets.get_mut(&gate.of)
        {
            let rate = of_bucket(rate);
            bucket.refill(rate, now);
            let wait = bucket.wait(rate);
            if !wait.is_zero() {
                return Err(Rejection {
                    by: if tenant {
                        "tenant_rate"
                    } else {
                        "version_rate"
                    },
                    wait,
                });
            }
        }
        Ok(())
    }

    /// Lets one session through all of these gates, or through none of them.
    pub(super) fn admit(&mut self, gates: &[LimitCheck], now: Duration) -> Result<(), Rejection> {
        for gate in gates {
            self.check(gate, now)?;
        }
        for gate in gates {
            if let Some(rate) = gate.limit.rate {
                self.take(gate.of, rate, now);
            }
        }
        Ok(())
    }

    /// Takes a token for a session that began at this or another node.
    pub(super) fn take(&mut self, of: Limited, rate: Rate, now: Duration) {
        let rate = of_bucket(rate);
        let bucket = self.buckets.entry(of);
        let bucket = bucket.or_insert_with(|| Bucket::full(rate, now));
        bucket.refill(rate, now);
        bucket.take();
    }

    /// Counts an open that the replicas don't show yet.
    pub(super) fn add_pending(&mut self, of: Limited) {
        *self.pending.entry(of).or_default() += 1;
    }

    /// The replicas show the open, or it failed.
    pub(super) fn remove_pending(&mut self, of: Limited) {
        if let Some(count) = self.pending.get_mut(&of) {
            *count -= 1;
            if *count == 0 {
                self.pending.remove(&of);
            }
        }
    }

    /// Forgets buckets that are full or have no rate any more, when that is due.
    pub(super) fn sweep(&mut self, rate_of: impl Fn(Limited) -> Option<Rate>, now: Duration) {
        if now.saturating_sub(self.swept) < SWEEP_INTERVAL {
            return;
        }
        self.swept = now;
        self.buckets.retain(|of, bucket| {
            rate_of(*of).map(of_bucket).is_some_and(|rate| {
                bucket.refill(rate, now);
                !bucket.is_full(rate)
            })
        });
    }
}

/// Converts the catalog's rate type to that of the token bucket.
fn of_bucket(Rate { per_1000s, burst }: Rate) -> rate::Rate {
    rate::Rate { per_1000s, burst }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::{TenantId, VersionId};
    use pontoon_tunnel::OPENS_REFUSED;

    const SECOND: Duration = Duration::from_secs(1);

    fn tenant() -> Limited {
        Limited::Tenant(TenantId::from_random([1; 16]))
    }

    fn version() -> Limited {
        Limited::Version(VersionId::from_random([2; 16]))
    }

    fn gate(of: Limited, sessions: Option<u64>, rate: Option<Rate>, live: u64) -> LimitCheck {
        let limit = Limit { sessions, rate };
        LimitCheck { of, limit, live }
    }

    const SLOW: Rate = Rate {
        per_1000s: 1_000,
        burst: 1,
    };

    fn by(refused: Result<(), Rejection>) -> &'static str {
        let by = refused.expect_err("a refusal").by;
        assert!(OPENS_REFUSED.contains(&by), "{by} has a series");
        by
    }

    #[test]
    fn c_err_8_unlimited_opens_pass_and_keep_no_state() {
        let mut ledger = Ledger::default();
        for _ in 0..100 {
            let gates = [gate(tenant(), None, None, 1_000_000)];
            ledger.admit(&gates, SECOND).unwrap();
        }
        assert!(ledger.buckets.is_empty() && ledger.pending.is_empty());
    }

    #[test]
    fn c_err_8_pending_opens_count_until_the_replicas_show_them() {
        let mut ledger = Ledger::default();
        let at = |live| [gate(tenant(), Some(2), None, live)];
        ledger.admit(&at(1), SECOND).unwrap();
        ledger.add_pending(tenant());
        let refused = ledger.admit(&at(1), SECOND).unwrap_err();
        assert_eq!((refused.by, refused.wait), ("tenant_sessions", RETRY_AFTER));
        ledger.remove_pending(tenant());
        assert_eq!(by(ledger.admit(&at(2), SECOND)), "tenant_sessions");
        ledger.admit(&at(1), SECOND).unwrap();
    }

    #[test]
    fn c_err_8_rejection_by_one_limit_does_not_charge_another() {
        let mut ledger = Ledger::default();
        let tenant = gate(tenant(), None, Some(SLOW), 0);
        let full = gate(version(), Some(5), None, 5);
        assert_eq!(
            by(ledger.admit(&[tenant, full], SECOND)),
            "version_sessions"
        );
        ledger.admit(&[tenant], SECOND).unwrap();
        let refused = ledger.admit(&[tenant], SECOND).unwrap_err();
        assert_eq!((refused.by, refused.wait), ("tenant_rate", SECOND));
    }

    #[test]
    fn c_err_8_opens_of_other_nodes_take_from_the_same_bucket() {
        let mut ledger = Ledger::default();
        let gates = [gate(version(), None, Some(SLOW), 0)];
        ledger.take(version(), SLOW, SECOND);
        assert_eq!(by(ledger.admit(&gates, SECOND)), "version_rate");
        ledger.admit(&gates, 2 * SECOND).unwrap();
    }

    #[test]
    fn c_err_8_full_buckets_and_those_of_lifted_limits_are_forgotten() {
        let mut ledger = Ledger::default();
        ledger.take(tenant(), SLOW, 100 * SECOND);
        ledger.take(version(), SLOW, 100 * SECOND);
        let lifted = |of| (of == tenant()).then_some(SLOW);
        ledger.sweep(lifted, 100 * SECOND);
        assert_eq!(ledger.buckets.keys().collect::<Vec<_>>(), [&tenant()]);
        ledger.sweep(lifted, 105 * SECOND);
        assert_eq!(ledger.buckets.len(), 1, "it is not due yet");
        ledger.sweep(lifted, 110 * SECOND);
        assert!(ledger.buckets.is_empty());
    }
}
