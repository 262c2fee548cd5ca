//! The memory that a node holds for calls, by user (C-MEM-1).
//!
//! Each call has an [`Account`] in the node's [`Ledger`]. Every buffer reports its size to that account through a [`Charge`], which
//! lives as long as the buffer, so bytes count even after their call has ended.

use crate::clock;
use parking_lot::Mutex;
use pontoon_host::Local;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The ledger sees a call's buffers in multiples of this size, so small messages never take its lock.
pub const STEP: usize = 16 << 10;

/// An account sees the changes of a buffer in multiples of this size, so a token or a frame of audio rarely takes its lock.
const CHARGE_STEP: usize = 1 << 10;

/// The memory of a call without its headers and buffers: its task, and its streams in the codecs.
const CALL: usize = 20 << 10;

/// The memory that a new call may soon hold: a default window in each direction.
const NEW_CALL: usize = 2 * crate::http2::STREAM_WINDOW as usize;

/// A user may hold this many times the free memory. So one user gets four fifths, and each further one leaves something.
const FREE_FACTOR: usize = 4;

/// Calls without a valid credential may use this fraction of the limit.
const ANONYMOUS_PART: usize = 4;

/// Users who hold less than this fraction of the largest one's memory are not to blame for an excess.
const BLAMED_PART: usize = 16;

/// Stalled calls are aborted before the largest user's other calls, if their user holds at least this much data.
const STALLED_MIN: usize = 4 * NEW_CALL;

/// The sum of all [`TunnelCharge`]s.
static TUNNELS: Local<AtomicUsize> = Local::new(AtomicUsize::default);

/// The user whose memory a call takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    /// All calls without a valid credential.
    Anonymous,
    /// An authenticated user, by its id.
    User(u64),
    /// The client connection with this number, in a retired process, which authenticates nobody.
    Connection(u64),
}

/// The memory of all calls of one process.
#[derive(Debug)]
pub struct Ledger {
    limit: usize,
    totals: Mutex<Totals>,
    exceeded: Notify,
}

/// The booked bytes.
#[derive(Clone, Debug, Default)]
struct Totals {
    sum: usize,
    holders: BTreeMap<Holder, usize>,
}

impl Totals {
    /// Returns the holder's new total.
    fn change(&mut self, holder: Holder, from: usize, to: usize) -> usize {
        self.sum = self.sum + to - from;
        match self.holders.entry(holder) {
            Entry::Occupied(entry) if *entry.get() + to == from => entry.remove() - from,
            entry => {
                let bytes = entry.or_default();
                *bytes = *bytes + to - from;
                *bytes
            }
        }
    }

    fn of(&self, holder: Holder) -> usize {
        self.holders.get(&holder).copied().unwrap_or(0)
    }

    /// Includes the buffers of tunnels, which belong to no single user.
    fn used(&self) -> usize {
        self.sum + TUNNELS.with(|bytes| bytes.load(Ordering::Relaxed))
    }
}

impl Default for Ledger {
    fn default() -> Self {
        Self::new(1 << 40)
    }
}

