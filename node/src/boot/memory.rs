//! Derives the default memory budgets from the machine's memory and the limits of the process's cgroup.

use crate::config::raw::Limits;
use std::fs;
use std::path::Path;

/// The assumed memory in bytes, if it can't be detected.
const UNKNOWN: usize = 2 << 30;

/// A node's budgets, in bytes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Budgets {
    /// `limits.window_bytes`.
    pub(super) windows: usize,
    /// `limits.memory_bytes`.
    pub(super) calls: usize,
}

impl Budgets {
    pub(super) fn of(limits: &Limits) -> Self {
        Self::within(limits, usable(Path::new("/")).unwrap_or(UNKNOWN))
    }

    fn within(limits: &Limits, usable: usize) -> Self {
        let windows = limits
            .window_bytes
            .map_or(usable / 8, |bytes| bytes as usize);
        // A reload may double it.
        let default = (usable / 5 * 2).max(windows + limits.buffer_bytes as usize);
        Self {
            windows,
            calls: limits.memory_bytes.map_or(default, |bytes| bytes as usize),
        }
    }
}

/// The smallest of the machine's memory and the limits of the process's cgroup and its ancestors, in the file system at `root`.
fn usable(root: &Path) -> Option<usize> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = total(&read(Path::new("proc/meminfo")));
    let groups = read(Path::new("proc/self/cgroup"));
    let files =
        groups
            .lines()
            .filter_map(|line| match line.split_once(':')?.1.split_once(":/")? {
                ("", group) => Some(("sys/fs/cgroup", group, "memory.max")),
                ("memory", group) => Some(("sys/fs/cgroup/memory", group, "memory.limit_in_bytes")),
                _ => None,
            });
    let files = files.flat_map(|(mount, group, name)| {
        Path::new(group)
            .ancestors()
            .map(move |group| Path::new(mount).join(group).join(name))
    });
    // "max" stands for no limit.
    files
        .filter_map(|file| read(&file).trim().parse().ok())
        .chain(machine)
        .min()
}

/// Parses `MemTotal`, which is in KiB, and returns bytes.
fn total(meminfo: &str) -> Option<usize> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: usize = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_mem_1_usable_memory_is_the_smallest_limit_of_the_machine_and_the_own_cgroup() {
        let root = tempfile::tempdir().unwrap();
        let groups = "proc/self/cgroup";
        for (file, text, expected) in [
            (groups, "0::/system.slice/pontoon.service\n", None),
            (
                "proc/meminfo",
                "MemTotal:        8024572 kB\nMemFree:          210316 kB\n",
                Some(8_024_572 << 10),
            ),
            (
                "sys/fs/cgroup/system.slice/pontoon.service/memory.max",
                "max\n",
                Some(8_024_572 << 10),
            ),
            ("sys/fs/cgroup/system.slice/memory.max", "900\n", Some(900)),
            (
                "sys/fs/cgroup/system.slice/pontoon.service/memory.max",
                "800\n",
                Some(800),
            ),
            (
                "sys/fs/cgroup/memory/memory.limit_in_bytes",
                "700\n",
                Some(800),
            ),
            (
                groups,
                "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n",
                Some(700),
            ),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            assert_eq!(usable(root.path()), expected, "{file}");
        }
    }

    #[test]
    fn c_mem_1_default_is_two_fifths_and_covers_the_other_budgets() {
        for (usable, windows, calls) in [(4_000, 500, 1_600), (512, 64, 320)] {
            let expected = Budgets {
                windows: windows << 20,
                calls: calls << 20,
            };
            assert_eq!(Budgets::within(&Limits::default(), usable << 20), expected);
        }
    }
}
