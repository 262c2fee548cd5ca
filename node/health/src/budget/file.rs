//! Saves the totals in the data directory's file `budgets`, as a sequence of length-delimited `BudgetPage` messages.
//!
//! Changed totals are appended. The file is rewritten at a process's first save, and when most of it is outdated.

use super::table::Table;
use pontoon_net::host::atomic_file;
use pontoon_proto::peer::BudgetPage;
use prost::Message as _;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The number of outdated totals that are never worth a rewrite.
const SLACK: usize = 10_000;

#[derive(Debug)]
pub(super) struct File {
    path: PathBuf,
    /// The last change that it has.
    last_change: u64,
    /// The number of its totals; `None` if its end may be incomplete.
    length: Option<usize>,
}

impl File {
    /// Adds the saved totals to `table`.
    pub(super) fn open(data_directory: &Path, table: &mut Table) -> Self {
        let path = data_directory.join("budgets");
        let bytes = fs::read(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(file = %path.display(), %error, "cannot read the users' budgets, so only those that other nodes know count");
            }
            Vec::new()
        });
        let mut rest = &bytes[..];
        // A crash may have truncated the last page.
        while let Ok(page) = BudgetPage::decode_length_delimited(&mut rest) {
            page.totals.iter().for_each(|total| _ = table.merge(total));
        }
        Self {
            path,
            last_change: 0,
            length: None,
        }
    }

    /// Saves the pages that `page` returns after a change. `count` is the number of all totals.
    pub(super) fn save(
        &mut self,
        count: usize,
        page: impl Fn(u64) -> BudgetPage,
    ) -> io::Result<()> {
        if page(self.last_change).totals.is_empty() {
            return Ok(());
        }
        let kept = self
            .length
            .take()
            .filter(|length| *length < 3 * count + SLACK);
        let mut length = kept.unwrap_or(0);
        let mut last_change = kept.map_or(0, |_| self.last_change);
        let mut content = Vec::new();
        // Bounded, because totals may change as fast as they are read.
        while length < kept.unwrap_or(0) + 2 * count {
            let page = page(last_change);
            length += page.totals.len();
            last_change = page.last_change;
            content.extend(page.encode_length_delimited_to_vec());
            if !page.has_more {
                break;
            }
        }
        match kept {
            Some(_) => fs::OpenOptions::new()
                .append(true)
                .open(&self.path)?
                .write_all(&content)?,
            None => atomic_file::write(
                &self.path,
                &self.path.with_extension("new"),
                &content,
                atomic_file::Options::DURABLE,
            )?,
        }
        self.last_change = last_change;
        self.length = Some(length);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::table::{Account, Spent};
    use super::*;
    use pontoon_proto::id::TenantId;
    use pontoon_raft::directory::command::Owner;

    #[test]
    fn c_usr_3_totals_survive_a_torn_write_and_the_file_stays_small() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("budgets");
        let account = |user| Account {
            day: 1,
            tenant: TenantId::from_random([1; 16]),
            owner: Owner([user; 16]),
        };
        let run = |source, rounds| {
            let mut table = Table::new(source);
            let mut file = File::open(directory.path(), &mut table);
            let found = table.tokens(account(9));
            for _ in 0..rounds {
                (1..=200).for_each(|user| {
                    table.add(
                        account(user),
                        "ada",
                        Spent {
                            calls: 1,
                            tokens: 1,
                        },
                    )
                });
                file.save(table.len(), |after| table.page(after, true))
                    .unwrap();
            }
            found
        };
        assert_eq!(run(1, 200), 0);
        let saved = fs::read(&path).unwrap();
        assert!(saved.len() < 100 * SLACK, "{}", saved.len());
        fs::write(&path, &saved[..saved.len() - 9]).unwrap();
        assert_eq!(run(2, 2), 199);
        assert_eq!(run(3, 0), 201);
    }
}
