//! Defines the authenticated caller and its permissions, and validates keys against the catalog.
//!
//! Pure. A key that this replica doesn't know may just have been created on another node. So [`KeyValidation::Unknown`] is not a
//! rejection: it must be confirmed by a linearizable read of the catalog (H-7).

mod withdrawal;

pub use withdrawal::{Access, Basis};

use super::nvcf::Approval;
use super::oidc::{Claims, Signer};
use super::rejected::{EXPIRED_KEY, Holder, Rejected};
use super::session_token::{SessionToken, TokenSession};
use aws_lc_rs::digest::{Context, SHA256};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, KeyId, RequestId, TenantId, VersionId};
use pontoon_proto::key;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Key, KeyKind, Role, SigningKeys, Trust};
use pontoon_raft::directory::command::{self as directory, Owner};
use std::sync::Arc;

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The tenant that the caller acts for.
    pub tenant: TenantId,
    /// Its identity as the owner of private sessions.
    pub owner: Owner,
    may_manage: bool,
    credential: Credential,
}

/// The sessions that a credential may use, among those of its tenant and function. Another owner's private sessions are
/// excluded, except as noted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SessionScope {
    /// All of them.
    Tenant,
    /// Also those that the key's own tokens have opened. Only for a call that sends the session's id.
    Minter,
    /// A session token: those that tokens of the same owner have opened.
    Subject,
    /// A session token for one session, which the call always names. That may be a private session of the minting key, whose
    /// owner is given here.
    Granted(Owner),
}

/// The credential that authenticated a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Credential {
    /// A key of the catalog.
    Key(Arc<Key>, KeyUser),
    /// A credential that a trust of the tenant accepts, with its claims and that trust.
    Token(Arc<Claims>, Arc<Trust>),
    /// A credential that the external authority has approved for some versions of the called function.
    Approved(Arc<Approval>, Arc<Trust>),
    /// A session token.
    Session(Arc<Minted>),
    /// The record of one that another process of this node has accepted. It permits nothing.
    Recorded(Arc<Record>),
}

#[derive(Debug, PartialEq, Eq)]
struct Record {
    key: Option<KeyId>,
    subject: String,
    basis: Option<Basis>,
}

/// A session token with a valid signature.
#[derive(Debug, PartialEq, Eq)]
struct Minted {
    token: SessionToken,
    /// The key that has minted it, and that key's identity.
    key: Option<Arc<Key>>,
    minter: Owner,
    /// The number of the secret that has signed it.
    secret_number: u64,
}

/// The user of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyUser {
    /// Its holder.
    Holder,
    /// Its holder, unless a request names another in this header.
    InHeader(Arc<str>),
    /// The one that a request has named.
    Named(Arc<str>),
    /// Anyone, because the key is public.
    Stranger,
}

/// The result of validating a key against this replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyValidation {
    /// The key is valid.
    Caller(Caller),
    /// The key is definitely rejected: malformed, revoked, expired, or not a client key.
    Rejected(Rejected),
    /// The key is well-formed, but unknown to this replica.
    Unknown,
}

impl Caller {
    /// The holder of an identity provider's token that a tenant trusts.
    pub fn with_token(signer: Signer<'_>, claims: &Arc<Claims>, trust: Arc<Trust>) -> Self {
        // Issuers with keys of their own may share a name, and only the trust's audience tells them apart.
        let audience = match signer.keys {
            SigningKeys::Discovery => "",
            SigningKeys::Uri(_) | SigningKeys::Jwks(_) => signer.audience,
        };
        Self {
            tenant: trust.tenant,
            owner: owner(&[
                b"token",
                signer.issuer.as_bytes(),
                audience.as_bytes(),
                claims.subject().unwrap_or_default().as_bytes(),
            ]),
            may_manage: trust.manage,
            credential: Credential::Token(Arc::clone(claims), trust),
        }
    }

