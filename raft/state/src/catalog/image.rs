//! Serializes and deserializes the catalog's records, for snapshots.
//!
//! The entry format in the settings determines which parts follow the first one. So until its format is raised, a catalog is
//! encoded exactly as older builds encode it, and they can read it. The fields of formats up to 13 are stored in maps beside their
//! records. All later ones are in the last part.

use super::command::{
    Interface, KeyField, KeyTimes, Limit, Limited, RegionPolicy, Setting, Trust, TrustField,
    TrustRules, TrustedParty, VersionField,
};
use super::split::Meaning;
use super::{Catalog, Indexes, Models, Records};
use crate::format::{
    ACCESS_FORMAT, ACME_LIMITS_FORMAT, ISOLATION_FORMAT, LIMITS_FORMAT, REMEMBERED_MODELS_FORMAT,
    ROUTES_FORMAT, SAFE_DEFAULTS_FORMAT, SETTINGS_FORMAT, SHARES_FORMAT, WHOLE_RECORDS_FORMAT,
};
use crate::record::{Record as _, newer_fields, set_fields};
use imbl::{OrdMap, Vector};
use pontoon_proto::id::{KeyId, TenantId, VersionId};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::ser::SerializeTuple as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// An upper limit on the number of parts. bincode doesn't store it.
const PARTS_MAX: usize = 64;

/// The fields that are stored apart from their records.
#[derive(Default)]
struct Split {
    limits: BTreeMap<Limited, Limit>,
    regions: BTreeMap<VersionId, RegionPolicy>,
    numbers: BTreeMap<Setting, u64>,
    affinities: BTreeMap<VersionId, Arc<str>>,
    key_times: BTreeMap<KeyId, KeyTimes>,
    parties: BTreeMap<TrustedParty, TenantId>,
    trust_rules: BTreeMap<TrustedParty, TrustRules>,
    interfaces: BTreeMap<VersionId, Arc<Interface>>,
    version_names: BTreeMap<VersionId, Arc<str>>,
    allowed: BTreeMap<KeyId, Vec<String>>,
    /// Of each version with models.
    remembered: Vec<super::models::Remembered>,
    managing: BTreeSet<TrustedParty>,
    /// Of each version with models.
    forgotten: Vec<Vector<String>>,
    user_headers: BTreeMap<KeyId, Arc<str>>,
    /// The fields of format 14 and later.
    version_fields: Vec<(VersionId, VersionField)>,
    key_fields: Vec<(KeyId, KeyField)>,
    trust_fields: Vec<(TrustedParty, TrustField)>,
}

/// Calls `part!` for each part after the first one that the format of the records has, in the stored order.
macro_rules! parts {
    ($part:ident, $records:ident, $acme:ident, $split:ident) => {
        $part!(LIMITS_FORMAT: $split.limits);
        $part!(ROUTES_FORMAT: $records.weights, $split.regions);
        $part!(SHARES_FORMAT: $records.shares);
        $part!(SETTINGS_FORMAT: $split.numbers, $split.affinities, $records.dated, $split.key_times, $split.parties);
        $part!(ACCESS_FORMAT: $split.trust_rules, $records.incarnation, $split.interfaces, $records.aliases);
        $part!(ACCESS_FORMAT: $records.name_regions, $split.version_names, $records.token_secret);
        $part!(ISOLATION_FORMAT: $records.function_epochs, $records.models, $split.allowed, *$acme);
        $part!(REMEMBERED_MODELS_FORMAT: $split.remembered, $acme.renewing);
        $part!(ACME_LIMITS_FORMAT: $acme.retry_after);
        $part!(SAFE_DEFAULTS_FORMAT: $split.managing, $split.forgotten, $records.user_limits, $split.user_headers);
        $part!(WHOLE_RECORDS_FORMAT: $split.version_fields, $split.key_fields, $split.trust_fields);
    };
}

impl Split {
    fn of(records: &Records) -> Self {
        let mut split = Self::default();
        for (&id, version) in &records.versions {
            for field in version.fields_since(0) {
                match field {
                    VersionField::Limit(limit) => {
                        _ = split.limits.insert(Limited::Version(id), limit)
                    }
                    VersionField::Regions(regions) => _ = split.regions.insert(id, regions),
                    VersionField::Affinity(Some(header)) => _ = split.affinities.insert(id, header),
                    VersionField::Interface(Some(interface)) => {
                        _ = split.interfaces.insert(id, interface)
                    }
                    VersionField::Name(Some(name)) => _ = split.version_names.insert(id, name),
                    other => split.numbers.extend(Setting::of_version(id, &other)),
                }
            }
        }
        for (&id, key) in &records.keys {
            for field in key.fields_since(0) {
                match field {
                    KeyField::Times(times) => _ = split.key_times.insert(id, times),
                    KeyField::Allow(rules) => _ = split.allowed.insert(id, rules),
                    KeyField::UserHeader(Some(header)) => _ = split.user_headers.insert(id, header),
                    other => split.numbers.extend(Setting::of_key(id, &other)),
                }
            }
        }
        for (party, trust) in &records.parties {
            split.parties.insert(party.clone(), trust.tenant);
            split
                .trust_rules
                .extend(TrustRules::of(trust).map(|rules| (party.clone(), rules)));
            split.managing.extend(trust.manage.then(|| party.clone()));
        }
        for models in records.models.values() {
            split.remembered.push(models.remembered.clone());
            split.forgotten.push(models.forgotten.clone());
        }
        split.limits.extend(
            records
                .tenant_limits
                .iter()
                .map(|(id, limit)| (Limited::Tenant(*id), *limit)),
        );
        split.numbers.extend(
            records
                .suspended
                .iter()
                .map(|id| (Setting::Suspended(*id), 1)),
        );
        split.numbers.extend(
            records
                .generations
                .iter()
                .map(|one| (Setting::Generation(*one), 1)),
        );
        split.numbers.extend(
            records
                .skipped
                .iter()
                .map(|(kind, last)| (Setting::Skipped(*kind), *last)),
        );
        Self {
            version_fields: newer_fields(&records.versions),
            key_fields: newer_fields(&records.keys),
            trust_fields: newer_fields(&records.parties),
            ..split
        }
    }

