//! The data directory of `pontoon dev`: creates and locks it, lets `pontoon dev stop|start|kill` find it, and removes
//! it if it is temporary.

use super::Error;
use super::plan::Layout;
use super::saved::write_private;
use pontoon_net::random;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// The size limit of a Unix socket path, including the terminating zero: 108 bytes on Linux, 104 on macOS.
const SOCKET_PATH_MAX: usize = 104;

/// A locked data directory. No other `pontoon dev` can use it until this is dropped.
#[derive(Debug)]
pub(super) struct DevDataDir {
    pub(super) layout: Layout,
    pub(super) temporary: bool,
    lock: File,
}

impl Drop for DevDataDir {
    /// Unlocks explicitly, because a child that is being spawned holds a copy of the descriptor until it execs.
    fn drop(&mut self) {
        // Best effort: the lock ends with the last copy in any case.
        let _ = self.lock.unlock();
    }
}

impl DevDataDir {
    /// Opens and locks the data directory, or creates a temporary one.
    pub(super) fn open(wanted: Option<&Path>) -> Result<Self, Error> {
        let root = match wanted {
            Some(path) => {
                make(path)?;
                fs::canonicalize(path).map_err(|error| Error::file("open", path, &error))?
            }
            None => {
                let name = format!("pontoon-dev-{}", hex::encode(random::bytes::<6>()));
                let path = std::env::temp_dir().join(name);
                make(&path)?;
                path
            }
        };
        let path = root.join("lock");
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|error| Error::file("open", &path, &error))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(Error::new(format!(
                    "another `pontoon dev` is running on {}: stop it with Ctrl-C, or use another --data-dir",
                    root.display()
                )));
            }
            Err(TryLockError::Error(error)) => return Err(Error::file("lock", &path, &error)),
        }
        for part in ["secrets", "config", "run", "logs", "nodes"] {
            make(&root.join(part))?;
        }
        Ok(Self {
            layout: Layout {
                root,
                tls: false,
                is_emulated: false,
            },
            temporary: wanted.is_none(),
            lock,
        })
    }

    /// The control socket's path: in the data directory, or in the runtime directory if that path would be too long.
    /// Removes a socket left by a killed process.
    pub(super) fn socket(&self) -> Result<PathBuf, Error> {
        let mut path = self.layout.root.join("control.sock");
        if path.as_os_str().len() >= SOCKET_PATH_MAX {
            path = runtime_dir()?.join(format!("{}.sock", std::process::id()));
        }
        match fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(Error::file("remove", &path, &error))
            }
            _ => Ok(path),
        }
    }

    /// Lets `pontoon dev stop|start|kill` find this cluster.
    pub(super) fn announce(&self, socket: &Path) -> Result<(), Error> {
        write_private(&self.layout.control(), &socket.to_string_lossy())?;
        let root = self.layout.root.to_string_lossy();
        write_private(&runtime_dir()?.join("current"), &root)
    }

    /// Removes this run's socket and pointer files, and the data directory if it is temporary.
    pub(super) fn leave(&self, socket: &Path) {
        // Best effort: the processes have exited, and leftover files are harmless.
        let _ = fs::remove_file(socket);
        let _ = fs::remove_file(self.layout.control());
        if let Ok(current) = runtime_dir().map(|folder| folder.join("current"))
            && fs::read_to_string(&current).is_ok_and(|path| Path::new(&path) == self.layout.root)
        {
            let _ = fs::remove_file(current);
        }
        if self.temporary {
            let _ = fs::remove_dir_all(&self.layout.root);
        }
    }
}

/// The socket of the cluster that runs on `data_dir`, or of the most recently started one.
pub(super) fn find_socket(data_dir: Option<&Path>) -> Result<PathBuf, Error> {
    let none = || Error::new("no running `pontoon dev` found: start one, or pass its --data-dir");
    let root = match data_dir {
        Some(path) => path.to_owned(),
        None => {
            PathBuf::from(fs::read_to_string(runtime_dir()?.join("current")).map_err(|_| none())?)
        }
    };
    let socket = fs::read_to_string(
        Layout {
            root: root.clone(),
            tls: false,
            is_emulated: false,
        }
        .control(),
    )
    .map_err(|_| Error::new(format!("no `pontoon dev` is running on {}", root.display())))?;
    Ok(PathBuf::from(socket))
}

/// This user's runtime directory, under `XDG_RUNTIME_DIR` or else `/tmp`. Only this user may be able to write to it.
fn runtime_dir() -> Result<PathBuf, Error> {
    let user = rustix::process::getuid().as_raw();
    let path = match std::env::var_os("XDG_RUNTIME_DIR").filter(|path| Path::new(path).is_dir()) {
        Some(path) => Path::new(&path).join("pontoon-dev"),
        None => PathBuf::from(format!("/tmp/pontoon-dev-{user}")),
    };
    make(&path)?;
    let about = fs::symlink_metadata(&path).map_err(|error| Error::file("open", &path, &error))?;
    if !about.is_dir() || about.uid() != user || about.mode() & 0o022 != 0 {
        return Err(Error::new(format!(
            "{} must be a directory that only you can write to: remove it",
            path.display()
        )));
    }
    Ok(path)
}

fn make(path: &Path) -> Result<(), Error> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| Error::file("create the directory", path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn data_directory_is_locked_while_in_use() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("a/b");
        let folder = DevDataDir::open(Some(&path)).unwrap();
        let error = DevDataDir::open(Some(&path)).unwrap_err().to_string();
        assert!(
            error.contains("another `pontoon dev` is running on"),
            "{error}"
        );
        drop(folder);
        assert!(DevDataDir::open(Some(&path)).is_ok());
    }

    #[test]
    fn lock_is_released_even_while_a_child_is_spawned() {
        let parent = tempfile::tempdir().unwrap();
        let starts = std::thread::spawn(|| {
            for _ in 0..100 {
                assert!(Command::new("true").status().unwrap().success());
            }
        });
        while !starts.is_finished() {
            drop(DevDataDir::open(Some(parent.path())).unwrap());
        }
        starts.join().unwrap();
    }

    #[test]
    fn temporary_data_directory_is_removed() {
        let folder = DevDataDir::open(None).unwrap();
        let socket = folder.socket().unwrap();
        assert!(folder.layout.root.join("logs").is_dir());
        folder.leave(&socket);
        assert!(!folder.layout.root.exists());
    }

    #[test]
    fn running_cluster_is_found_by_its_data_directory() {
        let parent = tempfile::tempdir().unwrap();
        let error = find_socket(Some(parent.path())).unwrap_err().to_string();
        assert!(error.contains("no `pontoon dev` is running on"), "{error}");
        let layout = Layout {
            root: parent.path().to_owned(),
            tls: false,
            is_emulated: false,
        };
        write_private(&layout.control(), "/x/control.sock").unwrap();
        assert_eq!(
            find_socket(Some(parent.path())).unwrap(),
            Path::new("/x/control.sock")
        );
    }
}
