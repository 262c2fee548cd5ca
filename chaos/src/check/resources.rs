//! Checks the resource usage of nodes and sidecars. Memory, file descriptors, tasks and connections must return to their levels
//! before the run, and no node's peak memory may exceed the scenario's limit.

use super::Verdict;

/// The resources of all nodes and sidecars together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// Memory in bytes.
    pub memory: u64,
    /// Number of open files and sockets.
    pub descriptors: u64,
    /// Number of threads.
    pub threads: u64,
    /// Number of tasks.
    pub tasks: u64,
    /// Number of client connections, calls, tunnels and relays, by the metrics. The relays of idle links don't count.
    pub gauges: u64,
}

/// Number of gauges that count the tunnel of one session: on the node, on the sidecar, and on a relay between them. A session
/// whose client never learned its id is held with its tunnel.
const GAUGES_EACH: u64 = 4;

/// Maximum number of tasks for each connection that may remain.
const TASKS_EACH: u64 = 4;

/// Checks resource growth. The gauges may grow only by `unknown` sessions, whose clients never learned their ids. Threads are
/// only reported, because the runtime keeps blocking threads for ten seconds.
pub fn resources(
    (before, after): (Resources, Resources),
    unknown: usize,
    memory_mib: Option<u64>,
    descriptors: Option<u64>,
) -> Verdict {
    let grown = |before: u64, after: u64| after.saturating_sub(before);
    let memory = grown(before.memory, after.memory) >> 20;
    let more = grown(before.descriptors, after.descriptors);
    let figures = format!(
        "memory {} -> {} MiB, descriptors {} -> {}, threads {} -> {}, tasks {} -> {}, \
         sockets, calls, tunnels and relays {} -> {}",
        before.memory >> 20,
        after.memory >> 20,
        before.descriptors,
        after.descriptors,
        before.threads,
        after.threads,
        before.tasks,
        after.tasks,
        before.gauges,
        after.gauges,
    );
    let over = |value: u64, bound: Option<u64>| bound.is_some_and(|bound| value > bound);
    let leaked = over(memory, memory_mib)
        || over(more, descriptors)
        || over(
            grown(before.tasks, after.tasks),
            descriptors.map(|most| most * TASKS_EACH),
        )
        || after.gauges > before.gauges.saturating_add(unknown as u64 * GAUGES_EACH);
    if leaked { Err(figures) } else { Ok(figures) }
}

/// Checks the memory peak of all nodes.
pub fn peak(bytes: Option<u64>, peak_mib: Option<u64>) -> Verdict {
    let peak = bytes.ok_or_else(|| "no node runs".to_owned())? >> 20;
    let figures = format!("no running node ever used more than {peak} MiB");
    if peak_mib.is_some_and(|most| peak > most) {
        Err(figures)
    } else {
        Ok(figures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_above_the_limit_is_rejected() {
        assert!(peak(Some(100 << 20), Some(100)).is_ok());
        assert!(peak(Some(101 << 20), Some(100)).is_err());
        assert!(peak(None, None).is_err());
    }

    #[test]
    fn growth_above_the_limit_is_rejected() {
        let before = Resources {
            memory: 100 << 20,
            descriptors: 50,
            threads: 8,
            tasks: 100,
            gauges: 2,
        };
        assert!(resources((before, before), 0, Some(0), Some(0)).is_ok());
        let fat = Resources {
            memory: 131 << 20,
            ..before
        };
        assert!(resources((before, fat), 0, Some(30), None).is_err());
        assert!(resources((before, fat), 0, Some(31), None).is_ok());
        let open = Resources {
            descriptors: 54,
            ..before
        };
        assert!(resources((before, open), 0, None, Some(3)).is_err());
        let busy = Resources {
            tasks: 113,
            ..before
        };
        assert!(resources((before, busy), 0, None, Some(3)).is_err());
        let tunnel = Resources {
            gauges: 3,
            ..before
        };
        assert!(resources((before, tunnel), 0, Some(0), None).is_err());
        assert!(resources((before, tunnel), 1, Some(0), None).is_ok());
    }
}
