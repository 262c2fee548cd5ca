//! Keeps this node's daily totals of calls, slot time and tokens, for `pontoon usage` (O-USE-2).
//!
//! Calls add to a [`table`] in memory, which is merged into the day's file within 30 s. A file is `usage/YYYY-MM-DD.pb` in the
//! data directory, and holds the message `UsageRows`.

mod table;

pub use table::{Group, OTHER, Table, Totals};

use parking_lot::Mutex;
use pontoon_net::host::atomic_file;
use pontoon_net::{clock, tasks};
use pontoon_proto::peer::{UsageRequest, UsageRow, UsageRows};
use prost::Message as _;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The length of a day, in seconds.
pub const DAY: u64 = 24 * 60 * 60;

/// The number of days that are kept, besides today.
pub const DAYS_KEPT: u64 = 90;

/// The maximum number of rows of one day. A row has about 100 bytes.
const DAY_ROWS_MAX: usize = 4_000;

/// The maximum number of rows in a response.
pub const ROWS_MAX: usize = 10_000;

/// The maximum time from a call's end to the write, in seconds.
const WRITE_WITHIN: u64 = 30;

/// The daily totals of one node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct DailyUsage(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The totals that are not in a file yet, with their day. A write at midnight ends that day.
    pending: Mutex<Option<(u64, Table)>>,
    has_pending: Notify,
    /// Unset before the start, and in a retired process.
    directory: Mutex<Option<PathBuf>>,
    /// Held during file access, so that a reader counts each call once.
    files: Mutex<()>,
}

impl DailyUsage {
    /// Adds to a user's totals of today.
    pub fn add(&self, group: &Group, subject: &str, totals: &Totals) {
        self.change(|table| table.add(group, subject, totals));
    }

    /// Adds the totals of a retired process.
    pub fn add_rows(&self, rows: &UsageRows) {
        self.change(|table| table.extend(&rows.rows, None));
    }

    fn change(&self, change: impl FnOnce(&mut Table)) {
        let begin = || {
            self.0.has_pending.notify_one();
            (clock::unix_seconds() / DAY, Table::new(DAY_ROWS_MAX))
        };
        change(&mut self.0.pending.lock().get_or_insert_with(begin).1);
    }

    /// Writes the pending totals for the last time. Later ones wait for [`Self::take_rows`].
    pub async fn retire(&self) {
        self.save().await;
        let _files = self.0.files.lock();
        self.0.directory.lock().take();
    }

    /// Takes the pending totals, if there are any.
    pub fn take_rows(&self) -> Option<UsageRows> {
        let (_, table) = self.0.pending.lock().take()?;
        Some(UsageRows { rows: table.rows() })
    }

    /// Starts writing to this data directory.
    pub fn start(&self, data_directory: &Path) {
        *self.0.directory.lock() = Some(data_directory.join("usage"));
        let usage = self.clone();
        tasks::spawn(tasks::Kind::Critical, "usage", async move {
            loop {
                usage.0.has_pending.notified().await;
                let until_midnight = DAY - clock::unix_seconds() % DAY;
                tokio::time::sleep(Duration::from_secs(WRITE_WITHIN.min(until_midnight))).await;
                usage.save().await;
            }
        });
    }

    /// Writes the pending totals. After an error they stay in memory.
    pub async fn save(&self) {
        let inner = Arc::clone(&self.0);
        if let Err(error) = tasks::blocking_io(move || inner.save()).await {
            tracing::warn!(%error, "cannot save the usage totals; retrying");
            self.0.has_pending.notify_one();
        }
    }

    /// The totals that a request selects.
    ///
    /// # Errors
    ///
    /// If a file can't be read.
    pub async fn read(&self, request: UsageRequest) -> io::Result<UsageRows> {
        let inner = Arc::clone(&self.0);
        tasks::blocking_io(move || inner.read(&request)).await
    }
}

impl Inner {
    fn save(&self) -> io::Result<()> {
        let _files = self.files.lock();
        let Some(directory) = &self.directory.lock().clone() else {
            return Ok(());
        };
        let Some((day, mut table)) = self.pending.lock().take() else {
            return Ok(());
        };
        let Err(error) = merge(directory, day, &table) else {
            return remove_old(directory, day);
        };
        let mut pending = self.pending.lock();
        if let Some((_, later)) = &*pending {
            table.extend(&later.rows(), None);
        }
        // The next try counts them for its own day, so that later calls are not dated back.
        *pending = Some((clock::unix_seconds() / DAY, table));
        Err(error)
    }

