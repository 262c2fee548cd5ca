//! Fallbacks for inspecting processes: none is visible.

use std::io::{self, IsTerminal as _};
use std::iter;

/// No processes are visible.
pub fn command_line(_pid: u32) -> Vec<u8> {
    Vec::new()
}

/// No processes are visible.
pub fn process_user(_pid: u32) -> Option<u32> {
    None
}

/// No processes are visible.
pub fn parent(_pid: u32) -> Option<u32> {
    None
}

/// No processes are visible.
pub fn inspecting_user(_pid: u32) -> Option<u32> {
    None
}

/// No processes are visible.
pub fn pids() -> impl Iterator<Item = u32> {
    iter::empty()
}

/// No processes are visible.
pub fn children(_pid: u32) -> Vec<u32> {
    Vec::new()
}

/// No processes are visible.
pub fn process_identity(_pid: u32) -> Option<String> {
    None
}

/// Not available.
pub fn boot_id() -> Option<String> {
    None
}

/// No processes are visible, so there is no such value.
pub enum ExitWatch {}

impl ExitWatch {
    /// Always `None`.
    pub fn new(_pid: u32) -> Option<Self> {
        None
    }

    /// Can't be called.
    pub async fn exited(&self) {
        match *self {}
    }
}

/// Has no effect: other processes of this user can read this one's environment.
pub fn protect_memory() -> io::Result<()> {
    Ok(())
}

/// Known only if the output is a terminal, which `nohup` would have redirected.
pub fn ignores_hangup() -> Option<bool> {
    io::stdout().is_terminal().then_some(false)
}

/// Has no effect: a descendant that leaves its process group is lost.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// Not measured.
pub fn resident_bytes() -> Option<f64> {
    None
}

/// Not measured.
pub fn cpu_seconds() -> Option<f64> {
    None
}

/// The number of descriptors that this process has open; not measured on Windows.
pub fn open_files() -> Option<f64> {
    Some(std::fs::read_dir("/dev/fd").ok()?.count() as f64)
}
