//! Tracks which session owns each slot. Slots are fenced by the order of bindings, not by timers (hazard H-4 in
//! `docs/internals/hazards.md`).
//!
//! Pure. Requests may arrive in any order and more than once. A slot belongs to the newest binding that was ever
//! requested, by (generation, binding index). Older bindings and ended sessions are rejected permanently.

use pontoon_proto::id::RequestId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How many ended sessions are remembered, so that a late `OpenTunnel` does not reopen one.
///
/// Nodes forget an ended session after 60 s, so this covers 68 ends per second of one worker.
const ENDED_MAX: usize = 4096;

/// The position of a binding in the directory's history: higher is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fence {
    /// The generation of the home region's directory; compared first.
    pub generation: u64,
    /// The log index that made the binding.
    pub index: u64,
}

/// The decision on an `OpenTunnel`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Open the tunnel, once those of the evicted session are closed.
    Dial {
        /// The session that had this slot by an older binding.
        evicted: Option<RequestId>,
    },
    /// Reject the request permanently.
    Reject(Rejection),
}

/// Why a tunnel is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The slot has had a newer binding, or the directory has a newer generation.
    Older,
    /// The session has ended.
    Ended,
    /// Another session has the same binding, which no directory ever grants.
    Conflict,
}

impl Rejection {
    /// The text for logs and for the node.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Rejection::Older => "the slot already had a newer binding",
            Rejection::Ended => "the session has ended",
            Rejection::Conflict => "the slot has another session with the same binding",
        }
    }
}

/// All slots of one worker incarnation.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    slots: BTreeMap<u32, Slot>,
    /// Each session with its slot, so that an end need not scan all slots.
    index: BTreeSet<(RequestId, u32)>,
    generation: u64,
    /// Bindings up to this one were made before a takeover. Only those that were inherited are valid.
    takeover: Option<Fence>,
    ended: BTreeSet<RequestId>,
    ended_order: VecDeque<RequestId>,
}

#[derive(Debug)]
struct Slot {
    fence: Fence,
    session: Option<RequestId>,
    /// The number of its tunnels that were offered to a node and not definitely rejected. Above 0, a client may know of
    /// the session.
    offered: u32,
}

impl Slots {
    /// Raises the generation of the home region's directory; lower ones are rejected from now on.
    pub(crate) fn raise(&mut self, generation: u64) {
        self.generation = self.generation.max(generation);
    }

    /// Whether a generation of the home region's directory is known to be outdated. A node that does not know it sends 0.
    pub(crate) fn is_over(&self, generation: u64) -> bool {
        generation != 0 && generation < self.generation
    }

    /// Loads the bindings of a predecessor, of which `last` is the newest possible one.
    pub(crate) fn inherit(
        &mut self,
        sessions: impl IntoIterator<Item = (RequestId, u32, Fence)>,
        last: Fence,
    ) {
        self.takeover = Some(last);
        for (id, number, fence) in sessions {
            // The predecessor may have offered a tunnel.
            let slot = Slot {
                fence,
                session: Some(id),
                offered: 1,
            };
            let replaced = self.slots.insert(number, slot);
            self.reindex(number, replaced.and_then(|slot| slot.session), Some(id));
        }
    }

    /// The newest position in the directory's history that is known here. No directory may ever be behind it.
    pub(crate) fn highest_fence(&self) -> Fence {
        let generation = Fence {
            generation: self.generation,
            index: 0,
        };
        self.slots
            .values()
            .map(|slot| slot.fence)
            .chain(self.takeover)
            .fold(generation, Fence::max)
    }

    /// Whether a binding was made before a takeover, so that another sidecar may have served it.
    pub(crate) fn predates_takeover(&self, fence: Fence) -> bool {
        self.takeover.is_some_and(|last| fence <= last)
    }

    /// Decides on a node's request for a tunnel.
    pub(crate) fn open(&mut self, id: RequestId, slot: u32, fence: Fence) -> Decision {
        if fence.generation < self.generation {
            return Decision::Reject(Rejection::Older);
        }
        if self.ended.contains(&id) {
            return Decision::Reject(Rejection::Ended);
        }
        if self.predates_takeover(fence) && !self.holds(id, slot, fence) {
            return Decision::Reject(Rejection::Older);
        }
        self.raise(fence.generation);
        let Some(present) = self.slots.get_mut(&slot) else {
            let fresh = Slot {
                fence,
                session: Some(id),
                offered: 0,
            };
            self.slots.insert(slot, fresh);
            self.reindex(slot, None, Some(id));
            return Decision::Dial { evicted: None };
        };
        if fence < present.fence {
            return Decision::Reject(Rejection::Older);
        }
        let evicted = present.session.filter(|carried| *carried != id);
        if evicted.is_some() && fence == present.fence {
            return Decision::Reject(Rejection::Conflict);
        }
        present.fence = fence;
        if present.session != Some(id) {
            present.offered = 0;
        }
        present.session = Some(id);
        self.reindex(slot, evicted, Some(id));
        if let Some(evicted) = evicted {
            self.remember(evicted);
        }
        Decision::Dial { evicted }
    }

