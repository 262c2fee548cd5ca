//! Stores the aliases of functions in the catalog, and looks functions up by name or alias.

use super::command::{Function, Reply};
use super::{Catalog, Indexes, Outcome, Records, valid};
use crate::format::ACCESS_FORMAT;
use imbl::OrdSet;
use pontoon_proto::id::{FunctionId, TenantId};
use std::sync::Arc;
use uuid::Uuid;

/// The maximum number of aliases of one function.
const ALIASES_MAX: usize = 64;

impl Function {
    /// Its entry in [`Indexes::function_by_label`].
    pub(super) fn label_entry(&self) -> (TenantId, String, FunctionId) {
        (self.tenant, self.name.to_ascii_lowercase(), self.id)
    }
}

impl Records {
    fn aliases(&self, function: FunctionId) -> &[String] {
        self.aliases.get(&function).map_or(&[], AsRef::as_ref)
    }

    /// The entries of a function in [`Indexes::function_by_name`].
    pub(super) fn name_entries<'a>(
        &'a self,
        function: &'a Function,
    ) -> impl Iterator<Item = (TenantId, String, FunctionId)> {
        let names = self.aliases(function.id).iter().chain([&function.name]);
        names.map(|name| (function.tenant, name.clone(), function.id))
    }
}

impl Catalog {
    pub(super) fn set_alias(
        &mut self,
        index: u64,
        function: FunctionId,
        alias: String,
        present: bool,
        actor: &str,
    ) -> Outcome {
        self.in_format(ACCESS_FORMAT, "aliases need")?;
        let Some(known) = self.function(function) else {
            return Err(Reply::NotFound(format!("there is no function {function}")));
        };
        let mut aliases = self.aliases(function).to_vec();
        let what = match (aliases.binary_search(&alias), present) {
            (Ok(_), true) | (Err(_), false) => return Ok(()),
            (Ok(at), false) => {
                format!("remove alias {} of function {function}", aliases.remove(at))
            }
            (Err(at), true) => {
                self.validate_alias(known, &alias)?;
                let what = format!("add alias {alias} to function {function}");
                aliases.insert(at, alias);
                what
            }
        };
        self.log(index, actor, what);
        self.change_names(function, |records| {
            if aliases.is_empty() {
                drop(records.aliases.remove(&function))
            } else {
                drop(records.aliases.insert(function, aliases.into()))
            }
        });
        Ok(())
    }

    fn validate_alias(&self, function: &Function, alias: &str) -> Outcome {
        valid::name("an alias", alias)?;
        valid::ensure(Uuid::try_parse(alias).is_err(), || {
            "an alias must not be a UUID, which always means an id".to_owned()
        })?;
        valid::ensure(self.aliases(function.id).len() < ALIASES_MAX, || {
            format!("a function can have at most {ALIASES_MAX} aliases: remove one first")
        })?;
        match self
            .functions_named(function.tenant, alias)
            .find(|other| *other != function.id)
        {
            Some(other) => Err(Reply::Conflict(format!(
                "function {other} of the same tenant has this name or alias: rename it, or remove its alias"
            ))),
            None => Ok(()),
        }
    }

    /// Creates, renames or deletes a function, or changes its aliases, and keeps the index of names current.
    pub(super) fn change_names(&mut self, function: FunctionId, change: impl FnOnce(&mut Records)) {
        let records = &mut self.records;
        let Indexes {
            function_by_name,
            function_by_label,
            ..
        } = &mut self.indexes;
        if let Some(before) = records.functions.get(&function) {
            for entry in records.name_entries(before) {
                function_by_name.remove(&entry);
            }
            function_by_label.remove(&before.label_entry());
        }
        change(records);
        if let Some(after) = records.functions.get(&function) {
            function_by_name.extend(records.name_entries(after));
            function_by_label.insert(after.label_entry());
        }
    }

    /// The aliases of a function, sorted.
    pub fn aliases(&self, function: FunctionId) -> &[String] {
        self.records.aliases(function)
    }

    /// The tenant's own functions with this name or alias. Names need not be unique.
    pub fn functions_named(
        &self,
        tenant: TenantId,
        name: &str,
    ) -> impl Iterator<Item = FunctionId> + use<'_> {
        with_name(&self.indexes.function_by_name, tenant, name)
    }

    /// The tenant's own functions whose name is this label of a host, in any letter case.
    pub fn functions_labelled(
        &self,
        tenant: TenantId,
        label: &str,
    ) -> impl Iterator<Item = FunctionId> + use<'_> {
        with_name(
            &self.indexes.function_by_label,
            tenant,
            &label.to_ascii_lowercase(),
        )
    }

    /// The functions of other tenants that are shared with this one, in id order.
    pub fn functions_shared_with(&self, tenant: TenantId) -> impl Iterator<Item = &Arc<Function>> {
        self.indexes
            .shared_with
            .of(tenant)
            .filter_map(|(_, id)| self.function(id))
    }
}

fn with_name<'a>(
    index: &'a OrdSet<(TenantId, String, FunctionId)>,
    tenant: TenantId,
    name: &str,
) -> impl Iterator<Item = FunctionId> + use<'a> {
    let entry = |id| (tenant, name.to_owned(), FunctionId(id));
    let entries = index.range(entry(Uuid::nil())..=entry(Uuid::max()));
    entries.map(|(_, _, id)| *id)
}
