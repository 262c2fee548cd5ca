//! The storage thread, and its handle `Store`.
//!
//! The jobs of all groups arrive in order through one bounded queue. The thread drains it, applies the jobs, syncs once, and
//! only then acknowledges them (group commit). Purged entries are deleted in small steps while the queue is empty.

use super::core::{Core, Failure, Written};
use super::disk::SledEngine;
use super::engine::Engine;
use super::error::StoreError;
use super::job::{Job, Jobs, Queued, Recovered};
use super::log;
use bytes::Bytes;
use pontoon_proto::id::GroupId;
use std::path::Path;
use tokio::sync::{mpsc, oneshot, watch};

/// Capacity of the job queue. Each group has only a few appends and reads in flight, so a full queue means a stalled disk.
/// Callers then wait, and with them consensus.
const QUEUE: usize = 4096;

/// Maximum number of jobs per sync. More would only delay the first one in the batch.
const BATCH_JOBS: usize = 1024;

/// The handle of the storage thread. The thread ends with the last handle, or at [`Store::close`].
#[derive(Clone)]
pub struct Store {
    jobs: Jobs,
    failure: watch::Receiver<Option<Failure>>,
    written: Written,
}

impl Store {
    /// Opens the engine in `path` and starts the thread. Blocks while the engine recovers.
    ///
    /// A damaged engine opens too: each group's [`Store::log`] then reports the damage.
    pub fn open(path: &Path) -> Result<Store, StoreError> {
        Self::over(Box::new(SledEngine::open(path)?))
    }

    /// Starts the thread over any engine.
    pub fn over(engine: Box<dyn Engine>) -> Result<Store, StoreError> {
        let (store, steps) = Self::stepped(engine)?;
        std::thread::Builder::new()
            .name("pontoon-store".into())
            .spawn(move || steps.run())
            .map_err(StoreError::Engine)?;
        Ok(store)
    }

    /// Creates a store without a thread, which only makes progress in [`Steps::step`].
    pub fn stepped(engine: Box<dyn Engine>) -> Result<(Store, Steps), StoreError> {
        let (jobs, queue) = Jobs::new(QUEUE);
        let (sender, failure) = watch::channel(None);
        let core = Core::new(engine, sender)?;
        let written = core.written();
        let steps = Steps {
            core,
            queue,
            taken: Vec::new(),
        };
        let store = Store {
            jobs,
            failure,
            written,
        };
        Ok((store, steps))
    }

    /// Verifies a group's whole log, and returns its handle. Handles of the same log are interchangeable.
    pub async fn log(&self, group: GroupId) -> Result<(log::Log, Recovered), StoreError> {
        let (reply, answer) = oneshot::channel();
        self.jobs.give(Job::Open { group, reply }).await?;
        let recovered = answer.await.map_err(|_| StoreError::Stopped)??;
        let log = log::Log::new(group, self.jobs.clone());
        Ok((log, recovered))
    }

    /// The framed entries of a damaged log, from an index up to the first flaw. That may modify the files, so copy them first.
    pub async fn salvage(&self, group: GroupId, from: u64) -> Result<Vec<Bytes>, StoreError> {
        let (reply, records) = oneshot::channel();
        self.jobs.give(Job::Salvage { group, from, reply }).await?;
        records.await.map_err(|_| StoreError::Stopped)
    }

    /// Permanently deletes a group's log, votes and marks, even if they are damaged. Earlier handles must no longer be used. A
    /// crash leaves the log either unchanged or empty, never truncated.
    ///
    /// The replica has then lost its votes, so it must rejoin as a new member.
    pub async fn wipe(&self, group: GroupId) -> Result<(), StoreError> {
        let (reply, answer) = oneshot::channel();
        self.jobs.give(Job::Wipe { group, reply }).await?;
        answer.await.map_err(|_| StoreError::Stopped)?
    }

    /// The store's write progress.
    pub fn written(&self) -> Written {
        self.written.clone()
    }

