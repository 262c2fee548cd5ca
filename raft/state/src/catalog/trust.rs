//! Trusts: the token issuers and external accounts (*trusted parties*) that may authenticate callers for a tenant, instead of its
//! keys.
//!
//! Each party maps to exactly one tenant, so a caller's tenant is never ambiguous.

use super::command::{Reply, Trust, TrustField, TrustedParty};
use super::valid::{self, ensure};
use super::{Catalog, Outcome, resource};
use crate::format::SETTINGS_FORMAT;
use crate::record::Record as _;
use pontoon_proto::id::TenantId;
use std::sync::Arc;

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
        self.records
            .parties
            .insert(party.clone(), Arc::new(Trust::of((party, tenant))));
        Ok(())
    }

    pub(super) fn change_trust(
        &mut self,
        index: u64,
        party: &TrustedParty,
        fields: Vec<TrustField>,
        actor: &str,
    ) -> Outcome {
        self.check_fields(&fields)?;
        let Some(before) = self.trust(party).cloned() else {
            return Err(Reply::NotFound(format!("no tenant trusts {party}")));
        };
        let trust = Trust::clone(&before).with(fields);
        trust.validate()?;
        let changes = trust.changes_from(&before);
        if changes
            .iter()
            .any(|field| !matches!(field, TrustField::Manage(_)))
        {
            let mut what = format!("restrict {party} to {trust}");
            what.truncate(what.floor_char_boundary(AUDIT_TEXT_MAX));
            self.log(index, actor, what);
        }
        if trust.manage != before.manage {
            let verb = if trust.manage { "allow" } else { "forbid" };
            self.log(
                index,
                actor,
                format!("{verb} {party} to manage model servers"),
            );
        }
        self.records.parties.insert(party.clone(), Arc::new(trust));
        Ok(())
    }

    /// The trust of a party.
    pub fn trust(&self, party: &TrustedParty) -> Option<&Arc<Trust>> {
        self.records.parties.get(party)
    }

    /// The tenant that trusts a party.
    pub fn tenant_trusting(&self, party: &TrustedParty) -> Option<TenantId> {
        Some(self.trust(party)?.tenant)
    }

    /// All trusts, those of issuers first.
    pub fn trusts(&self) -> impl Iterator<Item = &Arc<Trust>> {
        self.records.parties.values()
    }

    /// The trusts after that of a party, for paging.
    pub fn trusts_after(&self, last: Option<TrustedParty>) -> impl Iterator<Item = &Arc<Trust>> {
        super::after(&self.records.parties, last)
    }

    /// The parties that a tenant trusts, issuers first.
    pub fn parties_of(&self, tenant: TenantId) -> impl Iterator<Item = &TrustedParty> {
        let all = self.trusts().filter(move |trust| trust.tenant == tenant);
        all.map(|trust| &trust.party)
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
