//! Distributes a stateless worker's credits among the nodes that send it calls.
//!
//! Pure. A credit permits one call in flight, and there are as many as the worker has slots. So the worker is never
//! overloaded, whichever nodes the calls come through. A node keeps its credits, so its next call needs no round trip.
//! While other nodes wait, it returns credits, and each goes to the node whose next tenant has waited longest. A node
//! with few idle credits gets some from those with many, because its calls would otherwise skip this worker.
//!
//! Credits are leased to nodes that request a lease. `calls.rs` has the timer, and decides when they are reclaimed.

use pontoon_proto::worker::{Demand, Grant};
use std::collections::BTreeMap;
use std::time::Duration;

/// The number of idle credits that each node gets if there are enough, so that a small burst needs no request for more.
const BURST: u32 = 8;

/// The credits of one worker incarnation.
#[derive(Debug, Default)]
pub(crate) struct Credits {
    slots: u32,
    /// The worker has one slot, whatever the nodes report.
    has_one_slot: bool,
    /// No credits are granted, and all are recalled.
    closed: bool,
    nodes: BTreeMap<u64, Node>,
    /// The hash of the last model that a node has reported. Nodes prefer a worker that has their call's model loaded.
    model: Option<u32>,
}

#[derive(Debug, Default)]
struct Node {
    /// Its id in the cluster.
    id: u64,
    granted: u32,
    /// The granted credits that are in use, as last reported.
    active: u32,
    /// Credits of earlier streams whose calls are still in flight; not among `granted`.
    carried_over: u32,
    waiting: u32,
    /// The time at which its next tenant began to wait.
    since: Duration,
    /// The last `wanted`, `active_elsewhere` and `idle_at` that were sent to it.
    last_sent: (u32, u32, u64),
    /// The last model that it has reported or received.
    model: Option<u32>,
    /// Its credit stream has ended, but its calls may still be in flight.
    is_closed: bool,
}

impl Node {
    /// Credits without a call.
    fn idle(&self) -> u32 {
        self.granted - self.active
    }
}

impl Credits {
    /// A node has a credit stream from now on. `slots` are the worker's.
    pub(crate) fn join(&mut self, node: u64, slots: u32) {
        self.set_slots(slots);
        self.nodes.entry(node).or_default().is_closed = false;
    }

