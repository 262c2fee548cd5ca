//! [`OnWake`] wraps a future so that it is polled only after its own wake-up. This makes the rarely ready `select!` branches of
//! a busy task cheap.
//!
//! `select!` polls every branch whenever its task runs. A pending timer, `Notify` or cancellation token takes a lock or several atomic
//! operations each time, and the tasks of a connection run several times for each call.

use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// A future that is polled only after it has requested a wake-up. Creating it allocates twice.
pub struct OnWake<F: ?Sized> {
    future: Pin<Box<F>>,
    signal: Arc<Signal>,
    /// The waker in `signal`, to compare without the lock.
    task: Waker,
}

struct Signal {
    is_woken: AtomicBool,
    task: Mutex<Waker>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.lock().wake_by_ref();
    }
}

impl<F: Future> OnWake<F> {
    /// Wraps a future that is usually pending.
    pub fn new(future: F) -> Self {
        Self::boxed(Box::pin(future))
    }
}

impl<F: Future + ?Sized> OnWake<F> {
    /// The same for a boxed future.
    pub fn boxed(future: Pin<Box<F>>) -> Self {
        let signal = Signal {
            is_woken: AtomicBool::new(true),
            task: Mutex::new(Waker::noop().clone()),
        };
        Self {
            future,
            signal: Arc::new(signal),
            task: Waker::noop().clone(),
        }
    }
}

impl<F: Future + ?Sized> Future for OnWake<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        if !self.signal.is_woken.load(Ordering::SeqCst) && self.task.will_wake(cx.waker()) {
            return Poll::Pending;
        }
        self.task.clone_from(cx.waker());
        self.signal.task.lock().clone_from(cx.waker());
        self.signal.is_woken.store(false, Ordering::SeqCst);
        let waker = Waker::from(Arc::clone(&self.signal));
        let result = self.future.as_mut().poll(&mut Context::from_waker(&waker));
        if result.is_ready() {
            // Some futures, such as a cancellation, may be polled again and stay ready.
            self.signal.is_woken.store(true, Ordering::SeqCst);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::cell::{Cell, RefCell};
    use std::future::poll_fn;

    #[test]
    fn polls_only_after_a_wake_up_and_wakes_the_latest_task() {
        let polls = Cell::new(0);
        let inner = RefCell::new(Waker::noop().clone());
        let mut future = OnWake::new(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            inner.replace(cx.waker().clone());
            Poll::<()>::Pending
        }));
        for round in 0..2 {
            let task = Arc::new(Signal {
                is_woken: AtomicBool::new(false),
                task: Mutex::new(Waker::noop().clone()),
            });
            let waker = Waker::from(Arc::clone(&task));
            let mut poll_thrice = || {
                (0..3).all(|_| {
                    future
                        .poll_unpin(&mut Context::from_waker(&waker))
                        .is_pending()
                })
            };
            assert!(poll_thrice());
            assert_eq!(polls.get(), 2 * round + 1);
            inner.borrow().wake_by_ref();
            assert!(task.is_woken.load(Ordering::SeqCst));
            assert!(poll_thrice());
            assert_eq!(polls.get(), 2 * round + 2);
        }
    }
}
