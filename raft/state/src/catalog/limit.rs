//! Limits on the sessions of tenants and versions: the number of concurrent sessions, and the rate of new ones.
//!
//! The catalog only stores the limits. The nodes enforce them.

use super::entities::{Limit, LimitChange, Limited, Rate};
use super::reply::Reply;
use super::valid::ensure;
use super::version::VersionField;
use super::{Catalog, Outcome};
use crate::format::LIMITS_FORMAT;

/// Maximum number of tenants and versions with a limit. Every node keeps a bucket of about 100 bytes for
/// each that is in use, so a full table is about 1 MB.
pub const LIMITS_MAX: usize = 10_000;

/// Maximum number of sessions in a limit: a thousand full directories. Anything higher is effectively unlimited.
const SESSIONS_MAX: u64 = 1_000_000_000;

/// Maximum rate, in new sessions per 1,000 seconds: a million a second, far above what a cluster opens.
const RATE_MAX: u64 = 1_000_000_000;

/// Maximum burst.
const BURST_MAX: u64 = 1_000_000;

impl Catalog {
    pub(super) fn set_limit(
        &mut self,
        index: u64,
        of: Limited,
        change: LimitChange,
        actor: &str,
    ) -> Outcome {
        self.in_format(LIMITS_FORMAT, "limits need")?;
        let before = self.limit(of);
        let after = change.applied_to(before)?;
        let tenant = match of {
            Limited::Version(id) => {
                return self.change_version(index, id, vec![VersionField::Limit(after)], actor);
            }
            Limited::Tenant(id) => id,
        };
        self.tenant_exists(tenant)?;
        if after == before {
            return Ok(());
        }
        self.fits_limits(before, after)?;
        if after == Limit::default() {
            self.records.tenant_limits.remove(&tenant);
        } else {
            self.records.tenant_limits.insert(tenant, after);
        }
        self.log(index, actor, after.describe(of));
        Ok(())
    }

    /// Rejects a further limit if there is no room for it.
    pub(super) fn fits_limits(&self, before: Limit, after: Limit) -> Outcome {
        let count = self.records.tenant_limits.len() + self.indexes.limited_versions.len();
        if before == Limit::default() && after != before && count >= LIMITS_MAX {
            return Err(Reply::Refused(format!(
                "the maximum of {LIMITS_MAX} limits is reached: remove one first"
            )));
        }
        Ok(())
    }

    /// The limit on the sessions of a tenant or version. Unlimited by default.
    pub fn limit(&self, of: Limited) -> Limit {
        let limit = match of {
            Limited::Tenant(id) => self.records.tenant_limits.get(&id),
            Limited::Version(id) => self.version(id).map(|version| &version.limit),
        };
        limit.copied().unwrap_or_default()
    }

    /// All limits, those of tenants first.
    pub fn limits(&self) -> impl Iterator<Item = (Limited, Limit)> {
        let tenants = self
            .records
            .tenant_limits
            .keys()
            .copied()
            .map(Limited::Tenant);
        let versions = self
            .indexes
            .limited_versions
            .iter()
            .copied()
            .map(Limited::Version);
        tenants.chain(versions).map(|of| (of, self.limit(of)))
    }
}

impl LimitChange {
    /// The change that replaces any limit with this one.
    pub fn to(limit: Limit) -> Self {
        Self {
            sessions: Some(limit.sessions.unwrap_or(0)),
            per_1000s: Some(limit.rate.map_or(0, |rate| rate.per_1000s)),
            burst: limit.rate.map(|rate| rate.burst),
        }
    }

    /// The limit after this change.
    ///
    /// # Errors
    ///
    /// If that is not a valid limit.
    pub fn applied_to(self, before: Limit) -> Result<Limit, Reply> {
        let LimitChange {
            sessions,
            per_1000s,
            burst,
        } = self;
        let sessions = sessions.unwrap_or(before.sessions.unwrap_or(0));
        ensure(sessions <= SESSIONS_MAX, || {
            format!("sessions must be 1 to {SESSIONS_MAX}, or 0 for no limit, not {sessions}")
        })?;
        let per_1000s = per_1000s.unwrap_or(before.rate.map_or(0, |rate| rate.per_1000s));
        ensure(per_1000s <= RATE_MAX, || {
            format!(
                "the rate must be 0.001 to {} a second, or 0 for no limit",
                RATE_MAX / 1000
            )
        })?;
        let rate = match (per_1000s, burst) {
            (0, None | Some(0)) => None,
            (0, Some(_)) => {
                let text = "a burst needs a rate: also set the number of new sessions per second";
                return Err(Reply::Invalid(text.into()));
            }
            (per_1000s, burst) => Some(Rate {
                per_1000s,
                burst: burst
                    .or(before.rate.map(|rate| rate.burst))
                    .unwrap_or(per_1000s.div_ceil(1000).min(BURST_MAX)),
            }),
        };
        ensure(
            rate.is_none_or(|rate| (1..=BURST_MAX).contains(&rate.burst)),
            || {
                format!(
                    "the burst must be 1 to {BURST_MAX}: a lower value would reject every session"
                )
            },
        )?;
        Ok(Limit {
            sessions: (sessions > 0).then_some(sessions),
            rate,
        })
    }
}

impl Limit {
    /// For the audit trail.
    pub(super) fn describe(self, of: Limited) -> String {
        let name = match of {
            Limited::Tenant(id) => format!("tenant {id}"),
            Limited::Version(id) => format!("version {id}"),
        };
        let sessions = match self.sessions {
            Some(sessions) => format!("{sessions} sessions"),
            None => "any number of sessions".into(),
        };
        let rate = match self.rate {
            Some(Rate { per_1000s, burst }) => {
                let whole = per_1000s / 1000;
                let part = per_1000s % 1000;
                format!("{whole}.{part:03} new ones per second and {burst} at once")
            }
            None => "any rate".into(),
        };
        format!("limit {name} to {sessions}, {rate}")
    }
}
