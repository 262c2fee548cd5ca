//! Counts the calls and tokens of the users who have limits, and decides whether one has reached them (C-USR).
//!
//! Each node decides from its own [`table`], which it keeps in a [`file`](mod@file), and completes with the other nodes' totals.

mod file;
mod table;

use crate::usage::DAY;
use file::File;
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::rate::{Bucket, Rate};
use pontoon_net::{clock, random, tasks};
use pontoon_proto::fault::{Fault, retry_after};
use pontoon_proto::id::TenantId;
use pontoon_proto::peer::{BudgetPage, BudgetRequest};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::UserLimit;
use pontoon_raft::directory::command::Owner;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use table::{Account, Spent, Table};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The longest time from a change to its write.
const SAVE_WITHIN: Duration = Duration::from_secs(2);

/// How often buckets that are full again are forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The buckets count time in minutes, so that a rate per minute is exact.
const MINUTE: u32 = 60;

/// The budgets at one node. Clones share them.
#[derive(Clone)]
pub struct Budgets(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    /// Unset before the start, and in a retired process.
    file: Mutex<Option<File>>,
    has_changed: Notify,
    began: Instant,
}

struct State {
    table: Table,
    buckets: BTreeMap<(TenantId, Owner), (Bucket, Rate)>,
    swept_at: Instant,
}

/// The budget of one user who has a limit.
pub struct Budget {
    all: Budgets,
    tenant: TenantId,
    owner: Owner,
    subject: Box<str>,
    /// At least one value is set.
    pub limit: UserLimit,
}

/// The state of one of a user's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// The limit.
    pub limit: u64,
    /// The calls or tokens that are left.
    pub remaining: u64,
    /// The time until all are available again.
    pub reset: Duration,
}

impl Default for Budgets {
    fn default() -> Self {
        Self(Arc::new(Inner {
            state: Mutex::new(State {
                table: Table::new(u64::from_le_bytes(random::bytes())),
                buckets: BTreeMap::new(),
                swept_at: clock::now(),
            }),
            file: Mutex::default(),
            has_changed: Notify::new(),
            began: clock::now(),
        }))
    }
}

fn today() -> u32 {
    (clock::unix_seconds() / DAY) as u32
}

fn per_minute(calls: u64) -> Rate {
    Rate {
        per_1000s: calls * 1_000,
        burst: calls,
    }
}

impl Budgets {
    /// Reads the saved totals, and starts writing to this data directory.
    pub fn start(&self, data_directory: &Path) {
        let file = File::open(data_directory, &mut self.state().table);
        *self.0.file.lock() = Some(file);
        let budgets = self.clone();
        tasks::spawn(tasks::Kind::Critical, "budgets", async move {
            loop {
                budgets.0.has_changed.notified().await;
                tokio::time::sleep(SAVE_WITHIN).await;
                budgets.save().await;
            }
        });
    }

    /// Writes the changed totals. After an error they stay in memory.
    pub async fn save(&self) {
        let count = self.state().table.len();
        if count == 0 {
            return;
        }
        let inner = Arc::clone(&self.0);
        let saved = tasks::blocking_io(move || {
            let page = |after| inner.state.lock().table.page(after, true);
            inner
                .file
                .lock()
                .as_mut()
                .map_or(Ok(()), |file| file.save(count, page))
        });
        if let Err(error) = saved.await {
            tracing::warn!(%error, "cannot save the users' budgets; retrying at their next change");
        }
    }

    /// Writes the totals for the last time.
    pub async fn retire(&self) {
        self.save().await;
        self.0.file.lock().take();
    }

    /// The budget of a user; `None` if the catalog has no limit for it.
    pub fn of(
        &self,
        catalog: &Catalog,
        tenant: TenantId,
        owner: Owner,
        subject: &str,
    ) -> Option<Budget> {
        let limit = catalog.limit_of_user(tenant, subject);
        (limit != UserLimit::default()).then(|| Budget {
            all: self.clone(),
            tenant,
            owner,
            subject: subject.into(),
            limit,
        })
    }

    /// Adds to a user's tokens of today.
    pub fn add_tokens(&self, tenant: TenantId, owner: Owner, subject: &str, tokens: u64) {
        if tokens > 0 {
            let mut state = self.state();
            let account = state.account(tenant, owner);
            state
                .table
                .add(account, subject, Spent { calls: 0, tokens });
            self.0.has_changed.notify_one();
        }
    }

    /// Each limited user's subject, the tokens of today, and the part of their rate that is in use.
    pub fn spending(&self) -> Vec<(TenantId, Owner, Arc<str>, [u64; 2])> {
        let now = self.minutes();
        let state = &mut *self.state();
        let users = state.table.tokens_of_day(today()).map(
            |(Account { tenant, owner, .. }, subject, tokens)| {
                let calls = state
                    .buckets
                    .get_mut(&(tenant, owner))
                    .map_or(0, |(bucket, rate)| {
                        bucket.refill(*rate, now);
                        rate.burst.saturating_sub(bucket.tokens())
                    });
                (tenant, owner, Arc::clone(subject), [tokens, calls])
            },
        );
        users.collect()
    }

