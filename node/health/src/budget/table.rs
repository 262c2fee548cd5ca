//! The totals of limited users, as far as one node knows them. Pure.
//!
//! Each process of a node is a *source*, with one growing total for each user and day. A user has spent the sum of the highest totals
//! that are known from all sources. So totals can be received repeatedly and in any order, and a node that has lost its last ones in a
//! crash still adds to those that others know.

use pontoon_proto::id::TenantId;
use pontoon_proto::peer::{BudgetPage, BudgetTotal};
use pontoon_proto::reload::id_bytes;
use pontoon_raft::directory::command::Owner;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of users of one tenant who get a budget of their own in a day.
pub(super) const USERS_MAX: usize = 100_000;

/// Stands for all further users of a tenant.
const OTHERS: Owner = Owner([0; 16]);

/// The number of totals that one page covers. A page has at most 700 KB.
const PAGE: usize = 2_000;

/// One user on one day.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Account {
    pub(super) day: u32,
    pub(super) tenant: TenantId,
    pub(super) owner: Owner,
}

/// The amounts that count against a user's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Spent {
    pub(super) calls: u64,
    pub(super) tokens: u64,
}

#[derive(Debug)]
struct Total {
    source: u64,
    spent: Spent,
    /// The number of its last change.
    change: u64,
}

#[derive(Debug)]
struct Entry {
    subject: Arc<str>,
    totals: Vec<Total>,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    /// This process's source.
    source: u64,
    entries: BTreeMap<Account, Entry>,
    /// The number of entries of each day and tenant.
    users: BTreeMap<(u32, TenantId), usize>,
    /// Each total, by the number of its last change.
    changes: BTreeMap<u64, (Account, u64)>,
    last_change: u64,
    /// The earliest day that is kept.
    first_day: u32,
}

impl Entry {
    fn tokens(&self) -> u64 {
        self.totals
            .iter()
            .fold(0, |sum, total| sum.saturating_add(total.spent.tokens))
    }
}

impl Table {
    pub(super) fn new(source: u64) -> Self {
        Self {
            source,
            ..Self::default()
        }
    }

    pub(super) fn source(&self) -> u64 {
        self.source
    }

    /// The account that a user is charged to: the shared one if the tenant has too many.
    pub(super) fn resolve(&self, account: Account) -> Account {
        let is_full = || {
            self.users
                .get(&(account.day, account.tenant))
                .is_some_and(|count| *count >= USERS_MAX)
        };
        if !self.entries.contains_key(&account) && is_full() {
            Account {
                owner: OTHERS,
                ..account
            }
        } else {
            account
        }
    }

    pub(super) fn tokens(&self, account: Account) -> u64 {
        self.entries.get(&account).map_or(0, Entry::tokens)
    }

    /// The tokens of each account of a day, with its subject.
    pub(super) fn tokens_of_day(
        &self,
        day: u32,
    ) -> impl Iterator<Item = (Account, &Arc<str>, u64)> {
        let entries = self
            .entries
            .iter()
            .filter(move |(account, _)| account.day == day);
        entries.map(|(account, entry)| (*account, &entry.subject, entry.tokens()))
    }

    /// The number of totals.
    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Adds to this process's total.
    pub(super) fn add(&mut self, account: Account, subject: &str, more: Spent) {
        let subject = if account.owner == OTHERS {
            crate::usage::OTHER
        } else {
            subject
        };
        self.update(account, subject, self.source, |before| Spent {
            calls: before.calls.saturating_add(more.calls),
            tokens: before.tokens.saturating_add(more.tokens),
        });
    }

    /// Takes in a total of another source. Returns its account, and the number of calls that are new.
    pub(super) fn merge(&mut self, total: &BudgetTotal) -> Option<(Account, u64)> {
        let account = Account {
            day: Some(total.day).filter(|day| *day >= self.first_day)?,
            tenant: TenantId::from_slice(&total.tenant)?,
            owner: Owner(total.owner[..].try_into().ok()?),
        };
        let before = self.update(account, &total.subject, total.source, |before| Spent {
            calls: before.calls.max(total.calls),
            tokens: before.tokens.max(total.tokens),
        });
        Some((account, total.calls.saturating_sub(before.calls)))
    }

    /// Returns the previous amounts.
    fn update(
        &mut self,
        account: Account,
        subject: &str,
        source: u64,
        change: impl FnOnce(Spent) -> Spent,
    ) -> Spent {
        let entry = self.entries.entry(account).or_insert_with(|| {
            *self.users.entry((account.day, account.tenant)).or_default() += 1;
            Entry {
                subject: subject.into(),
                totals: Vec::with_capacity(1),
            }
        });
        let at = entry
            .totals
            .iter()
            .position(|total| total.source == source)
            .unwrap_or_else(|| {
                entry.totals.push(Total {
                    source,
                    spent: Spent::default(),
                    change: 0,
                });
                entry.totals.len() - 1
            });
        let total = &mut entry.totals[at];
        let before = total.spent;
        total.spent = change(before);
        if total.spent != before {
            self.last_change += 1;
            self.changes
                .remove(&std::mem::replace(&mut total.change, self.last_change));
            self.changes.insert(self.last_change, (account, source));
        }
        before
    }

