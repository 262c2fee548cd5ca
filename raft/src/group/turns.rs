//! Whose turn it is to start again with another timing.
//!
//! One node at a time, so that no group misses two voters (H-28). One that doesn't take its turn reaches this
//! group, but not the catalog that has the timing: nobody waits for it any more, and it gets another turn when
//! nobody else wants one.

use pontoon_host::clock::Instant;
use pontoon_proto::id::NodeId;
use std::time::Duration;

/// Pause after a turn that was not taken: its node may hear of it until its next beat is
/// answered.
const GAP: Duration = Duration::from_secs(3);

/// The turns of one leadership.
#[derive(Debug, Default)]
pub(super) struct Turns {
    now: Option<(NodeId, Instant)>,
    /// Those that did not take theirs, whoever had one last at the end.
    overdue: Vec<NodeId>,
    /// When the last of them lost it.
    lapsed: Option<Instant>,
}

impl Turns {
    /// Whose turn it is.
    pub(super) fn now(&self) -> Option<NodeId> {
        self.now.map(|(node, _)| node)
    }

    /// Gives a node its turn, or nobody.
    pub(super) fn give(&mut self, node: Option<NodeId>, at: Instant) {
        let before = self.now.filter(|(before, _)| Some(*before) == node);
        let node = node.filter(|_| self.lapsed.is_none_or(|lapsed| at >= lapsed + GAP));
        self.now = before.or(node.map(|node| (node, at)));
    }

    /// Those that had their turn for longer than `at_most`, and are still `late`.
    pub(super) fn overdue(
        &mut self,
        at: Instant,
        at_most: Duration,
        late: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        if let Some((node, _)) = self.now.take_if(|(_, since)| at > *since + at_most) {
            self.overdue.retain(|one| *one != node);
            self.overdue.push(node);
            self.lapsed = Some(at);
        }
        self.overdue.retain(|node| late(*node));
        self.overdue.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_host::clock;

    #[test]
    fn h_28_two_nodes_that_never_start_again_hold_up_nobody_and_each_gets_further_turns() {
        const MOST: Duration = Duration::from_secs(30);
        let [one, two, well] = [1, 2, 3].map(NodeId);
        let mut turns = Turns::default();
        let began = clock::now();
        let mut late = vec![one, two, well];
        let (mut had, mut waited) = (Vec::new(), 0);
        // A leader looks twice a second; `well` takes its turn within 2 s.
        for look in 0..600 {
            let at = began + Duration::from_millis(500 * look);
            let overdue = turns.overdue(at, MOST, |node| late.contains(&node));
            let next = late.iter().copied().find(|node| !overdue.contains(node));
            waited += u64::from(next.is_some());
            let before = turns.now();
            turns.give(next.or(overdue.first().copied()), at);
            if turns.now() != before {
                had.extend(turns.now());
            }
            if before == Some(well) {
                late.retain(|node| *node != well);
            }
        }
        assert_eq!(had[..5], [one, two, well, one, two]);
        assert!(waited < 140, "{waited} looks in which everything waits");
        assert!(turns.overdue(began, MOST, |_| false).is_empty());
    }
}