    /// Whether a slot holds this session with exactly this binding.
    pub(crate) fn holds(&self, id: RequestId, slot: u32, fence: Fence) -> bool {
        let slot = self.slots.get(&slot);
        slot.is_some_and(|slot| slot.session == Some(id) && slot.fence == fence)
    }

    /// Ends a session, and returns the slot that it had. Every later `OpenTunnel` for it is rejected, even one that was
    /// sent before the end.
    pub(crate) fn end(&mut self, id: RequestId) -> Option<u32> {
        let mut had = None;
        while let Some(&(_, number)) = self.index.range((id, 0)..=(id, u32::MAX)).next() {
            self.vacate(id, number);
            had = Some(number);
        }
        self.remember(id);
        had
    }

    /// Records that a tunnel of a session is about to be offered to a node; false when the session has ended.
    pub(crate) fn offer(&mut self, id: RequestId, slot: u32) -> bool {
        let carried = self.slot_of(id, slot);
        carried.map(|slot| slot.offered += 1).is_some()
    }

    /// Records that the node has rejected the offered tunnel.
    pub(crate) fn retract(&mut self, id: RequestId, slot: u32) {
        if let Some(slot) = self.slot_of(id, slot) {
            slot.offered = slot.offered.saturating_sub(1);
        }
    }

    /// Ends a session whose entry node was lost, unless one of its tunnels may have been used (hazard H-15). True when
    /// the session has ended.
    pub(crate) fn forget(&mut self, id: RequestId, slot: u32) -> bool {
        let unknown = self.slot_of(id, slot).is_none_or(|slot| slot.offered == 0);
        if unknown {
            self.vacate(id, slot);
            self.remember(id);
        }
        unknown
    }

    /// Removes a session from a slot, if it is there.
    fn vacate(&mut self, id: RequestId, number: u32) {
        if let Some(slot) = self.slot_of(id, number) {
            slot.session = None;
        }
        self.reindex(number, Some(id), None);
    }

    fn reindex(&mut self, slot: u32, old: Option<RequestId>, new: Option<RequestId>) {
        if let Some(old) = old {
            self.index.remove(&(old, slot));
        }
        self.index.extend(new.map(|new| (new, slot)));
    }

    fn slot_of(&mut self, id: RequestId, slot: u32) -> Option<&mut Slot> {
        let slot = self.slots.get_mut(&slot);
        slot.filter(|slot| slot.session == Some(id))
    }

