//! Replaces a file atomically: a reader, or the next start after a crash, finds either the old content or all of the new.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// The options of [`write()`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The file's exact permissions. It never has wider ones, even while it is written. With `None`, the umask decides.
    pub mode: Option<u32>,
    /// Whether to sync the directory too, which fails on Windows. Otherwise a power loss may bring back the old file.
    pub sync_directory: bool,
}

impl Options {
    /// The new file survives a power loss.
    pub const DURABLE: Self = Self {
        mode: None,
        sync_directory: true,
    };

    /// The new file has exactly these permissions.
    pub fn with_mode(mode: u32) -> Self {
        Self {
            mode: Some(mode),
            sync_directory: false,
        }
    }
}

/// Writes `content` to `temporary`, syncs it, and renames it to `path`. Blocks.
///
/// Both paths must be in the same directory, and concurrent writers need different temporary paths.
///
/// # Errors
///
/// Any I/O error. The old file is then unchanged, unless only the sync of the directory has failed.
pub fn write(path: &Path, temporary: &Path, content: &[u8], options: Options) -> io::Result<()> {
    // A leftover may have another mode, which opening would keep.
    match fs::remove_file(temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    create(temporary, content, options.mode)
        .and_then(|()| fs::rename(temporary, path))
        // Remove the partial file, because the disk may be full.
        .inspect_err(|_| drop(fs::remove_file(temporary)))?;
    if options.sync_directory {
        let parent = path.parent().filter(|parent| *parent != Path::new(""));
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
    }
    Ok(())
}

/// As [`write()`], with these permissions, and a temporary file of this process beside `path`.
///
/// # Errors
///
/// Any I/O error.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{}.new", std::process::id()));
    write(
        path,
        Path::new(&temporary),
        content,
        Options::with_mode(mode),
    )
}

fn create(path: &Path, content: &[u8], mode: Option<u32>) -> io::Result<()> {
    let mut file = crate::platform::create_file(path, mode)?;
    file.write_all(content)?;
    file.sync_all()
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn mode_of(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn replaces_the_file_and_a_leftover_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let temporary = directory.path().join("file.new");
        fs::write(&path, "old").unwrap();
        fs::write(&temporary, "a longer leftover").unwrap();
        write(&path, &temporary, b"new", Options::DURABLE).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert!(!temporary.exists());
    }

    #[test]
    fn mode_is_exact_if_given_and_otherwise_follows_the_umask() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let temporary = directory.path().join("file.new");
        for mode in [0o666, 0o755, 0o600] {
            write(&path, &temporary, b"", Options::with_mode(mode)).unwrap();
            assert_eq!(mode_of(&path), mode);
        }
        let plain = directory.path().join("plain");
        fs::write(&plain, "").unwrap();
        write(&path, &temporary, b"", Options::default()).unwrap();
        assert_eq!(mode_of(&path), mode_of(&plain));
    }

    #[test]
    fn failed_rename_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("directory");
        let temporary = directory.path().join("directory.new");
        fs::create_dir(&path).unwrap();
        write(&path, &temporary, b"new", Options::default()).unwrap_err();
        assert!(path.is_dir());
        assert!(!temporary.exists());
    }

    #[test]
    fn missing_directory_is_reported_and_not_created() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("missing/file");
        let error = write(&path, &path.with_extension("new"), b"", Options::default()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
