//! Decides whether the access of a call in flight has been withdrawn (C-KEY-10). It reads only the catalog, and verifies no signature.

use super::{Caller, Credential, covers};
use crate::oidc::Claims;
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::TrustedParty;
use std::sync::Arc;

/// The reason why a credential was accepted, besides its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The trust in this party, with the claims of a JWT.
    Trust(TrustedParty, Option<Arc<Claims>>),
    /// The secret of session tokens with this number.
    TokenSecret(u64),
}

/// The access that a call uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Access {
    /// Set once it is known.
    pub function: Option<FunctionId>,
    /// Only `--manage` allows its route.
    pub needs_manage: bool,
}

impl Caller {
    /// `None` for a key, and for a record that lacks it.
    pub fn basis(&self) -> Option<Basis> {
        match &self.credential {
            Credential::Key(..) => None,
            Credential::Token(claims, trust) => {
                Some(Basis::Trust(trust.party.clone(), Some(Arc::clone(claims))))
            }
            Credential::Approved(_, trust) => Some(Basis::Trust(trust.party.clone(), None)),
            Credential::Session(minted) => Some(Basis::TokenSecret(minted.secret_number)),
            Credential::Recorded(record) => record.basis.clone(),
        }
    }

    /// Whether the catalog shows that this access is gone. The catalog must be no older than the one that has admitted the call.
    pub fn has_lost(&self, access: Access, catalog: &Catalog) -> bool {
        let key = self.billed_key().and_then(|key| catalog.key(key));
        let is_unshared = |function| {
            catalog.function(function).is_some() && !catalog.may_call(self.tenant, function)
        };
        key.is_some_and(|key| key.aborted_at.is_some() || access.needs_manage && key.no_manage)
            || catalog.suspended(self.tenant)
            || access.function.is_some_and(is_unshared)
            || self.has_lost_basis(access, catalog)
    }

    fn has_lost_basis(&self, access: Access, catalog: &Catalog) -> bool {
        if let Credential::Token(_, trust) | Credential::Approved(_, trust) = &self.credential
            && catalog.trust(&trust.party) == Some(trust)
        {
            return false;
        }
        match self.basis() {
            None => false,
            Some(Basis::TokenSecret(number)) => catalog
                .token_secret()
                .is_some_and(|(current, _)| current > number),
            Some(Basis::Trust(party, claims)) => !catalog.trust(&party).is_some_and(|trust| {
                trust.tenant == self.tenant
                    && trust.allows_subject(self.subject())
                    && claims.is_none_or(|claims| claims.satisfy(trust).is_ok())
                    && access
                        .function
                        .is_none_or(|function| covers(&trust.functions, function))
                    && (trust.manage || !access.needs_manage)
            }),
        }
    }
}
