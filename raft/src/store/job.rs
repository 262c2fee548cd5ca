//! The requests that Raft logs send to the storage thread (such as open, append, truncate and purge), and their queue.

use super::error::StoreError;
use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_proto::id::GroupId;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// Called once a write is durable or has failed.
pub(super) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A request to the storage thread.
pub(super) enum Job {
    Open {
        group: GroupId,
        reply: oneshot::Sender<Result<Recovered, StoreError>>,
    },
    Append {
        group: GroupId,
        records: Vec<(u64, Bytes)>,
        done: Done,
    },
    Mark {
        group: GroupId,
        name: u8,
        record: Bytes,
        done: Done,
    },
    Lazy {
        group: GroupId,
        name: u8,
        record: Bytes,
    },
    Truncate {
        group: GroupId,
        from: u64,
    },
    Purge {
        group: GroupId,
        upto: u64,
        mark: Bytes,
    },
    Read {
        group: GroupId,
        from: u64,
        to: u64,
        bytes_max: usize,
        reply: oneshot::Sender<io::Result<Vec<Bytes>>>,
    },
    Wipe {
        group: GroupId,
        reply: oneshot::Sender<Result<(), StoreError>>,
    },
    Sync {
        done: Done,
    },
    Salvage {
        group: GroupId,
        from: u64,
        reply: oneshot::Sender<Vec<Bytes>>,
    },
    Probe {
        reply: oneshot::Sender<io::Result<()>>,
    },
    Close {
        reply: oneshot::Sender<()>,
    },
}

/// The contents of a log when it was opened.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The framed vote. Like the other marks, it is returned as it was written.
    pub vote: Option<Bytes>,
    /// See [`PURGED`](super::log::PURGED).
    pub purged: Option<Bytes>,
    /// See [`COMMITTED`](super::log::COMMITTED).
    pub committed: Option<Bytes>,
    /// Index of the first entry, or of the next one if the log is empty.
    pub first: u64,
    /// Number of entries.
    pub count: u64,
    /// The last entries, framed.
    pub tail: Vec<Bytes>,
}

/// Marks that no caller waits for, by group and name.
type LazyMarks = BTreeMap<(GroupId, u8), Bytes>;

/// A job, preceded by the lazy marks that were set since the previous job.
pub(super) type Queued = (LazyMarks, Job);

/// The sending side of the queue.
///
/// A lazy mark waits here for the next job, so that it wakes no thread. It keeps its order: if it overtook a truncation, it
/// would declare uncommitted entries committed.
#[derive(Clone)]
pub(super) struct Jobs {
    queue: mpsc::Sender<Queued>,
    lazy: Arc<Mutex<LazyMarks>>,
}

impl Jobs {
    /// Creates a queue for `room` jobs, and its receiver.
    pub(super) fn new(room: usize) -> (Self, mpsc::Receiver<Queued>) {
        let (queue, receiver) = mpsc::channel(room);
        let lazy = Arc::default();
        (Self { queue, lazy }, receiver)
    }

    pub(super) fn mark_lazily(&self, group: GroupId, name: u8, record: Bytes) {
        let mut lazy = self.lazy.lock();
        lazy.insert((group, name), record);
    }

    /// Returns once the job is in the queue.
    pub(super) async fn give(&self, job: Job) -> Result<(), StoreError> {
        let room = self.queue.reserve().await.or(Err(StoreError::Stopped))?;
        let mut lazy = self.lazy.lock();
        room.send((std::mem::take(&mut lazy), job));
        Ok(())
    }
}