    /// A caller that the authority has approved, and whose account a tenant trusts.
    pub fn approved(approval: Arc<Approval>, trust: Arc<Trust>) -> Self {
        Self {
            tenant: trust.tenant,
            owner: owner(&[
                b"account",
                approval.account.as_bytes(),
                approval.subject.as_bytes(),
            ]),
            may_manage: trust.manage,
            credential: Credential::Approved(approval, trust),
        }
    }

    /// The holder of a session token with a valid signature. `key` has minted it, unless the bootstrap admin token has.
    pub fn with_session_token(
        catalog: &Catalog,
        token: SessionToken,
        secret_number: u64,
        key: Option<&Arc<Key>>,
        unix_now: u64,
    ) -> Result<Self, Rejected> {
        let reject = |reason| {
            let tenant = key.and_then(|key| Holder::of_key(key).tenant);
            Err(Rejected::invalid(reason).of(Holder {
                tenant,
                key: token.key,
                subject: token.subject.clone(),
            }))
        };
        if token.expires_unix <= unix_now {
            return reject("expired session token");
        }
        if key.is_some_and(|key| !key.is_valid(unix_now)) {
            return reject("the key of this session token is revoked or expired");
        }
        if catalog.function(token.function).is_some()
            && catalog.function_epoch(token.function) != token.function_epoch
        {
            return reject("the function of this session token was deleted");
        }
        let tenant = match key.map(|key| (key.may_mint, &key.kind)) {
            Some((true, KeyKind::Client { tenant, functions }))
                if covers(functions, token.function) =>
            {
                *tenant
            }
            None | Some((_, KeyKind::Admin(Role::Admin))) => {
                catalog
                    .function(token.function)
                    .ok_or(Fault::FunctionNotFound)?
                    .tenant
            }
            Some(_) => return reject("the key of this session token may not mint it"),
        };
        // Subjects are scoped by key, so that a key can't mint a token for the private sessions of another.
        let minter = match key {
            Some(key) if matches!(key.kind, KeyKind::Client { .. }) => key_owner(key),
            _ => owner(&[b"admin"]),
        };
        Ok(Self {
            tenant,
            owner: named_by(minter, &token.subject),
            may_manage: false,
            credential: Credential::Session(Arc::new(Minted {
                token,
                key: key.cloned(),
                minter,
                secret_number,
            })),
        })
    }

    /// The caller of a call that a retired process carries.
    pub fn of_record(
        tenant: TenantId,
        owner: Owner,
        key: Option<KeyId>,
        subject: String,
        basis: Option<Basis>,
    ) -> Self {
        Self {
            tenant,
            owner,
            may_manage: false,
            credential: Credential::Recorded(Arc::new(Record {
                key,
                subject,
                basis,
            })),
        }
    }

    /// The caller of a request that matches a public key; `None` if that is no longer valid.
    pub fn stranger(key: &Arc<Key>, unix_now: u64) -> Option<Self> {
        match validate_known(key, unix_now) {
            KeyValidation::Caller(caller) => Some(Self {
                // Strangers share nothing with a key that has the same subject.
                owner: owner(&[b"public", &caller.owner.0]),
                credential: Credential::Key(Arc::clone(key), KeyUser::Stranger),
                ..caller
            }),
            KeyValidation::Rejected(_) | KeyValidation::Unknown => None,
        }
    }

    /// Whether it may use every route of a tenant's model servers (C-TOK-5).
    pub fn manages(&self, tenant: TenantId) -> bool {
        self.may_manage && self.tenant == tenant
    }

    /// The `--allow` rules of its key, which a session token inherits.
    pub fn rules(&self) -> &[String] {
        let key = match &self.credential {
            Credential::Key(key, _) => Some(key),
            Credential::Session(minted) => minted.key.as_ref(),
            _ => None,
        };
        key.map_or(&[], |key| &key.allow)
    }

