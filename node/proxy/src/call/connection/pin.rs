//! Pins keep the calls of one client connection on the same session, and let concurrent calls share an open that is in flight
//! (C-PIN-1, C-PIN-2).
//!
//! Pure. The caller chooses the type `O` of an open in flight: a handle that many calls can await.
//!
//! ```text
//! (none) ──starts──▶ Opening ──opened──▶ Session ──forget──▶ (none)
//!    ▲                  │
//!    └──────forget──────┘   a failed open is not cached
//! ```

pub(crate) use super::strict_pins::Key;

use super::strict_pins::{StrictPin, StrictPins};
use crate::call::user;
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_proto::reload::{self as pb, id_bytes};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of pins per connection. At about 200 B per pin, a connection uses up to 200 KiB.
const PINS_MAX: usize = 1024;

/// The session or open that the calls with one key share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Pin<O> {
    /// An open in flight.
    Opening(O),
    /// A session.
    Session(RequestId),
}

/// A pin, and how its calls have used it.
#[derive(Debug)]
pub(crate) struct Entry<O> {
    pub pin: Pin<O>,
    /// The last call with its key had the session's id or cookie, so the client doesn't rely on the pin.
    pub is_identified: bool,
    /// Set if the session's version has `--pin strict`.
    strict: Option<StrictPin>,
    has_grpc_calls: bool,
    /// The value of [`Pins::uses`] at its last use.
    used: u64,
}

impl<O> Entry<O> {
    /// Whether a gRPC client relies on it, and must learn of its session's end (C-PIN-3b).
    pub(crate) fn is_strict_for_grpc(&self) -> bool {
        self.strict.is_some() && self.has_grpc_calls
    }

    /// Whether its client has sent the session's id, so that only checks still use it (C-PIN-5).
    fn has_ended(&self) -> bool {
        self.strict.as_ref().is_some_and(StrictPin::has_ended)
    }
}

/// The pins of one connection.
#[derive(Debug)]
pub(crate) struct Pins<O> {
    /// Boxed, because most connections have one pin, and a `BTreeMap` allocates space for at least eleven.
    by_key: BTreeMap<Box<Key>, Box<Entry<O>>>,
    uses: u64,
    /// The strict pins whose end only a health check or reflection has met.
    unreported: Vec<Key>,
}

impl<O> Default for Pins<O> {
    fn default() -> Self {
        Self {
            by_key: BTreeMap::new(),
            uses: 0,
            unreported: Vec::new(),
        }
    }
}

impl<O> Pins<O> {
    /// The current pin for a key.
    pub(crate) fn get(&self, key: &Key) -> Option<&Pin<O>> {
        self.by_key.get(key).map(|entry| &entry.pin)
    }

    /// The pin for a call. Only a check may use one that has ended.
    pub(crate) fn for_call(&self, key: &Key, is_check: bool) -> Option<&Pin<O>> {
        let entry = self.by_key.get(key)?;
        (is_check || !entry.has_ended()).then_some(&entry.pin)
    }

    /// Whether any key is pinned to this session.
    pub(crate) fn has(&self, session: RequestId) -> bool {
        self.entries().any(|entry| entry.pin.is(session))
    }

