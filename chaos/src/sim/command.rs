//! The `sim` command: it runs seeds, sums up their coverage, and prints how to repeat a failed one.
//!
//! Each seed runs in a child process. So no memory, open file or static outlives a run, and an abort fails only its seed.

use super::coverage::Coverage;
use super::{Bug, Verdict};
use crate::error::Error;
use clap::ValueEnum as _;
use nix::time::ClockId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Once};
use std::thread;
use std::time::{Duration, Instant};

/// A run is stuck if it computes, or is blocked, for this long. Simulated time stands still while a task never waits.
const STUCK_AFTER: Duration = Duration::from_secs(600);

/// A run that uses less CPU than this within [`STUCK_AFTER`] is blocked. Even at the lowest priority, it gets several times as much.
const BLOCKED_BELOW: Duration = Duration::from_millis(10);

/// The stack of a run. The futures of a debug build are large.
const STACK_BYTES: usize = 16 << 20;

/// The variable from which `pontoon-sim` reads its log filter.
const LOG_VARIABLE: &str = "PONTOON_SIM_LOG";

/// The arguments of `sim`.
#[derive(clap::Args, Debug, Clone)]
pub struct Options {
    /// Number of seeds to run [default: 200; with --seed: only that seed, and its trace is printed]
    #[arg(long)]
    pub seeds: Option<u64>,
    /// First seed [default: 1]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Inject a bug, which the checks must detect
    #[arg(long, value_enum)]
    pub bug: Option<Bug>,
    /// Run only the pool of workers, on a cluster without other faults
    #[arg(long, conflicts_with = "bug")]
    pub pool: bool,
    /// Run only named sessions, with partitions and a rollout
    #[arg(long, conflicts_with_all = ["bug", "pool"])]
    pub names: bool,
    /// Run only lasting cuts between pairs of nodes
    #[arg(long, conflicts_with_all = ["bug", "pool", "names"])]
    pub detours: bool,
    /// Run only lost quorums, unusable and damaged disks, and restores, on one to three nodes
    #[arg(long, conflicts_with_all = ["bug", "pool", "names", "detours"])]
    pub outages: bool,
    /// Run only users who pause, sleep and return, on full pools with weights, --recycle and restarts of nodes
    #[arg(long, conflicts_with_all = ["bug", "pool", "names", "detours", "outages"])]
    pub sessions: bool,
    /// Run only partitions of regions that are up to 400 ms apart, which sessions must survive
    #[arg(long, conflicts_with_all = ["bug", "pool", "names", "detours", "outages", "sessions"])]
    pub partitions: bool,
    /// Run only sessions whose state is saved, with failing storage, restarts and partitions
    #[arg(long, conflicts_with_all = ["bug", "pool", "names", "detours", "outages", "sessions", "partitions"])]
    pub saves: bool,
    /// Print the log of all processes to stderr, with a filter such as info,pontoon_scheduler=debug
    #[arg(long, requires = "seed", conflicts_with = "seeds")]
    pub log: Option<String>,
    /// File in which the event counters of mixed seeds add up over several commands, for the limits that need 1,000 seeds
    #[arg(long, value_name = "PATH", requires = "seeds",
          conflicts_with_all = ["bug", "pool", "names", "detours", "outages", "sessions", "partitions", "saves"])]
    pub coverage: Option<PathBuf>,
    /// Number of concurrent runs
    #[arg(long, default_value_t = 2)]
    pub jobs: usize,
    /// Run --seed in this process, and print its result as JSON
    #[arg(long, hide = true, requires = "seed")]
    pub in_process: bool,
}

/// The results of many runs.
#[derive(Default)]
struct Summary {
    coverage: Coverage,
    durations: Vec<Duration>,
    failures: BTreeMap<u64, String>,
}

/// Runs the seeds, and returns the trace of a single one or the summary of many.
///
/// # Errors
///
/// If a run has failed, or all together did too little.
pub fn command(options: &Options) -> Result<String, Error> {
    let first = options.seed.unwrap_or(1);
    let (output, errors) = match (options.seed, options.seeds) {
        _ if options.in_process => {
            let json = serde_json::to_string(&run_in_process(first, options)?);
            return json.map_err(|error| Error(error.to_string()));
        }
        (Some(seed), None) => describe_run(seed, run_child(seed, options)?),
        (_, seeds) => describe_summary(
            run_many(first..first + seeds.unwrap_or(200), options)?,
            options,
        ),
    };
    if errors.is_empty() {
        return Ok(output);
    }
    print!("{output}");
    Err(Error(errors.join("\n")))
}

