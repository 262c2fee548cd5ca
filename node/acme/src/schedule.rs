//! Decides when a certificate is ordered, within Let's Encrypt's rate limits (O-ACM-3). Pure. Times are in seconds since 1970.
//!
//! Its limits are 5 failed validations per host and hour, 300 orders per 3 hours, 50 new certificates per registered domain and
//! week, and 5 for one host per week. Ours are lower, because the domain may have other users.

use super::Delegation;
use pontoon_raft::catalog::acme::{Acme, FAILURES_MAX, Host, Issued, Renewing};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;

/// The delay after the first, second and further orders without a certificate. The first exceeds the timeout of an order, so a
/// host never has two in flight.
const BACKOFF: [u64; 8] = [2, 5, 10, 20, 40, 80, 160, 360];

/// The maximum number of orders, and its period.
const ORDERS_MAX: (usize, u64) = (100, 3 * HOUR);

/// The same for the first certificates of function hosts.
const NEW_HOSTS_MAX: (usize, u64) = (40, 7 * 24 * HOUR);

/// An order that is dated further ahead was made by a wrong clock, and delays nothing.
const CLOCK_SKEW_MAX: u64 = HOUR;

pub(super) struct Facts<'a> {
    pub(super) acme: &'a Acme,
    /// The CA of this node's configuration.
    pub(super) directory: &'a str,
    /// When this node read that.
    pub(super) started: u64,
    pub(super) now: u64,
}

impl Facts<'_> {
    /// As [`Facts::is_due`], but a first order waits for the name's `delegation`. It is still tried hourly, because this node's resolver
    /// may be wrong, or cache the name's absence.
    pub(super) fn is_due_after(
        &self,
        delegation: Option<Delegation>,
        host: Option<&Host>,
        renewing: &Renewing,
    ) -> bool {
        let is_first = host.is_none_or(|host| host.issued.is_none());
        // Like a restart, either event skips the backoff.
        let started = match delegation.filter(|_| is_first && !renewing.skips_backoff) {
            None => self.started,
            Some(Delegation::Since(time)) => self.started.max(time),
            Some(Delegation::Pending) => {
                let attempted = host.map_or(0, |host| host.attempted_unix);
                if self.now < self.started.max(attempted) + HOUR {
                    return false;
                }
                self.now
            }
        };
        Facts { started, ..*self }.is_due(host, renewing)
    }

    /// `host` is `None` before the first order for one of the node's own names.
    fn is_due(&self, host: Option<&Host>, renewing: &Renewing) -> bool {
        if !is_below(&self.acme.orders, ORDERS_MAX, self.now) {
            return false;
        }
        let Some(host) = host else { return true };
        let is_misdated = host.attempted_unix > self.now + CLOCK_SKEW_MAX;
        // An operator restarts a node after fixing the cause of a failure.
        let has_ended = !is_in_flight(host, renewing, self.now);
        let skips_backoff =
            has_ended && (renewing.skips_backoff || self.started > host.attempted_unix);
        let backoff = if skips_backoff { 0 } else { retry_at(host) };
        if self.now < backoff.max(limited_until(renewing)) && !is_misdated {
            return false;
        }
        let Some(issued) = &host.issued else {
            return may_add_host(self.acme, host, self.now);
        };
        // Nodes that disagree on the CA must not replace each other's certificates forever.
        let is_other_ca = issued.directory != self.directory
            && (host.attempts > 0 || self.started > host.attempted_unix);
        // The second term prevents a loop if this node's clock is ahead.
        let third = issued.not_after.saturating_sub(issued.not_before) / 3;
        let not_before = if host.attempts == 0 && !is_misdated {
            host.attempted_unix + third
        } else {
            0
        };
        is_other_ca || renewing.is_requested || self.now >= last_third(issued).max(not_before)
    }
}

/// The beginning of the last third of a certificate's validity.
pub(super) fn last_third(issued: &Issued) -> u64 {
    issued.not_after - issued.not_after.saturating_sub(issued.not_before) / 3
}

