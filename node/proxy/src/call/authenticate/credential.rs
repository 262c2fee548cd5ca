//! Authenticates a call by its credential: a key in the catalog, a session token, an identity provider's token, or a
//! credential that an external authority validates.
//!
//! The local catalog replica is enough to accept a credential. An unknown credential is looked up with a linearizable read,
//! which all concurrent callers share (H-7).

use crate::call::context::Context;
use pontoon_auth::Authority;
use pontoon_auth::Unverified;
use pontoon_auth::{Caller, KeyValidation};
use pontoon_auth::{Claims, Holder, INSUFFICIENT_SCOPE, Rejected, Signer};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Head;
use pontoon_proto::key::{self, MalformedKey};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Trust, TrustedParty};
use pontoon_scheduler::SessionService;
use std::sync::Arc;

/// The handling of a JWT whose issuer this replica does not trust.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnknownIssuer {
    /// By a linearizable read.
    Confirm,
    Reject,
}

/// Returns the caller that a call's credential identifies.
///
/// # Errors
///
/// `InvalidCredential` or `NotAuthorized` if the credential is definitely rejected; otherwise the reason why it can't be
/// checked.
pub(crate) async fn authenticate<J: SessionService>(
    cx: &Context<J>,
    head: &Head<'_>,
    unknown_issuer: UnknownIssuer,
) -> Result<Caller, Rejected> {
    let credential = head.credential?;
    if credential.starts_with(key::TOKEN_PREFIX) {
        return Box::pin(by_session_token(cx, credential)).await;
    }
    match key::check(credential) {
        Ok(_) => return by_key(cx, credential).await,
        Err(MalformedKey::Prefix) => {}
        Err(_) => return Err(Rejected::invalid("malformed key")),
    }
    let claims = Claims::read(credential).map(Arc::new);
    let trusted = |catalog: &Catalog| {
        claims
            .as_ref()
            .filter(|claims| catalog.trusts_issuer(claims.issuer()))
    };
    if let Some(claims) = trusted(&cx.catalog.state()) {
        return Box::pin(by_token(cx, claims, credential, head)).await;
    }
    let judged = match &cx.authority {
        Some(authority) => by_authority(cx, authority, head, credential).await,
        None => Err(Rejected::invalid("neither a key nor a token")),
    };
    let is_invalid = matches!(&judged, Err(rejected) if rejected.fault == Fault::InvalidCredential);
    if claims.is_none() || !is_invalid || unknown_issuer == UnknownIssuer::Reject {
        return judged;
    }
    match known(cx, trusted).await? {
        Some(claims) => Box::pin(by_token(cx, claims, credential, head)).await,
        None => Err(Rejected::invalid("no tenant trusts the token's issuer")),
    }
}

/// Authenticates a credential that has one of Pontoon's prefixes.
pub(crate) async fn by_key_or_session_token<J: SessionService>(
    cx: &Context<J>,
    credential: &str,
) -> Result<Caller, Rejected> {
    if credential.starts_with(key::TOKEN_PREFIX) {
        by_session_token(cx, credential).await
    } else {
        by_key(cx, credential).await
    }
}

pub(crate) async fn by_session_token<J: SessionService>(
    cx: &Context<J>,
    token: &str,
) -> Result<Caller, Rejected> {
    let token = Unverified::parse(token).ok_or(Rejected::invalid("malformed session token"))?;
    let records = known(cx, |catalog| {
        let secret = catalog
            .token_secret()
            .filter(|(number, _)| *number >= token.secret_number)?;
        let key = match token.key() {
            Some(id) => Some(Arc::clone(catalog.key(id)?)),
            None => None,
        };
        Some((secret, key))
    });
    let ((number, secret), key) = records
        .await?
        .ok_or(Rejected::invalid("unknown session token"))?;
    if number != token.secret_number {
        return Err(Rejected::invalid(
            "the secret of session tokens was rotated",
        ));
    }
    let hash = key.as_ref().map(|key| key.hash).or(cx.bootstrap);
    let token = token
        .verify(secret, hash)
        .ok_or(Rejected::invalid("wrong signature of a session token"))?;
    let function = token.function;
    let now = clock::unix_seconds();
    // The function may be newer than this replica.
    let is_current = |catalog: &Catalog| {
        catalog.function(function).is_some()
            && catalog.function_epoch(function) >= token.function_epoch
    };
    known(cx, |catalog| is_current(catalog).then_some(())).await?;
    let caller = Caller::with_session_token(&cx.catalog.state(), token, number, key.as_ref(), now)?;
    if let Some(key) = key {
        cx.counters.key_uses.note(key.id);
    }
    Ok(caller)
}

async fn by_key<J: SessionService>(cx: &Context<J>, key: &str) -> Result<Caller, Rejected> {
    let now = clock::unix_seconds();
    let judged = known(cx, |catalog| {
        match pontoon_auth::validate_key(catalog, key, now) {
            KeyValidation::Caller(caller) => Some(Ok(caller)),
            KeyValidation::Rejected(rejected) => Some(Err(rejected)),
            KeyValidation::Unknown => None,
        }
    });
    let caller = judged
        .await?
        .unwrap_or(Err(Rejected::invalid("unknown key")))?;
    if let Some(key) = caller.key() {
        cx.counters.key_uses.note(key);
    }
    Ok(caller)
}

/// The trusts that match a token, each with its audience; `None` if there are none.
fn trusts<'a>(
    catalog: &Catalog,
    issuer: &str,
    audiences: &[&'a str],
) -> Option<Vec<(&'a str, Arc<Trust>)>> {
    let trusts = audiences.iter().filter_map(|audience| {
        let party = TrustedParty::Issuer {
            issuer: issuer.to_owned(),
            audience: (*audience).to_owned(),
        };
        Some((*audience, Arc::clone(catalog.trust(&party)?)))
    });
    Some(trusts.collect::<Vec<_>>()).filter(|trusts| !trusts.is_empty())
}

