//! `Rejected`, the result for a credential that was not accepted.

use pontoon_proto::fault::Fault;
use pontoon_proto::id::{KeyId, TenantId};
use pontoon_raft::catalog::command::{Key, KeyKind, Trust};
use std::sync::Arc;

/// The reason for an expired key, which its holder may know.
pub const EXPIRED_KEY: &str = "expired key";

/// A credential that was not accepted: the client's error, and the reason for the log. The reason never quotes the credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejected {
    /// The client's error.
    pub fault: Fault,
    /// The reason for the log.
    pub reason: Option<&'static str>,
    /// Set if the credential is genuine, so that operators can see whose calls are rejected.
    pub holder: Option<Box<Holder>>,
    /// Set if the token lacks only scopes of this trust.
    pub lacks_scopes_of: Option<Arc<Trust>>,
}

/// The holder of a known key, or of a token with a valid signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The tenant that has accepted this user before; `None` for others, such as the other customers of an issuer.
    pub tenant: Option<TenantId>,
    /// The key, or the one that has minted the token.
    pub key: Option<KeyId>,
    /// The credential's subject.
    pub subject: String,
}

impl Holder {
    pub(crate) fn of_key(key: &Key) -> Self {
        Self {
            tenant: match key.kind {
                KeyKind::Client { tenant, .. } => Some(tenant),
                KeyKind::Worker { .. } | KeyKind::Admin(_) => None,
            },
            key: Some(key.id),
            subject: key.subject.clone(),
        }
    }
}

impl Rejected {
    /// The credential is certainly invalid.
    pub fn invalid(reason: &'static str) -> Self {
        Self::because(Fault::InvalidCredential, reason)
    }

    /// A rejection with a reason for the log.
    pub fn because(fault: Fault, reason: &'static str) -> Self {
        Self {
            reason: Some(reason),
            ..fault.into()
        }
    }

    /// Adds the holder of a genuine credential.
    #[must_use]
    pub fn of(self, holder: Holder) -> Self {
        Self {
            holder: Some(Box::new(holder)),
            ..self
        }
    }
}

impl From<Fault> for Rejected {
    fn from(fault: Fault) -> Self {
        Self {
            fault,
            reason: None,
            holder: None,
            lacks_scopes_of: None,
        }
    }
}
