//! Creates the files and filesystem directories of `pontoon init` without overwriting any, and removes them if the set-up
//! fails.

use crate::exit::{Code, CommandError};
use pontoon_net::host::atomic_file;
use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

pub(super) const SECRET: u32 = 0o600;
pub(super) const PUBLIC: u32 = 0o644;

/// The user and group that run a node.
#[derive(Clone, Copy)]
pub(super) struct Owner {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// The files that this run has created. Dropping it removes them, unless [`NewFiles::keep`] was called.
#[derive(Default)]
pub(super) struct NewFiles {
    /// Files and directories, oldest first.
    created: Vec<PathBuf>,
    /// A data directory that was empty.
    data: Option<PathBuf>,
}

impl NewFiles {
    pub(super) fn write(
        &mut self,
        path: &Path,
        content: &str,
        mode: u32,
    ) -> Result<(), CommandError> {
        require_absent(path)?;
        self.create_directory(path.parent().unwrap_or(path))?;
        let file = fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(path);
        let mut file = file.map_err(failed(path))?;
        self.created.push(path.to_owned());
        // The node's user must be able to read public files, whatever the umask.
        file.set_permissions(Permissions::from_mode(mode))
            .and_then(|()| file.write_all(content.as_bytes()))
            .and_then(|()| file.sync_all())
            .map_err(failed(path))
    }

    /// As [`NewFiles::write`], but accepts an existing file with this content.
    pub(super) fn write_unless_equal(
        &mut self,
        path: &Path,
        content: &str,
        mode: u32,
    ) -> Result<(), CommandError> {
        if pontoon_net::text::read(path).is_ok_and(|old| old.trim() == content.trim()) {
            return Ok(());
        }
        self.write(path, content, mode)
    }

    /// Creates the data directory, or accepts an empty one.
    pub(super) fn claim_data_directory(
        &mut self,
        path: &Path,
        owner: Option<Owner>,
    ) -> Result<(), CommandError> {
        let is_new = !path.exists();
        self.create_directory(path)?;
        if !entries(path).map_err(failed(path))?.is_empty() {
            let text = format!(
                "the data directory {} is not empty: move it, or choose another directory with --dir",
                path.display()
            );
            return Err(CommandError::new(Code::Usage, text));
        }
        self.data = Some(path.to_owned());
        if is_new {
            fs::set_permissions(path, Permissions::from_mode(0o700)).map_err(failed(path))?;
        }
        give(path, owner)
    }

    fn create_directory(&mut self, path: &Path) -> Result<(), CommandError> {
        if path.exists() {
            return Ok(());
        }
        if let Some(parent) = path.parent() {
            self.create_directory(parent)?;
        }
        fs::create_dir(path).map_err(failed(path))?;
        self.created.push(path.to_owned());
        fs::set_permissions(path, Permissions::from_mode(0o755)).map_err(failed(path))
    }

    pub(super) fn keep(mut self) {
        self.created.clear();
        self.data = None;
    }
}

impl Drop for NewFiles {
    /// Errors are ignored: the next run names whatever is left.
    fn drop(&mut self) {
        for path in self
            .data
            .iter()
            .flat_map(|data| entries(data).unwrap_or_default())
        {
            remove(&path).ok();
        }
        for path in self.created.iter().rev() {
            fs::remove_file(path).or_else(|_| fs::remove_dir(path)).ok();
        }
    }
}

/// Removes a file or a whole directory, if it exists.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// The entries of a directory, without the `lost+found` of a new file system.
pub(super) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<PathBuf>>>()?;
    paths.retain(|path| !path.ends_with("lost+found"));
    Ok(paths)
}

fn require_absent(path: &Path) -> Result<(), CommandError> {
    if path.symlink_metadata().is_err() {
        return Ok(());
    }
    let text = format!(
        "{} already exists and is not overwritten: move it, choose another directory with --dir, or add a node with --join",
        path.display()
    );
    Err(CommandError::new(Code::Usage, text))
}

/// Replaces a file that this run has created.
pub(super) fn replace(path: &Path, content: &str, mode: u32) -> Result<(), CommandError> {
    atomic_file::replace(path, content.as_bytes(), mode).map_err(failed(path))
}

/// Changes the owner, if there is one.
pub(super) fn give(path: &Path, owner: Option<Owner>) -> Result<(), CommandError> {
    owner.map_or(Ok(()), |Owner { uid, gid }| {
        chown(path, Some(uid), Some(gid)).map_err(failed(path))
    })
}

pub(super) fn failed(path: &Path) -> impl Fn(io::Error) -> CommandError {
    move |error| {
        CommandError::new(
            Code::Other,
            format!("cannot write {}: {error}", path.display()),
        )
    }
}