/// Whether a limit of the whole cluster holds back the next order for a host.
pub fn is_limited(acme: &Acme, host: &Host, now: u64) -> bool {
    !is_below(&acme.orders, ORDERS_MAX, now)
        || host.issued.is_none() && !may_add_host(acme, host, now)
}

/// The time before which the CA's limits allow no order for a host.
pub(super) fn limited_until(renewing: &Renewing) -> u64 {
    // The CA counts a failure at the end of an order.
    let oldest = renewing.orders.iter().nth_back(FAILURES_MAX - 1);
    oldest
        .map_or(0, |began| began + HOUR + BACKOFF[0] * MINUTE)
        .max(renewing.retry_after)
}

pub(super) fn is_in_flight(host: &Host, renewing: &Renewing, now: u64) -> bool {
    host.attempts > 0 && !renewing.has_failed && now < host.attempted_unix + BACKOFF[0] * MINUTE
}

/// The end of a host's backoff.
pub(super) fn retry_at(host: &Host) -> u64 {
    let delay = (host.attempts as usize)
        .checked_sub(1)
        .map(|failed| BACKOFF[failed.min(BACKOFF.len() - 1)]);
    delay.map_or(0, |minutes| host.attempted_unix + minutes * MINUTE)
}

/// Whether a host may get its first certificate. The nodes' own names always may.
pub(super) fn may_add_host(acme: &Acme, host: &Host, now: u64) -> bool {
    host.function.is_none() || is_below(&acme.first_certificates, NEW_HOSTS_MAX, now)
}

