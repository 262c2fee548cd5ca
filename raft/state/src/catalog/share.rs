//! Shared functions, which other tenants (*guests*) may call.
//!
//! A session opened with a guest's key belongs to the guest: it counts against the guest's limits and share of the queue, and
//! no other tenant can resume it. Workers, worker keys and versions stay with the owner.

use super::command::Reply;
use super::valid::ensure;
use super::{Catalog, Outcome};
use crate::format::SHARES_FORMAT;
use pontoon_proto::id::{FunctionId, TenantId};

/// Maximum number of a function's guests. A share is 32 bytes, and a list of functions shows them all:
/// 40 KB of text for a full one.
pub const GUESTS_MAX: usize = 1_000;

impl Catalog {
    pub(super) fn set_share(
        &mut self,
        index: u64,
        function: FunctionId,
        guest: TenantId,
        shared: bool,
        actor: &str,
    ) -> Outcome {
        self.in_format(SHARES_FORMAT, "sharing functions needs")?;
        let Some(known) = self.function(function) else {
            return Err(Reply::NotFound(format!("there is no function {function}")));
        };
        let owner = known.tenant;
        self.tenant_exists(guest)?;
        ensure(owner != guest, || {
            format!(
                "function {function} is owned by tenant {guest}: share it with a different tenant"
            )
        })?;
        if self.records.shares.contains(function, (), guest) == shared {
            return Ok(());
        }
        let what = if shared {
            if self.guests(function).count() >= GUESTS_MAX {
                return Err(Reply::Refused(format!(
                    "function {function} is already shared with the maximum of {GUESTS_MAX} \
                     tenants: unshare it with one first"
                )));
            }
            self.records.shares.insert(function, (), guest);
            self.indexes.shared_with.insert(guest, (), function);
            format!("share function {function} with tenant {guest}")
        } else {
            self.records.shares.remove(function, (), guest);
            self.indexes.shared_with.remove(guest, (), function);
            format!("unshare function {function} with tenant {guest}")
        };
        self.log(index, actor, what);
        Ok(())
    }

    /// The guest tenants of a function, in id order.
    pub fn guests(&self, function: FunctionId) -> impl Iterator<Item = TenantId> {
        self.records.shares.of(function).map(|(_, guest)| guest)
    }

    /// Whether a tenant's keys may call a function: its own, or one that is shared with it.
    pub fn may_call(&self, tenant: TenantId, function: FunctionId) -> bool {
        let owner = self.function(function).map(|known| known.tenant);
        owner.is_some_and(|owner| {
            owner == tenant || self.records.shares.contains(function, (), tenant)
        })
    }

    /// Like [`Self::function_of`], but also accepts functions that are shared with the tenant.
    pub(super) fn function_for(&self, tenant: TenantId, id: FunctionId) -> Outcome {
        if self.may_call(tenant, id) {
            return Ok(());
        }
        self.function_of(tenant, id)
    }
}