    /// The sessions with their slots, in slot order.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = (RequestId, u32, Fence)> {
        let each = |(slot, s): (&u32, &Slot)| Some((s.session?, *slot, s.fence));
        self.slots.iter().filter_map(each)
    }

    /// The number of sessions.
    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    fn remember(&mut self, id: RequestId) {
        if self.ended.insert(id) {
            self.ended_order.push_back(id);
        }
        if self.ended_order.len() > ENDED_MAX
            && let Some(oldest) = self.ended_order.pop_front()
        {
            self.ended.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::RegionId;
    use proptest::prelude::*;

    fn id(n: u8) -> RequestId {
        RequestId::mint(RegionId(1), [n; 16])
    }

    fn fence(generation: u64, index: u64) -> Fence {
        Fence { generation, index }
    }

    const FREE: Decision = Decision::Dial { evicted: None };

    #[test]
    fn h_4_a_slot_carries_only_the_newest_binding_whatever_the_order_of_messages() {
        let s = id(1);
        let t = id(2);
        let mut slots = Slots::default();
        assert_eq!(slots.open(s, 0, fence(1, 10)), FREE);
        // OpenTunnel(T) overtakes EndSession(S), ...
        let evicts = Decision::Dial { evicted: Some(s) };
        assert_eq!(slots.open(t, 0, fence(1, 20)), evicts);
        // ... which comes too late to matter, ...
        assert_eq!(slots.end(s), None);
        // ... and a lagging node opens S again.
        let again = slots.open(s, 0, fence(1, 10));
        assert_eq!(again, Decision::Reject(Rejection::Ended));
        let carried: Vec<_> = slots.sessions().map(|(id, ..)| id).collect();
        assert_eq!(carried, [t]);
    }

    #[test]
    fn h_4_an_end_that_overtakes_its_open_wins() {
        let mut slots = Slots::default();
        assert_eq!(slots.end(id(1)), None);
        let late = slots.open(id(1), 0, fence(1, 10));
        assert_eq!(late, Decision::Reject(Rejection::Ended));
        assert_eq!(slots.open(id(2), 0, fence(1, 10)), FREE);
    }

    #[test]
    fn h_23_lower_generation_is_rejected_and_higher_one_keeps_the_session() {
        let mut slots = Slots::default();
        assert_eq!(slots.open(id(1), 0, fence(1, 10)), FREE);
        assert_eq!(slots.open(id(1), 0, fence(2, 10)), FREE);
        let old = slots.open(id(2), 1, fence(1, 99));
        assert_eq!(old, Decision::Reject(Rejection::Older));
        slots.raise(3);
        let old = slots.open(id(1), 0, fence(2, 10));
        assert_eq!(old, Decision::Reject(Rejection::Older));
        assert!(slots.is_over(2));
        assert!(!slots.is_over(3) && !slots.is_over(4));
        assert!(!slots.is_over(0), "the node does not know the generation");
    }

    #[test]
    fn a_further_tunnel_of_the_same_session_is_dialed() {
        let mut slots = Slots::default();
        assert_eq!(slots.open(id(1), 0, fence(1, 10)), FREE);
        assert_eq!(slots.open(id(1), 0, fence(1, 10)), FREE);
        assert_eq!(slots.len(), 1);
        let other = slots.open(id(2), 0, fence(1, 10));
        assert_eq!(other, Decision::Reject(Rejection::Conflict));
    }

    #[test]
    fn h_15_session_is_forgotten_unless_a_tunnel_was_offered() {
        let mut slots = Slots::default();
        // One session is unknown, and the other one's only tunnel was rejected.
        assert!(slots.forget(id(1), 0));
        assert_eq!(slots.open(id(2), 0, fence(1, 10)), FREE);
        assert!(slots.offer(id(2), 0));
        slots.retract(id(2), 0);
        assert!(slots.forget(id(2), 0));
        for forgotten in [id(1), id(2)] {
            assert!(!slots.offer(forgotten, 0));
            let late = slots.open(forgotten, 1, fence(1, 11));
            assert_eq!(late, Decision::Reject(Rejection::Ended));
        }
        // One of two offered tunnels was not rejected.
        assert_eq!(slots.open(id(3), 0, fence(1, 20)), FREE);
        assert!(slots.offer(id(3), 0));
        assert_eq!(slots.open(id(3), 0, fence(1, 20)), FREE);
        assert!(slots.offer(id(3), 0));
        slots.retract(id(3), 0);
        assert!(!slots.forget(id(3), 0));
        // The previous session's offers don't count for the next one.
        let evicts = Decision::Dial {
            evicted: Some(id(3)),
        };
        assert_eq!(slots.open(id(4), 0, fence(1, 30)), evicts);
        assert!(slots.forget(id(4), 0));
        assert_eq!(slots.len(), 0);
    }

    proptest! {
        /// Sessions are bound to one slot in sequence. The nodes' messages about them arrive in any order, any number
        /// of times.
        #[test]
        fn h_4_no_older_binding_is_ever_dialed_after_a_newer_one(
            messages in proptest::collection::vec((0u8..6, any::<bool>()), 1..60),
        ) {
            let mut slots = Slots::default();
            let mut newest = None;
            let mut ended = BTreeSet::new();
            for (n, end) in messages {
                if end {
                    slots.end(id(n));
                    ended.insert(n);
                    continue;
                }
                let dialed = slots.open(id(n), 0, fence(1, u64::from(n)));
                let may = newest.is_none_or(|newest| n >= newest) && !ended.contains(&n);
                prop_assert_eq!(matches!(dialed, Decision::Dial { .. }), may);
                if may {
                    newest = Some(n);
                }
                prop_assert!(slots.len() <= 1);
            }
        }

        #[test]
        fn index_matches_the_slots(
            steps in proptest::collection::vec((0u8..5, 0u8..8, 0u32..4, 0u64..20), 1..80),
        ) {
            let mut slots = Slots::default();
            for (kind, n, slot, index) in steps {
                match kind {
                    0 => {
                        let had = slots.sessions().filter(|one| one.0 == id(n)).last();
                        prop_assert_eq!(slots.end(id(n)), had.map(|one| one.1));
                    }
                    1 => _ = slots.forget(id(n), slot),
                    2 => slots.inherit([(id(n), slot, fence(1, index))], fence(1, 0)),
                    _ => _ = slots.open(id(n), slot, fence(1, index)),
                }
                let carried = slots.sessions().map(|(id, slot, _)| (id, slot));
                prop_assert_eq!(&slots.index, &carried.collect());
            }
        }
    }

    #[test]
    fn the_memory_of_ended_sessions_is_bounded() {
        let mut slots = Slots::default();
        for n in 0..=ENDED_MAX as u128 {
            slots.end(RequestId::mint(RegionId(1), n.to_be_bytes()));
        }
        assert_eq!(slots.ended.len(), ENDED_MAX);
        assert_eq!(slots.ended_order.len(), ENDED_MAX);
    }

    #[test]
    fn h_21_after_a_takeover_only_inherited_and_newer_bindings_are_valid() {
        let session = |number| RequestId::from_random([number; 16]);
        let at = |index| Fence {
            generation: 1,
            index,
        };
        let mut slots = Slots::default();
        slots.inherit([(session(1), 0, at(5))], at(9));
        let dial = Decision::Dial { evicted: None };
        let older = Decision::Reject(Rejection::Older);
        assert_eq!(slots.open(session(2), 0, at(7)), older);
        assert_eq!(slots.open(session(3), 1, at(9)), older);
        assert!(!slots.forget(session(1), 0));
        assert_eq!(slots.open(session(1), 0, at(5)), dial);
        assert_eq!(slots.open(session(4), 1, at(10)), dial);
    }
}
