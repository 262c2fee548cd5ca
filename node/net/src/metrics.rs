//! The metrics of the process itself. The types and the text format are in [`pontoon_proto::metrics`].

pub use pontoon_proto::metrics::*;

use rustix::process::{Resource, getrlimit};
use std::fs;

/// The unit of CPU times in `/proc`, which Linux fixes at 1/100 s (proc_pid_stat(5)).
const TICKS_PER_SECOND: f64 = 100.0;

/// Writes the number of tasks of this process.
pub fn tasks(out: &mut String) {
    let name = "pontoon_tasks";
    header(out, name, "Tasks of the process.", "gauge");
    let runtime = tokio::runtime::Handle::try_current();
    let alive = runtime.map_or(0, |runtime| runtime.metrics().num_alive_tasks());
    sample(out, name, &[], alive as f64);
}

/// Writes the build, and the usage of memory, CPU and files under the names of Prometheus's client libraries.
pub fn process(out: &mut String) {
    let name = "pontoon_build_info";
    header(
        out,
        name,
        "Always 1; the label is the version of the program.",
        "gauge",
    );
    sample(out, name, &[("version", env!("CARGO_PKG_VERSION"))], 1.0);
    type Read = fn() -> Option<f64>;
    let metrics: [(&str, &str, &str, Read); 4] = [
        (
            "process_resident_memory_bytes",
            "gauge",
            "Resident memory.",
            resident_bytes,
        ),
        (
            "process_cpu_seconds_total",
            "counter",
            "User and system CPU time.",
            cpu_seconds,
        ),
        (
            "process_open_fds",
            "gauge",
            "Open file descriptors.",
            open_files,
        ),
        (
            "process_max_fds",
            "gauge",
            "The limit on open file descriptors.",
            || Some(getrlimit(Resource::Nofile).current? as f64),
        ),
    ];
    for (name, kind, help, read) in metrics {
        header(out, name, help, kind);
        // Real values would keep a simulation from replaying.
        if !pontoon_host::is_simulated()
            && let Some(value) = read()
        {
            sample(out, name, &[], value);
        }
    }
}

fn resident_bytes() -> Option<f64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(kibibytes.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0)
}

fn cpu_seconds() -> Option<f64> {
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

fn open_files() -> Option<f64> {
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
