//! Signals, file permissions, limits and Unix sockets on Linux and macOS.

use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown,
};
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub use std::os::fd::AsFd as AsSocket;
pub use tokio::net::UnixStream;

/// The environment variable with the user's home directory.
pub const HOME_VARIABLE: &str = "HOME";

/// The time that a connection to a closed port takes to fail, in addition to a round trip.
pub const REFUSAL_DELAY: Duration = Duration::ZERO;

/// Receives SIGTERM and SIGINT.
pub struct StopSignals([Signal; 2]);

impl StopSignals {
    /// Installs the handlers.
    pub fn new() -> io::Result<Self> {
        Ok(Self([
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
        ]))
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn recv(&mut self) {
        let [terminate, interrupt] = &mut self.0;
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    }
}

/// Receives SIGHUP.
pub type Hangups = Signal;

/// Installs a handler for the closing of the terminal.
pub fn hangups() -> io::Result<Hangups> {
    signal(SignalKind::hangup())
}

/// Installs a handler for an operator's requests to reload files, if the system has such a signal.
pub fn reload_requests() -> io::Result<Option<Hangups>> {
    hangups().map(Some)
}

/// Whether terminals interpret ANSI escape sequences.
pub fn has_escape_sequences() -> bool {
    true
}

/// The name of this machine.
pub fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// The effective user of this process.
pub fn own_user() -> Option<u32> {
    Some(geteuid().as_raw())
}

/// Creates a file with exactly these permissions. With `None`, the umask decides.
pub fn create_file(path: &Path, mode: Option<u32>) -> io::Result<File> {
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode.unwrap_or(0o666))
        .open(path)?;
    if let Some(mode) = mode {
        // Others must be able to read a public file, whatever the umask.
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(file)
}

/// Creates a directory for this user's state, and its parents, unless they exist.
pub fn create_state_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// If this process is root, gives a file to the owner of the one that it has replaced.
pub fn restore_owner(path: &Path, replaced: &Metadata) -> io::Result<()> {
    if geteuid().is_root() {
        chown(path, Some(replaced.uid()), Some(replaced.gid()))?;
    }
    Ok(())
}

/// The device and the inode of a file.
pub fn inode(file: &Metadata) -> Option<(u64, u64)> {
    Some((file.dev(), file.ino()))
}

/// The soft limit on open files; `None` for no limit.
pub fn open_files_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises that limit as far as possible.
pub fn raise_open_files_limit() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    let current = super::open_files_max(limit);
    Ok(setrlimit(Resource::Nofile, Rlimit { current, ..limit })?)
}

/// The number of a socket's descriptor.
pub fn descriptor_number(socket: &impl AsSocket) -> u64 {
    socket.as_fd().as_raw_fd() as u64
}

/// The number that the next descriptor would get.
pub fn next_descriptor_number() -> io::Result<u64> {
    Ok(descriptor_number(
        &io::stderr().as_fd().try_clone_to_owned()?,
    ))
}

/// Lets a listener bind its port while the connections of an earlier one linger.
pub fn allow_rebind(socket: &TcpSocket) -> io::Result<()> {
    socket.set_reuseaddr(true)
}

/// Connects to a Unix socket.
pub async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(path).await
}

/// The owner of a Unix socket's file, if it has a listener.
pub fn unix_listener_user(path: &Path) -> Option<u32> {
    std::os::unix::net::UnixStream::connect(path).ok()?;
    Some(path.metadata().ok()?.uid())
}

/// The user of the server at the other end of a Unix socket.
pub fn unix_peer_user(stream: &UnixStream) -> Option<u32> {
    Some(stream.peer_cred().ok()?.uid())
}

/// Whether a file is a directory of this process's user. The metadata must not be that of a link's target.
pub fn is_own_directory(file: &Metadata) -> bool {
    file.is_dir() && Some(std::os::unix::fs::MetadataExt::uid(file)) == own_user()
}

/// Gives a directory's owner all rights to it, and others none.
pub fn make_private(directory: &Path) -> io::Result<()> {
    std::fs::set_permissions(
        directory,
        std::os::unix::fs::PermissionsExt::from_mode(0o700),
    )
}

/// Writes all modified data of a file's filesystem to its disk.
pub fn sync_filesystem(file: &File) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::fs::syncfs(file)?);
    #[cfg(not(target_os = "linux"))]
    {
        rustix::fs::sync();
        file.sync_all()
    }
}
