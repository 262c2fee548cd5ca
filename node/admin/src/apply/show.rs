//! `pontoon catalog show`: renders the catalog as a TOML file for `pontoon apply`. Records are sorted by name or hash, so that
//! equal catalogs give equal files. Versions are in the order of their creation, which `apply` keeps.

use super::fields::Record;
use crate::function_names::own_functions;
use pontoon_proto::id::{KeyId, TenantId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Function, KeyKind};
use std::collections::BTreeMap;
use toml_writer::ToTomlKey as _;
use uuid::Uuid;

/// The file of one tenant, or of all tenants and the operators' keys.
pub(super) fn show(catalog: &Catalog, only: Option<TenantId>) -> String {
    let mut writer = Writer {
        catalog,
        keys: BTreeMap::new(),
        text: String::new(),
    };
    let mut keys: Vec<_> = catalog.keys().filter(|key| !key.revoked).collect();
    keys.sort_by_key(|key| (&key.subject, key.hash));
    for key in keys {
        let owner = match key.kind {
            KeyKind::Client { tenant, .. } => Some(Record::Tenant(tenant)),
            KeyKind::Worker { version, .. } => Some(Record::Version(version)),
            KeyKind::Admin(_) => None,
        };
        writer.keys.entry(owner).or_default().push(key.id);
    }
    let mut tenants: Vec<_> = catalog
        .tenants()
        .filter(|tenant| only.is_none_or(|only| only == tenant.id))
        .collect();
    tenants.sort_by_key(|tenant| &tenant.name);
    let mut trusts: BTreeMap<TenantId, Vec<Record>> = BTreeMap::new();
    for trust in catalog.trusts() {
        trusts
            .entry(trust.tenant)
            .or_default()
            .push(Record::Trust(trust.tenant, trust.party.clone()));
    }
    for tenant in tenants {
        let path = format!("tenants.{}", tenant.name.to_toml_key());
        writer.table(&format!("[{path}]"), &Record::Tenant(tenant.id), false);
        let mut functions: Vec<_> = catalog.functions_of(tenant.id).collect();
        functions.sort_by_key(|function| &function.name);
        for function in functions {
            writer.function(&path, function);
        }
        writer.keys(&format!("{path}.keys"), Some(Record::Tenant(tenant.id)));
        for trust in trusts.remove(&tenant.id).unwrap_or_default() {
            writer.table(&format!("[[{path}.trusts]]"), &trust, false);
        }
    }
    if only.is_none() {
        writer.keys("operator_keys", None);
    }
    writer.text
}

struct Writer<'a> {
    catalog: &'a Catalog,
    /// By their tenant or version; `None` for operators.
    keys: BTreeMap<Option<Record>, Vec<KeyId>>,
    text: String,
}

impl Writer<'_> {
    fn table(&mut self, header: &str, record: &Record, with_name: bool) {
        if !self.text.is_empty() {
            self.text.push('\n');
        }
        self.text += &format!("{header}\n");
        for (key, value) in record.fields(self.catalog).unwrap_or_default().0 {
            if with_name || key != "name" {
                self.text += &format!("{key} = {value}\n");
            }
        }
    }

    fn keys(&mut self, path: &str, owner: Option<Record>) {
        for id in self.keys.remove(&owner).unwrap_or_default() {
            self.table(&format!("[[{path}]]"), &Record::Key(id), false);
        }
    }

    fn function(&mut self, tenant_path: &str, function: &Function) {
        let catalog = self.catalog;
        let is_by_id = Uuid::try_parse(&function.name).is_ok()
            || own_functions(catalog, function.tenant, &function.name).len() > 1;
        let key = if is_by_id {
            function.id.to_string()
        } else {
            function.name.to_toml_key()
        };
        let path = format!("{tenant_path}.functions.{key}");
        self.table(
            &format!("[{path}]"),
            &Record::Function(function.id),
            is_by_id,
        );
        let key = |id| {
            catalog
                .version_name(id)
                .map_or_else(|| id.to_string(), str::to_toml_key)
        };
        let versions: BTreeMap<_, _> = catalog
            .versions_of(function.id)
            // Among versions of unknown order, `v10` follows `v9`.
            .map(|version| {
                (
                    (version.order, key(version.id).len(), key(version.id)),
                    version.id,
                )
            })
            .collect();
        for ((.., key), id) in versions {
            self.table(
                &format!("[{path}.versions.{key}]"),
                &Record::Version(id),
                false,
            );
            self.keys(
                &format!("{path}.versions.{key}.worker_keys"),
                Some(Record::Version(id)),
            );
        }
    }
}