    /// The error that has stopped the store, with its remedy. Only a new process may retry.
    pub fn failure(&self) -> Option<Failure> {
        self.failure.borrow().clone()
    }

    /// Whether a new process could write to the disk. It waits as long as the disk hangs.
    pub async fn is_writable(&self) -> bool {
        let (reply, result) = oneshot::channel();
        self.jobs.give(Job::Probe { reply }).await.is_ok() && matches!(result.await, Ok(Ok(())))
    }

    /// Subscribes to the error that stops the store.
    pub fn failures(&self) -> watch::Receiver<Option<Failure>> {
        self.failure.clone()
    }

    /// Flushes all queued jobs and stops the thread.
    pub async fn close(&self) {
        let (reply, answer) = oneshot::channel();
        if self.jobs.give(Job::Close { reply }).await.is_ok() {
            answer.await.ok();
        }
    }
}

/// The executing side of a store, which its owner drives step by step.
pub struct Steps {
    core: Core,
    queue: mpsc::Receiver<Queued>,
    /// The batch that [`Steps::ready`] has taken from the queue.
    taken: Vec<Queued>,
}

impl Steps {
    /// Waits until a step has work; false if no job can come any more. Jobs that arrive afterwards wait for a later step, as they do
    /// while the thread syncs.
    pub async fn ready(&mut self) -> bool {
        if !self.taken.is_empty() || (self.queue.is_empty() && self.core.has_chores()) {
            return true;
        }
        self.queue.recv_many(&mut self.taken, BATCH_JOBS).await > 0
    }

    /// Runs one batch of jobs with one commit, or else some of the chores. Never waits. Returns whether there was any work.
    pub fn step(&mut self) -> bool {
        let mut batch = std::mem::take(&mut self.taken).into_iter();
        let closing = match batch.next() {
            Some(job) => self.round(job, |_| batch.next()),
            None => match self.queue.try_recv() {
                Ok(job) => self.round(job, |queue| queue.try_recv().ok()),
                Err(_) if self.core.has_chores() => {
                    self.core.chore();
                    None
                }
                Err(_) => return false,
            },
        };
        if let Some(reply) = closing {
            self.core.close();
            reply.send(()).ok();
        }
        true
    }

    fn run(mut self) {
        while let Some(job) = self.next() {
            if let Some(reply) = self.round(job, |queue| queue.try_recv().ok()) {
                self.core.close();
                // Drop the engine before replying: the caller may reopen it immediately.
                drop(self);
                reply.send(()).ok();
                return;
            }
        }
        self.core.close();
    }

    fn take(&mut self, (marks, job): Queued) -> Option<oneshot::Sender<()>> {
        for ((group, name), record) in marks {
            self.core.take(Job::Lazy {
                group,
                name,
                record,
            });
        }
        self.core.take(job)
    }

    /// Executes this job and those queued behind it, and commits if any of them waits for that.
    fn round(
        &mut self,
        job: Queued,
        mut next: impl FnMut(&mut mpsc::Receiver<Queued>) -> Option<Queued>,
    ) -> Option<oneshot::Sender<()>> {
        let mut closing = self.take(job);
        for _ in 1..BATCH_JOBS {
            if closing.is_some() {
                break;
            }
            let Some(job) = next(&mut self.queue) else {
                break;
            };
            closing = self.take(job);
        }
        if closing.is_none() && self.core.is_waited_for() {
            self.core.commit();
        }
        closing
    }

    /// The next job; works on chores while there is none. They get one step in any case: a busy node would otherwise purge nothing,
    /// and sled's file rarely shrinks again.
    fn next(&mut self) -> Option<Queued> {
        while self.core.has_chores() {
            self.core.chore();
            match self.queue.try_recv() {
                Ok(job) => return Some(job),
                Err(mpsc::error::TryRecvError::Disconnected) => return None,
                Err(mpsc::error::TryRecvError::Empty) => {}
            }
        }
        self.queue.blocking_recv()
    }
}
