//! Who calls, and what a key of the catalog says of it.
//!
//! Pure. A key that this replica doesn't know may have been made a moment ago on another node, so
//! [`Judged::Unknown`] is not a refusal: the caller of this module reads the catalog first (H-7).

use super::nvcf::Approval;
use super::oidc::{Rejected, Signer};
use super::session_token::{SessionToken, TokenSession};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId};
use pontoon_proto::key;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Key, KeyKind, Role, SigningKeys, TrustRules};
use pontoon_raft::directory::command::{self as directory, Owner};
use ring::digest::{Context, SHA256};
use std::sync::Arc;

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The account that it acts for.
    pub tenant: TenantId,
    /// Its identity as the owner of private sessions.
    pub owner: Owner,
    credential: Credential,
}

/// The sessions of its tenant and function that a credential may use. None may use another owner's private session, except as
/// noted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// All of them.
    Tenant,
    /// A session token: those that tokens of the same owner have opened.
    Subject,
    /// A session token for one session, which the call always names. It may be a private session of the minting key, which is
    /// this owner.
    Granted(Owner),
}

/// What has shown who it is.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Credential {
    /// A key of the catalog.
    Key(Arc<Key>),
    /// A credential that a trust of the tenant accepts, with its subject and the rules of the trust.
    Token(Arc<str>, Arc<TrustRules>),
    /// Something that the authority has approved, for some versions of the function that is called.
    Approved(Arc<Approval>, Arc<TrustRules>),
    /// A session token, with the identity of the key that has minted it.
    Session(Arc<SessionToken>, Owner),
}

/// What this replica knows of a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Judged {
    /// It is good.
    Caller(Caller),
    /// It is surely bad: garbage, revoked, expired, or not for calls.
    Refused(Rejected),
    /// It has the form of a key, and is not known here.
    Unknown,
}

impl Caller {
    /// The holder of a token that speaks for a tenant.
    pub(crate) fn with_token(
        tenant: TenantId,
        signer: Signer<'_>,
        subject: &str,
        rules: Arc<TrustRules>,
    ) -> Self {
        // Issuers with keys of their own may share a name, and only the trust's audience tells them apart.
        let audience = match signer.keys {
            SigningKeys::Discovery => "",
            SigningKeys::Uri(_) | SigningKeys::Jwks(_) => signer.audience,
        };
        Self {
            tenant,
            owner: owner(&[
                b"token",
                signer.issuer.as_bytes(),
                audience.as_bytes(),
                subject.as_bytes(),
            ]),
            credential: Credential::Token(subject.into(), rules),
        }
    }

    /// Somebody whose account with the authority speaks for a tenant.
    pub(crate) fn approved(
        tenant: TenantId,
        approval: Arc<Approval>,
        rules: Arc<TrustRules>,
    ) -> Self {
        Self {
            tenant,
            owner: owner(&[
                b"account",
                approval.account.as_bytes(),
                approval.subject.as_bytes(),
            ]),
            credential: Credential::Approved(approval, rules),
        }
    }

    /// The holder of a session token with a valid signature. `key` has minted it, unless the bootstrap admin token has.
    pub(crate) fn with_session_token(
        catalog: &Catalog,
        token: SessionToken,
        key: Option<&Arc<Key>>,
        unix_now: u64,
    ) -> Result<Self, Rejected> {
        if token.expires_unix <= unix_now {
            return Err(Rejected::invalid("expired session token"));
        }
        if key.is_some_and(|key| !key.is_valid(unix_now)) {
            return Err(Rejected::invalid(
                "the key of this session token is revoked or expired",
            ));
        }
        if catalog.function(token.function).is_some()
            && catalog.function_epoch(token.function) != token.function_epoch
        {
            return Err(Rejected::invalid(
                "the function of this session token was deleted",
            ));
        }
        let tenant = match key.map(|key| (key.id, &key.kind)) {
            Some((id, KeyKind::Client { tenant, functions }))
                if catalog.may_mint(id) && covers(functions, token.function) =>
            {
                *tenant
            }
            None | Some((_, KeyKind::Admin(Role::Admin))) => {
                catalog
                    .function(token.function)
                    .ok_or(Fault::FunctionNotFound)?
                    .tenant
            }
            Some(_) => {
                return Err(Rejected::invalid(
                    "the key of this session token may not mint it",
                ));
            }
        };
        // Each key has its own subjects, so that it can't mint its way into the private sessions of others.
        let minter = match key {
            Some(key) if matches!(key.kind, KeyKind::Client { .. }) => key_owner(key),
            _ => owner(&[b"admin"]),
        };
        Ok(Self {
            tenant,
            owner: owner(&[b"session token", &minter.0, token.subject.as_bytes()]),
            credential: Credential::Session(Arc::new(token), minter),
        })
    }

