//! Sets the limits of tenants and their users, and reports the usage of tenants and versions.

use super::access::Caller;

use super::write::{Written, atomic, unknown};
use super::{Context, view};
use pontoon_health::Counted;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{TenantId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    Command, LimitChange, Limited, Tenant, UserLimitChange, Version,
};
use tonic::{Response, Status};

/// Converts a change to the catalog's form, in which rates are whole numbers per 1,000 seconds.
pub(super) fn limit_change(asked: pb::LimitChange) -> Result<LimitChange, Status> {
    if asked == pb::LimitChange::default() {
        return Err(Status::invalid_argument(
            "no limit to set: give at least one of sessions_max, rate and burst; 0 means no limit",
        ));
    }
    let per_1000s = match asked.rate {
        None => None,
        Some(rate) if rate == 0.0 || (0.001..=1e6).contains(&rate) => {
            Some((rate * 1000.0).round() as u64)
        }
        Some(rate) => {
            return Err(Status::invalid_argument(format!(
                "rate is {rate}: give 0.001 to 1000000 new sessions per second, or 0 for no limit"
            )));
        }
    };
    Ok(LimitChange {
        sessions: asked.sessions_max,
        per_1000s,
        burst: asked.burst,
    })
}

/// One value of a [`UserLimitChange`].
fn replacement(value: Option<u64>, inherits: bool) -> Result<Option<Option<u64>>, Status> {
    if inherits && value.is_some() {
        return Err(Status::invalid_argument(
            "a user's limit can't be both set and inherited: omit one of the two fields",
        ));
    }
    Ok((inherits || value.is_some()).then_some(value))
}

impl Context {
    pub(super) async fn set_tenant_limit(
        &self,
        caller: Caller,
        request: pb::SetTenantLimitRequest,
    ) -> Result<Response<pb::Tenant>, Status> {
        let id = self.tenant_named(&request.tenant)?;
        let mut commands = Vec::new();
        if request.change.is_some() || request.user_change.is_none() {
            commands.push(Command::SetLimit {
                of: Limited::Tenant(id),
                change: limit_change(request.change.unwrap_or_default())?,
                actor: caller.actor.clone(),
            });
        }
        if let Some(change) = request.user_change {
            commands.push(Command::SetUserLimit {
                tenant: id,
                change: UserLimitChange {
                    rate: replacement(change.rate_per_minute, change.inherit_rate)?,
                    tokens: replacement(change.tokens_per_day, change.inherit_tokens)?,
                },
                subject: change.subject,
                actor: caller.actor.clone(),
            });
        }
        let command = atomic(commands);
        let written = self
            .write_or_check(&caller, command, &id.to_string(), request.dry_run)
            .await?;
        self.tenant_written(written, id)
    }

    /// The response to a change of this tenant.
    pub(super) fn tenant_written(
        &self,
        written: Written,
        id: TenantId,
    ) -> Result<Response<pb::Tenant>, Status> {
        let catalog = self.catalog();
        let tenant = catalog.tenant(id);
        let tenant = tenant.ok_or_else(|| unknown("tenant", &id.to_string()))?;
        Ok(written.with(self.show_tenant(&catalog, tenant)))
    }

    /// The response to a change of this version.
    pub(super) fn version_written(
        &self,
        written: Written,
        id: VersionId,
    ) -> Result<Response<pb::Version>, Status> {
        let catalog = self.catalog();
        let version = catalog.version(id);
        let version = version.ok_or_else(|| unknown("version", &id.to_string()))?;
        Ok(written.with(self.show_version(&catalog, version)))
    }

    /// A tenant with its limit, and its usage in all regions.
    pub(super) fn show_tenant(&self, catalog: &Catalog, tenant: &Tenant) -> pb::Tenant {
        let sessions_now = self.count(Limited::Tenant(tenant.id));
        view::tenant(catalog, tenant, sessions_now)
    }

    /// A version with its limit, and its usage in all regions.
    pub(super) fn show_version(&self, catalog: &Catalog, version: &Version) -> pb::Version {
        let of = Limited::Version(version.id);
        let sessions_now = self.count(of);
        view::version(catalog, version, sessions_now, self.waiting(version.id))
    }

    /// How many new sessions and stateless calls wait for a slot, in all regions.
    pub(super) fn waiting(&self, version: VersionId) -> u64 {
        let regions = self.cluster.regions().into_iter();
        let sessions = regions.map(|(_, group)| u64::from(group.state().queued(version)));
        sessions.sum::<u64>() + self.activity.calls.total(Counted::Waiting(version))
    }

    /// The number of sessions and stateless calls.
    fn count(&self, of: Limited) -> u64 {
        self.cluster.count_sessions(of) + self.activity.calls.total(of.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(rate: f64) -> Result<Option<u64>, Status> {
        let asked = pb::LimitChange {
            rate: Some(rate),
            ..pb::LimitChange::default()
        };
        limit_change(asked).map(|change| change.per_1000s)
    }

    #[test]
    fn c_err_8_rates_are_stored_in_thousandths_and_invalid_ones_are_rejected() {
        for (asked, kept) in [(0.0, 0), (0.001, 1), (2.5, 2_500), (1e6, 1_000_000_000)] {
            assert_eq!(rate(asked).unwrap(), Some(kept), "{asked}");
        }
        for wrong in [-1.0, 0.0001, 1e7, f64::NAN, f64::INFINITY] {
            let status = rate(wrong).unwrap_err();
            assert!(status.message().contains("0 for no limit"), "{status}");
        }
        let nothing = limit_change(pb::LimitChange::default()).unwrap_err();
        assert!(nothing.message().contains("sessions_max"), "{nothing}");
    }
}
