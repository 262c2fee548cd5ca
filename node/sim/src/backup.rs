//! A copy of a simulated node's disk and data directory, with which it can go back in time.

use crate::node::Node;
use pontoon_raft::store::memory::SimulatedDisk;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// A copy of all data of a node.
pub struct Backup {
    /// By their paths in the data directory.
    pub files: BTreeMap<PathBuf, Vec<u8>>,
    /// Its logs.
    pub disk: SimulatedDisk,
}

impl Backup {
    /// Copies the durable data, also of a running node, as a hypervisor does.
    pub fn of(node: &Node) -> Backup {
        let root = node.directory();
        let mut files = BTreeMap::new();
        let mut directories = vec![root.clone()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).expect("a directory") {
                let path = entry.expect("an entry").path();
                if path.is_dir() {
                    directories.push(path);
                } else {
                    let relative = path.strip_prefix(&root).expect("a path below the root");
                    files.insert(relative.to_owned(), fs::read(&path).expect("a file"));
                }
            }
        }
        files.remove(Path::new("lock"));
        Backup {
            files,
            disk: node.disk().copy(),
        }
    }

    /// Replaces the data of a node that is not running.
    pub fn restore(&self, node: &Node) {
        node.wipe();
        node.set_disk(self.disk.copy());
        for (path, content) in &self.files {
            let path = node.directory().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, content).expect("a writable directory");
        }
    }
}
