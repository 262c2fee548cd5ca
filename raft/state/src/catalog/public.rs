//! Public keys, which have no secret: a request without a credential runs as the one whose rules it matches (`--public`, C-PUB).

use super::allow::{INFERENCE, rules_overlap};
use super::command::{Key, KeyKind, Reply};
use super::valid::ensure;
use super::{Catalog, Outcome};
use pontoon_proto::id::{FunctionId, KeyId};
use std::sync::Arc;

/// The maximum number of a function's public keys. A request without a credential is compared with all their rules.
const PUBLIC_KEYS_MAX: usize = 32;

/// The stored hash of a public key. No secret can be found for it, because it ends in 128 zero bits.
pub fn public_hash(key: KeyId) -> [u8; 32] {
    let mut hash = [0; 32];
    hash[..16].copy_from_slice(key.0.as_bytes());
    hash
}

impl Key {
    /// The function of a client key that is limited to exactly one.
    pub fn only_function(&self) -> Option<FunctionId> {
        match &self.kind {
            KeyKind::Client { functions, .. } if functions.len() == 1 => Some(functions[0]),
            _ => None,
        }
    }

    /// Its entry in the index of public keys, if it is one and is not revoked.
    pub(super) fn public_entry(&self) -> Option<(FunctionId, (), KeyId)> {
        let is_open = self.public && !self.revoked;
        Some((self.only_function().filter(|_| is_open)?, (), self.id))
    }
}

impl Catalog {
    /// Checks that a key may become public.
    pub(super) fn validate_public(&self, key: &Key) -> Outcome {
        ensure(key.hash == public_hash(key.id), || {
            "a key with a secret can't be public".to_owned()
        })?;
        let is_own = |function: &FunctionId| {
            let owner = self.function(*function).map(|one| one.tenant);
            matches!(key.kind, KeyKind::Client { tenant, .. } if owner == Some(tenant))
        };
        let function = key.only_function().filter(is_own).ok_or_else(|| {
            Reply::Invalid("a public key needs exactly one function, of its own tenant".to_owned())
        })?;
        let rules = &key.allow;
        ensure(
            !rules.is_empty() && rules.iter().all(|rule| rule != INFERENCE),
            || {
                "a public key needs `allow` rules, each with a method and a path, such as `POST /voice`".to_owned()
            },
        )?;
        let excluded = [
            ("may_mint", key.may_mint),
            ("manage", !key.no_manage),
            ("one_session", key.one_session),
            ("user_header", key.user_header.is_some()),
        ];
        if let Some((name, _)) = excluded.iter().find(|(_, is_set)| *is_set) {
            return Err(Reply::Invalid(format!(
                "anyone can use a public key, so it can't have {name}: omit that"
            )));
        }
        if !key.revoked {
            self.check_public_rules(function, key)?;
        }
        Ok(())
    }

    /// Rejects a key's rules if a request could match them and those of another public key.
    fn check_public_rules(&self, function: FunctionId, key: &Key) -> Outcome {
        let others = Vec::from_iter(
            self.public_keys(function)
                .filter(|other| other.id != key.id),
        );
        ensure(others.len() < PUBLIC_KEYS_MAX, || {
            format!("a function can have at most {PUBLIC_KEYS_MAX} public keys: revoke one")
        })?;
        for other in others {
            for theirs in &other.allow {
                let mut rules = key.allow.iter();
                if let Some(rule) = rules.find(|rule| rules_overlap(rule, theirs)) {
                    return Err(Reply::Conflict(format!(
                        "a request could match both `{rule}` and `{theirs}` of the public key {}: change the rule, or revoke that key",
                        other.id
                    )));
                }
            }
        }
        Ok(())
    }

    /// The public keys of a function that are not revoked. They may have expired.
    pub fn public_keys(&self, function: FunctionId) -> impl Iterator<Item = &Arc<Key>> {
        let ids = self.indexes.public_keys.of(function);
        ids.filter_map(|((), id)| self.key(id))
    }

    /// The same of all functions.
    pub fn all_public_keys(&self) -> impl Iterator<Item = (FunctionId, &Arc<Key>)> {
        let ids = self.indexes.public_keys.iter();
        ids.filter_map(|(function, (), id)| Some((function, self.key(id)?)))
    }
}
