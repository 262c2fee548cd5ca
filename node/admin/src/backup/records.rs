//! A version and a key as an export contains them. The names and the order of these fields are a format. The fields of stored format
//! 14 and later are in the list `fields`.

use crate::keys::KeyHash;
use crate::region_policy::Regions;
use pontoon_proto::id::{FunctionId, KeyId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    Interface, Key, KeyField, KeyKind, Limit, Pin, Version, VersionField, VersionState,
};
use pontoon_raft::record::Record as _;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Declares an exported record. The fields of the second block are omitted if they have their defaults. Those before the semicolon
/// are copied from and to the stored record.
macro_rules! exported {
    ($name:ident of $record:ident { $($head:ident: $head_type:ty,)* } { $($copied:ident: $copied_type:ty,)*; $($own:ident: $own_type:ty,)* }) => {
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(super) struct $name {
            $(pub(super) $head: $head_type,)*
            $(#[serde(default, skip_serializing_if = "is_default")] pub(super) $copied: $copied_type,)*
            $(#[serde(default, skip_serializing_if = "is_default")] pub(super) $own: $own_type,)*
        }

        impl $name {
            fn new(record: &$record, ($($head,)* $($own,)*): ($($head_type,)* $($own_type,)*)) -> Self {
                Self { $($head,)* $($copied: record.$copied.clone(),)* $($own,)* }
            }

            fn complete(&self, head: $record) -> $record {
                $record { $($copied: self.$copied.clone(),)* ..head }.with(self.fields.clone())
            }
        }
    };
}

exported!(ExportedVersion of Version {
    id: VersionId,
    function: FunctionId,
    state: VersionState,
    policy: Policy,
} {
    protect_ms: u64,
    affinity: Option<Arc<str>>,
    private: bool,
    grace_ms: Option<u64>,
    limit: Limit,
    interface: Option<Arc<Interface>>,
    name: Option<Arc<str>>,
    packs: bool,
    per_user: Option<u32>,
    retries: bool,
    no_ejection: bool,
    models: Option<Arc<[String]>>,
    queue_ms: Option<u64>,
    shared_names: bool,
    ;
    regions: Regions,
    fields: Vec<VersionField>,
});

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Policy {
    pub(super) slots: u32,
    window_ms: u64,
    window_max_ms: u64,
    idle_ms: u64,
    wait_ms: u64,
    forward_credentials: bool,
    pin: Pin,
}

exported!(ExportedKey of Key {
    id: KeyId,
    kind: KeyKind,
    subject: String,
    sha256: KeyHash,
} {
    expires_unix: Option<u64>,
    one_session: bool,
    may_mint: bool,
    allow: Vec<String>,
    revoked: bool,
    no_manage: bool,
    user_header: Option<Arc<str>>,
    public: bool,
    ;
    created_unix: u64,
    fields: Vec<KeyField>,
});

impl ExportedVersion {
    pub(super) fn of(catalog: &Catalog, version: &Version) -> Self {
        let Version {
            id,
            function,
            state,
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
            forward_credentials,
            pin,
            ..
        } = *version;
        let policy = Policy {
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
            forward_credentials,
            pin,
        };
        Self::new(
            version,
            (
                id,
                function,
                state,
                policy,
                Regions::of(catalog, version),
                version.newer_fields(),
            ),
        )
    }

    /// Its record, without its regions.
    pub(super) fn record(&self, actor: String) -> Version {
        let Policy {
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
            forward_credentials,
            pin,
        } = self.policy;
        let Self {
            id,
            function,
            state,
            ..
        } = *self;
        self.complete(Version::of((
            id,
            function,
            state,
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
            forward_credentials,
            pin,
            actor,
        )))
    }
}

impl ExportedKey {
    pub(super) fn of(key: &Key) -> Self {
        Self::new(
            key,
            (
                key.id,
                key.kind.clone(),
                key.subject.clone(),
                KeyHash(key.hash),
                key.times.created,
                key.newer_fields(),
            ),
        )
    }

    pub(super) fn record(&self, actor: String) -> Key {
        let mut key = Key::new(self.id, self.kind.clone(), self.sha256.0, actor);
        key.subject.clone_from(&self.subject);
        key.times.created = self.created_unix;
        self.complete(key)
    }
}
