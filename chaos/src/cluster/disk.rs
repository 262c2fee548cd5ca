//! Per-node filesystems and disk faults: a full disk, corruption, replacement and power loss.

use super::process::run;
use crate::error::Error;
use pontoon_netem::seed::Seed;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use tokio::process::Command;

/// A node's own filesystem, mounted on its data directory until this is dropped.
#[derive(Debug)]
pub struct Disk {
    at: PathBuf,
    /// The image file of the filesystem; `None` for tmpfs.
    image: Option<PathBuf>,
    options: &'static str,
}

/// Mount options. The journal is committed when a process syncs, and not every five seconds.
const OPTIONS: &str = "loop,commit=300";

/// Mount options for processes whose syncs are no-ops. O_DIRECT writes would still be durable, so data is journaled too.
const OPTIONS_UNSYNCED: &str = "loop,commit=300,data=journal";

impl Disk {
    /// Mounts a small file system in memory.
    pub async fn in_memory(at: &Path, mib: u64) -> Result<Self, Error> {
        let size = format!("size={mib}m,mode=700");
        mount(at, &["-t", "tmpfs", "-o", &size, "pontoon-chaos"]).await?;
        Ok(Self {
            at: at.to_owned(),
            image: None,
            options: "",
        })
    }

    /// Mounts a filesystem from an image file, which can simulate a power loss: unsynced data is only in the page cache, not
    /// in the image. `skip_fsync` is for processes whose syncs are no-ops.
    pub async fn in_file(at: &Path, mib: u64, skip_fsync: bool) -> Result<Self, Error> {
        let image = at.with_extension("disk");
        let made = File::create(&image).and_then(|file| file.set_len(mib << 20));
        made.map_err(|error| Error::file("create", &image, &error))?;
        run(Command::new("mkfs.ext4").arg("-q").arg(&image)).await?;
        let disk = Self {
            at: at.to_owned(),
            image: Some(image),
            options: if skip_fsync {
                OPTIONS_UNSYNCED
            } else {
                OPTIONS
            },
        };
        disk.mount().await?;
        Ok(disk)
    }

    async fn mount(&self) -> Result<(), Error> {
        let image = self.image.iter().flat_map(|image| image.to_str());
        let words = ["-t", "ext4", "-o", self.options].into_iter();
        mount(&self.at, &words.chain(image).collect::<Vec<_>>()).await
    }

    /// Makes everything durable that was written until now.
    pub async fn sync(&self) -> Result<(), Error> {
        run(Command::new("sync").arg("-f").arg(&self.at)).await
    }

    /// Simulates a power loss, and describes what was lost. No process may be writing.
    ///
    /// The image file is copied as it is, and the copy replaces the disk. Its journal is replayed as after a real power loss.
    pub async fn cut_power(&self) -> Result<String, Error> {
        let Some(image) = &self.image else {
            return Err(Error("the power of this disk can't be cut".into()));
        };
        let written = files(&self.at)?;
        let copy = image.with_extension("copy");
        run(Command::new("cp")
            .arg("--sparse=always")
            .arg(image)
            .arg(&copy))
        .await?;
        // Unmounting flushes the page cache to the old image, which is then discarded.
        run(Command::new("umount").arg("-l").arg(&self.at)).await?;
        let renamed = std::fs::rename(&copy, image);
        renamed.map_err(|error| Error::file("replace", image, &error))?;
        self.mount().await?;
        let left = files(&self.at)?;
        let lost = written
            .iter()
            .filter(|(path, bytes)| left.get(*path) != Some(bytes));
        let names = lost.map(|(path, _)| path.strip_prefix(&self.at).unwrap_or(path).display());
        let names: Vec<String> = names.map(|name| name.to_string()).collect();
        if names.iter().any(|name| name == UNSYNCED) {
            Ok(format!("unsynced writes are lost in {}", names.join(", ")))
        } else {
            // The kernel flushed the marker file anyway, so there is no evidence of a loss.
            Ok(String::new())
        }
    }
}

/// A marker file that is written without a sync just before a power loss, and must not survive it.
const UNSYNCED: &str = "unsynced";

/// Writes the file that a power cut must lose.
pub(crate) fn write_unsynced(folder: &Path) -> Result<(), Error> {
    let path = folder.join(UNSYNCED);
    let written = std::fs::write(&path, [1; 8192]);
    written.map_err(|error| Error::file("write", &path, &error))
}