    /// The totals that have changed since the change `after`: those of all sources, or only this process's.
    pub(super) fn page(&self, after: u64, has_all_sources: bool) -> BudgetPage {
        let mut page = BudgetPage {
            source: self.source,
            last_change: after,
            ..BudgetPage::default()
        };
        for (number, (account, source)) in self.changes.range(after.saturating_add(1)..).take(PAGE)
        {
            page.last_change = *number;
            if has_all_sources || *source == self.source {
                page.totals.extend(self.describe(*account, *source));
            }
        }
        page.has_more = self
            .changes
            .last_key_value()
            .is_some_and(|(last, _)| *last > page.last_change);
        page
    }

    fn describe(&self, account: Account, source: u64) -> Option<BudgetTotal> {
        let entry = self.entries.get(&account)?;
        let total = entry.totals.iter().find(|total| total.source == source)?;
        Some(BudgetTotal {
            day: account.day,
            tenant: id_bytes(account.tenant.to_bytes()),
            owner: id_bytes(account.owner.0),
            subject: entry.subject.to_string(),
            source,
            calls: total.spent.calls,
            tokens: total.spent.tokens,
        })
    }

    /// Forgets the days before this one.
    pub(super) fn keep_from(&mut self, day: u32) {
        if std::mem::replace(&mut self.first_day, day) < day {
            self.entries.retain(|account, _| account.day >= day);
            self.users.retain(|(of, _), _| *of >= day);
            self.changes.retain(|_, (account, _)| account.day >= day);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn account(user: u128) -> Account {
        Account {
            day: 5,
            tenant: TenantId::from_random([1; 16]),
            owner: Owner((user + 1).to_le_bytes()),
        }
    }

    fn tokens(tokens: u64) -> Spent {
        Spent { calls: 1, tokens }
    }

    /// Returns the last change.
    fn fetch(to: &mut Table, from: &Table, mut after: u64, has_all_sources: bool) -> u64 {
        loop {
            let page = from.page(after, has_all_sources);
            page.totals.iter().for_each(|total| _ = to.merge(total));
            after = page.last_change;
            if !page.has_more {
                return after;
            }
        }
    }

    proptest! {
        #[test]
        fn c_usr_3_no_node_counts_a_token_twice_and_all_agree_after_one_round(steps in prop::collection::vec((0..3_usize, 0..3_usize, 0..4_u128, 1..99_u64, any::<bool>()), 0..99)) {
            let mut nodes = [1, 2, 3].map(Table::new);
            let mut cursors = [[0; 3]; 3];
            let mut spent = [0; 4];
            let mut exchange = |nodes: &mut [Table; 3], to: usize, from: usize, has_all_sources| {
                if let Ok([receiver, sender]) = nodes.get_disjoint_mut([to, from]) {
                    cursors[to][from] = fetch(receiver, sender, cursors[to][from], has_all_sources);
                }
            };
            for (node, other, user, amount, has_all_sources) in steps {
                nodes[node].add(account(user), "", tokens(amount));
                spent[user as usize] += amount;
                exchange(&mut nodes, other, node, has_all_sources);
                prop_assert!(nodes.iter().all(|node| node.tokens(account(user)) <= spent[user as usize]));
            }
            (0..9).for_each(|pair| exchange(&mut nodes, pair / 3, pair % 3, false));
            for node in &nodes {
                prop_assert_eq!([0, 1, 2, 3].map(|user| node.tokens(account(user))), spent);
            }
        }
    }

    #[test]
    fn c_usr_5_users_beyond_the_limit_share_a_budget_until_the_next_day() {
        let mut table = Table::new(1);
        for user in 0..USERS_MAX as u128 + 3 {
            table.add(table.resolve(account(user)), "", tokens(7));
        }
        let mut other = Table::new(2);
        fetch(&mut other, &table, 0, false);
        let known = |account| other.tokens(other.resolve(account));
        assert_eq!(
            [0, 99_999, 100_000, 200_000].map(|user| known(account(user))),
            [7, 7, 21, 21]
        );
        assert_eq!(
            known(Account {
                tenant: TenantId::from_random([2; 16]),
                ..account(0)
            }),
            0
        );
        assert_eq!(
            known(Account {
                day: 6,
                ..account(200_000)
            }),
            0
        );

        other.keep_from(6);
        fetch(&mut other, &table, 0, false);
        assert_eq!(other.len(), 0);
    }
}
