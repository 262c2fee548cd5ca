//! Detects that a file has changed, by its inode, size and modification time. Follows symbolic links, so that renamed
//! files and swapped links are detected too.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;

/// The metadata that identifies one version of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    inode: u64,
    length: u64,
    /// Seconds and nanoseconds.
    modified: (i64, i64),
}

impl From<Metadata> for Fingerprint {
    fn from(about: Metadata) -> Self {
        Self {
            inode: about.ino(),
            length: about.len(),
            modified: (about.mtime(), about.mtime_nsec()),
        }
    }
}