/// All regular files below `folder`, with their contents. It skips a node's admin socket, which can't be read.
fn files(folder: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>, Error> {
    let failed = |error: std::io::Error| Error::file("read", folder, &error);
    let mut found = BTreeMap::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            if path.is_dir() {
                folders.push(path)
            } else if path.is_file() {
                drop(found.insert(path.clone(), std::fs::read(&path).map_err(failed)?))
            }
        }
    }
    Ok(found)
}

async fn mount(at: &Path, words: &[&str]) -> Result<(), Error> {
    std::fs::create_dir_all(at).map_err(|error| Error::file("create", at, &error))?;
    let mounted = run(Command::new("mount").args(words).arg(at)).await;
    mounted.map_err(|error| Error(format!("a disk for each node needs root: {error}")))
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because a process may still have a file open.
        let mut command = std::process::Command::new("umount");
        command.arg("-l").arg(&self.at).status().ok();
    }
}

/// The file that fills the disk.
const FILLER: &str = "filler";

/// Fills the disk that holds `folder`, and describes how much space that took.
pub(crate) fn fill(folder: &Path) -> Result<String, Error> {
    let path = folder.join(FILLER);
    let failed = |error: std::io::Error| Error::file("write", &path, &error);
    let mut file = File::create(&path).map_err(failed)?;
    let block = vec![1; 4096];
    let mut bytes = 0;
    loop {
        match file.write(&block) {
            Ok(0) => break,
            Ok(written) => bytes += written,
            Err(error) if error.kind() == ErrorKind::StorageFull => break,
            Err(error) => return Err(failed(error)),
        }
    }
    Ok(format!("{} KiB took all the room", bytes / 1024))
}

/// Empties `folder`, as if the disk were replaced, and describes how much was removed.
pub(crate) fn wipe(folder: &Path) -> Result<String, Error> {
    let failed = |error: std::io::Error| Error::file("empty", folder, &error);
    let mut gone = 0;
    // `folder` itself may be a mount point.
    for entry in std::fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        removed.map_err(failed)?;
        gone += 1;
    }
    match gone {
        0 => Ok(String::new()),
        gone => Ok(format!("{gone} files and folders are gone")),
    }
}

/// Frees the space that [`fill`] took.
pub(crate) fn free(folder: &Path) -> Result<(), Error> {
    let path = folder.join(FILLER);
    std::fs::remove_file(&path).map_err(|error| Error::file("remove", &path, &error))
}

/// Flips a random bit in the used part of the Raft log file, and describes which.
pub(crate) fn flip_bit(folder: &Path, seed: &mut Seed) -> Result<String, Error> {
    let path = folder.join("log").join("db");
    let failed = |error: std::io::Error| Error::file("change", &path, &error);
    let file = File::options().read(true).write(true).open(&path);
    let mut file = file.map_err(failed)?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(failed)?;
    // Unused parts of the file are all zero.
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    if used.is_empty() {
        return Err(Error(format!("{} is empty", path.display())));
    }
    let at = used[seed.below(used.len())];
    let bit = seed.below(8);
    file.seek(SeekFrom::Start(at as u64)).map_err(failed)?;
    file.write_all(&[bytes[at] ^ (1 << bit)]).map_err(failed)?;
    file.sync_all().map_err(failed)?;
    Ok(format!("bit {bit} of byte {at} of {} flipped", bytes.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_of_files_skips_sockets() {
        let folder = tempfile::tempdir().unwrap();
        let _socket =
            std::os::unix::net::UnixListener::bind(folder.path().join("admin.sock")).unwrap();
        write_unsynced(folder.path()).unwrap();
        assert_eq!(files(folder.path()).unwrap().len(), 1);
    }

    #[test]
    fn exactly_one_bit_that_is_in_use_is_flipped() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        std::fs::create_dir(&log).unwrap();
        let mut before = vec![0; 1000];
        before[300..310].fill(0x55);
        std::fs::write(log.join("db"), &before).unwrap();
        let said = flip_bit(folder.path(), &mut Seed::new(7)).unwrap();
        let after = std::fs::read(log.join("db")).unwrap();
        let changed: Vec<usize> = (0..1000).filter(|at| before[*at] != after[*at]).collect();
        assert_eq!(changed.len(), 1, "{said}");
        assert!((300..310).contains(&changed[0]));
        assert_eq!((before[changed[0]] ^ after[changed[0]]).count_ones(), 1);
        assert!(flip_bit(Path::new("/nowhere"), &mut Seed::new(7)).is_err());
    }
}
