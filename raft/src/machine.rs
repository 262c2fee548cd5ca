//! The `Machine` trait for replicated state machines, their clock, and the versions of the entry format.
//!
//! The trait has two implementations: [`crate::directory::Directory`], one per region, and [`crate::catalog::Catalog`], one per
//! cluster. The consensus layer in [`crate::group`] depends only on the trait. `apply` is deterministic: the same commands with
//! the same timestamps give the same state and replies on every replica.

use crate::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use std::fmt::Debug;
use std::time::Duration;

/// The newest entry format that this build applies.
///
/// The format that leaders write is a catalog setting, which is raised only when every node's build supports it. Since format
///
/// * 2 the catalog has limits;
/// * 3 it has the routes of versions, its audit trail records operators' actions on processes, and tenants take turns in a
///   directory's queues;
/// * 4 the catalog has functions that several tenants call, a worker whose last open got no tunnel is picked last, and initial
///   members that were removed can rejoin with a new life;
/// * 5 the commands of one entry share a directory's limit on touched records;
/// * 6 the slot of a session whose client has left may be reassigned, and the session lives until then; versions set how long
///   the slot is protected;
/// * 7 trusts have restrictions and signing keys, sessions of private versions have owners, workers have keys, the
///   catalog incarnation is recorded, versions have a grace period and an interface, a restarted sidecar takes over its worker,
///   functions have aliases, sessions have names, and there are session tokens;
/// * 8 an open has options instead of wrapping commands, private sessions sign their application's ids, functions have
///   epochs, users take turns in a directory's queues, versions have a per-user limit, retries and a switch for ejection,
///   and workers have a host;
/// * 9 opens and queues rank workers by their health, a user's session without a client yields at the per-user limit, versions
///   have a queue timeout, the models of departed workers are remembered, and named sessions open in any region.
pub const FORMAT: u16 = 9;

/// The first entry format with the rules that are listed for 9 above.
pub const SCHEDULER_FORMAT: u16 = 9;

/// The first entry format with the records that are listed for 8 above.
pub const ISOLATION_FORMAT: u16 = 8;

/// The first entry format with the access control that is listed for 7 above.
pub const ACCESS_FORMAT: u16 = 7;

/// The first entry format with settings beside the records.
pub const SETTINGS_FORMAT: u16 = 6;

/// The first entry format with limits.
pub const LIMITS_FORMAT: u16 = 2;

/// Maximum number of slots per worker (contract K-SLOT-1). The catalog rejects versions with more, and directories reject such
/// workers.
pub const SLOTS_MAX: u32 = 16_384;

pub use pontoon_proto::connect::GRACE_DEFAULT;

/// The shortest grace period: a sidecar needs up to 4 s to notice a dead control stream and to replace it.
pub const GRACE_MIN: Duration = Duration::from_secs(5);

/// The longest grace period. A dead machine's sessions, and the buffers of its streams, are kept that long.
pub const GRACE_MAX: Duration = Duration::from_secs(3_600);

/// The replicated state clock, in milliseconds since the group was created.
///
/// It is not a wall clock. A leader stamps each entry with the clock's value at its election plus the monotonic time since, and
/// no entry advances it by more than [`Clock::STEP_MAX`]. So it stops while there is no leader, and jumps of the system clock
/// don't affect it.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct Clock(pub u64);

impl Clock {
    /// The furthest that one entry may move the clock.
    pub const STEP_MAX: Duration = Duration::from_secs(2);

    /// This time plus `span`.
    pub fn after(self, span: Duration) -> Clock {
        Clock(self.0.saturating_add(span.as_millis() as u64))
    }

    /// The time elapsed since `earlier`; zero if that is in the future.
    pub fn since(self, earlier: Clock) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// The clock after applying an entry with this timestamp. It never goes back, and advances by one step at most.
    pub fn advanced_to(self, stamp: Clock) -> Clock {
        Clock(stamp.0.clamp(self.0, self.after(Self::STEP_MAX).0))
    }
}

/// A pure, synchronous, replicated state machine.
///
/// `Clone` must be cheap (persistent maps): a clone is published to lock-free readers after every
/// applied batch, and is what snapshots are written from.
pub trait Machine: Clone + Debug + Send + Sync + Serialize + DeserializeOwned + 'static {
    /// What is proposed. Variants are only ever appended: the codec is positional.
    type Command: Clone + Debug + Send + Sync + Serialize + DeserializeOwned + 'static;
    /// The result that is returned to the proposer.
    type Reply: Clone + Debug + Send + Sync + Serialize + DeserializeOwned + 'static;
    /// A hint to nodes that something changed. Effects of replayed entries are not acted on.
    type Effect: Clone + Debug + Send + Sync + 'static;

    /// The first byte of this machine's records, so that a directory's never decodes as a catalog's.
    const KIND: u8;

    /// The state clock as of the last applied entry.
    fn clock(&self) -> Clock;

    /// Sets the format of the entry that is applied next. It selects the behavior of commands whose meaning changed between
    /// formats.
    fn set_format(&mut self, _format: u16) {}

    /// Applies one command of the entry at `index`, after the clock has moved to `now`.
    ///
    /// Several commands of one entry share `index`. A directory derives binding indices from it.
    fn apply(
        &mut self,
        index: u64,
        now: Clock,
        command: Self::Command,
        effects: &mut Vec<Self::Effect>,
    ) -> Self::Reply;

    /// The next deadline, at which the leader proposes [`Machine::tick`].
    fn next_due(&self) -> Option<Clock>;

    /// The command that processes expired deadlines.
    fn tick() -> Self::Command;

    /// Checks every invariant; the error names the broken one. Used by tests after each step, and by operators when they
    /// request the state hash.
    fn check(&self) -> Result<(), String>;

    /// The state hash: SHA-256 over the logical records in key order.
    ///
    /// Replicas that applied the same log have the same hash, regardless of memory layout and of whether they were restored
    /// from a snapshot. It walks the whole state (about a second for a million sessions), so it is for tests and operators, not
    /// for the apply path.
    fn digest(&self) -> [u8; 32] {
        let mut hasher = Sha256::new();
        // Writing into a hasher can't fail, and the records have no unserializable part; should
        // one ever appear, the bytes written so far still differ only where the states do.
        let _ = codec::write_state(self, &mut hasher);
        hasher.finalize().into()
    }
}

/// Round-trips a value through the snapshot encoding.
#[cfg(test)]
pub(crate) fn reborn<T: Serialize + DeserializeOwned>(value: &T) -> T {
    let mut bytes = Vec::new();
    codec::write_state(value, &mut bytes).expect("encodes");
    codec::read_state(&bytes[..]).expect("decodes")
}

/// All decodable records whose encoding differs from this one's in one bit.
#[cfg(test)]
pub(crate) fn flipped<T>(record: &T) -> Vec<T>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let bytes = codec::encode(record).expect("encodes");
    let same: T = codec::decode(&bytes).expect("decodes");
    assert_eq!(same, *record, "no field is left out of what is written");
    let flip = |bit: usize| {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        codec::decode_start(&bytes)
    };
    (0..bytes.len() * 8).filter_map(flip).collect()
}