impl Ledger {
    /// A ledger for `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            totals: Mutex::default(),
            exceeded: Notify::new(),
        }
    }

    /// The limit, in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// The bytes in use.
    pub fn used(&self) -> usize {
        self.totals.lock().used()
    }

    /// Opens the account of a call whose headers have this size. It is anonymous at first.
    pub fn open(self: &Arc<Self>, headers: usize) -> Account {
        // The headers for the worker are a copy.
        let fixed = CALL + 2 * headers;
        self.change(Holder::Anonymous, 0, fixed);
        Account(Arc::new(Shared {
            ledger: Arc::clone(self),
            fixed,
            state: Mutex::new(State {
                holder: Holder::Anonymous,
                held: 0,
                stalled_since: None,
            }),
        }))
    }

    fn change(&self, holder: Holder, from: usize, to: usize) {
        let mut totals = self.totals.lock();
        let own = totals.change(holder, from, to);
        let is_exceeded = to > from
            && (totals.used() > self.limit
                || holder == Holder::Anonymous && own > self.limit / ANONYMOUS_PART);
        drop(totals);
        if is_exceeded {
            self.exceeded.notify_one();
        }
    }

    /// Whether a holder may begin another call (C-MEM-2).
    pub fn admits(&self, holder: Holder) -> bool {
        let totals = self.totals.lock();
        let wanted = totals.of(holder) + NEW_CALL;
        let exceeds_share_of = |free: usize| wanted > FREE_FACTOR * free;
        if holder == Holder::Anonymous
            && exceeds_share_of((self.limit / ANONYMOUS_PART).saturating_sub(wanted))
        {
            return false;
        }
        // The calls of a much larger user are aborted instead, if that becomes necessary.
        !exceeds_share_of(self.limit.saturating_sub(totals.used()))
            || totals.holders.values().any(|other| *other > 2 * wanted)
    }

    /// Returns when a call has exceeded a limit since the last return.
    pub async fn exceeded(&self) {
        self.exceeded.notified().await;
    }

    /// Chooses the calls whose abort brings the memory within its limits (C-MEM-3). Those that are `ending` will free theirs anyway.
    pub fn choose_aborts<T>(&self, calls: Vec<(Usage, T)>, ending: &[Usage]) -> Vec<T> {
        let mut totals = self.totals.lock().clone();
        let free = |totals: &mut Totals, call: &Usage| {
            // The call may have freed bytes since it was inspected.
            let bytes = call.bytes.min(totals.of(call.holder));
            totals.change(call.holder, bytes, 0)
        };
        for call in ending {
            free(&mut totals, call);
        }
        let mut by_holder = BTreeMap::<_, Vec<_>>::new();
        // Without the calls that hold no data, whose abort frees little.
        let mut data = totals.clone();
        for (usage, call) in calls {
            if usage.stalled_since.is_none() {
                free(&mut data, &usage);
            }
            by_holder
                .entry(usage.holder)
                .or_default()
                .push((usage, call));
        }
        for calls in by_holder.values_mut() {
            // The last one is aborted first. A call that holds no data is not stalled.
            calls.sort_by_key(|(usage, _)| usage.stalled_since.map(std::cmp::Reverse));
        }
        let blamed_min =
            |totals: &Totals| totals.holders.values().max().unwrap_or(&0) / BLAMED_PART;
        let data_min = blamed_min(&data).max(STALLED_MIN);
        let total_min = blamed_min(&totals);
        let mut chosen = Vec::new();
        loop {
            let holder = if totals.of(Holder::Anonymous) > self.limit / ANONYMOUS_PART
                && by_holder.contains_key(&Holder::Anonymous)
            {
                Some(Holder::Anonymous)
            } else if totals.used() > self.limit {
                let largest = |totals: &Totals, min| {
                    let blamed = by_holder
                        .keys()
                        .copied()
                        .filter(|holder| totals.of(*holder) >= min);
                    blamed.max_by_key(|holder| totals.of(*holder))
                };
                largest(&data, data_min).or_else(|| largest(&totals, total_min))
            } else {
                None
            };
            let Some(Entry::Occupied(mut calls)) = holder.map(|holder| by_holder.entry(holder))
            else {
                return chosen;
            };
            if let Some((usage, call)) = calls.get_mut().pop() {
                free(&mut totals, &usage);
                free(&mut data, &usage);
                chosen.push(call);
            }
            if calls.get().is_empty() {
                calls.remove();
            }
        }
    }
}

/// The memory of one call. Clones share it, and it counts until the last one is dropped.
#[derive(Clone, Debug)]
pub struct Account(Arc<Shared>);

impl PartialEq for Account {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[derive(Debug)]
struct Shared {
    ledger: Arc<Ledger>,
    fixed: usize,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    holder: Holder,
    /// The sum of its charges.
    held: usize,
    stalled_since: Option<Instant>,
}

/// The state of an account at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Its user.
    pub holder: Holder,
    /// Its booked bytes.
    pub bytes: usize,
    /// Since when it has held data without passing any on; `None` if it holds less than a [`STEP`].
    pub stalled_since: Option<Instant>,
}

impl Shared {
    fn booked(&self, state: &State) -> usize {
        self.fixed + state.held / STEP * STEP
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.ledger
            .change(self.state.get_mut().holder, self.fixed, 0);
    }
}

impl Account {
    /// Moves the call to its user.
    pub fn assign(&self, holder: Holder) {
        let mut state = self.0.state.lock();
        let before = std::mem::replace(&mut state.holder, holder);
        if before != holder {
            let bytes = self.0.booked(&state);
            let mut totals = self.0.ledger.totals.lock();
            totals.change(before, bytes, 0);
            totals.change(holder, 0, bytes);
        }
    }

    /// Its current state.
    pub fn usage(&self) -> Usage {
        let state = self.0.state.lock();
        Usage {
            holder: state.holder,
            bytes: self.0.booked(&state),
            stalled_since: state.stalled_since,
        }
    }

    /// A charge of this size.
    pub fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge {
            account: Some(self.clone()),
            bytes: 0,
        };
        charge.set_exactly(bytes);
        charge
    }

    fn change(&self, from: usize, to: usize) {
        let state = &mut *self.0.state.lock();
        let before = self.0.booked(state);
        state.held = state.held + to - from;
        let after = self.0.booked(state);
        if after != before {
            let since = state.stalled_since.filter(|_| after > before);
            state.stalled_since = (state.held >= STEP).then(|| since.unwrap_or_else(clock::now));
            self.0.ledger.change(state.holder, before, after);
        }
    }
}

/// The size of one buffer, which counts until this is dropped. The default belongs to no account.
#[derive(Debug, Default)]
pub struct Charge {
    account: Option<Account>,
    bytes: usize,
}