    /// Whether this credential covers a version of the function that it may invoke.
    pub(crate) fn may_run(&self, version: VersionId) -> bool {
        match &self.credential {
            Credential::Key(_) | Credential::Token(..) | Credential::Session(..) => true,
            Credential::Approved(approval, _) => approval.versions.contains(&version),
        }
    }

    /// Whether this credential's scope covers a function; that the function exists and that the tenant may
    /// call it is another question.
    pub(crate) fn may_invoke(&self, function: FunctionId) -> bool {
        self.scope()
            .is_some_and(|functions| covers(functions, function))
    }

    /// The function, if this credential is explicitly limited to one.
    pub(crate) fn only_function(&self) -> Option<FunctionId> {
        let (first, rest) = self.scope()?.split_first()?;
        rest.iter().all(|other| other == first).then_some(*first)
    }

    /// The functions that it is limited to; empty if it is not limited, and `None` if it may call none.
    fn scope(&self) -> Option<&[FunctionId]> {
        match &self.credential {
            Credential::Key(key) => match &key.kind {
                KeyKind::Client { functions, .. } => Some(functions),
                KeyKind::Worker { .. } | KeyKind::Admin(_) => None,
            },
            Credential::Token(_, rules) | Credential::Approved(_, rules) => {
                Some(&rules.restrictions.functions)
            }
            Credential::Session(token, _) => Some(std::slice::from_ref(&token.function)),
        }
    }

    /// Its session token.
    pub(crate) fn session_token(&self) -> Option<&SessionToken> {
        match &self.credential {
            Credential::Session(token, _) => Some(token),
            _ => None,
        }
    }

    /// The only session that it may reach.
    pub(crate) fn granted_session(&self) -> Option<&TokenSession> {
        self.session_token()?.session.as_ref()
    }

    /// The sessions that it may use.
    pub(crate) fn reach(&self) -> Reach {
        match &self.credential {
            Credential::Session(token, _) if token.session.is_none() => Reach::Subject,
            Credential::Session(_, minter) => Reach::Granted(*minter),
            _ => Reach::Tenant,
        }
    }

    /// How the ids of the session begin that all calls with this key share; `None` where each has its own.
    pub(crate) fn shares(
        &self,
        catalog: &Catalog,
        function: FunctionId,
        version: Option<VersionId>,
    ) -> Option<[u8; 6]> {
        let Credential::Key(key) = &self.credential else {
            return None;
        };
        if !catalog.one_session(key.id) {
            return None;
        }
        let mut hash = Context::new(&SHA256);
        hash.update(key.id.0.as_bytes());
        hash.update(function.0.as_bytes());
        hash.update(
            version
                .map_or([0; 16], |version| version.0.into_bytes())
                .as_slice(),
        );
        hash.finish().as_ref().first_chunk().copied()
    }

    /// Which key it has, if it has one.
    pub(crate) fn key(&self) -> Option<KeyId> {
        match &self.credential {
            Credential::Key(key) => Some(key.id),
            Credential::Token(..) | Credential::Approved(..) | Credential::Session(..) => None,
        }
    }

    /// The key that its calls are billed to: its own, or the one that has minted its session token.
    pub(crate) fn billed_key(&self) -> Option<KeyId> {
        self.key().or_else(|| self.session_token()?.key)
    }

    /// Its credential, as the directory records it with a new session.
    pub(crate) fn recorded(&self) -> directory::Credential {
        let subject = match &self.credential {
            Credential::Key(_) => None,
            Credential::Token(subject, _) => Some(Arc::clone(subject)),
            Credential::Approved(..) | Credential::Session(..) => Some(self.subject().into()),
        };
        directory::Credential {
            key: self.billed_key(),
            subject,
        }
    }

    /// Whether its key is no longer good at this time, in seconds since 1970.
    pub(crate) fn has_expired(&self, unix_now: u64) -> bool {
        match &self.credential {
            Credential::Key(key) => key.has_expired(unix_now),
            Credential::Token(..) | Credential::Approved(..) => false,
            Credential::Session(token, _) => token.expires_unix <= unix_now,
        }
    }

    /// Who it is.
    pub(crate) fn subject(&self) -> &str {
        match &self.credential {
            Credential::Key(key) => &key.subject,
            Credential::Token(subject, _) => subject,
            Credential::Approved(approval, _) => &approval.subject,
            Credential::Session(token, _) => &token.subject,
        }
    }
}

