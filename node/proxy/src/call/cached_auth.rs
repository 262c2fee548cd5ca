//! A connection's cached authorization. A call with the same key and function is not validated again while the catalog is
//! unchanged.

use super::route::admit::{self, Terms};
use crate::auth::identity::{self, Caller, Judged};
use pontoon_proto::head::Head;
use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_raft::catalog::Catalog;
use std::sync::{Arc, Weak};

/// An authorized caller and its terms.
pub(super) struct CachedAuth {
    credential: Box<str>,
    function: FunctionId,
    version: Option<VersionId>,
    /// The catalog that authorized it. Weak, so that old catalogs are freed.
    catalog: Weak<Catalog>,
    caller: Caller,
    terms: Terms,
}

impl CachedAuth {
    /// Authorizes a call by this catalog. `None` for an unknown credential, and for one that another system may revoke: a token,
    /// or one that the authority approves.
    pub(super) fn of(head: &Head<'_>, catalog: &Arc<Catalog>, unix_now: u64) -> Option<Self> {
        let (credential, function) = (head.credential.ok()?, head.function.ok()?);
        let version = head.version.ok()?;
        let Judged::Caller(caller) = identity::judge(catalog, credential, unix_now) else {
            return None;
        };
        Some(Self {
            credential: credential.into(),
            function,
            version,
            catalog: Arc::downgrade(catalog),
            terms: admit::admit(catalog, &caller, function, version, false, head).ok()?,
            caller,
        })
    }

    /// Whether this catalog authorized it.
    pub(super) fn is_by(&self, catalog: &Arc<Catalog>) -> bool {
        std::ptr::eq(self.catalog.as_ptr(), Arc::as_ptr(catalog))
    }

    /// The caller and its terms, if this call matches the cached one. `unix_now` is the wall clock in seconds.
    pub(super) fn get(
        &self,
        head: &Head<'_>,
        catalog: &Arc<Catalog>,
        unix_now: u64,
    ) -> Option<(Caller, Terms)> {
        let same = head.credential == Ok(&*self.credential)
            && head.function == Ok(self.function)
            && head.version == Ok(self.version)
            && self.is_by(catalog)
            && !self.caller.has_expired(unix_now);
        same.then(|| {
            let (function, versions) = (self.terms.function.clone(), self.terms.versions.clone());
            let interfaces = self.terms.interfaces.clone();
            (
                self.caller.clone(),
                Terms {
                    interfaces,
                    ..admit::terms(function, versions, head)
                },
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderMap, HeaderValue};
    use pontoon_proto::id::{KeyId, TenantId};
    use pontoon_proto::key::{self, KeyClass};
    use pontoon_raft::catalog::command::{
        Command, Function, Key, KeyKind, Reply, Tenant, Version, VersionPolicy, VersionState,
    };
    use pontoon_raft::machine::{Clock, Machine as _};

    /// A catalog with a function and a key for it, which expires at 100.
    fn catalog() -> (Catalog, String, FunctionId) {
        let secret = key::mint(KeyClass::Client, [1; key::RANDOM_LEN]);
        let (tenant, function) = (
            TenantId::from_random([2; 16]),
            FunctionId::from_random([3; 16]),
        );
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
            Command::CreateVersion(Version {
                id: VersionId::from_random([4; 16]),
                function,
                state: VersionState::Active,
                policy: VersionPolicy::default(),
                actor: actor(),
            }),
            Command::CreateKey(Key {
                id: KeyId::from_random([5; 16]),
                hash: key::hash(secret.expose()),
                kind: KeyKind::Client {
                    tenant,
                    functions: Vec::new(),
                },
                subject: "alice".to_owned(),
                expires_unix: Some(100),
                revoked: false,
                actor: actor(),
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
    fn c_err_2_only_the_same_call_stands_and_only_in_the_same_catalog_and_in_time() {
        let (catalog, key, function) = catalog();
        let catalog = Arc::new(catalog);
        let said = headers(&key, &function.to_string());
        let head = Head::read(&said);
        let cached_auth = CachedAuth::of(&head, &catalog, 99).unwrap();
        let (caller, terms) = cached_auth.get(&head, &catalog, 99).unwrap();
        assert_eq!((caller.subject(), terms.function.id), ("alice", function));

        assert!(cached_auth.get(&head, &catalog, 100).is_none());
        assert!(CachedAuth::of(&head, &catalog, 100).is_none());
        let changed = Arc::new(Catalog::clone(&catalog));
        assert!(cached_auth.get(&head, &changed, 99).is_none());
        let other = FunctionId::from_random([9; 16]).to_string();
        let mut versioned = said.clone();
        versioned.insert("function-version-id", other.parse().unwrap());
        let another = key::mint(KeyClass::Client, [7; key::RANDOM_LEN]);
        for said in [
            headers(&key, &other),
            headers(another.expose(), &function.to_string()),
            versioned,
        ] {
            let head = Head::read(&said);
            assert!(cached_auth.get(&head, &catalog, 99).is_none(), "{said:?}");
            assert!(CachedAuth::of(&head, &catalog, 99).is_none(), "{said:?}");
        }
    }
}
