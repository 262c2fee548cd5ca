//! A caller of a function, as the messages of a reload describe it.

use pontoon_auth::{Basis, Claims, SessionScope};
use pontoon_proto::id::{FunctionId, TenantId};
use pontoon_proto::reload::{self as pb, id_bytes};
use pontoon_raft::catalog::command::TrustedParty;
use pontoon_raft::directory::command::Owner;
use std::sync::Arc;

/// A decoded [`pb::User`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) tenant: TenantId,
    pub(crate) owner: Owner,
    pub(crate) function: FunctionId,
    pub(crate) reach: SessionScope,
}

pub(super) fn encode(
    tenant: TenantId,
    owner: Owner,
    function: FunctionId,
    reach: SessionScope,
) -> pb::User {
    pb::User {
        tenant: id_bytes(tenant.to_bytes()),
        owner: id_bytes(owner.0),
        function: id_bytes(function.to_bytes()),
        is_minter: reach == SessionScope::Minter,
        token_scope: match reach {
            SessionScope::Tenant | SessionScope::Minter => None,
            SessionScope::Subject => Some(id_bytes(None)),
            SessionScope::Granted(minter) => Some(id_bytes(minter.0)),
        },
    }
}

pub(crate) fn decode(user: Option<&pb::User>) -> Option<User> {
    let user = user?;
    let owner = |bytes: &[u8]| bytes.try_into().ok().map(Owner);
    Some(User {
        tenant: TenantId::from_slice(&user.tenant)?,
        owner: owner(&user.owner)?,
        function: FunctionId::from_slice(&user.function)?,
        reach: match user.token_scope.as_deref() {
            None if user.is_minter => SessionScope::Minter,
            None => SessionScope::Tenant,
            Some([]) => SessionScope::Subject,
            Some(minter) => SessionScope::Granted(owner(minter)?),
        },
    })
}

pub(super) fn encode_basis(basis: Basis) -> pb::call::Basis {
    match basis {
        Basis::TokenSecret(number) => pb::call::Basis::TokenSecret(number),
        Basis::Trust(TrustedParty::Account(account), _) => pb::call::Basis::Account(account),
        Basis::Trust(TrustedParty::Issuer { issuer, audience }, claims) => {
            pb::call::Basis::Jwt(pb::Jwt {
                issuer,
                audience,
                unsigned: claims
                    .map(|claims| claims.unsigned().to_owned())
                    .unwrap_or_default(),
            })
        }
    }
}

pub(crate) fn decode_basis(basis: pb::call::Basis) -> Basis {
    match basis {
        pb::call::Basis::TokenSecret(number) => Basis::TokenSecret(number),
        pb::call::Basis::Account(account) => Basis::Trust(TrustedParty::Account(account), None),
        pb::call::Basis::Jwt(pb::Jwt {
            issuer,
            audience,
            unsigned,
        }) => Basis::Trust(
            TrustedParty::Issuer { issuer, audience },
            Claims::read(&unsigned).map(Arc::new),
        ),
    }
}