/// Judges a credential by what this replica knows. `unix_now` is the wall clock in seconds.
pub(crate) fn judge(catalog: &Catalog, credential: &str, unix_now: u64) -> Judged {
    if key::check(credential).is_err() {
        return Judged::Refused(Rejected::invalid("malformed key"));
    }
    match catalog.key_by_hash(&key::hash(credential)) {
        None => Judged::Unknown,
        Some(key) => judge_known(key, unix_now),
    }
}

/// Hashes the parts of an identity. The result is stored with private sessions, so this encoding must never change.
fn owner(parts: &[&[u8]]) -> Owner {
    let mut hash = Context::new(&SHA256);
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    Owner(
        hash.finish()
            .as_ref()
            .first_chunk()
            .copied()
            .unwrap_or_default(),
    )
}

fn key_owner(key: &Key) -> Owner {
    match key.subject.as_str() {
        "" => owner(&[b"key id", key.id.0.as_bytes()]),
        subject => owner(&[b"key", subject.as_bytes()]),
    }
}

fn covers(scope: &[FunctionId], function: FunctionId) -> bool {
    scope.is_empty() || scope.contains(&function)
}

fn judge_known(key: &Arc<Key>, unix_now: u64) -> Judged {
    if key.revoked {
        return Judged::Refused(Rejected::invalid("revoked key"));
    }
    if key.has_expired(unix_now) {
        return Judged::Refused(Rejected::invalid("expired key"));
    }
    match &key.kind {
        KeyKind::Client { tenant, .. } => Judged::Caller(Caller {
            tenant: *tenant,
            owner: key_owner(key),
            credential: Credential::Key(key.clone()),
        }),
        KeyKind::Worker { .. } | KeyKind::Admin(_) => Judged::Refused(Rejected {
            fault: Fault::NotAuthorized,
            reason: Some("not a client key"),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_raft::catalog::command::Role;

    fn tenant() -> TenantId {
        TenantId::from_random([1; 16])
    }

    fn a_key(kind: KeyKind) -> Key {
        Key {
            id: KeyId::from_random([2; 16]),
            hash: [0; 32],
            kind,
            subject: "alice".into(),
            expires_unix: None,
            revoked: false,
            actor: "test".into(),
        }
    }

    fn client(functions: Vec<FunctionId>) -> Key {
        a_key(KeyKind::Client {
            tenant: tenant(),
            functions,
        })
    }

    #[test]
    fn c_err_2_garbage_is_refused_unasked_and_a_wellformed_stranger_is_not() {
        let catalog = Catalog::new();
        assert_eq!(
            judge(&catalog, "garbage", 0),
            Judged::Refused(Rejected::invalid("malformed key"))
        );
        let stranger = key::mint(key::KeyClass::Client, [3; key::RANDOM_LEN]);
        assert_eq!(judge(&catalog, stranger.expose(), 0), Judged::Unknown);
    }

    #[test]
    fn c_err_2_revoked_and_expired_keys_are_refused() {
        let refused = |reason| Judged::Refused(Rejected::invalid(reason));
        let revoked = Key {
            revoked: true,
            ..client(vec![])
        };
        assert_eq!(judge_known(&revoked.into(), 0), refused("revoked key"));
        let ends = Key {
            expires_unix: Some(100),
            ..client(vec![])
        };
        assert_eq!(
            judge_known(&ends.clone().into(), 100),
            refused("expired key")
        );
        assert!(matches!(judge_known(&ends.into(), 99), Judged::Caller(_)));
    }

    #[test]
    fn c_err_3_keys_of_other_kinds_and_scopes_may_not_invoke() {
        let refused = Judged::Refused(Rejected {
            fault: Fault::NotAuthorized,
            reason: Some("not a client key"),
        });
        assert_eq!(
            judge_known(&a_key(KeyKind::Admin(Role::Admin)).into(), 0),
            refused
        );
        let worker = a_key(KeyKind::Worker {
            tenant: tenant(),
            version: VersionId::from_random([4; 16]),
        });
        assert_eq!(judge_known(&worker.into(), 0), refused);

        let one = FunctionId::from_random([5; 16]);
        let other = FunctionId::from_random([6; 16]);
        let Judged::Caller(scoped) = judge_known(&client(vec![one]).into(), 0) else {
            panic!("a client key is a caller");
        };
        assert!(scoped.may_invoke(one) && !scoped.may_invoke(other));
        let Judged::Caller(free) = judge_known(&client(vec![]).into(), 0) else {
            panic!("a client key is a caller");
        };
        assert!(free.may_invoke(other));
    }
}
