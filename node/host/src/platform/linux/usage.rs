//! Reads this process's resource usage from `/proc`.

use std::fs;

/// The unit of CPU times in `/proc`, which Linux fixes at 1/100 s (proc_pid_stat(5)).
const TICKS_PER_SECOND: f64 = 100.0;

/// The resident memory of this process.
pub fn resident_bytes() -> Option<f64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(kibibytes.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0)
}

/// The user and system CPU time of this process.
pub fn cpu_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The program's name may contain spaces. Fields 14 and 15 follow it.
    let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    Some(
        fields
            .map(|ticks| ticks.parse::<f64>().ok())
            .sum::<Option<f64>>()?
            / TICKS_PER_SECOND,
    )
}

/// The number of descriptors that this process has open.
pub fn open_files() -> Option<f64> {
    // From Linux 6.2 on, the directory's size is the count, which saves a walk over all sockets.
    Some(match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => fs::read_dir("/proc/self/fd").ok()?.count() as f64,
        count => count as f64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_metrics_have_plausible_values() {
        assert!((1e6..1e10).contains(&resident_bytes().unwrap()));
        assert!((0.0..1e4).contains(&cpu_seconds().unwrap()));
        assert!(open_files().unwrap() >= 3.0);
    }
}
