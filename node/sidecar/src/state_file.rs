//! Reads and writes the files in the state directory. Sidecars may share that directory, and also work without one.

use pontoon_net::host::atomic_file;
use pontoon_net::{platform, random};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Reads at most `limit` bytes.
pub(crate) fn read(file: &Path, limit: u64) -> io::Result<String> {
    io::read_to_string(File::open(file)?.take(limit))
}

/// Replaces a file atomically, and creates the directory if it is missing.
pub(crate) fn write(file: &Path, text: &str) -> io::Result<()> {
    platform::create_state_directory(file.parent().unwrap_or(file))?;
    let temporary = file.with_extension(hex::encode(random::bytes::<8>()));
    let options = atomic_file::Options::default();
    atomic_file::write(file, &temporary, text.as_bytes(), options)
}
