//! Request coalescing: concurrent callers share one request to the quorum, such as a read index.
//!
//! A caller only joins a request that starts after it arrived, because the response to one in flight may be too old for it. So
//! callers queue up, and each new request serves all that are waiting. A few requests may be in flight, so that a slow one does
//! not block later callers.

use futures::future::BoxFuture;
use pontoon_host::tasks;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Maximum number of waiting callers. Further ones get `None`.
const QUEUE: usize = 65_536;

/// Maximum number of requests in flight.
const PIPELINE: usize = 4;

/// A handle to one kind of coalesced request.
#[derive(Debug)]
pub(crate) struct Shared<T> {
    queue: mpsc::Sender<oneshot::Sender<T>>,
}

impl<T: Clone + Send + Sync + 'static> Shared<T> {
    /// Returns the handle, and the task that serves it. The task ends when the handle is dropped.
    pub(crate) fn new(
        ask: impl Fn() -> BoxFuture<'static, T> + Send + 'static,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (queue, mut callers) = mpsc::channel::<oneshot::Sender<T>>(QUEUE);
        let run = async move {
            let permits = Arc::new(Semaphore::new(PIPELINE));
            while let Some(first) = callers.recv().await {
                let Ok(permit) = permits.clone().acquire_owned().await else {
                    return;
                };
                let mut waiting = vec![first];
                while let Ok(caller) = callers.try_recv() {
                    waiting.push(caller);
                }
                let answer = ask();
                tasks::detach(async move {
                    let answer = answer.await;
                    drop(permit);
                    for caller in waiting {
                        caller.send(answer.clone()).ok();
                    }
                });
            }
        };
        (Self { queue }, run)
    }

    /// The response to a request that starts after this call. `None` if the queue is full or the task has ended.
    pub(crate) async fn ask(&self) -> Option<T> {
        let (caller, answer) = oneshot::channel();
        self.queue.try_send(caller).ok()?;
        answer.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::sync::atomic::{AtomicU64, Ordering};

    #[tokio::test]
    async fn caller_joins_only_a_request_that_starts_later() {
        let asked = Arc::new(AtomicU64::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let (shared, run) = {
            let asked = asked.clone();
            let gate = gate.clone();
            Shared::new(move || {
                let number = asked.fetch_add(1, Ordering::SeqCst) + 1;
                let gate = gate.clone();
                async move {
                    gate.acquire().await.unwrap().forget();
                    number
                }
                .boxed()
            })
        };
        let shared = Arc::new(shared);
        let running = tasks::Loops::default();
        running.spawn(run);
        let ask = |shared: Arc<Shared<u64>>| {
            let (sender, answer) = oneshot::channel();
            tasks::detach(async move {
                sender.send(shared.ask().await).ok();
            });
            answer
        };
        let first = ask(shared.clone());
        while asked.load(Ordering::SeqCst) < 1 {
            tokio::task::yield_now().await;
        }
        let second = ask(shared.clone());
        while asked.load(Ordering::SeqCst) < 2 {
            tokio::task::yield_now().await;
        }
        gate.add_permits(2);
        assert_eq!(first.await.unwrap(), Some(1));
        assert_eq!(second.await.unwrap(), Some(2));
    }

    #[tokio::test]
    async fn waiting_callers_share_one_request() {
        let asked = Arc::new(AtomicU64::new(0));
        let (shared, run) = {
            let asked = asked.clone();
            Shared::new(move || {
                let number = asked.fetch_add(1, Ordering::SeqCst) + 1;
                async move { number }.boxed()
            })
        };
        let all = futures::future::join_all((0..100).map(|_| shared.ask()));
        let running = tasks::Loops::default();
        let (answers, ()) = futures::join!(all, async { running.spawn(run) });
        assert!(answers.iter().all(|answer| *answer == Some(1)));
        assert_eq!(asked.load(Ordering::SeqCst), 1);
    }
}
