//! Spawns tasks and blocking work in the real process or a simulated host. This is the only module that spawns tasks.

use crate::{Host, is_simulated};
use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use tokio::task::{AbortHandle, JoinError, JoinHandle};

/// The one type of future that is spawned. Tokio instantiates about 300 functions per type, and compiling those for each
/// task would take half of every build.
pub type Task<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Spawns a task in the caller's process.
#[expect(clippy::disallowed_methods, reason = "this package is the seam")]
pub fn spawn<T: Send + 'static>(task: Task<T>) -> JoinHandle<T> {
    match Host::current() {
        Some(host) => host.spawn_boxed(task),
        None => tokio::spawn(task),
    }
}

/// Runs blocking work on another thread. A simulated host runs it in place, so that the order of events is reproducible.
///
/// # Errors
///
/// If the work panics.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_simulated() {
        return Ok(work());
    }
    // The result bypasses the task, so that all blocking tasks have one type. A channel would add 30 KB of code for each `T`.
    let result = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&result);
    run_on_thread(Box::new(move || *slot.lock() = Some(work()))).await?;
    let result = result.lock().take();
    Ok(result.expect("the finished task has stored its result"))
}

#[expect(clippy::disallowed_methods, reason = "this package is the seam")]
fn run_on_thread(work: Box<dyn FnOnce() + Send>) -> JoinHandle<()> {
    tokio::task::spawn_blocking(work)
}

/// Runs blocking I/O as [`blocking`] does.
///
/// # Errors
///
/// If the work fails or panics.
pub async fn blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    blocking(work).await.map_err(io::Error::other)?
}

/// Spawns a short task that ends by itself, and is not awaited.
pub fn detach(future: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    spawn(Box::pin(future)).abort_handle()
}

/// The long-running tasks of one owner. Dropping it aborts them.
#[derive(Debug, Default)]
pub struct Loops(Mutex<Vec<AbortHandle>>);

impl Loops {
    /// Runs a loop for as long as its owner lives.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let handle = detach(future);
        self.0.lock().push(handle);
    }

    /// Aborts all of them at their next await.
    pub fn stop(&self) {
        for handle in self.0.lock().drain(..) {
            handle.abort();
        }
    }
}

impl Drop for Loops {
    fn drop(&mut self) {
        self.stop();
    }
}