    /// Responds to another node. One that has not finished reading this process's table gets the totals of all sources, which include those
    /// of earlier processes and of dead nodes.
    pub fn page(&self, request: &BudgetRequest) -> BudgetPage {
        let state = self.state();
        if request.source == state.table.source() {
            state.table.page(request.last_change, !request.is_current)
        } else {
            state.table.page(0, true)
        }
    }

    /// Takes in another node's response, and advances the request.
    pub fn receive(&self, catalog: &Catalog, request: &mut BudgetRequest, page: &BudgetPage) {
        // The calls of a first reading may be old.
        let is_recent = request.is_current && request.source == page.source;
        let now = self.minutes();
        let state = &mut *self.state();
        for total in &page.totals {
            if let Some((account, calls)) = state
                .table
                .merge(total)
                .filter(|(_, calls)| is_recent && *calls > 0)
                && let Some(limit) = catalog.limit_of_user(account.tenant, &total.subject).rate
            {
                state
                    .bucket(account, limit, now)
                    .take_many(calls, per_minute(limit));
            }
        }
        if !page.totals.is_empty() {
            self.0.has_changed.notify_one();
        }
        request.is_current = is_recent || !page.has_more;
        request.source = page.source;
        request.last_change = page.last_change;
    }

    fn minutes(&self) -> Duration {
        self.0.began.elapsed() / MINUTE
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.state.lock();
        // A clock may step back across midnight.
        state.table.keep_from(today().saturating_sub(1));
        state
    }
}

impl State {
    fn account(&self, tenant: TenantId, owner: Owner) -> Account {
        self.table.resolve(Account {
            day: today(),
            tenant,
            owner,
        })
    }

    /// A user's bucket, refilled until `now`.
    fn bucket(&mut self, account: Account, limit: u64, now: Duration) -> &mut Bucket {
        if self.swept_at.elapsed() >= SWEEP_INTERVAL {
            self.swept_at = clock::now();
            self.buckets.retain(|_, (bucket, rate)| {
                bucket.refill(*rate, now);
                !bucket.is_full(*rate)
            });
        }
        let rate = per_minute(limit);
        let entry = self
            .buckets
            .entry((account.tenant, account.owner))
            .or_insert_with(|| (Bucket::full(rate, now), rate));
        entry.1 = rate;
        entry.0.refill(rate, now);
        &mut entry.0
    }
}

impl Budget {
    /// The same with the limits that the catalog has by now.
    pub fn renewed(&self, catalog: &Catalog) -> Option<Self> {
        self.all.of(catalog, self.tenant, self.owner, &self.subject)
    }

    /// The state of its rate, if it has one.
    pub fn calls(&self) -> Option<Allowance> {
        let limit = self.limit.rate?;
        let mut state = self.all.state();
        let account = state.account(self.tenant, self.owner);
        let bucket = state.bucket(account, limit, self.all.minutes());
        Some(Allowance {
            limit,
            remaining: bucket.tokens(),
            reset: bucket.wait_for(limit, per_minute(limit)) * MINUTE,
        })
    }

    /// The state of its tokens, if they are limited.
    pub fn tokens(&self) -> Option<Allowance> {
        let limit = self.limit.tokens?;
        let state = self.all.state();
        Some(Allowance {
            limit,
            remaining: limit
                .saturating_sub(state.table.tokens(state.account(self.tenant, self.owner))),
            reset: Duration::from_secs(DAY - clock::unix_seconds() % DAY),
        })
    }

    /// # Errors
    /// If today's tokens are used up.
    pub fn check_tokens(&self) -> Result<(), Fault> {
        match self.tokens() {
            Some(Allowance {
                remaining: 0,
                reset,
                ..
            }) => Err(Fault::NoTokensLeft {
                retry_after: reset.as_secs() as u32,
            }),
            _ => Ok(()),
        }
    }

    /// # Errors
    /// If its rate allows no call now.
    pub fn check_rate(&self) -> Result<(), Fault> {
        self.admit(false)
    }

    /// Counts a call against its rate.
    ///
    /// # Errors
    /// As [`Self::check_rate`].
    pub fn take_call(&self) -> Result<(), Fault> {
        self.admit(true)
    }

    fn admit(&self, is_counted: bool) -> Result<(), Fault> {
        let Some(limit) = self.limit.rate else {
            return Ok(());
        };
        let mut state = self.all.state();
        let account = state.account(self.tenant, self.owner);
        let bucket = state.bucket(account, limit, self.all.minutes());
        let wait = bucket.wait(per_minute(limit)) * MINUTE;
        if !wait.is_zero() {
            return Err(Fault::UserRateReached {
                retry_after: retry_after(wait),
            });
        }
        if is_counted {
            bucket.take();
            state.table.add(
                account,
                &self.subject,
                Spent {
                    calls: 1,
                    tokens: 0,
                },
            );
            self.all.0.has_changed.notify_one();
        }
        Ok(())
    }

    /// Adds to its tokens of today.
    pub fn add_tokens(&self, tokens: u64) {
        self.all
            .add_tokens(self.tenant, self.owner, &self.subject, tokens);
    }
}

impl std::fmt::Debug for Budget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.limit.fmt(f)
    }
}
