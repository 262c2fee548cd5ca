//! The catalog command that creates functions.

use super::command::{Function, Reply};
use super::tenant::taken;
use super::{Catalog, Outcome, valid};
use crate::format::ISOLATION_FORMAT;
use pontoon_proto::id::{FunctionId, TenantId};
use std::sync::Arc;

impl Catalog {
    /// A function's name for operators: `TENANT/NAME` if the cluster has several tenants. Empty if it doesn't exist.
    pub fn qualified_name(&self, id: FunctionId) -> String {
        let Some(function) = self.function(id) else {
            return String::new();
        };
        match self
            .tenant(function.tenant)
            .filter(|_| self.records.tenants.len() > 1)
        {
            Some(tenant) => format!("{}/{}", tenant.name, function.name),
            None => function.name.clone(),
        }
    }

    /// Whether a text is a function's `TENANT/NAME`. Any other meaning of that text takes precedence.
    pub fn has_qualified_name(&self, function: &Function, text: &str) -> bool {
        let name = self
            .tenant(function.tenant)
            .and_then(|tenant| text.strip_prefix(&tenant.name)?.strip_prefix('/'));
        name == Some(&function.name)
    }

    /// Distinguishes a function from a deleted one with the same id. 0 if it was created before format 8.
    pub fn function_epoch(&self, id: FunctionId) -> u64 {
        self.records.function_epochs.get(&id).copied().unwrap_or(0)
    }

    pub(super) fn create_function(&mut self, index: u64, function: Function) -> Outcome {
        if let Some(known) = self.function(function.id) {
            let same = (known.tenant, &known.name) == (function.tenant, &function.name);
            return if same {
                Ok(())
            } else {
                Err(Reply::Conflict(taken("function", function.id)))
            };
        }
        valid::name("a function's name", &function.name)?;
        self.tenant_exists(function.tenant)?;
        self.log(
            index,
            &function.actor,
            format!("create function {} ({})", function.name, function.id),
        );
        if self.format() >= ISOLATION_FORMAT {
            self.records.function_epochs.insert(function.id, index);
        }
        self.indexes
            .functions_of
            .insert(function.tenant, (), function.id);
        self.change_names(function.id, |records| {
            drop(records.functions.insert(function.id, Arc::new(function)))
        });
        Ok(())
    }

    /// Checks that a function exists and belongs to this tenant. Another tenant's function is reported as not found.
    pub(super) fn function_of(&self, tenant: TenantId, id: FunctionId) -> Outcome {
        match self.function(id) {
            Some(function) if function.tenant == tenant => Ok(()),
            _ => Err(Reply::NotFound(format!(
                "tenant {tenant} has no function {id}"
            ))),
        }
    }
}