impl Charge {
    /// Updates the size of a buffer that grows and shrinks. A call has only a few of those, so it is rounded down.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        self.set_exactly(bytes / CHARGE_STEP * CHARGE_STEP);
    }

    #[inline]
    fn set_exactly(&mut self, bytes: usize) {
        if bytes != self.bytes
            && let Some(account) = &self.account
        {
            account.change(std::mem::replace(&mut self.bytes, bytes), bytes);
        }
    }

    /// Another charge to the same account.
    pub fn another(&self, bytes: usize) -> Self {
        self.account
            .as_ref()
            .map_or_else(Self::default, |account| account.charge(bytes))
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The size of a tunnel's buffers, which counts until this is dropped.
#[derive(Debug, Default)]
pub(crate) struct TunnelCharge(usize);

impl TunnelCharge {
    pub(crate) fn set(&mut self, bytes: usize) {
        let bytes = bytes / STEP * STEP;
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.0, bytes));
        if change != 0 {
            TUNNELS.with(|all| all.fetch_add(change, Ordering::Relaxed));
        }
    }
}

impl Drop for TunnelCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const LIMIT: usize = 100 << 20;

    fn call(ledger: &Arc<Ledger>, holder: Holder, bytes: usize) -> (Account, Charge) {
        let account = ledger.open(0);
        account.assign(holder);
        let charge = account.charge(bytes);
        (account, charge)
    }

    fn fill(ledger: &Arc<Ledger>, holder: impl Fn(u64) -> Holder) -> Vec<(Account, Charge)> {
        let admitted = (0..)
            .map(holder)
            .take_while(|holder| ledger.admits(*holder));
        admitted
            .map(|holder| call(ledger, holder, 256 << 10))
            .collect()
    }

    /// A simulated host has no tunnel buffers of other tests.
    fn with_ledger(test: impl FnOnce(&Arc<Ledger>)) {
        let ledger = Arc::new(Ledger::new(LIMIT));
        pontoon_host::Host::new(1).enter(|| {
            test(&ledger);
            assert_eq!((ledger.used(), ledger.totals.lock().holders.len()), (0, 0));
        });
    }

    #[tokio::test(start_paused = true)]
    async fn c_mem_2_largest_users_are_rejected_before_the_limit() {
        with_ledger(|ledger| {
            let percent = || ledger.used() * 100 / LIMIT;
            let anonymous = fill(ledger, |_| Holder::Anonymous);
            assert_eq!(percent(), 19);
            drop(anonymous);
            let first = fill(ledger, |_| Holder::User(1));
            assert_eq!(percent(), 80);
            assert!(ledger.admits(Holder::User(2)) && ledger.admits(Holder::Anonymous));
            drop(first);
            let _equals = fill(ledger, Holder::User);
            assert!(
                ledger.used() <= LIMIT + NEW_CALL && percent() >= 99,
                "equal users displace nobody"
            );
        });
    }

    #[tokio::test(start_paused = true)]
    async fn c_mem_3_stalled_calls_are_aborted_before_the_healthy_streams_of_a_larger_user() {
        with_ledger(|ledger| {
            let mut calls = Vec::from_iter((0..2_000).map(|_| call(ledger, Holder::User(0), 0)));
            calls.extend((1..=22).map(|user| call(ledger, Holder::User(user), 3 << 20)));
            let all = calls
                .iter()
                .map(|(account, _)| (account.usage(), account.usage().holder))
                .collect();
            assert_eq!(
                ledger.choose_aborts(all, &[]),
                [Holder::User(22), Holder::User(21)]
            );
        });
    }

    #[tokio::test(start_paused = true)]
    async fn c_mem_3_longest_stalled_calls_of_the_largest_user_are_aborted() {
        let ledger = Arc::new(Ledger::new(LIMIT));
        let mut calls = Vec::new();
        for (user, mib) in [(2, 20), (1, 0), (1, 26), (1, 25), (1, 25)] {
            calls.push(call(&ledger, Holder::User(user), mib << 20));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let choose = |calls: &[(Account, Charge)], ending: &[Usage]| {
            let all = calls
                .iter()
                .map(|(account, _)| account.usage())
                .zip(0..)
                .collect();
            pontoon_host::Host::new(1).enter(|| ledger.choose_aborts(all, ending))
        };
        assert_eq!(choose(&calls, &[]), [0; 0]);
        calls[2].1.set(25 << 20);
        calls[4].1.set(35 << 20);
        assert_eq!(choose(&calls, &[]), [3], "the older call has made progress");
        assert_eq!(choose(&calls, &[calls[2].0.usage()]), [0; 0]);

        let calls = [call(&ledger, Holder::User(3), 1 << 20)];
        assert_eq!(
            choose(&calls, &[]),
            [0; 0],
            "a small user is not blamed for bytes without a call"
        );
    }
}
