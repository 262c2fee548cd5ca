//! Console events and access control lists on Windows, in place of signals and file modes.

use std::fs::{self, File, Metadata};
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, io};
use tokio::net::TcpSocket;
use tokio::signal::windows::{CtrlBreak, CtrlC, CtrlClose, ctrl_break, ctrl_c, ctrl_close};
use tokio::sync::Notify;

pub use std::os::windows::io::AsSocket;

/// Never created, because Tokio has no Unix sockets on Windows.
pub type UnixStream = tokio::io::Empty;

/// The environment variable with the user's home directory.
pub const HOME_VARIABLE: &str = "USERPROFILE";

/// Windows repeats a refused SYN four times, half a second apart.
pub const REFUSAL_DELAY: Duration = Duration::from_secs(2);

/// The well-known security identifier that stands for a file's owner.
const OWNER_RIGHTS: &str = "S-1-3-4";

static STOP_REQUEST: Notify = Notify::const_new();

/// Has the effect of Ctrl-C, for a process without a console.
pub fn request_stop() {
    STOP_REQUEST.notify_one();
}

/// Receives Ctrl-C, Ctrl-Break and [`request_stop`].
pub struct StopSignals(CtrlC, CtrlBreak);

impl StopSignals {
    /// Installs the handlers.
    pub fn new() -> io::Result<Self> {
        Ok(Self(ctrl_c()?, ctrl_break()?))
    }

    /// Waits for the next event. Cancel safe.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
            () = STOP_REQUEST.notified() => {}
        }
    }
}

/// Receives the closing of the console, after which the process has 5 s to exit.
pub type Hangups = CtrlClose;

/// Installs that handler.
pub fn hangups() -> io::Result<Hangups> {
    ctrl_close()
}

/// There is no such event.
pub fn reload_requests() -> io::Result<Option<Hangups>> {
    Ok(None)
}

/// Windows Terminal interprets them by default, but the classic console does not.
pub fn has_escape_sequences() -> bool {
    env::var_os("WT_SESSION").is_some()
}

/// The name of this machine.
pub fn host_name() -> String {
    env::var("COMPUTERNAME").unwrap_or_default()
}

/// Users have no numbers.
pub fn own_user() -> Option<u32> {
    None
}

/// If the mode allows only the owner, so does the file's access control list. Otherwise the file inherits its directory's.
pub fn create_file(path: &Path, mode: Option<u32>) -> io::Result<File> {
    // Without sharing, no process can open it for reading before it is restricted.
    let file = File::options()
        .write(true)
        .create_new(true)
        .share_mode(0)
        .open(path)?;
    if mode.is_some_and(|mode| mode & 0o077 == 0) {
        // The owner is only the second choice: in an elevated terminal, it is the group of administrators.
        let user = output_of(system_program("whoami.exe").args(["/user", "/fo", "csv", "/nh"]))?;
        let sid = user.rsplit('"').find(|field| field.starts_with("S-1-"));
        restrict(path, &[format!("*{}:F", sid.unwrap_or(OWNER_RIGHTS))])?;
    }
    Ok(file)
}

/// Replaces the inherited permissions of a file or directory with these grants, in the syntax of `icacls`.
pub fn restrict(path: &Path, grants: &[String]) -> io::Result<()> {
    let mut command = system_program("icacls.exe");
    command
        .arg(std::path::absolute(path)?)
        .args(["/inheritance:r", "/grant:r"])
        .args(grants);
    output_of(&mut command).map(drop)
}

/// A lookup by name would prefer a file beside this executable, such as one in the Downloads directory.
fn system_program(name: &str) -> Command {
    let root = env::var_os("SystemRoot").unwrap_or_else(|| r"C:\Windows".into());
    Command::new(Path::new(&root).join("System32").join(name))
}

fn output_of(command: &mut Command) -> io::Result<String> {
    let cause = match command.output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    let program = command.get_program().display();
    Err(io::Error::other(format!(
        "cannot restrict access to it, because {program} failed: {cause}"
    )))
}

/// The directory inherits the permissions of the user's profile.
pub fn create_state_directory(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

/// Has no effect: no node reads the file.
pub fn restore_owner(_path: &Path, _replaced: &Metadata) -> io::Result<()> {
    Ok(())
}

/// Not available in stable Rust.
pub fn inode(_file: &Metadata) -> Option<(u64, u64)> {
    None
}

/// There is no limit.
pub fn open_files_limit() -> Option<u64> {
    None
}

/// There is no limit.
pub fn raise_open_files_limit() -> io::Result<()> {
    Ok(())
}

/// Handles are not counted.
pub fn descriptor_number(_socket: &impl AsSocket) -> u64 {
    0
}

/// Handles are not counted.
pub fn next_descriptor_number() -> io::Result<u64> {
    Ok(0)
}

/// That is the default. SO_REUSEADDR would let two listeners share a port.
pub fn allow_rebind(_socket: &TcpSocket) -> io::Result<()> {
    Ok(())
}

/// Always fails with `Unsupported`.
pub async fn connect_unix(_path: &Path) -> io::Result<UnixStream> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "Unix sockets are not supported on Windows",
    ))
}

/// There are no such sockets.
pub fn unix_listener_user(_path: &Path) -> Option<u32> {
    None
}

/// There are no Unix sockets.
pub fn unix_peer_user(_stream: &UnixStream) -> Option<u32> {
    None
}

/// Whether a file is a directory. The user's profile has none of other users.
pub fn is_own_directory(file: &Metadata) -> bool {
    file.is_dir()
}

/// Does nothing, because a directory inherits the permissions of the user's profile.
pub fn make_private(_directory: &Path) -> io::Result<()> {
    Ok(())
}

/// Only administrators may flush a volume.
pub fn sync_filesystem(_file: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
