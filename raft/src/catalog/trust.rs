//! Trusts: the token issuers and external accounts (*vouchers*) that may authenticate callers for a tenant, instead of its
//! keys.
//!
//! Each voucher maps to exactly one tenant, so a caller's tenant is never ambiguous.

use super::command::{Reply, Restrictions, SETTINGS_FORMAT, SigningKeys, TrustRules, Voucher};
use super::valid::{self, ensure};
use super::{Catalog, Outcome};
use crate::machine::ACCESS_FORMAT;
use pontoon_proto::id::TenantId;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

/// Maximum number of vouchers. One has at most 512 bytes, so a full table is 5 MB.
pub const VOUCHERS_MAX: usize = 10_000;

/// Maximum length of the audit entry for a trust's rules, in bytes. Every snapshot contains the audit trail.
const AUDIT_TEXT_MAX: usize = 2_048;

impl Catalog {
    pub(super) fn set_trust(
        &mut self,
        index: u64,
        voucher: Voucher,
        tenant: TenantId,
        trusted: bool,
        actor: &str,
    ) -> Outcome {
        self.in_format(SETTINGS_FORMAT, "trust needs")?;
        match &voucher {
            Voucher::Issuer { issuer, audience } => {
                valid::filled("an issuer", issuer)?;
                valid::filled("an audience", audience)?;
            }
            Voucher::Account(account) => valid::filled("an account", account)?,
        }
        self.tenant_exists(tenant)?;
        let known = self.vouched(&voucher);
        if !trusted {
            ensure(known.is_none_or(|known| known == tenant), || {
                format!("{voucher} is trusted by a tenant other than {tenant}")
            })?;
            if known.is_some() {
                self.log(
                    index,
                    actor,
                    format!("distrust {voucher}, for tenant {tenant}"),
                );
                self.records.vouchers.remove(&voucher);
                self.records.trust_rules.remove(&voucher);
            }
            return Ok(());
        }
        match known {
            Some(known) if known == tenant => return Ok(()),
            Some(known) => {
                return Err(Reply::Conflict(format!(
                    "{voucher} is already trusted by tenant {known}: distrust it there first"
                )));
            }
            None => {}
        }
        if self.records.vouchers.len() >= VOUCHERS_MAX {
            return Err(Reply::Refused(format!(
                "the maximum of {VOUCHERS_MAX} trusted issuers and accounts is reached: distrust \
                 one first"
            )));
        }
        self.log(
            index,
            actor,
            format!("trust {voucher}, for tenant {tenant}"),
        );
        self.records.vouchers.insert(voucher, tenant);
        Ok(())
    }

    pub(super) fn set_trust_rules(
        &mut self,
        index: u64,
        voucher: Voucher,
        restrictions: Option<Restrictions>,
        keys: Option<SigningKeys>,
        actor: &str,
    ) -> Outcome {
        self.in_format(
            ACCESS_FORMAT,
            "restrictions and signing keys of a trust need",
        )?;
        if self.vouched(&voucher).is_none() {
            return Err(Reply::NotFound(format!("no tenant trusts {voucher}")));
        }
        let before = self.trust_rules(&voucher);
        let rules = TrustRules {
            restrictions: restrictions.unwrap_or_else(|| before.restrictions.clone()),
            keys: keys.unwrap_or_else(|| before.keys.clone()),
        };
        rules.validate(&voucher)?;
        if rules == **before {
            return Ok(());
        }
        let mut what = format!("restrict {voucher} to {rules}");
        what.truncate(what.floor_char_boundary(AUDIT_TEXT_MAX));
        self.log(index, actor, what);
        if rules == TrustRules::default() {
            self.records.trust_rules.remove(&voucher)
        } else {
            self.records.trust_rules.insert(voucher, Arc::new(rules))
        };
        Ok(())
    }

    /// The rules of a trust; the default if it has none.
    pub fn trust_rules(&self, voucher: &Voucher) -> &Arc<TrustRules> {
        static DEFAULT: LazyLock<Arc<TrustRules>> = LazyLock::new(Arc::default);
        self.records.trust_rules.get(voucher).unwrap_or(&DEFAULT)
    }

    /// The tenant that trusts a voucher.
    pub fn vouched(&self, voucher: &Voucher) -> Option<TenantId> {
        self.records.vouchers.get(voucher).copied()
    }

    /// All vouchers with their tenants, issuers first.
    pub fn vouchers(&self) -> impl Iterator<Item = (&Voucher, TenantId)> {
        let all = self.records.vouchers.iter();
        all.map(|(voucher, tenant)| (voucher, *tenant))
    }

    /// The vouchers after `last`, for paging.
    pub fn vouchers_after(
        &self,
        last: Option<Voucher>,
    ) -> impl Iterator<Item = (&Voucher, TenantId)> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.records
            .vouchers
            .range((from, Bound::Unbounded))
            .map(|(voucher, tenant)| (voucher, *tenant))
    }

    /// The vouchers that a tenant trusts, issuers first.
    pub fn vouchers_of(&self, tenant: TenantId) -> impl Iterator<Item = &Voucher> {
        let all = self.vouchers().filter(move |(_, of)| *of == tenant);
        all.map(|(voucher, _)| voucher)
    }

    /// Whether any tenant trusts this issuer, for any audience.
    pub fn trusts_issuer(&self, issuer: &str) -> bool {
        let first = Voucher::Issuer {
            issuer: issuer.to_owned(),
            audience: String::new(),
        };
        let next = self.records.vouchers.range(first..).next();
        next.is_some_and(
            |(next, _)| matches!(next, Voucher::Issuer { issuer: known, .. } if known == issuer),
        )
    }
}
