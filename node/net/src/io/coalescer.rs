//! Coalesces writes: a connection writes once for all calls that have something to send, not once for each.
//!
//! Calls and connections are separate tasks. A call that queues a frame wakes its connection, and Tokio runs the most
//! recently woken task next. So each frame of some ten bytes would get its own system call, while other calls are ready
//! to add theirs. To avoid that, a woken connection yields once before it runs.

use std::task::{Context, Poll};

/// Delays polling a connection until all other ready tasks have run.
#[derive(Debug, Default)]
pub struct Coalescer {
    due: bool,
}

impl Coalescer {
    /// Calls `drive` after the tasks that are ready now have run.
    pub fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        drive: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if !self.due {
            self.due = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let driven = drive(cx);
        // After a ready result, the next poll doesn't yield first.
        self.due = driven.is_ready();
        driven
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::task::{ArcWake, waker};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl ArcWake for Wakes {
        fn wake_by_ref(wakes: &Arc<Self>) {
            wakes.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn connection_yields_once_per_wakeup() {
        let wakes = Arc::new(Wakes::default());
        let waker = waker(wakes.clone());
        let mut cx = Context::from_waker(&waker);
        let mut coalescer = Coalescer::default();
        let mut driven = 0;
        let mut poll = |answer: Poll<()>| {
            let polled = coalescer.poll(&mut cx, |_| {
                driven += 1;
                answer
            });
            (polled, driven, wakes.0.load(Ordering::Relaxed))
        };
        assert_eq!(poll(Poll::Ready(())), (Poll::Pending, 0, 1));
        assert_eq!(poll(Poll::Ready(())), (Poll::Ready(()), 1, 1));
        // After a ready result, it is polled without yielding until it is pending.
        assert_eq!(poll(Poll::Pending), (Poll::Pending, 2, 1));
        assert_eq!(poll(Poll::Pending), (Poll::Pending, 2, 2));
        assert_eq!(poll(Poll::Pending), (Poll::Pending, 3, 2));
    }
}
