//! The file format of a catalog export: JSON with one line per record, and a checksum at the end.
//!
//! Limits, policies and similar values use the catalog's own types, whose form never changes. Other settings are fields beside
//! them. Regions appear by name, because their numbers differ between clusters. A new field needs a new [`FORMAT`], once for each release.

use super::records::{ExportedKey, ExportedVersion, is_default};
use crate::keys::KeyHash;
use crate::region_policy::Regions;
use pontoon_net::text;
use pontoon_proto::id::{FunctionId, TenantId, VersionId};
use pontoon_raft::catalog::command::VersionState;
use pontoon_raft::catalog::command::{
    self, Limit, Limited, TrustField, TrustRules, TrustedParty, UserLimits,
};
use pontoon_raft::catalog::{Catalog, Model, base_name};
use pontoon_raft::record::Record as _;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The newest format. This build reads all earlier ones.
const FORMAT: u32 = 9;

/// The format of a catalog that can still be rolled back to the last release, which reads no later one.
const PREVIOUS_FORMAT: u32 = 8;

/// The first field, which identifies the file as an export. Its value is the format.
const MARK: &str = "\"pontoon_catalog_export\":";

/// The number of bytes at the start of a file that contain [`MARK`].
const START: usize = 1 << 10;

/// The maximum length of a string, in bytes; the longest is a JWK Set. serde copies an unexpected string into its error, in up to
/// six times its size.
const STRING_MAX: usize = 1 << 20;

/// The last field: the SHA-256 of all lines before its own, as `head -n -2 FILE | sha256sum` gives it.
const CHECKSUM: &str = "\"checksum\":";

/// Why a file can't be imported.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unusable {
    /// The file is not an export.
    #[error("this is not a catalog export: specify a file written by `pontoon cluster export`")]
    Foreign,
    /// A newer build wrote it.
    #[error(
        "the export has format {0}, and this node reads formats up to {FORMAT}: upgrade the nodes \
         to the build that wrote the file, then retry"
    )]
    Newer(u32),
    /// The file is truncated.
    #[error("the export is truncated: use a complete copy of the file, or export again")]
    Truncated,
    /// The checksum does not match the content.
    #[error(
        "the export has a wrong checksum, so it was modified: use an unmodified copy, or export \
         again; make changes after the import"
    )]
    Edited,
    /// The checksum matches, but the content is invalid.
    #[error("the export is not valid in format {FORMAT}: {0}; export again")]
    Malformed(serde_json::Error),
}

/// The records of a catalog that another cluster can import.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Export {
    #[serde(rename = "pontoon_catalog_export")]
    pub(super) format: u32,
    /// The id of the source cluster.
    pub(super) cluster: String,
    /// The time of the export, in UTC (RFC 3339).
    pub(super) time: String,
    /// No quorum has confirmed that it was up to date.
    pub(super) stale: bool,
    pub(super) tenants: Vec<Tenant>,
    pub(super) functions: Vec<Function>,
    pub(super) versions: Vec<ExportedVersion>,
    pub(super) keys: Vec<ExportedKey>,
    /// The models that workers have listed, so that their calls wait after an import (C-SCH-5).
    #[serde(default)]
    pub(super) models: Vec<(VersionId, Model)>,
    /// The names that no other model may answer (C-MOD-8).
    #[serde(default)]
    pub(super) forgotten_models: Vec<(VersionId, String)>,
}

/// An exported tenant.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Tenant {
    pub(super) id: TenantId,
    pub(super) name: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) suspended: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) limit: Limit,
    /// The issuers and accounts that it trusts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) trusts: Vec<TrustedParty>,
    /// The rules of those trusts that have any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) trust_rules: Vec<(TrustedParty, TrustRules)>,
    /// Those trusts whose callers may manage model servers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) managing_trusts: Vec<TrustedParty>,
    /// The fields of its trusts that stored format 14 or a later one has added.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) trust_fields: Vec<(TrustedParty, Vec<TrustField>)>,
    /// The limits of its users, by subject.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) user_limits: UserLimits,
}

/// An exported function.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Function {
    pub(super) id: FunctionId,
    pub(super) tenant: TenantId,
    pub(super) name: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) shared_with: Vec<TenantId>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) weights: Vec<(VersionId, u32)>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) aliases: Vec<String>,
}

