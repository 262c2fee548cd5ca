//! Gives an open that waits in one queue its turn in those of other regions and versions (C-SCH-4).
//!
//! A slot that has waiting opens is never seen free, so [`super::queue`] would not move an open there. Instead, the open counts the
//! sessions that end at each site, and moves to a queue that would serve it much sooner. It joins that queue at the end.

use super::placement::{Site, SiteId};
use crate::admission::CallRequest;
use parking_lot::Mutex;
use pontoon_proto::id::RequestId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// How many times sooner another queue must serve an open. The open loses its place, and both estimates are rough.
const ADVANTAGE: usize = 2;

/// Counts the sessions that end at each site, while an open watches it.
#[derive(Default)]
pub(in crate::session) struct Turnover {
    counts: Mutex<BTreeMap<SiteId, Weak<AtomicUsize>>>,
    /// A directory publishes its change before the end is counted.
    pub(super) counted: watch::Sender<()>,
}

impl Turnover {
    pub(in crate::session) fn count(&self, site: SiteId) {
        if let Some(count) = self.counts.lock().get(&site).and_then(Weak::upgrade) {
            count.fetch_add(1, Ordering::Relaxed);
            self.counted.send_replace(());
        }
    }

    pub(in crate::session) fn forget_unwatched(&self) {
        self.counts
            .lock()
            .retain(|_, count| count.strong_count() > 0);
    }

    /// The counter of a site, and its current value.
    fn watch(&self, site: SiteId) -> (Arc<AtomicUsize>, usize) {
        let mut counts = self.counts.lock();
        let count = counts
            .get(&site)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        counts.insert(site, Arc::downgrade(&count));
        let start = count.load(Ordering::Relaxed);
        (count, start)
    }
}

/// The progress of a queue, as one open sees it.
#[derive(Clone, Copy, Debug)]
struct Progress {
    /// The opens that would be served before it.
    ahead: usize,
    /// The sessions that have ended during its wait.
    served: usize,
}

/// Whether to move. The other queue must have served a later arrival, so that an open moves at most once in each round of it.
fn is_worth_moving(here: Progress, there: Progress) -> bool {
    there.served > there.ahead
        && ADVANTAGE * (there.ahead + 1) * here.served < (here.ahead + 1) * there.served
}

/// The counters that one waiting open watches.
#[derive(Default)]
pub(super) struct Turns(BTreeMap<SiteId, (Arc<AtomicUsize>, usize)>);

impl Turns {
    /// The first of `others` to whose queue the open `id` should move.
    pub(super) fn faster_queue<'a>(
        &mut self,
        turnover: &Turnover,
        (id, request): (RequestId, &CallRequest),
        here: &Site,
        others: impl Iterator<Item = &'a Site>,
    ) -> Option<SiteId> {
        let mut served = |site: &Site| {
            let (count, start) = self
                .0
                .entry(site.id())
                .or_insert_with(|| turnover.watch(site.id()));
            count.load(Ordering::Relaxed) - *start
        };
        let mut faster = others.filter_map(|site| {
            let served_here = served(here);
            let served_there = served(site);
            if served_there == 0 || !site.works() {
                return None;
            }
            let here = Progress {
                ahead: here.state.turns_before(id)?,
                served: served_here,
            };
            let ahead =
                site.state
                    .turns_before_newcomer(site.version.id, request.tenant, request.owner)?;
            is_worth_moving(
                here,
                Progress {
                    ahead,
                    served: served_there,
                },
            )
            .then(|| site.id())
        });
        faster.next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves C-SCH-4b.
    #[test]
    fn c_sch_4_open_moves_only_to_a_queue_that_is_much_faster() {
        for (here, there, moves) in [
            ((0, 0), (0, 0), false),
            ((0, 0), (2, 2), false),
            ((0, 0), (2, 3), true),
            ((0, 2), (2, 3), false),
            ((5, 10), (4, 10), false),
            ((50, 10), (4, 10), true),
        ] {
            let [here, there] = [here, there].map(|(ahead, served)| Progress { ahead, served });
            assert_eq!(is_worth_moving(here, there), moves, "{here:?}, {there:?}");
        }
    }
}
