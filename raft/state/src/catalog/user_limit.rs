//! The limits of each user of a tenant: a rate of calls, and a daily budget of tokens. The nodes enforce them.

use super::command::{Reply, UserLimit, UserLimitChange, UserLimits};
use super::valid::{self, ensure};
use super::{Catalog, Outcome};
use pontoon_proto::id::TenantId;

/// The maximum number of subjects of one tenant that have limits of their own.
const OVERRIDES_MAX: usize = 10_000;

/// The highest rate, per minute.
const RATE_MAX: u64 = 60_000_000;

/// The highest budget. JavaScript and TOML can represent it.
const TOKENS_MAX: u64 = 1_000_000_000_000_000;

impl Catalog {
    pub(super) fn set_user_limit(
        &mut self,
        index: u64,
        tenant: TenantId,
        subject: String,
        change: UserLimitChange,
        actor: &str,
    ) -> Outcome {
        self.in_format(crate::format::SAFE_DEFAULTS_FORMAT, "limits for users need")?;
        self.tenant_exists(tenant)?;
        valid::text("a subject", &subject)?;
        let mut all = self.user_limits(tenant).cloned().unwrap_or_default();
        let before = all.get(&subject).copied().unwrap_or_default();
        // Only an override needs to record that it has no limit.
        let is_stored = |value: &u64| *value > 0 || !subject.is_empty();
        let after = UserLimit {
            rate: change.rate.unwrap_or(before.rate).filter(is_stored),
            tokens: change.tokens.unwrap_or(before.tokens).filter(is_stored),
        };
        ensure(after.rate <= Some(RATE_MAX), || {
            format!("a user's rate must be at most {RATE_MAX} a minute")
        })?;
        ensure(after.tokens <= Some(TOKENS_MAX), || {
            format!("a user's tokens must be at most {TOKENS_MAX} a day")
        })?;
        if after == before {
            return Ok(());
        }
        let describe = |value, unit| match value {
            Some(count @ 1..) => format!("{count} {unit}"),
            None if !subject.is_empty() => format!("the tenant's {unit}"),
            _ => format!("any number of {unit}"),
        };
        let user = if subject.is_empty() {
            "each user".to_owned()
        } else {
            format!("user {subject:?}")
        };
        let what = format!(
            "limit {user} of tenant {tenant} to {}, and {}",
            describe(after.rate, "calls a minute"),
            describe(after.tokens, "tokens a day")
        );
        if after == UserLimit::default() {
            all.remove(&subject);
        } else {
            all.insert(subject, after);
        }
        if all.len() - usize::from(all.contains_key("")) > OVERRIDES_MAX {
            return Err(Reply::Refused(format!(
                "{OVERRIDES_MAX} subjects of this tenant have limits of their own: remove one first, with `inherit`"
            )));
        }
        if all.is_empty() {
            self.records.user_limits.remove(&tenant);
        } else {
            self.records.user_limits.insert(tenant, all);
        }
        self.log(index, actor, what);
        Ok(())
    }

    /// The limits of a tenant's users, if it has any.
    pub fn user_limits(&self, tenant: TenantId) -> Option<&UserLimits> {
        self.records.user_limits.get(&tenant)
    }

    /// Whether any tenant has such limits.
    pub fn has_user_limits(&self) -> bool {
        !self.records.user_limits.is_empty()
    }

    /// The limits that apply to a user with this subject. A value is set only if it is a limit.
    pub fn limit_of_user(&self, tenant: TenantId, subject: &str) -> UserLimit {
        let of = |subject| {
            self.user_limits(tenant)
                .and_then(|all| all.get(subject))
                .copied()
                .unwrap_or_default()
        };
        let own: UserLimit = of(subject);
        let inherited = of("");
        UserLimit {
            rate: own.rate.or(inherited.rate).filter(|rate| *rate > 0),
            tokens: own.tokens.or(inherited.tokens).filter(|tokens| *tokens > 0),
        }
    }
}