    /// Whether it is a key that may mint session tokens, and acts for itself.
    pub fn may_mint(&self) -> bool {
        matches!(&self.credential, Credential::Key(key, KeyUser::Holder | KeyUser::InHeader(_)) if key.may_mint)
    }

    /// Whether it has no credential, and runs as a public key.
    pub fn is_stranger(&self) -> bool {
        matches!(self.credential, Credential::Key(_, KeyUser::Stranger))
    }

    /// The header in which its key may name a user.
    pub fn user_header(&self) -> Option<&str> {
        match &self.credential {
            Credential::Key(_, KeyUser::InHeader(name)) => Some(name),
            _ => None,
        }
    }

    /// Becomes the user whom that header names. The key keeps its rights.
    pub fn name_user(&mut self, subject: &str) {
        if let Credential::Key(_, user @ KeyUser::InHeader(_)) = &mut self.credential {
            *user = KeyUser::Named(subject.into());
            self.owner = named_by(self.owner, subject);
        }
    }

    /// Whether this credential covers a version of the function that it may invoke.
    pub fn may_run(&self, version: VersionId) -> bool {
        match &self.credential {
            Credential::Key(..) | Credential::Token(..) | Credential::Session(..) => true,
            Credential::Approved(approval, _) => approval.versions.contains(&version),
            Credential::Recorded(_) => false,
        }
    }

    /// Whether it also covers versions that are added later.
    pub fn may_run_any(&self) -> bool {
        !matches!(self.credential, Credential::Approved(..))
    }

    /// Whether this credential's scope covers a function. Does not check that the function exists, or that the tenant may
    /// call it.
    pub fn may_invoke(&self, function: FunctionId) -> bool {
        self.scope()
            .is_some_and(|functions| covers(functions, function))
    }

    /// The function, if this credential is explicitly limited to one.
    pub fn only_function(&self) -> Option<FunctionId> {
        let (first, rest) = self.scope()?.split_first()?;
        rest.iter().all(|other| other == first).then_some(*first)
    }

    /// The functions that it is limited to; empty if it is not limited, and `None` if it may call none.
    fn scope(&self) -> Option<&[FunctionId]> {
        match &self.credential {
            Credential::Key(key, _) => match &key.kind {
                KeyKind::Client { functions, .. } => Some(functions),
                KeyKind::Worker { .. } | KeyKind::Admin(_) => None,
            },
            Credential::Token(_, trust) | Credential::Approved(_, trust) => Some(&trust.functions),
            Credential::Session(minted) => Some(std::slice::from_ref(&minted.token.function)),
            Credential::Recorded(_) => None,
        }
    }

    /// The session token, if that is the credential.
    pub fn session_token(&self) -> Option<&SessionToken> {
        match &self.credential {
            Credential::Session(minted) => Some(&minted.token),
            _ => None,
        }
    }

    /// The only session that the caller may use, if its token names one.
    pub fn granted_session(&self) -> Option<&TokenSession> {
        self.session_token()?.session.as_ref()
    }

    /// The sessions that it may use.
    pub fn reach(&self) -> SessionScope {
        match &self.credential {
            Credential::Session(minted) if minted.token.session.is_none() => SessionScope::Subject,
            Credential::Session(minted) => SessionScope::Granted(minted.minter),
            _ => SessionScope::Tenant,
        }
    }

