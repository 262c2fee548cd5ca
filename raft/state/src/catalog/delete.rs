//! The catalog commands that rename and delete tenants, functions and versions. A record can be deleted only if nothing depends
//! on it.

use super::command::{Entity, Function, Key, KeyKind, Reply, Tenant, VersionField};
use super::{Catalog, Outcome, valid};
use crate::format::SETTINGS_FORMAT;
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId};
use std::fmt::Display;
use std::sync::Arc;
use uuid::Uuid;

/// Maximum number of dependents of one kind that an error lists. The rest are only counted.
const NAMED_MAX: usize = 5;

impl Catalog {
    pub(super) fn rename(
        &mut self,
        index: u64,
        entity: Entity,
        name: String,
        actor: &str,
    ) -> Outcome {
        self.in_format(SETTINGS_FORMAT, "other names need")?;
        match entity {
            Entity::Tenant(id) => self.rename_tenant(index, id, name, actor),
            Entity::Function(id) => self.rename_function(index, id, name, actor),
            Entity::Version(id) => self.change_version(
                index,
                id,
                vec![VersionField::Name(Some(name.into()))],
                actor,
            ),
        }
    }

    fn rename_tenant(&mut self, index: u64, id: TenantId, name: String, actor: &str) -> Outcome {
        self.tenant_exists(id)?;
        valid::name("a tenant's name", &name)?;
        if let Some(other) = self.tenant_by_name(&name) {
            return if other.id == id {
                Ok(())
            } else {
                Err(Reply::Conflict(format!(
                    "the name is taken by tenant {}",
                    other.id
                )))
            };
        }
        let Some(known) = self.records.tenants.get(&id) else {
            return Ok(());
        };
        let tenant = Tenant {
            name: name.clone(),
            ..Tenant::clone(known)
        };
        let what = format!("rename tenant {} to {name} ({id})", known.name);
        self.indexes.tenant_by_name.remove(&known.name);
        self.log(index, actor, what);
        self.indexes.tenant_by_name.insert(name, id);
        self.records.tenants.insert(id, Arc::new(tenant));
        Ok(())
    }

    fn rename_function(
        &mut self,
        index: u64,
        id: FunctionId,
        name: String,
        actor: &str,
    ) -> Outcome {
        let Some(known) = self.function(id) else {
            return Err(Reply::NotFound(format!("there is no function {id}")));
        };
        valid::name("a function's name", &name)?;
        if known.name == name {
            return Ok(());
        }
        let what = format!("rename function {} to {name} ({id})", known.name);
        let function = Function {
            name,
            ..Function::clone(known)
        };
        self.log(index, actor, what);
        self.change_names(id, |records| {
            drop(records.functions.insert(id, Arc::new(function)))
        });
        Ok(())
    }

    pub(super) fn delete(&mut self, index: u64, entity: Entity, actor: &str) -> Outcome {
        self.in_format(SETTINGS_FORMAT, "deleting needs")?;
        match entity {
            Entity::Tenant(id) => self.delete_tenant(index, id, actor),
            Entity::Function(id) => self.delete_function(index, id, actor),
            Entity::Version(id) => self.delete_version(index, id, actor),
        }
    }

    fn delete_tenant(&mut self, index: u64, id: TenantId, actor: &str) -> Outcome {
        let Some(tenant) = self.tenant(id).cloned() else {
            return Err(Reply::NotFound(format!("there is no tenant {id}")));
        };
        let shared = self.functions_shared_with(id);
        ensure_unused(
            &format!("tenant {}", tenant.name),
            &[
                named("delete function", self.functions_of(id).map(|one| one.id)),
                named("revoke key", self.valid_keys(Entity::Tenant(id))),
                named("unshare function", shared.map(|one| one.id)),
                named("distrust", self.parties_of(id)),
            ],
        )?;
        self.log(
            index,
            actor,
            format!("delete tenant {} ({id})", tenant.name),
        );
        self.records.tenant_limits.remove(&id);
        self.records.user_limits.remove(&id);
        self.records.suspended.remove(&id);
        self.indexes.tenant_by_name.remove(&tenant.name);
        self.records.tenants.remove(&id);
        Ok(())
    }

