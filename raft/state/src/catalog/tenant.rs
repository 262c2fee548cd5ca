//! The catalog command that creates a tenant, the account that owns functions and keys.

use super::entities::Tenant;
use super::reply::Reply;
use super::{Catalog, Outcome, valid};
use pontoon_proto::id::TenantId;
use std::sync::Arc;

impl Catalog {
    pub(super) fn create_tenant(&mut self, index: u64, tenant: Tenant) -> Outcome {
        if let Some(known) = self.tenant(tenant.id) {
            let same = known.name == tenant.name;
            return if same {
                Ok(())
            } else {
                Err(Reply::Conflict(taken("tenant", tenant.id)))
            };
        }
        valid::name("a tenant's name", &tenant.name)?;
        if let Some(other) = self.tenant_by_name(&tenant.name) {
            return Err(Reply::Conflict(format!(
                "the name is taken by tenant {}",
                other.id
            )));
        }
        self.log(
            index,
            &tenant.actor,
            format!("create tenant {} ({})", tenant.name, tenant.id),
        );
        self.indexes
            .tenant_by_name
            .insert(tenant.name.clone(), tenant.id);
        self.records.tenants.insert(tenant.id, Arc::new(tenant));
        Ok(())
    }

    pub(super) fn tenant_exists(&self, id: super::TenantId) -> Outcome {
        match self.tenant(id) {
            Some(_) => Ok(()),
            None => Err(Reply::NotFound(format!("there is no tenant {id}"))),
        }
    }
}

/// The error message for an id that already exists with different content.
pub(super) fn taken(noun: &str, id: impl std::fmt::Display) -> String {
    format!("{noun} {id} already exists with different content")
}

impl Catalog {
    pub(super) fn set_suspended(
        &mut self,
        index: u64,
        tenant: TenantId,
        suspended: bool,
        actor: &str,
    ) -> Outcome {
        self.tenant_exists(tenant)?;
        if self.suspended(tenant) == suspended {
            return Ok(());
        }
        if suspended {
            self.records.suspended.insert(tenant);
            self.log(index, actor, format!("suspend tenant {tenant}"));
        } else {
            self.records.suspended.remove(&tenant);
            self.log(index, actor, format!("resume tenant {tenant}"));
        }
        Ok(())
    }

    /// Whether calls for a tenant are rejected.
    pub fn suspended(&self, tenant: TenantId) -> bool {
        self.records.suspended.contains(&tenant)
    }
}
