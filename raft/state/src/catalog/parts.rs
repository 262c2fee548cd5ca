//! The parts into which commands and snapshots of formats up to 13 split a record. See [`super::split`] and [`super::image`].

use super::entities::Skipped;
use super::trust_rules::{SigningKeys, Trust, TrustField};
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId};
use serde::{Deserialize, Serialize};

/// A field of a record whose value is stored as a number. 0 is its default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in the records")]
pub enum Setting {
    Protect(VersionId),
    OneSession(KeyId),
    Suspended(TenantId),
    Generation(u64),
    Skipped(Skipped),
    Private(VersionId),
    Grace(VersionId),
    MayMint(KeyId),
    Pack(VersionId),
    PerUser(VersionId),
    Retry(VersionId),
    NoEjection(VersionId),
    Queue(VersionId),
    SharedNames(VersionId),
    NoManage(KeyId),
    Aborted(KeyId),
    Public(KeyId),
}

/// New values for the fields of a version with the same names. `None` keeps a value, except that `window_max_ms` rises with `window_ms`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in Version")]
pub struct PolicyChange {
    pub slots: Option<u32>,
    pub window_ms: Option<u64>,
    pub window_max_ms: Option<u64>,
    pub idle_ms: Option<u64>,
    pub wait_ms: Option<u64>,
}

/// A part of a trust, as snapshots and exports store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrustRules {
    pub(super) restrictions: Restrictions,
    pub(super) keys: SigningKeys,
}

/// The lists that restrict a trust.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(missing_docs, reason = "as in Trust")]
pub struct Restrictions {
    pub subjects: Vec<String>,
    pub claims: Vec<(String, String)>,
    pub functions: Vec<FunctionId>,
}

impl Restrictions {
    pub(super) fn fields(self) -> [TrustField; 3] {
        [
            TrustField::Subjects(self.subjects),
            TrustField::Claims(self.claims),
            TrustField::Functions(self.functions),
        ]
    }
}

impl TrustRules {
    /// The rules of a trust; `None` if it has none.
    pub fn of(trust: &Trust) -> Option<Self> {
        let Trust {
            subjects,
            claims,
            functions,
            keys,
            ..
        } = trust.clone();
        let restrictions = Restrictions {
            subjects,
            claims,
            functions,
        };
        Some(Self { restrictions, keys }).filter(|rules| *rules != Self::default())
    }

    /// The fields of the trust.
    pub fn fields(self) -> Vec<TrustField> {
        self.restrictions
            .fields()
            .into_iter()
            .chain([TrustField::Keys(self.keys)])
            .collect()
    }
}
