//! Temporary folders on the disk that is measured, and small files.

use crate::error::Error;
use pontoon_net::random;
use std::path::{Path, PathBuf};

/// A folder that is removed, with everything in it, when this is dropped.
#[derive(Debug)]
pub struct Folder(PathBuf);

impl Folder {
    /// Creates a folder inside `parent`, which is created when it is missing.
    pub fn inside(parent: &Path) -> Result<Self, Error> {
        let name = u64::from_le_bytes(random::bytes());
        let path = parent.join(format!("run-{}-{name:016x}", std::process::id()));
        std::fs::create_dir_all(&path).map_err(|error| Error::file("create", &path, &error))?;
        Ok(Self(path))
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // What can't be removed is left for people to look at; it does no harm.
        std::fs::remove_dir_all(&self.0).ok();
    }
}

/// The folder where commands of this package keep things: `bench/` beside the running binary, so on the disk of the
/// target folder and never on a file system in memory.
pub fn home() -> Result<PathBuf, Error> {
    let exe = std::env::current_exe().map_err(|error| Error(error.to_string()))?;
    let folder = exe.parent().unwrap_or(Path::new("."));
    let folder = if folder.ends_with("deps") {
        folder.parent().unwrap_or(folder)
    } else {
        folder
    };
    Ok(folder.join("bench"))
}

/// Writes a file.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), Error> {
    std::fs::write(path, text).map_err(|error| Error::file("write", path, &error))
}

/// Replaces a file by a rename, so that no reader ever sees half of it.
pub(super) fn replace(path: &Path, text: &str) -> Result<(), Error> {
    let new = path.with_extension("new");
    write(&new, text)?;
    std::fs::rename(&new, path).map_err(|error| Error::file("replace", path, &error))
}
