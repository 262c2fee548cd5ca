//! The strict pins of all connections of a node, by their sessions. A call on any connection can end one (C-PIN-5).

use parking_lot::Mutex;
use pontoon_auth::SessionScope;
use pontoon_proto::id::{FunctionId, RequestId, TenantId, VersionId};
use pontoon_raft::directory::command::Owner;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of locks, so that cores rarely wait for each other.
const SHARDS: usize = 32;

/// The fields that must be equal for two calls of one connection to share a session.
///
/// The key includes the owner, so that two users on one connection never share a session by accident. It excludes the token, so
/// that a refreshed token keeps its session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    /// The function called.
    pub function: FunctionId,
    /// The version as it was sent, not as it was chosen.
    pub version: Option<VersionId>,
    /// The account.
    pub tenant: TenantId,
    /// The user of the caller's credential.
    pub owner: Owner,
    /// The sessions that the credential may use.
    pub reach: SessionScope,
    /// A hash of the headers in which a proxy names its client. They need no trust, because they only separate.
    pub forwarded_for: u64,
}

type Shard = Mutex<BTreeMap<RequestId, Arc<State>>>;

/// The strict pins that have not ended. Only the open of a session pins it, so each has at most one.
#[derive(Debug, Default)]
pub struct StrictPins([Shard; SHARDS]);

#[derive(Debug)]
struct State {
    key: Key,
    has_ended: AtomicBool,
}

/// A guard that removes a strict pin's entry when it is dropped.
#[derive(Debug)]
pub(crate) struct StrictPin {
    all: Arc<StrictPins>,
    session: RequestId,
    state: Arc<State>,
}

impl StrictPins {
    fn shard_of(&self, session: RequestId) -> &Shard {
        &self.0[usize::from(session.to_bytes()[15]) % SHARDS]
    }

    pub(crate) fn register(self: &Arc<Self>, session: RequestId, key: &Key) -> StrictPin {
        let state = Arc::new(State {
            key: key.clone(),
            has_ended: AtomicBool::new(false),
        });
        self.shard_of(session)
            .lock()
            .insert(session, Arc::clone(&state));
        StrictPin {
            all: Arc::clone(self),
            session,
            state,
        }
    }

    /// Ends the pin of a session, if it has this key.
    pub(crate) fn end(&self, session: RequestId, key: &Key) {
        let mut shard = self.shard_of(session).lock();
        if let Some(state) = shard.get(&session).filter(|state| state.key == *key) {
            state.has_ended.store(true, Ordering::Release);
            shard.remove(&session);
        }
    }
}

impl StrictPin {
    pub(super) fn has_ended(&self) -> bool {
        self.state.has_ended.load(Ordering::Acquire)
    }
}

impl Drop for StrictPin {
    fn drop(&mut self) {
        let mut shard = self.all.shard_of(self.session).lock();
        if shard
            .get(&self.session)
            .is_some_and(|state| Arc::ptr_eq(state, &self.state))
        {
            shard.remove(&self.session);
        }
    }
}