fn is_below(times: &[u64], (max, period): (usize, u64), now: u64) -> bool {
    times.iter().filter(|time| **time + period > now).count() < max
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::FunctionId;
    use pontoon_raft::catalog::acme::Private;

    const DAY: u64 = 24 * HOUR;

    fn is_due(acme: &Acme, host: &Host, directory: &str, started: u64, now: u64) -> bool {
        let facts = Facts {
            acme,
            directory,
            started,
            now,
        };
        facts.is_due(Some(host), &Renewing::default())
    }

    /// Proves O-ACM-3d.
    #[test]
    fn o_acm_3_failing_host_is_validated_at_most_five_times_per_hour() {
        let mut host = Host::default();
        let mut orders = Vec::new();
        for now in (DAY..3 * DAY).step_by(5) {
            if is_due(&Acme::default(), &host, "ca", 0, now) {
                host.attempts += 1;
                host.attempted_unix = now;
                orders.push(now);
            }
        }
        assert!(orders.windows(6).all(|six| six[5] - six[0] > HOUR));
        assert_eq!(orders[1] - orders[0], 2 * MINUTE);
        assert!(orders.windows(2).all(|two| two[1] - two[0] <= 6 * HOUR));
    }

    /// Proves O-ACM-3d.
    #[test]
    fn o_acm_3_restarts_and_requests_skip_the_backoff_within_the_cas_limits() {
        for every in [7, 100, 1_000, 5_000] {
            let acme = Acme::default();
            let mut host = Host::default();
            let mut renewing = Renewing::default();
            let mut started = 0;
            for now in DAY..2 * DAY {
                let is_urged = now % every == 0;
                if is_urged && now / every % 2 == 0 {
                    started = now;
                } else if is_urged {
                    renewing.skips_backoff = true;
                }
                renewing.has_failed |= host.attempts > 0 && now == host.attempted_unix + 3;
                let facts = Facts {
                    acme: &acme,
                    directory: "ca",
                    started,
                    now,
                };
                let is_due = facts.is_due(Some(&host), &renewing);
                let recent = renewing
                    .orders
                    .iter()
                    .filter(|time| now - **time < HOUR + 2 * MINUTE);
                let is_allowed = recent.count() < 5 && (renewing.has_failed || host.attempts == 0);
                assert!(
                    if is_urged {
                        is_due == is_allowed
                    } else {
                        is_allowed || !is_due
                    },
                    "{every} {now}"
                );
                if is_due {
                    host.attempts += 1;
                    host.attempted_unix = now;
                    renewing.orders.push(now);
                    (renewing.has_failed, renewing.skips_backoff) = (false, false);
                }
            }
            renewing.retry_after = 3 * DAY;
            assert_eq!(limited_until(&renewing), 3 * DAY);
        }
    }

    #[test]
    fn o_acm_3_certificate_is_replaced_in_its_last_third_or_after_a_change_of_the_ca() {
        let host = |attempted_unix| Host {
            issued: Some(Issued {
                directory: "ca".to_owned(),
                chain: String::new(),
                key: Private(String::new()),
                not_before: DAY,
                not_after: 91 * DAY,
            }),
            attempted_unix,
            ..Host::default()
        };
        for (ordered, directory, started, now, expected) in [
            (1, "ca", 2, 60, false),
            (1, "ca", 2, 61, true),
            (1, "other", 2, 3, true),
            (1, "other", 0, 3, false),
            // By a clock that is a year ahead, the new certificate has expired already.
            (365, "ca", 2, 366, false),
            // That clock was corrected.
            (365, "ca", 2, 60, false),
            (365, "ca", 2, 61, true),
        ] {
            let host = host(ordered * DAY);
            let acme = Acme::default();
            let found = is_due(&acme, &host, directory, started * DAY, now * DAY);
            assert_eq!(found, expected, "{directory} on day {now}");
        }
    }

    /// Proves O-ACM-7.
    #[test]
    fn o_acm_7_first_order_waits_for_the_delegation_and_is_tried_hourly() {
        let acme = Acme::default();
        let delegated = DAY + 20 * HOUR + 10 * MINUTE;
        let requested = DAY + 90 * MINUTE;
        let mut host: Option<Host> = None;
        let mut renewing = Renewing::default();
        let mut orders = Vec::new();
        for now in (DAY..=delegated).step_by(5) {
            let facts = Facts {
                acme: &acme,
                directory: "ca",
                started: DAY,
                now,
            };
            let delegation = if now < delegated {
                Delegation::Pending
            } else {
                Delegation::Since(now)
            };
            renewing.skips_backoff = now == requested;
            if facts.is_due_after(Some(delegation), host.as_ref(), &renewing) {
                let host = host.get_or_insert_default();
                host.attempts += 1;
                host.attempted_unix = now;
                renewing.has_failed = true;
                renewing.orders.push(now);
                orders.push(now);
            }
        }
        let hourly = (requested..delegated).step_by(HOUR as usize);
        let expected = [DAY + HOUR].into_iter().chain(hourly).chain([delegated]);
        assert_eq!(orders, Vec::from_iter(expected));

        let issued = Issued {
            directory: "ca".to_owned(),
            chain: String::new(),
            key: Private(String::new()),
            not_before: DAY,
            not_after: 91 * DAY,
        };
        let host = Host {
            issued: Some(issued),
            ..Host::default()
        };
        let facts = Facts {
            acme: &acme,
            directory: "ca",
            started: 61 * DAY,
            now: 61 * DAY,
        };
        assert!(facts.is_due_after(Some(Delegation::Pending), Some(&host), &Renewing::default()));
    }

    /// Proves O-ACM-3c.
    #[test]
    fn o_acm_3_new_function_hosts_and_all_orders_are_limited() {
        let function = Host {
            function: Some(FunctionId::from_random([1; 16])),
            ..Host::default()
        };
        let mut acme = Acme::default();
        acme.first_certificates = vec![DAY; 40];
        assert!(!is_due(&acme, &function, "ca", 0, 7 * DAY));
        assert!(is_due(&acme, &function, "ca", 0, 8 * DAY));
        assert!(is_due(&acme, &Host::default(), "ca", 0, 7 * DAY));
        acme.orders = vec![7 * DAY; 100];
        assert!(!is_due(&acme, &Host::default(), "ca", 0, 7 * DAY + HOUR));
    }
}