/// Each trust validates the token with its own keys and restrictions. Of those that accept it, one that covers the function wins.
async fn by_token<J: SessionService>(
    cx: &Context<J>,
    claims: &Arc<Claims>,
    token: &str,
    head: &Head<'_>,
) -> Result<Caller, Rejected> {
    let issuer = claims.issuer();
    let audiences = claims.audiences().map_err(Rejected::invalid)?;
    let subject = claims.subject().map_err(Rejected::invalid)?;
    let trusts = known(cx, |catalog| trusts(catalog, issuer, &audiences))
        .await?
        .unwrap_or_default();
    if trusts
        .windows(2)
        .any(|two| two[0].1.tenant != two[1].1.tenant)
    {
        return Err(Rejected::invalid("its audiences belong to several tenants"));
    }
    let holder = |tenant| Holder {
        tenant,
        key: None,
        subject: subject.to_owned(),
    };
    let mut outcome = Err(Rejected::invalid(
        "no tenant trusts the token's audience (aud)",
    ));
    if trusts.is_empty() && is_signed_by_issuer(cx, issuer, token).await {
        return outcome.map_err(|rejected| rejected.of(holder(None)));
    }
    let hope = |rejected: &Rejected| {
        (
            rejected.fault == Fault::Unchecked,
            rejected.lacks_scopes_of.is_some(),
        )
    };
    for (audience, trust) in trusts {
        let signer = Signer {
            issuer,
            audience,
            keys: &trust.keys,
        };
        let verified = cx.tokens.verify(signer, token).await;
        // Fetching the keys may have taken so long that the check of calls in flight has missed this one (C-KEY-10).
        let catalog = cx.catalog.state();
        let Some(trust) = catalog
            .trust(&trust.party)
            .filter(|now| now.tenant == trust.tenant)
            .cloned()
        else {
            continue;
        };
        let satisfied = claims.satisfy(&trust);
        let accepted = match (verified, satisfied) {
            (Ok(()), Ok(())) => Ok(()),
            (Ok(()), Err(reason @ INSUFFICIENT_SCOPE)) => Err(Rejected {
                lacks_scopes_of: Some(Arc::clone(&trust)),
                ..Rejected::because(Fault::NotAuthorized, reason).of(holder(None))
            }),
            (Ok(()), Err(reason)) => Err(Rejected::invalid(reason).of(holder(None))),
            (Err(rejected), _) if rejected.has_valid_signature() => {
                Err(rejected.of(holder(satisfied.is_ok().then_some(trust.tenant))))
            }
            (Err(rejected), _) => Err(rejected),
        };
        match accepted {
            Ok(()) => {
                let caller = Caller::with_token(signer, claims, Arc::clone(&trust));
                if head
                    .function
                    .is_ok_and(|function| caller.may_invoke(function))
                {
                    return Ok(caller);
                }
                outcome = Ok(caller);
            }
            // The client learns of the rejection that it can most easily overcome: by a retry, or by requesting a scope.
            Err(rejected)
                if outcome
                    .as_ref()
                    .is_err_and(|before| hope(before) <= hope(&rejected)) =>
            {
                outcome = Err(rejected)
            }
            Err(_) => {}
        }
    }
    outcome
}

/// Whether a token for another audience has a valid signature, by the keys of one of its issuer's trusts.
async fn is_signed_by_issuer<J: SessionService>(
    cx: &Context<J>,
    issuer: &str,
    token: &str,
) -> bool {
    let catalog = cx.catalog.state();
    let audiences = Vec::from_iter(catalog.audience_of_issuer(issuer));
    let Some((audience, trust)) =
        trusts(&catalog, issuer, &audiences).and_then(|mut all| all.pop())
    else {
        return false;
    };
    let signer = Signer {
        issuer,
        audience,
        keys: &trust.keys,
    };
    let verified = cx.tokens.verify(signer, token).await;
    verified.map_or_else(|rejected| rejected.has_valid_signature(), |()| true)
}

/// The authority validates a credential for one function, so the call must specify a function id.
async fn by_authority<J: SessionService>(
    cx: &Context<J>,
    authority: &Authority,
    head: &Head<'_>,
    credential: &str,
) -> Result<Caller, Rejected> {
    let asked = authority
        .ask(credential, head.function?, head.version?)
        .await;
    let approval =
        asked.map_err(|fault| Rejected::because(fault, "the authority did not approve it"))?;
    let account = TrustedParty::Account(approval.account.clone());
    let reason = match known(cx, |catalog| catalog.trust(&account).cloned()).await? {
        Some(trust) if trust.allows_subject(&approval.subject) => {
            return Ok(Caller::approved(approval, trust));
        }
        Some(_) => "the caller matches no subject of the trust",
        None => {
            authority.log_untrusted_account(&approval.account);
            "no tenant trusts the caller's account"
        }
    };
    Err(Rejected::because(Fault::NotAuthorized, reason))
}

/// Looks something up in this node's replica of the catalog, and by a linearizable read if the replica lacks it.
async fn known<J: SessionService, T>(
    cx: &Context<J>,
    ask: impl Fn(&Catalog) -> Option<T>,
) -> Result<Option<T>, Fault> {
    if let Some(known) = ask(&cx.catalog.state()) {
        return Ok(Some(known));
    }
    let catalog = cx.catalog.read().await.ok_or(Fault::DirectoryUnavailable)?;
    Ok(ask(&catalog))
}