    /// All pins that have not ended.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry<O>> {
        self.by_key
            .values()
            .map(Box::as_ref)
            .filter(|entry| !entry.has_ended())
    }

    /// Pins a new open. A full table drops the least recently used pin that `is_idle`. Without one, the open is not pinned.
    pub(crate) fn starts(&mut self, key: Key, open: O, is_idle: impl Fn(&Pin<O>) -> bool) {
        if self.by_key.len() >= PINS_MAX && !self.by_key.contains_key(&key) {
            let idle = self.by_key.iter().filter(|(_, entry)| is_idle(&entry.pin));
            let Some((oldest, _)) = idle.min_by_key(|(_, entry)| entry.used) else {
                return;
            };
            self.by_key.remove(&oldest.clone());
        }
        let entry = Entry {
            pin: Pin::Opening(open),
            is_identified: false,
            strict: None,
            has_grpc_calls: false,
            used: self.uses,
        };
        self.by_key.insert(Box::new(key), Box::new(entry));
    }

    /// Replaces the open with its session. Does nothing if the open was unpinned meanwhile.
    pub(crate) fn opened(
        &mut self,
        key: &Key,
        session: RequestId,
        strict: Option<StrictPin>,
        is_grpc: bool,
    ) {
        if let Some(entry) = self
            .by_key
            .get_mut(key)
            .filter(|entry| matches!(entry.pin, Pin::Opening(_)))
        {
            entry.pin = Pin::Session(session);
            entry.strict = strict;
            entry.has_grpc_calls = is_grpc;
        }
    }

    /// Records a call with this key that runs in `session`, which it has named if it `is_identified`.
    pub(crate) fn used(
        &mut self,
        key: &Key,
        session: RequestId,
        is_identified: bool,
        is_grpc: bool,
    ) {
        self.uses += 1;
        if let Some(entry) = self.by_key.get_mut(key) {
            let is_own = entry.pin.is(session);
            entry.is_identified = is_own && is_identified;
            entry.has_grpc_calls |= is_own && is_grpc;
            entry.used = self.uses;
        }
    }

    /// Whether a gRPC call without an id must fail if the session of this pin has ended.
    pub(crate) fn reports_end(&self, key: &Key) -> bool {
        self.by_key.get(key).is_some_and(|entry| {
            entry.strict.is_some() && !entry.is_identified && !entry.has_ended()
        })
    }

    /// Leaves the report of a pin's end to its next call.
    pub(crate) fn defer_report(&mut self, key: &Key) {
        if self.unreported.len() < PINS_MAX && !self.unreported.contains(key) {
            self.unreported.push(key.clone());
        }
    }

    /// Whether this call must report the end of an earlier pin.
    pub(crate) fn take_unreported(&mut self, key: &Key) -> bool {
        let index = self.unreported.iter().position(|one| one == key);
        index
            .map(|index| self.unreported.swap_remove(index))
            .is_some()
    }

    /// Unpins an open that has failed.
    pub(crate) fn failed(&mut self, key: &Key) {
        if matches!(self.get(key), Some(Pin::Opening(_))) {
            self.by_key.remove(key);
        }
    }

    /// Unpins a session that has ended, unless the key is already pinned to another session.
    pub(crate) fn ended(&mut self, key: &Key, session: RequestId) {
        if self.get(key).is_some_and(|pin| pin.is(session)) {
            self.by_key.remove(key);
        }
    }
}

/// The pins in a reload's snapshot, which has no opens in flight.
impl<O> Pins<O> {
    pub(super) fn encode(&self) -> Vec<pb::Pin> {
        let of_key = |key: &Key| pb::Pin {
            user: Some(user::encode(key.tenant, key.owner, key.function, key.reach)),
            version: id_bytes(key.version.map(VersionId::to_bytes)),
            forwarded_for: key.forwarded_for,
            ..pb::Pin::default()
        };
        let pins = self
            .by_key
            .iter()
            .filter_map(|(key, entry)| match entry.pin {
                Pin::Opening(_) => None,
                Pin::Session(id) => Some(pb::Pin {
                    session: id_bytes(id.to_bytes()),
                    is_identified: entry.is_identified,
                    is_strict: entry.strict.is_some(),
                    has_ended: entry.has_ended(),
                    has_grpc_calls: entry.has_grpc_calls,
                    ..of_key(key)
                }),
            });
        pins.chain(self.unreported.iter().map(of_key)).collect()
    }

