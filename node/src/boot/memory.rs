//! Derives the default memory budget for flow-control windows from the machine's memory and the cgroup limit.

/// Windows beyond their default size may use 1/`AHEAD` of the usable memory.
const AHEAD: usize = 8;

/// The assumed memory in bytes, if it can't be detected.
const UNKNOWN: usize = 2 << 30;

/// The default for `limits.window_bytes`.
pub(super) fn window_bytes() -> usize {
    usable().unwrap_or(UNKNOWN) / AHEAD
}

/// The machine's memory or the cgroup limit, whichever is smaller.
fn usable() -> Option<usize> {
    let machine = std::fs::read_to_string("/proc/meminfo").ok();
    let machine = machine.as_deref().and_then(total);
    let group = std::fs::read_to_string("/sys/fs/cgroup/memory.max").ok();
    // "max" stands for no limit.
    let group = group.and_then(|text| text.trim().parse().ok());
    machine.into_iter().chain(group).min()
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
    fn the_total_is_read_in_bytes() {
        let text = "MemTotal:        8024572 kB\nMemFree:          210316 kB\n";
        assert_eq!(total(text), Some(8_024_572 << 10));
        assert_eq!(total("MemFree: 1 kB"), None);
        assert!(window_bytes() > 0);
    }
}