    fn read(&self, request: &UsageRequest) -> io::Result<UsageRows> {
        let _files = self.files.lock();
        let today = clock::unix_seconds() / DAY;
        let mut sums = Table::new(ROWS_MAX);
        let pending = self.pending.lock().clone();
        if let Some((_, table)) = pending.filter(|(day, _)| *day >= request.from_day) {
            sums.extend(&table.rows(), Some(request));
        }
        let directory = self.directory.lock().clone();
        if let Some(directory) = &directory {
            for day in (request.from_day.max(today.saturating_sub(DAYS_KEPT))..=today).rev() {
                sums.extend(&load(&file_of(directory, day))?, Some(request));
            }
        }
        Ok(UsageRows { rows: sums.rows() })
    }
}

fn file_of(directory: &Path, day: u64) -> PathBuf {
    directory.join(clock::date(day * DAY)).with_extension("pb")
}

/// Reads a day's file. A damaged one is renamed, so that it is not overwritten.
fn load(file: &Path) -> io::Result<Vec<UsageRow>> {
    let bytes = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read?,
    };
    UsageRows::decode(&bytes[..]).map(|all| all.rows).or_else(|error| {
        tracing::warn!(file = %file.display(), %error, "a file of usage totals is damaged, so its calls are missing");
        fs::rename(file, file.with_extension("damaged")).map(|()| Vec::new())
    })
}

/// Adds totals to a day's file, atomically.
fn merge(directory: &Path, day: u64, totals: &Table) -> io::Result<()> {
    let file = file_of(directory, day);
    let mut table = Table::new(DAY_ROWS_MAX);
    table.extend(&load(&file)?, None);
    table.extend(&totals.rows(), None);
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let temporary = directory.join("new");
    let content = UsageRows { rows: table.rows() }.encode_to_vec();
    atomic_file::write(&file, &temporary, &content, atomic_file::Options::default())
}

fn remove_old(directory: &Path, today: u64) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let date = path
            .file_stem()
            .and_then(|stem| clock::parse_utc(stem.to_str()?));
        if date.is_some_and(|date| date / DAY + DAYS_KEPT < today) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves O-USE-2b.
    #[tokio::test]
    async fn o_use_2_old_days_are_removed_and_a_damaged_file_is_kept_aside() {
        let data = tempfile::tempdir().unwrap();
        let directory = data.path().join("usage");
        let today = clock::unix_seconds() / DAY;
        let call = Totals {
            calls: 1,
            ..Totals::default()
        };
        let mut one = Table::new(8);
        one.add(&Group::default(), "ada", &call);
        for age in [3, 50, 100] {
            merge(&directory, today - age, &one).unwrap();
        }
        fs::write(file_of(&directory, today - 4), [0xff; 9]).unwrap();
        let usage = DailyUsage::default();
        usage.start(data.path());
        usage.add(&Group::default(), "bob", &call);
        usage.save().await;
        usage.add(&Group::default(), "bob", &call);
        for (days, calls) in [(7, 3), (1_000, 4)] {
            let request = UsageRequest {
                from_day: today - days,
                ..UsageRequest::default()
            };
            assert_eq!(usage.read(request).await.unwrap().rows[0].calls, calls);
        }
        assert!(!file_of(&directory, today - 100).exists());
        assert!(
            file_of(&directory, today - 4)
                .with_extension("damaged")
                .exists()
        );
    }

    #[test]
    fn o_use_2d_users_beyond_3000_rows_are_saved_as_other() {
        let directory = tempfile::tempdir().unwrap();
        let day = 20_000;
        let call = Totals {
            calls: 1,
            ..Totals::default()
        };
        for users in [0..2_500, 2_500..5_000] {
            let mut table = Table::new(DAY_ROWS_MAX);
            for user in users {
                table.add(&Group::default(), &format!("user-{user}"), &call);
            }
            merge(directory.path(), day, &table).unwrap();
        }
        let rows = load(&file_of(directory.path(), day)).unwrap();
        let other = rows.iter().find(|row| row.subject == "(other)").unwrap();
        assert_eq!((rows.len(), other.calls), (3_001, 2_000));
    }
}
