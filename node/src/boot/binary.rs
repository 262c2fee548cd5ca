//! The path at which the node's binary is installed, and whether another file has replaced the running one.

use pontoon_findings::Kind;
use pontoon_net::platform;
use pontoon_proto::peer::Warning;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug)]
pub(super) struct Binary {
    pub(super) path: PathBuf,
    /// The device and inode of the running file. No other can get them while it runs.
    running: Option<(u64, u64)>,
}

impl Binary {
    /// That of a node's first process. A symbolic link in its path may point to another release later.
    pub(super) fn of_first_process() -> Self {
        let running = file_id(&platform::own_executable());
        let executed = platform::executed_path().and_then(|path| std::path::absolute(path).ok());
        let is_usable = |path: &PathBuf| {
            file_id(path) == running && !path.starts_with("/proc") && !path.starts_with("/dev")
        };
        let path = executed
            .filter(is_usable)
            .or_else(|| std::env::current_exe().ok());
        Self {
            path: path.unwrap_or_default(),
            running,
        }
    }

    pub(super) fn at(path: PathBuf) -> Self {
        Self {
            path,
            running: file_id(&platform::own_executable()),
        }
    }

    pub(super) fn is_replaced(&self) -> bool {
        file_id(&self.path) != self.running
    }

    /// The note for `cluster health` while another binary is installed.
    pub(super) fn note(&self) -> Option<Warning> {
        file_id(&self.path)
            .filter(|installed| Some(*installed) != self.running)
            .map(|_| Warning {
                what: format!(
                    "the installed binary {} differs from the running one",
                    self.path.display()
                ),
                cure: if cfg!(target_os = "linux") {
                    "run `pontoon node reload` on its machine"
                } else {
                    "restart it"
                }
                .to_owned(),
                kind: Kind::Setting.into(),
                ..Warning::default()
            })
    }
}

fn file_id(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|file| (file.dev(), file.ino()))
}
