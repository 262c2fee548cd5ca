//! Trusts: the token issuers and external accounts (*trusted parties*) that may authenticate callers for a tenant, instead of its
//! keys.
//!
//! Each party maps to exactly one tenant, so a caller's tenant is never ambiguous.

use super::command::{Reply, Restrictions, SigningKeys, TrustRules, TrustedParty};
use super::valid::{self, ensure};
use super::{Catalog, Outcome, resource};
use crate::format::{ACCESS_FORMAT, SETTINGS_FORMAT};
use pontoon_proto::id::TenantId;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

/// Maximum number of trusted parties. One has at most 512 bytes, so a full table is 5 MB.
pub const PARTIES_MAX: usize = 10_000;

/// Maximum length of the audit entry for a trust's rules, in bytes. Every snapshot contains the audit trail.
const AUDIT_TEXT_MAX: usize = 2_048;

impl Catalog {
    pub(super) fn set_trust(
        &mut self,
        index: u64,
        party: TrustedParty,
        tenant: TenantId,
        trusted: bool,
        actor: &str,
    ) -> Outcome {
        self.in_format(SETTINGS_FORMAT, "trust needs")?;
        match &party {
            TrustedParty::Issuer { issuer, audience } => {
                valid::filled("an issuer", issuer)?;
                valid::filled("an audience", audience)?;
            }
            TrustedParty::Account(account) => valid::filled("an account", account)?,
        }
        self.tenant_exists(tenant)?;
        let known = self.tenant_trusting(&party);
        if !trusted {
            ensure(known.is_none_or(|known| known == tenant), || {
                format!("{party} is trusted by a tenant other than {tenant}")
            })?;
            if known.is_some() {
                self.log(
                    index,
                    actor,
                    format!("distrust {party}, for tenant {tenant}"),
                );
                self.records.parties.remove(&party);
                resource::index_entry(&party).map(|entry| self.indexes.resources.remove(&entry));
                self.records.trust_rules.remove(&party);
                self.records.managing.remove(&party);
            }
            return Ok(());
        }
        match known {
            Some(known) if known == tenant => return Ok(()),
            Some(known) => {
                return Err(Reply::Conflict(format!(
                    "{party} is already trusted by tenant {known}: distrust it there first"
                )));
            }
            None => {}
        }
        if self.records.parties.len() >= PARTIES_MAX {
            return Err(Reply::Refused(format!(
                "the maximum of {PARTIES_MAX} trusted issuers and accounts is reached: distrust \
                 one first"
            )));
        }
        self.log(index, actor, format!("trust {party}, for tenant {tenant}"));
        self.indexes.resources.extend(resource::index_entry(&party));
        self.records.parties.insert(party, tenant);
        Ok(())
    }

    pub(super) fn set_trust_rules(
        &mut self,
        index: u64,
        party: TrustedParty,
        restrictions: Option<Restrictions>,
        keys: Option<SigningKeys>,
        actor: &str,
    ) -> Outcome {
        self.in_format(
            ACCESS_FORMAT,
            "restrictions and signing keys of a trust need",
        )?;
        if self.tenant_trusting(&party).is_none() {
            return Err(Reply::NotFound(format!("no tenant trusts {party}")));
        }
        let before = self.trust_rules(&party);
        let rules = TrustRules {
            restrictions: restrictions.unwrap_or_else(|| before.restrictions.clone()),
            keys: keys.unwrap_or_else(|| before.keys.clone()),
        };
        rules.validate(&party)?;
        if rules == **before {
            return Ok(());
        }
        let mut what = format!("restrict {party} to {rules}");
        what.truncate(what.floor_char_boundary(AUDIT_TEXT_MAX));
        self.log(index, actor, what);
        if rules == TrustRules::default() {
            self.records.trust_rules.remove(&party)
        } else {
            self.records.trust_rules.insert(party, Arc::new(rules))
        };
        Ok(())
    }

    pub(super) fn set_trust_manage(
        &mut self,
        index: u64,
        party: TrustedParty,
        may_manage: bool,
        actor: &str,
    ) -> Outcome {
        if self.tenant_trusting(&party).is_none() {
            return Err(Reply::NotFound(format!("no tenant trusts {party}")));
        }
        if self.trust_may_manage(&party) == may_manage {
            return Ok(());
        }
        let verb = if may_manage { "allow" } else { "forbid" };
        self.log(
            index,
            actor,
            format!("{verb} {party} to manage model servers"),
        );
        if may_manage {
            self.records.managing.insert(party);
        } else {
            self.records.managing.remove(&party);
        }
        Ok(())
    }

    /// Whether a trust's callers may use the management routes of model servers.
    pub fn trust_may_manage(&self, party: &TrustedParty) -> bool {
        self.records.managing.contains(party)
    }

    /// The rules of a trust; the default if it has none.
    pub fn trust_rules(&self, party: &TrustedParty) -> &Arc<TrustRules> {
        static DEFAULT: LazyLock<Arc<TrustRules>> = LazyLock::new(Arc::default);
        self.records.trust_rules.get(party).unwrap_or(&DEFAULT)
    }

    /// The tenant that trusts a party.
    pub fn tenant_trusting(&self, party: &TrustedParty) -> Option<TenantId> {
        self.records.parties.get(party).copied()
    }

    /// All parties with their tenants, issuers first.
    pub fn parties(&self) -> impl Iterator<Item = (&TrustedParty, TenantId)> {
        let all = self.records.parties.iter();
        all.map(|(party, tenant)| (party, *tenant))
    }

    /// The parties after `last`, for paging.
    pub fn parties_after(
        &self,
        last: Option<TrustedParty>,
    ) -> impl Iterator<Item = (&TrustedParty, TenantId)> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.records
            .parties
            .range((from, Bound::Unbounded))
            .map(|(party, tenant)| (party, *tenant))
    }

    /// The parties that a tenant trusts, issuers first.
    pub fn parties_of(&self, tenant: TenantId) -> impl Iterator<Item = &TrustedParty> {
        let all = self.parties().filter(move |(_, of)| *of == tenant);
        all.map(|(party, _)| party)
    }

    /// Whether any tenant trusts this issuer, for any audience.
    pub fn trusts_issuer(&self, issuer: &str) -> bool {
        self.audience_of_issuer(issuer).is_some()
    }

    /// The audience of the first trust of an issuer.
    pub fn audience_of_issuer(&self, issuer: &str) -> Option<&str> {
        let first = TrustedParty::Issuer {
            issuer: issuer.to_owned(),
            audience: String::new(),
        };
        match self.records.parties.range(first..).next()? {
            (
                TrustedParty::Issuer {
                    issuer: known,
                    audience,
                },
                _,
            ) if known == issuer => Some(audience),
            _ => None,
        }
    }
}