fn run_in_process(seed: u64, options: &Options) -> Result<Verdict, Error> {
    let verdict = Arc::<Mutex<Verdict>>::default();
    let bug = options.bug;
    let shared = Arc::clone(&verdict);
    let (sender, receiver) = mpsc::sync_channel(1);
    report_first_panic(Arc::clone(&verdict), options.log.is_some());
    let thread = thread::Builder::new()
        .name("chaos".into())
        .stack_size(STACK_BYTES);
    let Options {
        pool,
        names,
        detours,
        outages,
        sessions,
        partitions,
        saves,
        ..
    } = *options;
    let run = move || {
        if pool {
            super::run_scenario(seed, shared, super::pool::check_alone)
        } else if names {
            super::run_scenario(seed, shared, super::names::check)
        } else if sessions {
            super::run_scenario(seed, shared, super::sessions::check)
        } else if saves {
            super::run_scenario(seed, shared, super::saves::check)
        } else if partitions {
            super::run_scenario(seed, shared, super::partitions::check)
        } else if detours {
            super::run_scenario(seed, shared, super::detours::check_alone)
        } else if outages || (bug.is_none() && super::outages::is_drawn(seed)) {
            super::run_scenario(seed, shared, super::outages::check)
        } else {
            super::run(seed, bug, shared)
        }
    };
    thread.spawn(move || sender.send(run()))?;
    let result = loop {
        let before = cpu_time()?;
        let result = receiver.recv_timeout(STUCK_AFTER);
        if !matches!(result, Err(RecvTimeoutError::Timeout)) || is_stuck(before, cpu_time()?) {
            break result;
        }
    };
    let mut verdict = verdict.lock().clone();
    let failure = match result {
        Ok(log) if options.log.is_some() => {
            eprint!("{log}");
            None
        }
        Ok(_) | Err(RecvTimeoutError::Disconnected) => None,
        Err(RecvTimeoutError::Timeout) => Some(format!(
            "stuck: the run has computed, or has been blocked, for {STUCK_AFTER:?}"
        )),
    };
    verdict.failure = verdict.failure.or(failure);
    Ok(verdict)
}

/// The CPU time of this process.
fn cpu_time() -> std::io::Result<Duration> {
    Ok(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?.into())
}

/// Whether a run is stuck, by its CPU time before and after a wait of [`STUCK_AFTER`]. On a busy machine it may only be slow.
fn is_stuck(before: Duration, after: Duration) -> bool {
    after >= STUCK_AFTER || after - before < BLOCKED_BELOW
}

/// Records a panic as the failure, and prints the result and the log immediately, because a second panic would abort the process.
fn report_first_panic(verdict: Arc<Mutex<Verdict>>, prints_log: bool) {
    let default = std::panic::take_hook();
    let first = Once::new();
    std::panic::set_hook(Box::new(move |panic| {
        if prints_log {
            first.call_once(|| eprint!("{}", pontoon_sim::current_log().unwrap_or_default()));
        }
        if let Some(mut verdict) = verdict.try_lock() {
            verdict.failure.get_or_insert(format!("panic: {panic}"));
            println!("{}", serde_json::to_string(&*verdict).unwrap_or_default());
        }
        default(panic);
    }));
}

fn run_child(seed: u64, options: &Options) -> Result<Verdict, Error> {
    let mut child = Command::new(std::env::current_exe()?);
    child.args(arguments(seed, options)).arg("--in-process");
    if let Some(filter) = &options.log {
        child.args(["--log", filter]).env(LOG_VARIABLE, filter);
    }
    let output = child.stderr(Stdio::inherit()).output()?;
    let first_line = output.stdout.split(|byte| *byte == b'\n').next();
    Ok(
        serde_json::from_slice(first_line.unwrap_or_default()).unwrap_or_else(|_| Verdict {
            failure: Some(format!("crash: {}", output.status)),
            ..Verdict::default()
        }),
    )
}

