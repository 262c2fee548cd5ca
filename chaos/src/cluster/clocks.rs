//! Adjustable wall clocks for nodes, using libfaketime. Monotonic clocks are not affected, as when an operator or NTP sets a
//! machine's time.

use super::debian::{self, Package};
use super::folder::replace;
use crate::error::Error;
use std::path::{Path, PathBuf};

/// The multi-threaded build of libfaketime.
const LIBRARY: Package = Package {
    name: "libfaketime",
    binary: "usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
};

/// The clocks of all nodes.
#[derive(Clone, Debug)]
pub struct Clocks {
    library: PathBuf,
    folder: PathBuf,
}

impl Clocks {
    /// Finds the library, or unpacks its package below `home`. The clocks' files are in `folder`.
    pub async fn find(home: &Path, folder: &Path) -> Result<Self, Error> {
        Ok(Self {
            library: debian::binary(home, LIBRARY).await?,
            folder: folder.to_owned(),
        })
    }

    /// The environment variables that give a node its clock. The offset is 0 at the node's first start and survives restarts,
    /// because starting a process doesn't correct a machine's clock.
    pub fn environment(&self, node: &str) -> Result<Vec<(&'static str, String)>, Error> {
        if !self.file(node).exists() {
            self.set(node, 0)?;
        }
        Ok(vec![
            ("LD_PRELOAD", self.library.display().to_string()),
            (
                "FAKETIME_TIMESTAMP_FILE",
                self.file(node).display().to_string(),
            ),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ])
    }

    /// Sets a node's clock `seconds` ahead of the real time, or behind it if negative.
    pub fn set(&self, node: &str, seconds: i64) -> Result<(), Error> {
        replace(&self.file(node), &format!("{seconds:+}"))
    }

    /// Whether a process has loaded the library.
    pub fn is_loaded(&self, pid: u32) -> bool {
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
        maps.contains(&*self.library.to_string_lossy())
    }

    fn file(&self, node: &str) -> PathBuf {
        self.folder.join(format!("{node}.clock"))
    }
}