impl Tenant {
    pub(super) fn of(catalog: &Catalog, tenant: &command::Tenant) -> Tenant {
        let trusts = Vec::from_iter(catalog.trusts().filter(|trust| trust.tenant == tenant.id));
        Tenant {
            id: tenant.id,
            name: tenant.name.clone(),
            suspended: catalog.suspended(tenant.id),
            limit: catalog.limit(Limited::Tenant(tenant.id)),
            trusts: trusts.iter().map(|trust| trust.party.clone()).collect(),
            user_limits: catalog.user_limits(tenant.id).cloned().unwrap_or_default(),
            trust_rules: trusts
                .iter()
                .filter_map(|trust| Some((trust.party.clone(), TrustRules::of(trust)?)))
                .collect(),
            managing_trusts: trusts
                .iter()
                .filter(|trust| trust.manage)
                .map(|trust| trust.party.clone())
                .collect(),
            trust_fields: trusts
                .iter()
                .map(|trust| (trust.party.clone(), trust.newer_fields()))
                .filter(|(_, fields)| !fields.is_empty())
                .collect(),
        }
    }
}

impl Function {
    pub(super) fn of(catalog: &Catalog, function: &command::Function) -> Function {
        Function {
            id: function.id,
            tenant: function.tenant,
            name: function.name.clone(),
            shared_with: catalog.guests(function.id).collect(),
            weights: catalog.weights(function.id).to_vec(),
            aliases: catalog.aliases(function.id).to_vec(),
        }
    }
}

/// Each version's listed and remembered models, without duplicates.
fn models(catalog: &Catalog) -> Vec<(VersionId, Model)> {
    let all = catalog.versions_with_models().flat_map(|(id, models)| {
        models
            .entries()
            .map(move |model| ((id, base_name(&model.id)), (id, model.clone())))
    });
    BTreeMap::from_iter(all).into_values().collect()
}

impl Export {
    /// Exports all records of a catalog.
    pub(super) fn of(catalog: &Catalog, cluster: String, time: String, stale: bool) -> Export {
        let versions = catalog.versions();
        Export {
            format: if catalog.has_whole_records() {
                FORMAT
            } else {
                PREVIOUS_FORMAT
            },
            cluster,
            time,
            stale,
            tenants: catalog
                .tenants()
                .map(|one| Tenant::of(catalog, one))
                .collect(),
            functions: catalog
                .functions()
                .map(|one| Function::of(catalog, one))
                .collect(),
            versions: versions
                .map(|one| ExportedVersion::of(catalog, one))
                .collect(),
            keys: catalog.keys().map(|one| ExportedKey::of(one)).collect(),
            models: models(catalog),
            forgotten_models: catalog
                .versions_with_models()
                .flat_map(|(id, models)| models.forgotten().map(move |name| (id, name.to_owned())))
                .collect(),
        }
    }

    /// Serializes the export.
    pub(super) fn write(&self) -> Result<String, serde_json::Error> {
        let mut text = format!("{{\n  {MARK} {},\n", self.format);
        text += &format!(
            "  \"cluster\": {},\n",
            serde_json::to_string(&self.cluster)?
        );
        text += &format!("  \"time\": {},\n", serde_json::to_string(&self.time)?);
        text += &format!("  \"stale\": {},\n", self.stale);
        text += &list("tenants", &self.tenants)?;
        text += &list("functions", &self.functions)?;
        text += &list("versions", &self.versions)?;
        text += &list("keys", &self.keys)?;
        if !self.models.is_empty() {
            text += &list("models", &self.models)?;
        }
        if !self.forgotten_models.is_empty() {
            text += &list("forgotten_models", &self.forgotten_models)?;
        }
        let end = end(&text);
        Ok(text + "  " + &end)
    }

    /// Renames the regions that versions refer to. `renamed` returns `None` to keep a name.
    pub(super) fn rename_regions(&mut self, renamed: impl Fn(&str) -> Option<String>) {
        for version in &mut self.versions {
            if let Regions::Only(names) = &mut version.regions {
                let mut seen = BTreeSet::new();
                for name in names.iter_mut() {
                    *name = renamed(name).unwrap_or_else(|| name.clone());
                }
                // Several regions may map to the same one.
                names.retain(|name| seen.insert(name.clone()));
            }
        }
    }