/// The arguments that run one seed.
fn arguments(seed: u64, options: &Options) -> Vec<String> {
    let mut arguments = vec!["sim".to_owned(), "--seed".to_owned(), seed.to_string()];
    if let Some(bug) = options.bug.and_then(|bug| bug.to_possible_value()) {
        arguments.extend(["--bug".to_owned(), bug.get_name().to_owned()]);
    }
    arguments.extend(options.pool.then(|| "--pool".to_owned()));
    arguments.extend(options.names.then(|| "--names".to_owned()));
    arguments.extend(options.detours.then(|| "--detours".to_owned()));
    arguments.extend(options.outages.then(|| "--outages".to_owned()));
    arguments.extend(options.sessions.then(|| "--sessions".to_owned()));
    arguments.extend(options.partitions.then(|| "--partitions".to_owned()));
    arguments.extend(options.saves.then(|| "--saves".to_owned()));
    arguments
}

fn describe_failure(seed: u64, options: &Options, failure: &str) -> String {
    let arguments = arguments(seed, options).join(" ");
    format!("seed {seed}: {failure}\n  repeat with: cargo run -p pontoon-chaos -- {arguments}")
}

#[expect(clippy::disallowed_methods, reason = "it measures real time")]
fn run_many(seeds: Range<u64>, options: &Options) -> Result<Summary, Error> {
    let seeds = Mutex::new(seeds);
    let earlier = options.coverage.as_deref().map(Coverage::load);
    let summary = Mutex::new(Summary {
        coverage: earlier.transpose()?.unwrap_or_default(),
        ..Summary::default()
    });
    let next = || seeds.lock().next();
    let work = || -> Result<(), Error> {
        while let Some(seed) = next() {
            let start = Instant::now();
            let verdict = run_child(seed, options)?;
            let mut summary = summary.lock();
            summary.durations.push(start.elapsed());
            summary.coverage.add(seed, verdict.counters);
            if let Some(failure) = verdict.failure {
                let failure = describe_failure(seed, options, &failure);
                eprintln!("{failure}");
                summary.failures.insert(seed, failure);
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        let jobs: Vec<_> = (0..options.jobs.max(1))
            .map(|_| scope.spawn(work))
            .collect();
        jobs.into_iter()
            .try_for_each(|job| job.join().expect("a job doesn't panic"))
    })?;
    let summary = summary.into_inner();
    if let Some(path) = &options.coverage {
        summary.coverage.save(path)?;
    }
    Ok(summary)
}

/// Returns the output and the errors.
fn describe_run(seed: u64, verdict: Verdict) -> (String, Vec<String>) {
    let mut output = verdict.trace;
    for (event, count) in &verdict.counters {
        writeln!(output, "{count:>9} {event}").ok();
    }
    let errors = verdict
        .failure
        .map(|failure| format!("seed {seed}: {failure}"));
    (output, errors.into_iter().collect())
}

/// Returns the output and the errors.
fn describe_summary(mut summary: Summary, options: &Options) -> (String, Vec<String>) {
    summary.durations.sort_unstable();
    let runs = summary.durations.len();
    let failed = summary.failures.len();
    let [median, p95] = [50, 95].map(|percent| {
        summary
            .durations
            .get(runs * percent / 100)
            .copied()
            .unwrap_or_default()
    });
    let coverage = &summary.coverage;
    let output = format!(
        "{runs} seeds, {failed} failed; a seed takes {median:.2?} (median), {p95:.2?} (p95)\n{coverage}"
    );
    let mut errors: Vec<String> = summary.failures.into_values().take(1).collect();
    if options.bug.is_none()
        && !(options.pool
            || options.names
            || options.detours
            || options.outages
            || options.sessions
            || options.partitions
            || options.saves)
    {
        errors.extend(coverage.violations(options.coverage.is_some()));
    }
    (output, errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starved_run_is_not_stuck_but_a_spinning_or_blocked_one_is() {
        for (before, after, expected) in [(0, 1, false), (590, 1_180, true), (3, 3, true)] {
            let [before, after] = [before, after].map(Duration::from_secs);
            assert_eq!(is_stuck(before, after), expected, "{before:?} {after:?}");
        }
    }
}
