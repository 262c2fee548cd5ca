//! Postpones this voter's elections while another election may still be syncing its votes.
//!
//! An election takes four syncs in a row: the candidate's vote, the voters', and both again once the vote is committed. If that
//! exceeds the election timeout, each election is preempted by the next. So a voter that saves a vote starts no election for a
//! multiple of the time that the sync took. Fast disks therefore keep their timeouts.
//!
//! A voter with a fast disk can't see that its quorum is slow. It backs off once several elections in a row have failed.

use super::log::VoteSync;
use super::machine::Replica;
use super::runtime::Runtime;
use super::types::TypeConfig;
use openraft::{AsyncRuntime as _, Raft};
use pontoon_host::clock::{self, Instant};
use rand::RngExt as _;
use std::time::Duration;
use tokio::sync::watch;

/// Two further syncs until the next message, each of which may wait for another group's.
const SYNCS: u32 = 4;

/// The number of elections in a row that cause no backoff. Split votes are normal.
const FREE_ELECTIONS: u32 = 3;

const BACKOFF_MIN: Duration = Duration::from_millis(500);

/// The longest hold. One stalled sync must not delay a later failover by minutes.
const HOLD_MAX: Duration = Duration::from_secs(8);

/// Elections count as consecutive if they are less than this apart.
const CONSECUTIVE: Duration = Duration::from_secs(15);

/// The elections in which this node has voted recently.
#[derive(Default)]
struct Streak {
    elections: u32,
    last: Option<Instant>,
}

impl Streak {
    /// Records a saved vote, and returns how long to start no election.
    fn hold(&mut self, now: Instant, took: Duration, is_committed: bool) -> Duration {
        let mut hold = took * SYNCS;
        if !is_committed {
            let last = self.last.replace(now);
            let is_consecutive = last.is_some_and(|last| now - last < CONSECUTIVE);
            self.elections = if is_consecutive {
                self.elections + 1
            } else {
                1
            };
            if let Some(doublings) = self.elections.checked_sub(FREE_ELECTIONS + 1) {
                hold = hold.max(BACKOFF_MIN * (1 << doublings.min(8)));
            }
        }
        hold.min(HOLD_MAX)
    }
}

/// Runs for as long as the replica does.
pub(super) async fn run(raft: Raft<TypeConfig, Replica>, mut syncs: watch::Receiver<VoteSync>) {
    let mut streak = Streak::default();
    let mut until = None;
    loop {
        let expires = async {
            match until {
                Some(until) => tokio::time::sleep_until(until).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = syncs.changed() => {
                if changed.is_err() {
                    return;
                }
                raft.runtime_config().elect(false);
                until = match *syncs.borrow_and_update() {
                    VoteSync::InProgress => None,
                    VoteSync::Done { took, is_committed } => {
                        let hold = streak.hold(clock::now(), took, is_committed);
                        // Otherwise all voters would campaign at the same moment.
                        let jitter = Runtime::thread_rng().random_range(1.0..1.5);
                        Some(clock::now() + hold.mul_f64(jitter))
                    }
                };
            }
            () = expires => {
                raft.runtime_config().elect(true);
                until = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_follows_the_sync_and_backs_off_after_failed_elections() {
        let mut streak = Streak::default();
        let start = clock::now();
        for (second, took, is_committed, hold) in [
            (0, 1, false, 4),
            (1, 300, false, 1_200),
            (2, 1, false, 4),
            (3, 1, false, 500),
            (4, 1, true, 4),
            (5, 1, false, 1_000),
            (30, 1, false, 4),
            (31, 60_000, true, 8_000),
        ] {
            let now = start + Duration::from_secs(second);
            let found = streak.hold(now, Duration::from_millis(took), is_committed);
            assert_eq!(found.as_millis(), hold, "at {second} s");
        }
    }
}
