//! Records which pipelined tunnel opens have reached the worker, so that a retry never runs a call twice (H-44).
//!
//! A node sends a call right behind its `Open` frame. If no response arrives, only the sidecar can tell whether the call may be
//! retried. An open that the node asks about before it arrives is cancelled, so that a late frame runs nothing. Pure.

use pontoon_proto::id::NodeBoot;
use std::collections::{BTreeMap, VecDeque};

/// The number of remembered opens. Older ones can neither begin nor be cancelled.
const KEPT_MAX: usize = 4096;

/// An open, by its node and its number there.
pub(crate) type OpenId = (NodeBoot, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Begun,
    Cancelled,
}

/// The pipelined opens of one sidecar instance.
#[derive(Debug, Default)]
pub(crate) struct PipelinedOpens {
    outcomes: BTreeMap<OpenId, Outcome>,
    /// Oldest first.
    order: VecDeque<OpenId>,
    /// The highest number of each node that was forgotten.
    forgotten: BTreeMap<NodeBoot, u64>,
}

impl PipelinedOpens {
    /// Lets an open's data reach the worker; false if it was cancelled, or may have been.
    pub(crate) fn begin(&mut self, id: OpenId) -> bool {
        self.decide(id, Outcome::Begun)
    }

    /// Prevents an open's data from reaching the worker; false if some has reached it, or may have.
    pub(crate) fn cancel(&mut self, id: OpenId) -> bool {
        self.decide(id, Outcome::Cancelled)
    }

    fn decide(&mut self, id @ (node, number): OpenId, outcome: Outcome) -> bool {
        if let Some(known) = self.outcomes.get(&id) {
            return *known == outcome;
        }
        if self
            .forgotten
            .get(&node)
            .is_some_and(|last| number <= *last)
        {
            return false;
        }
        self.outcomes.insert(id, outcome);
        self.order.push_back(id);
        if self.order.len() > KEPT_MAX
            && let Some(oldest @ (node, number)) = self.order.pop_front()
        {
            self.outcomes.remove(&oldest);
            let last = self.forgotten.entry(node).or_default();
            *last = number.max(*last);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::NodeId;

    /// Proves K-CON-10b.
    #[test]
    fn h_44_an_open_is_never_both_begun_and_cancelled() {
        let [node, other] = [1, 2].map(|node| NodeBoot {
            node: NodeId(node),
            boot: 1,
        });
        let mut opens = PipelinedOpens::default();
        assert!(opens.begin((node, 1)) && !opens.cancel((node, 1)));
        assert!(opens.cancel((node, 2)) && opens.cancel((node, 2)) && !opens.begin((node, 2)));
        for number in 3..KEPT_MAX as u64 + 3 {
            assert!(opens.begin((node, number)));
        }
        assert_eq!(opens.outcomes.len(), KEPT_MAX);
        assert!(!opens.cancel((node, 1)) && !opens.begin((node, 2)));
        assert!(opens.cancel((other, 1)));
    }
}