    fn delete_function(&mut self, index: u64, id: FunctionId, actor: &str) -> Outcome {
        let Some(function) = self.function(id).cloned() else {
            return Err(Reply::NotFound(format!("there is no function {id}")));
        };
        ensure_unused(
            &format!("function {}", self.qualified_name(id)),
            &[
                named("delete version", self.versions_of(id).map(|one| one.id)),
                named("revoke key", self.valid_keys(Entity::Function(id))),
                named("unshare it with tenant", self.guests(id)),
            ],
        )?;
        let what = format!("delete function {} ({id})", function.name);
        self.log(index, actor, what);
        self.indexes.functions_of.remove(function.tenant, (), id);
        self.change_names(id, |records| {
            records.functions.remove(&id);
            records.function_epochs.remove(&id);
            Arc::make_mut(&mut records.acme).remove_function(id);
            records.aliases.remove(&id);
            records.name_regions.remove(&id);
        });
        Ok(())
    }

    fn delete_version(&mut self, index: u64, id: VersionId, actor: &str) -> Outcome {
        let version = Arc::clone(self.existing_version(id)?);
        let weights = self.weights(version.function).iter();
        let weighed = weights.filter(|(weighed, _)| *weighed == id);
        ensure_unused(
            &format!("version {id}"),
            &[
                named("revoke key", self.valid_keys(Entity::Version(id))),
                named(
                    "remove it from the weights of function",
                    weighed.map(|_| version.function),
                ),
            ],
        )?;
        let what = format!("delete version {id} of function {}", version.function);
        self.log(index, actor, what);
        self.put_version(id, None);
        Ok(())
    }

    /// The ids of the unrevoked keys that name a record.
    fn valid_keys(&self, entity: Entity) -> impl Iterator<Item = KeyId> {
        let all = (entity, KeyId(Uuid::nil()))..=(entity, KeyId(Uuid::max()));
        self.indexes.keys_of.range(all).map(|(_, key)| *key)
    }
}

impl Key {
    /// Its entries in the index of keys: the records that can't be deleted until it is revoked.
    pub(super) fn dependencies(&self) -> Vec<(Entity, KeyId)> {
        let named = match &self.kind {
            KeyKind::Client { tenant, functions } if !self.revoked => {
                let functions = functions.iter().copied().map(Entity::Function);
                functions.chain([Entity::Tenant(*tenant)]).collect()
            }
            KeyKind::Worker { tenant, version } if !self.revoked => {
                vec![Entity::Tenant(*tenant), Entity::Version(*version)]
            }
            _ => Vec::new(),
        };
        named.into_iter().map(|entity| (entity, self.id)).collect()
    }
}

/// Formats one step that must precede a deletion: the action and the first ids. Empty if there are no ids.
fn named(what: &str, all: impl Iterator<Item = impl Display>) -> String {
    let all: Vec<String> = all.map(|one| one.to_string()).collect();
    let rest = match all.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        rest => format!(" and {rest} more"),
    };
    let some = all.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>();
    if all.is_empty() {
        String::new()
    } else {
        format!("{what} {}{rest}", some.join(", "))
    }
}

/// Rejects a deletion if any of the steps is not empty.
fn ensure_unused(what: &str, steps: &[String]) -> Outcome {
    let steps: Vec<&str> = steps
        .iter()
        .map(String::as_str)
        .filter(|step| !step.is_empty())
        .collect();
    if steps.is_empty() {
        Ok(())
    } else {
        Err(Reply::Refused(format!(
            "{what} is still in use; first {}",
            steps.join(", then ")
        )))
    }
}
