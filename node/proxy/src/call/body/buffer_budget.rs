//! Limits the memory of a node's buffered request bodies, and divides it among tenants and users (C-API-3).
//!
//! A tenant gets at most half of what the other tenants leave free. Within that share, a user gets at most half of what the
//! tenant's other users leave free, except that its first body may use the whole share. A request reserves its whole body in
//! one step, so waiting requests hold nothing that others need.

use parking_lot::Mutex;
use pontoon_proto::id::TenantId;
use pontoon_raft::directory::command::Owner;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// A caller, by its tenant and its identity in it.
pub(crate) type User = (TenantId, Owner);

/// The bytes that buffered bodies may use, and those in use.
#[derive(Debug)]
pub struct BufferBudget {
    limit: usize,
    usage: Mutex<Usage>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    tenants: BTreeMap<TenantId, usize>,
    users: BTreeMap<User, Account>,
}

#[derive(Debug, Default)]
struct Account {
    bytes: usize,
    /// The number of the user's [`Reservation`]s, including those that wait.
    reservations: usize,
    /// Held by the user's oldest waiting request. Its other requests queue behind it.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// A part of the budget, released on drop.
pub(crate) struct Reservation {
    budget: Arc<BufferBudget>,
    user: User,
    bytes: usize,
}

impl BufferBudget {
    /// A budget of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            usage: Mutex::default(),
            freed: Notify::new(),
        })
    }

    /// Waits until the user may have `bytes` more.
    pub(crate) async fn reserve(self: &Arc<Self>, user: User, bytes: usize) -> Reservation {
        let turn = {
            let mut usage = self.usage.lock();
            let account = usage.users.entry(user).or_default();
            account.reservations += 1;
            Arc::clone(&account.turn)
        };
        let mut reservation = Reservation {
            budget: Arc::clone(self),
            user,
            bytes: 0,
        };
        let _turn = turn.lock().await;
        loop {
            let freed = self.freed.notified();
            if self.usage.lock().try_take(self.limit, user, bytes) {
                reservation.bytes = bytes;
                return reservation;
            }
            freed.await;
        }
    }
}

impl Usage {
    fn try_take(&mut self, limit: usize, user: User, bytes: usize) -> bool {
        let of_tenant = self.tenants.get(&user.0).copied().unwrap_or(0);
        let account = self.users.entry(user).or_default();
        let tenant_share = (limit - (self.total - of_tenant)) / 2;
        let user_share = tenant_share.saturating_sub(of_tenant - account.bytes) / 2;
        let fits = of_tenant + bytes <= tenant_share
            && (account.bytes == 0 || account.bytes + bytes <= user_share);
        if fits {
            self.total += bytes;
            account.bytes += bytes;
            self.tenants.insert(user.0, of_tenant + bytes);
        }
        fits
    }
}

impl Reservation {
    /// Releases the reserved bytes beyond `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes.saturating_sub(bytes);
        if freed == 0 {
            return;
        }
        self.bytes = bytes;
        let mut usage = self.budget.usage.lock();
        usage.total -= freed;
        usage.users.entry(self.user).or_default().bytes -= freed;
        let of_tenant = usage.tenants.remove(&self.user.0).unwrap_or(0) - freed;
        if of_tenant > 0 {
            usage.tenants.insert(self.user.0, of_tenant);
        }
        drop(usage);
        self.budget.freed.notify_waiters();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
        let mut usage = self.budget.usage.lock();
        let account = usage.users.entry(self.user).or_default();
        account.reservations -= 1;
        if account.reservations == 0 {
            usage.users.remove(&self.user);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    /// Proves C-API-3c.
    #[test]
    fn c_api_3_tenant_and_user_get_half_of_what_others_leave() {
        let budget = BufferBudget::new(256);
        let reserve = |tenant, user, bytes| {
            budget
                .reserve(
                    (TenantId::from_random([tenant; 16]), Owner([user; 16])),
                    bytes,
                )
                .boxed()
        };
        let take = |tenant, user, bytes| reserve(tenant, user, bytes).now_or_never();
        let mut held = vec![take(1, 1, 32).unwrap(), take(1, 1, 32).unwrap()];
        assert!(
            take(1, 1, 1).is_none(),
            "a user has half of its tenant's share"
        );
        held.extend([take(1, 2, 32).unwrap(), take(1, 3, 32).unwrap()]);
        assert!(take(1, 4, 1).is_none(), "a tenant has half of the budget");
        assert!(take(2, 1, 65).is_none() && take(2, 1, 64).is_some());

        let mut large = reserve(1, 4, 20);
        let mut small = reserve(1, 4, 1);
        held[0].shrink_to(22);
        assert!((&mut large).now_or_never().is_none());
        assert!(
            (&mut small).now_or_never().is_none(),
            "a user's requests keep their order"
        );
        held.clear();
        assert!(large.now_or_never().is_some() && small.now_or_never().is_some());
        let usage = budget.usage.lock();
        assert_eq!(
            (usage.total, usage.tenants.len(), usage.users.len()),
            (0, 0, 0)
        );
    }
}