    /// Moves the fields into their records. `None` if one has no record.
    fn join(self, records: &mut Records) -> Option<()> {
        let mut versions = self.version_fields;
        let mut keys = self.key_fields;
        let mut trusts = self.trust_fields;
        for (setting, value) in self.numbers {
            match setting.meaning(value) {
                Meaning::Version(id, field) => versions.push((id, field)),
                Meaning::Key(id, field) => keys.push((id, field)),
                Meaning::Suspended(id) => _ = records.suspended.insert(id),
                Meaning::Generation(generation) => _ = records.generations.insert(generation),
                Meaning::Skipped(kind) => _ = records.skipped.insert(kind, value),
            }
        }
        for (of, limit) in self.limits {
            match of {
                Limited::Tenant(id) => _ = records.tenant_limits.insert(id, limit),
                Limited::Version(id) => versions.push((id, VersionField::Limit(limit))),
            }
        }
        let mut remembered = self.remembered.into_iter();
        let mut forgotten = self.forgotten.into_iter();
        for (id, mut models) in std::mem::take(&mut records.models) {
            let whole: &mut Models = Arc::make_mut(&mut models);
            whole.remembered = remembered.next().unwrap_or_default();
            whole.forgotten = forgotten.next().unwrap_or_default();
            versions.push((id, VersionField::Models(Some(Arc::clone(&whole.only)))));
            records.models.insert(id, models);
        }
        versions.extend(
            self.regions
                .into_iter()
                .map(|(id, one)| (id, VersionField::Regions(one))),
        );
        versions.extend(
            self.affinities
                .into_iter()
                .map(|(id, one)| (id, VersionField::Affinity(Some(one)))),
        );
        versions.extend(
            self.interfaces
                .into_iter()
                .map(|(id, one)| (id, VersionField::Interface(Some(one)))),
        );
        versions.extend(
            self.version_names
                .into_iter()
                .map(|(id, one)| (id, VersionField::Name(Some(one)))),
        );
        keys.extend(
            self.key_times
                .into_iter()
                .map(|(id, one)| (id, KeyField::Times(one))),
        );
        keys.extend(
            self.allowed
                .into_iter()
                .map(|(id, one)| (id, KeyField::Allow(one))),
        );
        keys.extend(
            self.user_headers
                .into_iter()
                .map(|(id, one)| (id, KeyField::UserHeader(Some(one)))),
        );
        trusts.extend(
            self.managing
                .into_iter()
                .map(|party| (party, TrustField::Manage(true))),
        );
        for (party, rules) in self.trust_rules {
            trusts.extend(
                rules
                    .fields()
                    .into_iter()
                    .map(|field| (party.clone(), field)),
            );
        }
        records.parties = OrdMap::from_iter(
            self.parties
                .into_iter()
                .map(|head| (head.0.clone(), Arc::new(Trust::of(head)))),
        );
        set_fields(&mut records.versions, versions)?;
        set_fields(&mut records.keys, keys)?;
        set_fields(&mut records.parties, trusts)
    }
}

impl Serialize for Catalog {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let records = &self.records;
        let acme = &*records.acme;
        let split = Split::of(records);
        let mut parts = to.serialize_tuple(PARTS_MAX)?;
        parts.serialize_element(records)?;
        macro_rules! write {
            ($since:ident: $($part:expr),*) => {
                if records.settings.format >= $since {
                    $(parts.serialize_element(&$part)?;)*
                }
            };
        }
        parts!(write, records, acme, split);
        parts.end()
    }
}

impl<'de> Deserialize<'de> for Catalog {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_tuple(PARTS_MAX, Parts)
    }
}

struct Parts;

impl<'de> Visitor<'de> for Parts {
    type Value = Catalog;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a catalog")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Catalog, A::Error> {
        let missing = || A::Error::custom("a part of the catalog is missing");
        let mut records: Records = parts.next_element()?.ok_or_else(missing)?;
        let acme = Arc::make_mut(&mut records.acme);
        let mut split = Split::default();
        macro_rules! read {
            ($since:ident: $($part:expr),*) => {
                if records.settings.format >= $since {
                    $($part = parts.next_element()?.ok_or_else(missing)?;)*
                }
            };
        }
        parts!(read, records, acme, split);
        split.join(&mut records).ok_or_else(missing)?;
        Ok(Catalog {
            indexes: Indexes::of(&records),
            records,
            origin: None,
        })
    }
}
