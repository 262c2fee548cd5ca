//! `Host`, a simulated process with its own tasks, clock offsets, random numbers and statics. It can be paused (SIGSTOP) and
//! killed (SIGKILL) between any two polls.

use crate::tasks::Task;
use parking_lot::Mutex;
use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

/// The handles of finished tasks are dropped after this many further spawns.
const SWEEP_AFTER: usize = 256;

thread_local! {
    static CURRENT: RefCell<Option<Host>> = const { RefCell::new(None) };
}

/// A simulated process. Clones share it.
#[derive(Clone, Debug)]
pub struct Host(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    frozen: bool,
    dead: bool,
    random: u64,
    ahead: Duration,
    /// A reading of the wall clock, and its instant.
    wall: Option<(Duration, Instant)>,
    /// The tasks that were woken while the host was frozen.
    woken: Vec<Waker>,
    tasks: Vec<AbortHandle>,
    /// The number of tasks after the last sweep.
    swept: usize,
    /// The values of [`crate::Local`]s, by their addresses.
    locals: BTreeMap<usize, Arc<dyn Any + Send + Sync>>,
}

#[expect(clippy::disallowed_methods, reason = "this package is the seam")]
impl Host {
    /// A new process. All its randomness comes from the seed, and its wall clock reads 0 until it is set.
    pub fn new(seed: u64) -> Host {
        Host(Arc::new(Mutex::new(State {
            random: seed,
            ..State::default()
        })))
    }

    /// The host of the calling code; `None` in a real process.
    pub fn current() -> Option<Host> {
        // Destructors of other thread-locals may still call this.
        let current = CURRENT.try_with(|current| current.borrow().clone());
        current.ok().flatten()
    }

    /// Calls `work` as code of this host.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _restore = Restore(CURRENT.replace(Some(self.clone())));
        work()
    }

    /// Spawns a task of this host. Its handle returns an error if the host is killed first.
    pub fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.spawn_boxed(Box::pin(future))
    }

    pub(crate) fn spawn_boxed<T: Send + 'static>(&self, task: Task<T>) -> JoinHandle<T> {
        let hosted: Task<T> = Box::pin(Hosted {
            host: self.clone(),
            task: Some(task),
        });
        let handle = tokio::spawn(hosted);
        let mut state = self.0.lock();
        if state.dead {
            handle.abort();
            return handle;
        }
        state.tasks.push(handle.abort_handle());
        if state.tasks.len() > state.swept + SWEEP_AFTER {
            state.tasks.retain(|task| !task.is_finished());
            state.swept = state.tasks.len();
        }
        handle
    }

    /// Pauses or resumes all tasks. Time passes meanwhile.
    pub fn freeze(&self, frozen: bool) {
        let mut state = self.0.lock();
        state.frozen = frozen;
        if !frozen {
            state.woken.drain(..).for_each(Waker::wake);
        }
    }

    /// Aborts all tasks. None of them is polled again.
    pub fn kill(&self) {
        let mut state = self.0.lock();
        state.dead = true;
        state.woken.clear();
        state.tasks.drain(..).for_each(|task| task.abort());
    }

    /// Whether it is paused.
    pub fn frozen(&self) -> bool {
        self.0.lock().frozen
    }

    /// Whether it was killed.
    pub fn dead(&self) -> bool {
        self.0.lock().dead
    }

    /// The number of its tasks that have not finished.
    pub fn tasks(&self) -> usize {
        let state = self.0.lock();
        state
            .tasks
            .iter()
            .filter(|task| !task.is_finished())
            .count()
    }

    /// Makes the clock that stamps Raft entries jump this far ahead of the timers.
    pub fn set_ahead(&self, ahead: Duration) {
        self.0.lock().ahead = ahead;
    }

    /// See [`Host::set_ahead`].
    pub fn ahead(&self) -> Duration {
        self.0.lock().ahead
    }

    /// Sets the wall clock, as the time since 1970. It runs with the timers from then on.
    pub fn set_unix_time(&self, time: Duration) {
        self.0.lock().wall = Some((time, Instant::now()));
    }

    pub(crate) fn unix_time(&self) -> Duration {
        let wall = self.0.lock().wall;
        wall.map_or(Duration::ZERO, |(time, at)| time + at.elapsed())
    }

    /// The next number of its generator, SplitMix64.
    pub fn random(&self) -> u64 {
        let mut state = self.0.lock();
        state.random = state.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = state.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Fills a buffer from its generator.
    pub fn fill(&self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.random().to_le_bytes()[..chunk.len()]);
        }
    }

    pub(crate) fn local<T: Send + Sync + 'static>(&self, key: usize, init: fn() -> T) -> Arc<T> {
        let known = self.0.lock().locals.get(&key).cloned();
        let value = known.unwrap_or_else(|| {
            // Without the lock, because `init` may use this host.
            let value: Arc<dyn Any + Send + Sync> = Arc::new(init());
            self.0.lock().locals.entry(key).or_insert(value).clone()
        });
        value.downcast().expect("a static has one type")
    }
}

/// Restores the previous host, also after a panic.
struct Restore(Option<Host>);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// A task that is polled and dropped as code of its host.
struct Hosted<T> {
    host: Host,
    /// `None` only while it is dropped.
    task: Option<Task<T>>,
}

impl<T> Future for Hosted<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Self { host, task } = &mut *self;
        let mut state = host.0.lock();
        if state.frozen && !state.dead {
            state.woken.push(context.waker().clone());
        }
        let Some(task) = task.as_mut().filter(|_| !state.frozen && !state.dead) else {
            return Poll::Pending;
        };
        drop(state);
        host.enter(|| task.as_mut().poll(context))
    }
}

impl<T> Drop for Hosted<T> {
    fn drop(&mut self) {
        self.host.enter(|| self.task = None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn pause_and_kill_reach_the_tasks_that_a_task_spawned() {
        let host = Host::new(1);
        let spawn_child = || host.enter(|| crate::tasks::spawn(Box::pin(sleep(SECOND))));
        let mut child = spawn_child();
        host.freeze(true);
        assert!(timeout(5 * SECOND, &mut child).await.is_err());
        host.freeze(false);
        child.await.unwrap();

        let child = spawn_child();
        host.kill();
        assert!(child.await.unwrap_err().is_cancelled());
        assert!(spawn_child().await.unwrap_err().is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn the_wall_clock_follows_simulated_time() {
        let host = Host::new(1);
        host.set_unix_time(100 * SECOND);
        sleep(5 * SECOND).await;
        assert_eq!(host.enter(crate::clock::unix_time), 105 * SECOND);
    }
}