    /// The id prefix of the session that all calls with this key share; `None` unless the key has a single session.
    pub fn shares(&self, function: FunctionId, version: Option<VersionId>) -> Option<[u8; 6]> {
        let Credential::Key(key, _) = &self.credential else {
            return None;
        };
        if !key.one_session {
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

    /// The id prefix of the session that replaces these ended ones for this caller.
    pub fn successor_of(&self, ended: &[RequestId]) -> Option<[u8; 6]> {
        let mut hash = Context::new(&SHA256);
        hash.update(&self.owner.0);
        hash.update(&ended.iter().min()?.to_bytes());
        hash.finish().as_ref().first_chunk().copied()
    }

    /// The key's id, if the credential is a key.
    pub fn key(&self) -> Option<KeyId> {
        match &self.credential {
            Credential::Key(key, _) => Some(key.id),
            Credential::Token(..) | Credential::Approved(..) | Credential::Session(..) => None,
            Credential::Recorded(record) => record.key,
        }
    }

    /// The key that its calls are billed to: its own, or the one that has minted its session token.
    pub fn billed_key(&self) -> Option<KeyId> {
        self.key().or_else(|| self.session_token()?.key)
    }

    /// A hash that is equal for the credentials of one user.
    pub fn user_id(&self) -> u64 {
        (u128::from_le_bytes(self.owner.0) ^ self.tenant.0.as_u128()) as u64
    }

    /// Its name for operators; see [`user_name`].
    pub fn user(&self) -> String {
        user_name(self.subject(), self.billed_key())
    }

    /// Its credential, as the directory records it with a new session.
    pub fn recorded(&self) -> directory::Credential {
        let subject = match &self.credential {
            Credential::Key(_, KeyUser::Holder | KeyUser::InHeader(_) | KeyUser::Stranger) => None,
            Credential::Key(_, KeyUser::Named(subject)) => Some(Arc::clone(subject)),
            _ => Some(self.subject().into()),
        };
        directory::Credential {
            key: self.billed_key(),
            subject,
        }
    }

    /// Whether the credential has expired. `unix_now` is the wall clock in seconds.
    pub fn has_expired(&self, unix_now: u64) -> bool {
        match &self.credential {
            Credential::Key(key, _) => key.has_expired(unix_now),
            Credential::Token(..) | Credential::Approved(..) | Credential::Recorded(_) => false,
            Credential::Session(minted) => minted.token.expires_unix <= unix_now,
        }
    }

    /// The caller's subject, which workers receive as `nvcf-sub`.
    pub fn subject(&self) -> &str {
        match &self.credential {
            Credential::Token(claims, _) => claims.subject().unwrap_or_default(),
            Credential::Key(_, KeyUser::Named(subject)) => subject,
            Credential::Key(key, _) => &key.subject,
            Credential::Approved(approval, _) => &approval.subject,
            Credential::Session(minted) => &minted.token.subject,
            Credential::Recorded(record) => &record.subject,
        }
    }
}

/// The id of a user for workers, as `x-pontoon-owner`. They keep state under it, so it must never change.
pub fn owner_id(tenant: TenantId, user: Owner) -> String {
    format!(
        "{:032x}",
        u128::from_be_bytes(owner(&[b"worker", &tenant.to_bytes(), &user.0]).0)
    )
}

/// A user's name for operators: the subject, or else the key.
pub fn user_name(subject: &str, key: Option<impl std::fmt::Display>) -> String {
    match key {
        Some(key) if subject.is_empty() => format!("key {key}"),
        _ => subject.to_owned(),
    }
}

/// Validates a key against this replica. `unix_now` is the wall clock in seconds.
pub fn validate_key(catalog: &Catalog, credential: &str, unix_now: u64) -> KeyValidation {
    if key::check(credential).is_err() {
        return KeyValidation::Rejected(Rejected::invalid("malformed key"));
    }
    match catalog.key_by_hash(&key::hash(credential)) {
        None => KeyValidation::Unknown,
        Some(key) => validate_known(key, unix_now),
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

/// The user whom a key's owner has named, in a session token or a header.
pub fn named_by(front_end: Owner, subject: &str) -> Owner {
    owner(&[b"session token", &front_end.0, subject.as_bytes()])
}

/// The owner of the calls with a key.
pub fn key_owner(key: &Key) -> Owner {
    match key.subject.as_str() {
        "" => owner(&[b"key id", key.id.0.as_bytes()]),
        subject => owner(&[b"key", subject.as_bytes()]),
    }
}

fn covers(scope: &[FunctionId], function: FunctionId) -> bool {
    scope.is_empty() || scope.contains(&function)
}

fn validate_known(key: &Arc<Key>, unix_now: u64) -> KeyValidation {
    let reject = |rejected: Rejected| KeyValidation::Rejected(rejected.of(Holder::of_key(key)));
    if key.revoked {
        return reject(Rejected::invalid("revoked key"));
    }
    if key.has_expired(unix_now) {
        return reject(Rejected::invalid(EXPIRED_KEY));
    }
    match &key.kind {
        KeyKind::Client { tenant, .. } => KeyValidation::Caller(Caller {
            tenant: *tenant,
            owner: key_owner(key),
            may_manage: !key.no_manage,
            credential: Credential::Key(
                key.clone(),
                key.user_header
                    .clone()
                    .map_or(KeyUser::Holder, KeyUser::InHeader),
            ),
        }),
        KeyKind::Worker { .. } | KeyKind::Admin(_) => {
            reject(Rejected::because(Fault::NotAuthorized, "not a client key"))
        }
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
            subject: "alice".into(),
            ..Key::new(KeyId::from_random([2; 16]), kind, [0; 32], "test".into())
        }
    }

    fn client(functions: Vec<FunctionId>) -> Key {
        a_key(KeyKind::Client {
            tenant: tenant(),
            functions,
        })
    }

    #[test]
    fn c_err_2_malformed_key_is_rejected_and_wellformed_key_is_unknown() {
        let catalog = Catalog::new();
        assert_eq!(
            validate_key(&catalog, "garbage", 0),
            KeyValidation::Rejected(Rejected::invalid("malformed key"))
        );
        let stranger = key::mint(key::KeyClass::Client, [3; key::RANDOM_LEN]);
        assert_eq!(
            validate_key(&catalog, stranger.expose(), 0),
            KeyValidation::Unknown
        );
    }

    #[test]
    fn c_err_2_revoked_and_expired_keys_are_rejected() {
        let refused = |reason| {
            KeyValidation::Rejected(Rejected::invalid(reason).of(Holder::of_key(&client(vec![]))))
        };
        let revoked = Key {
            revoked: true,
            ..client(vec![])
        };
        assert_eq!(validate_known(&revoked.into(), 0), refused("revoked key"));
        let ends = Key {
            expires_unix: Some(100),
            ..client(vec![])
        };
        assert_eq!(
            validate_known(&ends.clone().into(), 100),
            refused(EXPIRED_KEY)
        );
        assert!(matches!(
            validate_known(&ends.into(), 99),
            KeyValidation::Caller(_)
        ));
    }

    #[test]
    fn c_err_3_keys_of_other_kinds_and_scopes_may_not_invoke() {
        let holder = Holder::of_key(&a_key(KeyKind::Admin(Role::Admin)));
        let refused = KeyValidation::Rejected(
            Rejected::because(Fault::NotAuthorized, "not a client key").of(holder),
        );
        assert_eq!(
            validate_known(&a_key(KeyKind::Admin(Role::Admin)).into(), 0),
            refused
        );
        let worker = a_key(KeyKind::Worker {
            tenant: tenant(),
            version: VersionId::from_random([4; 16]),
        });
        assert_eq!(validate_known(&worker.into(), 0), refused);

        let one = FunctionId::from_random([5; 16]);
        let other = FunctionId::from_random([6; 16]);
        let KeyValidation::Caller(scoped) = validate_known(&client(vec![one]).into(), 0) else {
            panic!("a client key is a caller");
        };
        assert!(scoped.may_invoke(one) && !scoped.may_invoke(other));
        let KeyValidation::Caller(free) = validate_known(&client(vec![]).into(), 0) else {
            panic!("a client key is a caller");
        };
        assert!(free.may_invoke(other));
    }
}