    pub(super) fn restore(&mut self, pins: &[pb::Pin], all: &Arc<StrictPins>) {
        for (pin, user) in pins
            .iter()
            .filter_map(|pin| Some((pin, user::decode(pin.user.as_ref())?)))
        {
            let key = Key {
                function: user.function,
                version: VersionId::from_slice(&pin.version),
                tenant: user.tenant,
                owner: user.owner,
                reach: user.reach,
                forwarded_for: pin.forwarded_for,
            };
            let Some(id) = RequestId::from_slice(&pin.session) else {
                self.defer_report(&key);
                continue;
            };
            let entry = Entry {
                pin: Pin::Session(id),
                is_identified: pin.is_identified,
                strict: pin.is_strict.then(|| all.register(id, &key)),
                has_grpc_calls: pin.has_grpc_calls,
                used: 0,
            };
            if pin.has_ended {
                all.end(id, &key);
            }
            self.by_key.insert(Box::new(key), Box::new(entry));
        }
    }
}

impl<O> Pin<O> {
    fn is(&self, session: RequestId) -> bool {
        matches!(self, Self::Session(pinned) if *pinned == session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_auth::SessionScope;
    use pontoon_proto::id::{FunctionId, RegionId, TenantId};
    use pontoon_raft::directory::command::Owner;

    fn key(subject: &str) -> Key {
        Key {
            function: FunctionId::from_random([1; 16]),
            version: None,
            tenant: TenantId::from_random([2; 16]),
            owner: Owner(
                pontoon_proto::key::hash(subject)
                    .first_chunk()
                    .copied()
                    .unwrap(),
            ),
            reach: SessionScope::Tenant,
            forwarded_for: 0,
        }
    }

    fn session(n: u8) -> RequestId {
        RequestId::mint(RegionId(1), [n; 16])
    }

    #[test]
    fn c_pin_1_principal_function_and_version_as_sent_make_the_key() {
        let mut pins = Pins::default();
        pins.starts(key("alice"), (), |_| true);
        pins.opened(&key("alice"), session(1), None, false);
        assert_eq!(pins.get(&key("alice")), Some(&Pin::Session(session(1))));
        assert_eq!(pins.get(&key("bob")), None);
        let named = Key {
            version: Some(VersionId::from_random([3; 16])),
            ..key("alice")
        };
        assert_eq!(pins.get(&named), None);
        let elsewhere = Key {
            function: FunctionId::from_random([9; 16]),
            ..key("alice")
        };
        assert_eq!(pins.get(&elsewhere), None);
    }

    #[test]
    fn c_pin_2_a_failed_open_is_not_cached() {
        let mut pins = Pins::default();
        pins.starts(key("alice"), 7, |_| true);
        assert_eq!(pins.get(&key("alice")), Some(&Pin::Opening(7)));
        pins.failed(&key("alice"));
        assert_eq!(pins.get(&key("alice")), None);
        pins.opened(&key("alice"), session(1), None, false);
        assert_eq!(pins.get(&key("alice")), None);
    }

    #[test]
    fn c_pin_3_only_the_session_that_ended_is_forgotten() {
        let mut pins = Pins::default();
        pins.starts(key("alice"), (), |_| true);
        pins.opened(&key("alice"), session(2), None, false);
        pins.failed(&key("alice"));
        pins.ended(&key("alice"), session(1));
        assert_eq!(pins.get(&key("alice")), Some(&Pin::Session(session(2))));
        pins.ended(&key("alice"), session(2));
        assert_eq!(pins.get(&key("alice")), None);
    }

    /// Proves C-PIN-1c.
    #[test]
    fn c_pin_1_full_table_drops_the_least_recently_used_idle_pin() {
        let mut pins = Pins::default();
        let name = |n: usize| key(&n.to_string());
        for n in 0..PINS_MAX {
            pins.starts(name(n), n, |_| true);
            pins.used(&name(n), session(1), false, false);
        }
        pins.used(&name(0), session(1), false, false);
        pins.starts(key("without room"), 0, |_| false);
        assert_eq!(pins.get(&key("without room")), None);
        pins.starts(key("new"), 0, |pin| *pin != Pin::Opening(1));
        let is_kept =
            [key("new"), name(0), name(1), name(2), name(3)].map(|key| pins.get(&key).is_some());
        assert_eq!(is_kept, [true, true, true, false, true]);
    }
}
