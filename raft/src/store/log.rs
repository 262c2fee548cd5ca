//! `Log`, the async handle of one group's Raft log: sends appends, reads, truncations and purges to the storage thread. It also
//! writes *marks*, which are small named records such as the vote.

use super::job::{Done, Job, Jobs};
use bytes::Bytes;
use pontoon_proto::id::GroupId;
use std::io;
use tokio::sync::oneshot;

/// The last vote.
pub const VOTE: u8 = 1;
/// The last purged log id, which a snapshot covers.
pub const PURGED: u8 = 2;
/// The last log id known to be committed. It is written lazily, and a restart applies the log up to it.
pub const COMMITTED: u8 = 3;
/// The log's position and checksums, written by the storage thread itself; see [`super::durable::Tip`].
pub(super) const TIP: u8 = 5;

/// The handle of one group's log. Writes are executed in the order of submission.
#[derive(Clone)]
pub struct Log {
    group: GroupId,
    jobs: Jobs,
}

impl Log {
    pub(super) fn new(group: GroupId, jobs: Jobs) -> Self {
        Self { group, jobs }
    }

    /// The log's group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Appends framed records; `done` is called when they are durable. Returns once they are queued, and any later read sees
    /// them.
    pub async fn append(
        &self,
        records: Vec<(u64, Bytes)>,
        done: Box<dyn FnOnce(io::Result<()>) + Send>,
    ) -> io::Result<()> {
        self.give(Job::Append {
            group: self.group,
            records,
            done,
        })
        .await
    }

    /// Sets a mark. Returns when it and all earlier writes are durable.
    pub async fn mark(&self, name: u8, record: Bytes) -> io::Result<()> {
        let group = self.group;
        self.wait_for(|done| Job::Mark {
            group,
            name,
            record,
            done,
        })
        .await
    }

    /// Returns when all earlier writes are durable, including lazy marks.
    pub async fn sync(&self) -> io::Result<()> {
        self.wait_for(|done| Job::Sync { done }).await
    }

    async fn wait_for(&self, job: impl FnOnce(Done) -> Job) -> io::Result<()> {
        let (sender, answer) = oneshot::channel();
        self.give(job(Box::new(move |result| {
            sender.send(result).ok();
        })))
        .await?;
        answer.await.map_err(|_| stopped())?
    }

    /// Sets a mark that becomes durable with the next sync.
    pub fn mark_lazily(&self, name: u8, record: Bytes) {
        self.jobs.mark_lazily(self.group, name, record);
    }

    /// Removes the entries from this index on.
    pub async fn truncate(&self, from: u64) -> io::Result<()> {
        self.give(Job::Truncate {
            group: self.group,
            from,
        })
        .await
    }

    /// Purges the entries up to this index. The mark is set immediately, and the entries are deleted when the store is idle.
    pub async fn purge(&self, upto: u64, mark: Bytes) -> io::Result<()> {
        self.give(Job::Purge {
            group: self.group,
            upto,
            mark,
        })
        .await
    }

    /// The framed records with `from <= index < to`, at least one, at most about `bytes_max`.
    pub async fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        let (reply, answer) = oneshot::channel();
        self.give(Job::Read {
            group: self.group,
            from,
            to,
            bytes_max,
            reply,
        })
        .await?;
        answer.await.map_err(|_| stopped())?
    }

    async fn give(&self, job: Job) -> io::Result<()> {
        self.jobs.give(job).await.map_err(|_| stopped())
    }
}

fn stopped() -> io::Error {
    io::Error::other("the storage thread has stopped")
}