    /// Removes the regions that don't exist from the versions that name them, and returns a note for each version. One that has no
    /// region left becomes inactive, so that its calls reach no region that it has excluded.
    pub(super) fn drop_regions(&mut self, exists: impl Fn(&str) -> bool) -> Vec<String> {
        let mut notes = Vec::new();
        for version in &mut self.versions {
            let Regions::Only(names) = &mut version.regions else {
                continue;
            };
            let id = version.id;
            let before = names.clone();
            names.retain(|name| exists(name));
            let undo = format!(
                "once {} have nodes, run `pontoon version set {id} --regions {}`",
                before.join(" and "),
                before.join(",")
            );
            if names.is_empty() {
                version.regions = Regions::Any;
                version.state = VersionState::Inactive;
                notes.push(format!("version {id} is inactive, because none of its regions exists: {undo} and `pontoon version set {id} --state active`"));
            } else if *names != before {
                notes.push(format!(
                    "version {id} is limited to {}: {undo}",
                    names.join(", ")
                ));
            }
        }
        notes
    }

    /// Rejects a file of another kind by its first bytes, before the rest is received.
    pub(super) fn check_start(file: &[u8]) -> Result<(), Unusable> {
        match file.get(..START) {
            Some(start) if !decode(start).contains(MARK) => Err(Unusable::Foreign),
            _ => Ok(()),
        }
    }

    /// Parses a file, and checks that it is complete and unmodified.
    pub(super) fn read(file: &[u8]) -> Result<Export, Unusable> {
        let text = &*decode(file);
        let (_, rest) = text.split_once(MARK).ok_or(Unusable::Foreign)?;
        let (format, _) = rest.split_once(',').ok_or(Unusable::Truncated)?;
        match format.trim().parse() {
            Ok(1..=FORMAT) => {}
            Ok(newer) if newer > FORMAT => return Err(Unusable::Newer(newer)),
            _ => return Err(Unusable::Edited),
        }
        let (lines, last) = text.split_at(text.rfind(CHECKSUM).ok_or(Unusable::Truncated)?);
        if !last.trim_end().ends_with('}') {
            return Err(Unusable::Truncated);
        }
        if last.trim_end() != end(lines.trim_end_matches(' ')).trim_end() {
            return Err(Unusable::Edited);
        }
        if has_long_string(text) {
            return Err(Unusable::Foreign);
        }
        serde_json::from_str(text).map_err(Unusable::Malformed)
    }
}

/// The text of a file, with the line ends that it was written with. The checksum detects invalid bytes, and a truncated file may
/// end within a character.
fn decode(file: &[u8]) -> Cow<'_, str> {
    let text = text::decode(file).unwrap_or_else(text::Damaged::into_text);
    if text.contains('\r') {
        text.replace("\r\n", "\n").into()
    } else {
        text
    }
}

/// Whether JSON has a string over [`STRING_MAX`].
fn has_long_string(json: &str) -> bool {
    let mut start = None;
    let mut is_escaped = false;
    json.bytes().enumerate().any(|(at, byte)| {
        if byte == b'"' && !is_escaped {
            start = start.xor(Some(at));
        }
        is_escaped = byte == b'\\' && !is_escaped;
        start.is_some_and(|start| at - start > STRING_MAX)
    })
}

/// A list, with a line for each record.
fn list<T: Serialize>(name: &str, records: &[T]) -> Result<String, serde_json::Error> {
    let lines = records.iter().map(serde_json::to_string);
    let lines = lines.collect::<Result<Vec<String>, _>>()?;
    Ok(if lines.is_empty() {
        format!("  \"{name}\": [],\n")
    } else {
        format!("  \"{name}\": [\n    {}\n  ],\n", lines.join(",\n    "))
    })
}

/// The end of a file with these lines: their checksum and the closing brace.
fn end(lines: &str) -> String {
    let sum = String::from(KeyHash(Sha256::digest(lines).into()));
    format!("{CHECKSUM} \"{sum}\"\n}}\n")
}
