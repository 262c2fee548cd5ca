//! The catalog commands that create functions and versions, and activate or deactivate versions.

use super::command::{Function, Reply, Version, VersionState};
use super::tenant::taken;
use super::{Catalog, Outcome, valid};
use crate::format::ISOLATION_FORMAT;
use pontoon_proto::id::{FunctionId, TenantId, VersionId};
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

    pub(super) fn create_version(&mut self, index: u64, version: Version) -> Outcome {
        if let Some(known) = self.version(version.id) {
            // The state is not compared, so that a retry succeeds even after the version was deactivated.
            let same = (known.function, &known.policy) == (version.function, &version.policy);
            return if same {
                Ok(())
            } else {
                Err(Reply::Conflict(taken("version", version.id)))
            };
        }
        valid::policy(&version.policy)?;
        if self.function(version.function).is_none() {
            return Err(Reply::NotFound(format!(
                "there is no function {}",
                version.function
            )));
        }
        let what = format!(
            "create version {} of function {}",
            version.id, version.function
        );
        self.log(index, &version.actor, what);
        self.indexes
            .versions_of
            .insert(version.function, (), version.id);
        self.records.versions.insert(version.id, Arc::new(version));
        Ok(())
    }

    pub(super) fn set_version_state(
        &mut self,
        index: u64,
        id: VersionId,
        state: VersionState,
        actor: &str,
    ) -> Outcome {
        let Some(known) = self.version(id) else {
            return Err(Reply::NotFound(format!("there is no version {id}")));
        };
        if known.state != state {
            let version = Version {
                state,
                ..Version::clone(known)
            };
            self.log(index, actor, format!("set version {id} {state:?}"));
            self.records.versions.insert(id, Arc::new(version));
        }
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
