//! The path at which the node's binary is installed, and whether another file has replaced the running one.

use pontoon_findings::Kind;
use pontoon_net::platform;
use pontoon_proto::peer::Warning;
use std::ffi::OsStr;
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
        // Not `AT_EXECFN`: rustix reads the kernel's copy of it, and crashes under Valgrind, which has moved the original.
        let name = std::env::args_os().next().unwrap_or_default();
        let search_path = std::env::var_os("PATH").unwrap_or_default();
        let is_usable = |path: &PathBuf| {
            file_id(path) == running && !path.starts_with("/proc") && !path.starts_with("/dev")
        };
        let path = candidates(name.as_ref(), &search_path)
            .into_iter()
            .filter_map(|path| std::path::absolute(path).ok())
            .find(is_usable)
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

/// The paths at which a shell looks for the program `name`.
fn candidates(name: &Path, search_path: &OsStr) -> Vec<PathBuf> {
    if name.components().count() > 1 {
        return vec![name.to_owned()];
    }
    Vec::from_iter(std::env::split_paths(search_path).map(|directory| directory.join(name)))
}

fn file_id(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|file| (file.dev(), file.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bare_name_is_looked_up_in_the_search_path() {
        let paths = |name: &str| candidates(name.as_ref(), "/a:/b".as_ref());
        assert_eq!(
            paths("pontoon"),
            ["/a/pontoon", "/b/pontoon"].map(PathBuf::from)
        );
        for name in ["./pontoon", "bin/pontoon", "/pontoon"] {
            assert_eq!(paths(name), [PathBuf::from(name)]);
        }
    }
}
