//! A connection's cached authorization. A call with the same key and target is not validated again while the catalog is unchanged.

use super::select::admit::CallSettings;
use super::select::function::Destination;
use pontoon_auth::{Caller, KeyValidation};
use pontoon_proto::head::Head;
use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_raft::catalog::Catalog;
use std::sync::{Arc, Weak};

/// The way in which a call names its function.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target<S> {
    Id(FunctionId),
    Name(S),
    Host(S),
    Model(S),
}

impl<'a> Target<&'a str> {
    /// `None` if the destination needs no function, or a model that was not read yet.
    pub(super) fn of(destination: Destination<'a>, model: Option<&'a str>) -> Option<Self> {
        match (destination, model) {
            (Destination::Id(id), _) => Some(Self::Id(id)),
            (Destination::Name(name), _) => Some(Self::Name(name)),
            (Destination::Host(label), _) => Some(Self::Host(label)),
            (Destination::Content, Some(model)) => Some(Self::Model(model)),
            _ => None,
        }
    }
}

impl<S> Target<S> {
    fn map<'a, T>(&'a self, convert: impl FnOnce(&'a S) -> T) -> Target<T> {
        match self {
            Self::Id(id) => Target::Id(*id),
            Self::Name(name) => Target::Name(convert(name)),
            Self::Host(label) => Target::Host(convert(label)),
            Self::Model(model) => Target::Model(convert(model)),
        }
    }
}

/// An authorized caller, and its terms for one target.
pub(super) struct CachedAuth {
    credential: Box<str>,
    /// The catalog snapshot that authorized the call. Weak, so that old snapshots are freed.
    catalog: Weak<Catalog>,
    caller: Caller,
    target: Target<Box<str>>,
    version: Option<VersionId>,
    terms: CallSettings,
}

impl CachedAuth {
    /// Caches the terms of a call that this catalog has authorized. `None` for a credential that another system may revoke: a
    /// token, or one that the authority approves.
    pub(super) fn of(
        head: &Head<'_>,
        target: Target<&str>,
        terms: &CallSettings,
        catalog: &Arc<Catalog>,
        unix_now: u64,
    ) -> Option<Self> {
        let credential = head.credential.ok()?;
        let KeyValidation::Caller(caller) =
            pontoon_auth::validate_key(catalog, credential, unix_now)
        else {
            return None;
        };
        Some(Self {
            credential: credential.into(),
            catalog: Arc::downgrade(catalog),
            caller,
            target: target.map(|name| (*name).into()),
            version: head.version.ok()?,
            terms: terms.clone(),
        })
    }

    /// Whether this catalog snapshot authorized the entry.
    pub(super) fn is_by(&self, catalog: &Arc<Catalog>) -> bool {
        std::ptr::eq(self.catalog.as_ptr(), Arc::as_ptr(catalog))
    }

    /// The caller, if this call has the same credential. `unix_now` is the wall clock in seconds.
    pub(super) fn caller(
        &self,
        head: &Head<'_>,
        catalog: &Arc<Catalog>,
        unix_now: u64,
    ) -> Option<&Caller> {
        let is_same = head.credential == Ok(&*self.credential)
            && self.is_by(catalog)
            && !self.caller.has_expired(unix_now);
        is_same.then_some(&self.caller)
    }

    /// The terms of that caller, if this call has the same target.
    pub(super) fn terms(&self, head: &Head<'_>, target: Target<&str>) -> Option<CallSettings> {
        let is_same = self.target.map(|name| &**name) == target && head.version == Ok(self.version);
        is_same.then(|| self.terms.for_call(head))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::select::admit;
    use http::{HeaderMap, HeaderValue};
    use pontoon_proto::id::{KeyId, TenantId};
    use pontoon_proto::key::{self, KeyClass};
    use pontoon_raft::catalog::command::{Command, Function, Key, KeyKind, Reply, Tenant, Version};
    use pontoon_raft::machine::{Clock, Machine as _};

    /// A catalog with a function and a key for it, which expires at 100.
    fn catalog() -> (Catalog, String, FunctionId) {
        let secret = key::mint(KeyClass::Client, [1; key::RANDOM_LEN]);
        let tenant = TenantId::from_random([2; 16]);
        let function = FunctionId::from_random([3; 16]);
        let actor = String::new;
        let mut catalog = Catalog::new();
        let commands = [
            Command::CreateTenant(Tenant {
                id: tenant,
                name: "one".to_owned(),
                actor: actor(),
            }),
            Command::CreateFunction(Function {
                id: function,
                tenant,
                name: "echo".to_owned(),
                actor: actor(),
            }),
            Command::CreateVersion(Version::new(
                VersionId::from_random([4; 16]),
                function,
                actor(),
            )),
            Command::CreateKey(Key {
                subject: "alice".to_owned(),
                expires_unix: Some(100),
                ..Key::new(
                    KeyId::from_random([5; 16]),
                    KeyKind::Client {
                        tenant,
                        functions: Vec::new(),
                    },
                    key::hash(secret.expose()),
                    actor(),
                )
            }),
        ];
        for (index, command) in (1..).zip(commands) {
            let reply = catalog.apply(index, Clock(index), command, &mut Vec::new());
            assert_eq!(reply, Reply::Done);
        }
        (catalog, secret.expose().to_owned(), function)
    }

    fn headers(key: &str, function: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let value = |text: &str| HeaderValue::from_str(text).unwrap();
        headers.insert("authorization", value(&format!("Bearer {key}")));
        headers.insert("function-id", value(function));
        headers
    }

    #[test]
    fn c_err_2_cache_hit_needs_same_call_same_catalog_and_unexpired_key() {
        let (catalog, key, function) = catalog();
        let catalog = Arc::new(catalog);
        let said = headers(&key, &function.to_string());
        let head = Head::read(&said);
        let (target, terms) = {
            let KeyValidation::Caller(caller) = pontoon_auth::validate_key(&catalog, &key, 99)
            else {
                panic!("a valid key");
            };
            (
                Target::Model("echo"),
                admit::admit(&catalog, &caller, function, None, false, &head).unwrap(),
            )
        };
        let cached = CachedAuth::of(&head, target, &terms, &catalog, 99).unwrap();
        assert_eq!(
            cached.caller(&head, &catalog, 99).unwrap().subject(),
            "alice"
        );
        assert_eq!(cached.terms(&head, target).unwrap().function.id, function);

        assert!(cached.caller(&head, &catalog, 100).is_none());
        assert!(CachedAuth::of(&head, target, &terms, &catalog, 100).is_none());
        assert!(
            cached
                .caller(&head, &Arc::new(Catalog::clone(&catalog)), 99)
                .is_none()
        );
        let another = key::mint(KeyClass::Client, [7; key::RANDOM_LEN]);
        let another = headers(another.expose(), &function.to_string());
        assert!(cached.caller(&Head::read(&another), &catalog, 99).is_none());
        for other in [
            Target::Id(function),
            Target::Name("echo"),
            Target::Host("echo"),
            Target::Model("other"),
        ] {
            assert!(cached.terms(&head, other).is_none());
        }
        let mut versioned = said.clone();
        versioned.insert("function-version-id", function.to_string().parse().unwrap());
        assert!(cached.terms(&Head::read(&versioned), target).is_none());
    }
}
