//! Serializes and deserializes the catalog's records, for snapshots.
//!
//! The entry format in the settings determines which parts follow the first one. So until its format is raised, a catalog is
//! encoded exactly as older builds encode it, and they can read it.

use super::{Catalog, Indexes, Models, Records};
use crate::format::SAFE_DEFAULTS_FORMAT;
use crate::format::{
    ACCESS_FORMAT, ACME_LIMITS_FORMAT, ISOLATION_FORMAT, LIMITS_FORMAT, REMEMBERED_MODELS_FORMAT,
    ROUTES_FORMAT, SETTINGS_FORMAT, SHARES_FORMAT,
};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::ser::SerializeTuple as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::sync::Arc;

/// A catalog without its indexes.
pub(super) struct Image(Records);

/// Whether limits follow the first part.
fn has_limits(records: &Records) -> bool {
    records.settings.format >= LIMITS_FORMAT
}

/// Whether weights and regions of versions follow the limits.
fn has_routes(records: &Records) -> bool {
    records.settings.format >= ROUTES_FORMAT
}

/// Whether the guests of functions follow the routes.
fn has_shares(records: &Records) -> bool {
    records.settings.format >= SHARES_FORMAT
}

/// Whether the other records of `SETTINGS_FORMAT` follow the guests: settings, stateless versions, audit entries with origins,
/// key times and trusts.
fn has_settings(records: &Records) -> bool {
    records.settings.format >= SETTINGS_FORMAT
}

/// Whether the rules of trusts, the catalog incarnation, the routing records and the token secret follow the settings.
fn has_access(records: &Records) -> bool {
    records.settings.format >= ACCESS_FORMAT
}

/// Whether the epochs of functions, the models, the rules of keys and the ACME records follow the token secret.
fn has_epochs(records: &Records) -> bool {
    records.settings.format >= ISOLATION_FORMAT
}

/// Whether the remembered models of each version with models, and the state of renewals, follow the ACME records.
fn has_remembered(records: &Records) -> bool {
    records.settings.format >= REMEMBERED_MODELS_FORMAT
}

/// Whether the limits of each CA follow the state of renewals.
fn has_acme_limits(records: &Records) -> bool {
    records.settings.format >= ACME_LIMITS_FORMAT
}

/// Whether the managing trusts, the forgotten models of each version with models, the users' limits and the user headers follow those limits.
fn has_managing(records: &Records) -> bool {
    records.settings.format >= SAFE_DEFAULTS_FORMAT
}

impl From<Catalog> for Image {
    fn from(catalog: Catalog) -> Image {
        Image(catalog.records)
    }
}

impl From<Image> for Catalog {
    fn from(Image(records): Image) -> Catalog {
        let indexes = Indexes::of(&records);
        Catalog {
            records,
            indexes,
            origin: None,
        }
    }
}

impl Serialize for Image {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let records = &self.0;
        if !has_limits(records) {
            return records.serialize(to);
        }
        let routes = has_routes(records);
        let shares = has_shares(records);
        let settings = has_settings(records);
        let access = has_access(records);
        let count = 2
            + 2 * usize::from(routes)
            + usize::from(shares)
            + 5 * usize::from(settings)
            + 4 * usize::from(access)
            + 4 * usize::from(has_epochs(records))
            + 2 * usize::from(has_remembered(records))
            + usize::from(has_acme_limits(records))
            + 4 * usize::from(has_managing(records));
        let mut parts = to.serialize_tuple(count)?;
        parts.serialize_element(records)?;
        parts.serialize_element(&records.limits)?;
        if routes {
            parts.serialize_element(&records.weights)?;
            parts.serialize_element(&records.region_policies)?;
        }
        if shares {
            parts.serialize_element(&records.shares)?;
        }
        if settings {
            parts.serialize_element(&records.more)?;
            parts.serialize_element(&records.stateless)?;
            parts.serialize_element(&records.dated)?;
            parts.serialize_element(&records.key_times)?;
            parts.serialize_element(&records.parties)?;
        }
        if access {
            parts.serialize_element(&records.trust_rules)?;
            parts.serialize_element(&records.incarnation)?;
            parts.serialize_element(&records.routing)?;
            parts.serialize_element(&records.token_secret)?;
        }
        if has_epochs(records) {
            parts.serialize_element(&records.function_epochs)?;
            parts.serialize_element(&records.models)?;
            parts.serialize_element(&records.allowed)?;
            parts.serialize_element(&records.acme)?;
        }
        if has_remembered(records) {
            let all = records.models.values().map(|models| &models.remembered);
            parts.serialize_element(&Vec::from_iter(all))?;
            parts.serialize_element(&records.acme.renewing)?;
        }
        if has_acme_limits(records) {
            parts.serialize_element(&records.acme.retry_after)?;
        }
        if has_managing(records) {
            parts.serialize_element(&records.managing)?;
            let all = records.models.values().map(|models| &models.forgotten);
            parts.serialize_element(&Vec::from_iter(all))?;
            parts.serialize_element(&records.user_limits)?;
            parts.serialize_element(&records.user_headers)?;
        }
        parts.end()
    }
}