    /// Records a node's id in the cluster, by which other nodes can recall its idle credits.
    pub(crate) fn identify(&mut self, node: u64, id: u64) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.id = id;
        }
    }

    /// A node's stream has ended. It keeps all its credits: it may have used more than it has reported.
    pub(crate) fn suspend(&mut self, node: u64) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.waiting = 0;
            node.is_closed = true;
        }
    }

    /// Records that a node has abandoned its stream with `calls` in flight, and frees its other credits.
    pub(crate) fn carry_over(&mut self, node: u64, calls: u32) {
        if let Some(node) = self.nodes.get_mut(&node) {
            let carried_over = calls.min(node.granted + node.carried_over);
            *node = Node {
                carried_over,
                is_closed: true,
                ..Node::default()
            };
        }
    }

    /// The last tunnel of a node without a stream has closed: all its credits are free.
    pub(crate) fn leave(&mut self, node: u64) {
        self.nodes.remove(&node);
    }

    /// Opens or closes the worker for new calls.
    pub(crate) fn set_open(&mut self, open: bool) {
        self.closed = !open;
    }

    /// Permits one call at a time from now on, also before the nodes know that.
    pub(crate) fn limit_to_one(&mut self) {
        self.has_one_slot = true;
        self.set_slots(self.slots);
    }

    fn set_slots(&mut self, slots: u32) {
        self.slots = if self.has_one_slot { 1 } else { slots };
    }

    /// Applies a node's report. `now` is the time since any fixed moment.
    pub(crate) fn apply_demand(&mut self, node: u64, demand: &Demand, now: Duration) {
        if demand.slots > 0 {
            self.set_slots(demand.slots);
        }
        if let Some(node) = self.nodes.get_mut(&node) {
            self.model = demand.model.or(self.model);
            node.model = demand.model.or(node.model);
            node.granted = node.granted.saturating_sub(demand.returned);
            node.active = demand.active.min(node.granted);
            node.carried_over = node.carried_over.min(demand.carried);
            node.waiting = demand.waiting;
            node.since = now.saturating_sub(Duration::from_millis(demand.waited_ms));
        }
    }

    /// The number of credits that nodes hold.
    pub(crate) fn granted(&self) -> u32 {
        self.nodes
            .values()
            .map(|node| node.granted + node.carried_over)
            .sum()
    }

    /// The calls in flight, as the nodes have last reported them.
    pub(crate) fn active(&self) -> u32 {
        self.nodes
            .values()
            .map(|node| node.active + node.carried_over)
            .sum()
    }

    /// Grants the free credits. Returns the message for each node whose state has changed.
    pub(crate) fn settle(&mut self, now: Duration) -> Vec<(u64, Grant)> {
        let mut granted: BTreeMap<u64, u32> = BTreeMap::new();
        if !self.closed {
            let mut free = self.slots.saturating_sub(self.granted());
            while free > 0
                && let Some((number, node)) = self.next_in_line()
            {
                node.granted += 1;
                // Its next report says whether another tenant there has waited longer.
                node.since = now;
                node.waiting -= 1;
                *granted.entry(number).or_default() += 1;
                free -= 1;
            }
            let share = self.share(free);
            let ahead = (share / 2).max(share.min(BURST)).max(1);
            for (number, node) in self.nodes.iter_mut().filter(|(_, node)| !node.is_closed) {
                // The credits that were just granted go to waiting calls, so they count as used.
                let used = node.active + granted.get(number).copied().unwrap_or(0);
                let more = (used + ahead).saturating_sub(node.granted).min(free);
                if more > 0 {
                    node.granted += more;
                    *granted.entry(*number).or_default() += more;
                    free -= more;
                }
            }
        }
        let waiting: u32 = self.nodes.values().map(|node| node.waiting).sum();
        let active: u32 = self
            .nodes
            .values()
            .map(|node| node.active + node.carried_over)
            .sum();
        let least = (self.share(0) / 2).max(1);
        let connected = || self.nodes.values().filter(|node| !node.is_closed);
        let lacking: u32 = connected()
            .map(|node| least.saturating_sub(node.idle()))
            .sum();
        let richest = connected()
            .filter(|node| node.idle() > 0)
            .max_by_key(|node| node.idle());
        let idle_at = richest
            .filter(|_| self.granted() >= self.slots)
            .map_or(0, |node| node.id);
        // Above 0 after the slots were lowered.
        let excess = self.granted().saturating_sub(self.slots);
        let mut tell = Vec::new();
        for (number, node) in self.nodes.iter_mut().filter(|(_, node)| !node.is_closed) {
            let credits = granted.get(number).copied().unwrap_or(0);
            let wanted = if self.closed {
                node.granted
            } else if excess > 0 {
                excess.min(node.granted)
            } else if waiting > 0 {
                waiting - node.waiting
            } else {
                lacking.min(node.idle().saturating_sub(least))
            };
            let idle_at = if idle_at == node.id { 0 } else { idle_at };
            let told = (wanted, active - node.active - node.carried_over, idle_at);
            let model = self
                .model
                .filter(|model| node.model.replace(*model) != Some(*model));
            if credits > 0 || told != node.last_sent || model.is_some() {
                node.last_sent = told;
                let grant = Grant {
                    credits,
                    wanted,
                    active_elsewhere: told.1,
                    idle_at,
                    model,
                    ..Grant::default()
                };
                tell.push((*number, grant));
            }
        }
        tell
    }

    /// The node whose next tenant has waited longest.
    fn next_in_line(&mut self) -> Option<(u64, &mut Node)> {
        let waiting = self.nodes.iter_mut().filter(|(_, node)| node.waiting > 0);
        let next = waiting.min_by_key(|(_, node)| node.since);
        next.map(|(number, node)| (*number, node))
    }

    /// One node's equal share of the idle credits plus `free`. Nodes get only half of a large share, to keep a reserve
    /// for growing load.
    fn share(&self, free: u32) -> u32 {
        let nodes = self.nodes.values().filter(|node| !node.is_closed);
        let (count, idle) = nodes.fold((0, 0), |(count, idle), node| {
            (count + 1, idle + node.idle())
        });
        (free + idle).checked_div(count).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MS: Duration = Duration::from_millis(1);

    fn says(active: u32, waiting: u32, waited_ms: u64) -> Demand {
        Demand {
            active,
            waiting,
            waited_ms,
            ..Demand::default()
        }
    }

    fn credits(told: &[(u64, Grant)], node: u64) -> u32 {
        let to = told.iter().filter(|(to, _)| *to == node);
        to.map(|(_, grant)| grant.credits).sum()
    }

    #[test]
    fn node_gets_half_the_credits_up_front_and_the_rest_on_demand() {
        let mut all = Credits::default();
        all.join(1, 32);
        assert_eq!(credits(&all.settle(MS), 1), 16);
        all.apply_demand(1, &says(16, 32, 0), MS);
        assert_eq!(credits(&all.settle(MS), 1), 16);
        assert_eq!(all.granted(), 32);
    }

    #[test]
    fn c_any_9_other_nodes_learn_each_change_of_the_model_once() {
        let mut all = Credits::default();
        all.join(1, 8);
        all.join(2, 8);
        let mut report = |node, model| {
            all.apply_demand(
                node,
                &Demand {
                    model,
                    ..says(0, 0, 0)
                },
                MS,
            );
            Vec::from_iter(
                all.settle(MS)
                    .into_iter()
                    .filter_map(|(to, grant)| Some((to, grant.model?))),
            )
        };
        assert_eq!(report(1, Some(7)), [(2, 7)]);
        assert_eq!([report(2, Some(7)), report(1, None)], [[], []]);
        assert_eq!(report(2, Some(8)), [(1, 8)]);
    }

    #[test]
    fn nodes_share_all_credits_of_a_small_worker_and_know_where_the_idle_ones_are() {
        let mut all = Credits::default();
        all.join(1, 8);
        all.identify(1, 11);
        assert_eq!(credits(&all.settle(MS), 1), 8);
        all.join(2, 8);
        all.identify(2, 12);
        let told = all.settle(MS).into_iter();
        let told: Vec<_> = told
            .map(|(to, grant)| (to, grant.wanted, grant.idle_at))
            .collect();
        assert_eq!(told, [(1, 2, 0), (2, 0, 11)]);
    }

    #[test]
    fn idle_credits_are_rebalanced_to_nodes_without_any() {
        let mut all = Credits::default();
        all.join(1, 4);
        all.apply_demand(1, &says(0, 4, 0), MS);
        assert_eq!(credits(&all.settle(MS), 1), 4);
        all.apply_demand(1, &says(0, 0, 0), MS);
        for node in [2, 3] {
            all.join(node, 4);
        }
        let told = all.settle(MS);
        let wanted: Vec<(u64, u32)> = told.iter().map(|(to, grant)| (*to, grant.wanted)).collect();
        assert_eq!(wanted, [(1, 2)]);
        let back = Demand {
            returned: 2,
            ..Demand::default()
        };
        all.apply_demand(1, &back, MS);
        let told = all.settle(MS);
        assert_eq!((credits(&told, 2), credits(&told, 3)), (1, 1));
        // A node's only credit is not recalled for an idle node.
        let mut scarce = Credits::default();
        scarce.join(1, 1);
        scarce.settle(MS);
        scarce.join(2, 1);
        assert_eq!(scarce.settle(MS), []);
    }

    #[test]
    fn returned_credit_goes_to_the_longest_waiter() {
        let mut all = Credits::default();
        all.join(1, 1);
        assert_eq!(credits(&all.settle(MS), 1), 1);
        all.apply_demand(1, &says(1, 3, 10), 100 * MS);
        all.join(2, 1);
        all.apply_demand(2, &says(0, 1, 50), 100 * MS);
        let told = all.settle(100 * MS);
        let wanted: Vec<u32> = told.iter().map(|(_, grant)| grant.wanted).collect();
        assert_eq!(wanted, [1, 3]);
        let back = Demand {
            returned: 1,
            ..says(0, 3, 20)
        };
        all.apply_demand(1, &back, 110 * MS);
        let told = all.settle(110 * MS);
        assert_eq!((credits(&told, 1), credits(&told, 2)), (0, 1));
    }

    #[test]
    fn calls_of_a_disconnected_node_keep_their_credits() {
        let mut all = Credits::default();
        all.join(1, 2);
        all.apply_demand(1, &says(0, 2, 0), MS);
        assert_eq!(credits(&all.settle(MS), 1), 2);
        all.apply_demand(1, &says(1, 0, 0), MS);
        all.carry_over(1, 1);
        all.join(2, 2);
        all.apply_demand(2, &says(0, 2, 0), MS);
        assert_eq!(credits(&all.settle(MS), 2), 1);
        all.leave(1);
        assert_eq!(credits(&all.settle(MS), 2), 1);
    }

    #[test]
    fn closed_worker_grants_nothing_and_recalls_all_credits() {
        let mut all = Credits::default();
        all.join(1, 8);
        all.settle(MS);
        all.set_open(false);
        all.apply_demand(1, &says(1, 5, 9), MS);
        let told = all.settle(MS);
        assert_eq!((told[0].1.credits, told[0].1.wanted), (0, 8));
    }

    #[test]
    fn a_change_of_slots_recalls_or_grants_the_difference() {
        let mut all = Credits::default();
        all.join(1, 4);
        all.apply_demand(1, &says(0, 9, 0), MS);
        assert_eq!(credits(&all.settle(MS), 1), 4);
        all.apply_demand(
            1,
            &Demand {
                slots: 1,
                ..says(4, 5, 0)
            },
            MS,
        );
        assert_eq!(all.settle(MS)[0].1.wanted, 3);
        all.apply_demand(
            1,
            &Demand {
                returned: 3,
                ..says(1, 5, 0)
            },
            MS,
        );
        assert_eq!(credits(&all.settle(MS), 1), 0);
        all.apply_demand(
            1,
            &Demand {
                slots: 3,
                ..says(1, 5, 0)
            },
            MS,
        );
        assert_eq!(credits(&all.settle(MS), 1), 2);
    }

    /// Node 1 has all 4 credits and has reported one call. Node 2 has 4 waiting calls.
    fn contended() -> Credits {
        let mut all = Credits::default();
        all.join(1, 4);
        all.apply_demand(1, &says(0, 4, 0), MS);
        assert_eq!(credits(&all.settle(MS), 1), 4);
        all.apply_demand(1, &says(1, 0, 0), MS);
        all.join(2, 4);
        all.apply_demand(2, &says(0, 4, 0), MS);
        all
    }

    #[test]
    fn k_crd_1_a_suspended_node_keeps_all_credits_until_it_leaves() {
        let mut all = contended();
        all.suspend(1);
        let grants = all.settle(MS);
        assert!(
            grants
                .iter()
                .all(|(to, grant)| *to == 2 && grant.credits == 0)
        );
        all.leave(1);
        assert_eq!(credits(&all.settle(MS), 2), 4);
    }

    #[test]
    fn k_crd_1_each_carried_credit_returns_when_its_call_ends() {
        let mut all = contended();
        // It has started more calls than it could report.
        all.carry_over(1, 3);
        all.join(1, 4);
        assert_eq!(credits(&all.settle(MS), 2), 1);
        for (carried, freed) in [(3, 0), (2, 1), (3, 0), (0, 2)] {
            all.apply_demand(
                1,
                &Demand {
                    carried,
                    ..Demand::default()
                },
                MS,
            );
            assert_eq!(credits(&all.settle(MS), 2), freed);
            assert_eq!(all.granted(), 4);
        }
    }

    #[test]
    fn k_crd_1_a_node_carries_over_at_most_the_credits_that_it_has() {
        let mut all = contended();
        for (node, claimed, left) in [(1, 9, 4), (2, 9, 4), (3, 9, 4), (1, 2, 2), (1, 3, 2)] {
            all.carry_over(node, claimed);
            assert_eq!(all.granted(), left);
        }
    }

    proptest! {
        /// For any sequence of reports, credits never exceed slots, and none stays free while a call waits.
        #[test]
        fn credits_never_exceed_slots(
            slots in 1u32..9,
            steps in proptest::collection::vec((0u64..4, 0u32..9, 0u32..9, 0u32..4, 0u8..10), 1..80),
        ) {
            let mut all = Credits::default();
            for (at, (node, active, waiting, returned, what)) in steps.into_iter().enumerate() {
                let now = MS * at as u32;
                match what {
                    0 => all.leave(node),
                    1 => all.suspend(node),
                    2 => all.carry_over(node, active),
                    _ if !all.nodes.contains_key(&node) => all.join(node, slots),
                    _ => {
                        let demand = Demand { returned, ..says(active, waiting, 3) };
                        all.apply_demand(node, &demand, now);
                    }
                }
                all.settle(now);
                prop_assert!(all.granted() <= slots);
                let waits = all.nodes.values().any(|node| node.waiting > 0);
                prop_assert!(!waits || all.granted() == slots);
            }
        }
    }
}