impl<'de> Deserialize<'de> for Image {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Image, D::Error> {
        from.deserialize_tuple(25, Parts)
    }
}

struct Parts;

impl<'de> Visitor<'de> for Parts {
    type Value = Image;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a catalog")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Image, A::Error> {
        let missing = || A::Error::custom("a part of the catalog is missing");
        let mut records: Records = parts.next_element()?.ok_or_else(missing)?;
        if has_limits(&records) {
            records.limits = parts.next_element()?.ok_or_else(missing)?;
        }
        if has_routes(&records) {
            records.weights = parts.next_element()?.ok_or_else(missing)?;
            records.region_policies = parts.next_element()?.ok_or_else(missing)?;
        }
        if has_shares(&records) {
            records.shares = parts.next_element()?.ok_or_else(missing)?;
        }
        if has_settings(&records) {
            records.more = parts.next_element()?.ok_or_else(missing)?;
            records.stateless = parts.next_element()?.ok_or_else(missing)?;
            records.dated = parts.next_element()?.ok_or_else(missing)?;
            records.key_times = parts.next_element()?.ok_or_else(missing)?;
            records.parties = parts.next_element()?.ok_or_else(missing)?;
        }
        if has_access(&records) {
            records.trust_rules = parts.next_element()?.ok_or_else(missing)?;
            records.incarnation = parts.next_element()?.ok_or_else(missing)?;
            records.routing = parts.next_element()?.ok_or_else(missing)?;
            records.token_secret = parts.next_element()?.ok_or_else(missing)?;
        }
        if has_epochs(&records) {
            records.function_epochs = parts.next_element()?.ok_or_else(missing)?;
            records.models = parts.next_element()?.ok_or_else(missing)?;
            records.allowed = parts.next_element()?.ok_or_else(missing)?;
            records.acme = parts.next_element()?.ok_or_else(missing)?;
        }
        if has_remembered(&records) {
            let all = parts.next_element()?.ok_or_else(missing)?;
            complete_models(&mut records, all, |models| &mut models.remembered)
                .ok_or_else(missing)?;
            Arc::make_mut(&mut records.acme).renewing =
                parts.next_element()?.ok_or_else(missing)?;
        }
        if has_acme_limits(&records) {
            Arc::make_mut(&mut records.acme).retry_after =
                parts.next_element()?.ok_or_else(missing)?;
        }
        if has_managing(&records) {
            records.managing = parts.next_element()?.ok_or_else(missing)?;
            let all = parts.next_element()?.ok_or_else(missing)?;
            complete_models(&mut records, all, |models| &mut models.forgotten)
                .ok_or_else(missing)?;
            records.user_limits = parts.next_element()?.ok_or_else(missing)?;
            records.user_headers = parts.next_element()?.ok_or_else(missing)?;
        }
        Ok(Image(records))
    }
}

/// Sets a field of each version's models from a later part. `None` if that has another length.
fn complete_models<T>(
    records: &mut Records,
    all: Vec<T>,
    field: impl Fn(&mut Models) -> &mut T,
) -> Option<()> {
    (all.len() == records.models.len()).then(|| {
        let versions = std::mem::take(&mut records.models).into_iter().zip(all);
        for ((id, mut models), value) in versions {
            *field(Arc::make_mut(&mut models)) = value;
            records.models.insert(id, models);
        }
    })
}
