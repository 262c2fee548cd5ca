//! The entry point of a simulation. Sets up the runtime, seed, network, log and files of one run, and has helpers that wait
//! for a state.

use crate::log::Log;
use crate::machine::{Machine, Process, Site};
use crate::network::Network;
use crate::{millis, secs};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use pontoon_host::Host;
use pontoon_net::clock;
use std::fmt::{Debug, Display};
use std::future::poll_fn;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::{Builder, RngSeed, UnhandledPanic};
use tokio::time::{sleep, timeout};

/// The variable with the seed of [`run`].
const SEED_VARIABLE: &str = "PONTOON_SEED";

/// A run that takes longer in simulated time is stuck.
const RUN_TIMEOUT: Duration = secs(2 * 3600);

/// The timeout of [`Sim::until`]: several elections and a node's loss.
const WAIT_TIMEOUT: Duration = secs(60);

/// The number of log lines that a failed run prints.
const LOG_TAIL: usize = 60;

/// A simulation. Clones share it.
#[derive(Clone)]
pub struct Sim {
    site: Arc<Site>,
    /// The process of the test itself.
    process: Process,
}

/// Runs a test with the seed in `PONTOON_SEED`, or with seed 1.
///
/// # Panics
///
/// If the test or any task panics. It prints the end of the log first.
pub fn run(test: impl AsyncFnOnce(Sim)) {
    let seed = std::env::var(SEED_VARIABLE);
    simulate(
        seed.map_or(1, |seed| seed.parse().expect("a seed is a number")),
        test,
    );
}

/// As [`run`], with a seed and a result.
pub fn simulate<T>(seed: u64, test: impl AsyncFnOnce(Sim) -> T) -> T {
    let mut result = None;
    let slot = &mut result;
    execute(
        seed,
        Box::new(move |sim| async move { *slot = Some(test(sim).await) }.boxed_local()),
    );
    result.expect("the test has finished")
}

/// Not generic, so that it is compiled once.
fn execute<'a>(seed: u64, test: Box<dyn FnOnce(Sim) -> LocalBoxFuture<'a, ()> + 'a>) {
    let directory = temporary_directory();
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .unhandled_panic(UnhandledPanic::ShutdownRuntime)
        .build()
        .expect("a runtime");
    let _context = runtime.enter();
    let site = Arc::new(Site {
        random: Host::new(seed),
        start: clock::now(),
        network: Network::default(),
        log: Log::new(),
        directory: directory.path().to_owned(),
    });
    let process = Machine::new(&site, "test", "").process("test");
    let sim = Sim { site, process };
    let _report = Report {
        seed,
        sim: sim.clone(),
    };
    let mut test = test(sim.clone());
    let hosted = poll_fn(|cx| sim.process.host().enter(|| test.poll_unpin(cx)));
    let finished = runtime.block_on(timeout(RUN_TIMEOUT, hosted));
    finished.expect("the run ends within two hours of simulated time");
}

/// A temporary directory for identities and snapshots. Syncs are free on a tmpfs, but a container's `/dev/shm` may be too small.
fn temporary_directory() -> TempDir {
    let memory = rustix::fs::statvfs("/dev/shm");
    let has_space = memory.is_ok_and(|space| space.f_bavail * space.f_frsize > 256 << 20);
    let in_memory = has_space
        .then(|| tempfile::tempdir_in("/dev/shm").ok())
        .flatten();
    in_memory.unwrap_or_else(|| tempfile::tempdir().expect("a temporary directory"))
}

/// Prints the log if the run fails.
struct Report {
    seed: u64,
    sim: Sim,
}

impl Drop for Report {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let seed = self.seed;
        let log = self.sim.log();
        let skipped = log.lines().count().saturating_sub(LOG_TAIL);
        log.lines()
            .skip(skipped)
            .for_each(|line| eprintln!("{line}"));
        let test = std::thread::current()
            .name()
            .unwrap_or("run")
            .replace("::", ".");
        let path = std::env::temp_dir().join(format!("pontoon-sim-{test}-{seed}.log"));
        if std::fs::write(&path, log).is_ok() {
            eprintln!("the whole log is in {}", path.display());
        }
        eprintln!(
            "failed after {:?}; {SEED_VARIABLE}={seed} repeats this run",
            self.sim.elapsed()
        );
    }
}

impl Sim {
    /// The network.
    pub fn network(&self) -> &Network {
        &self.site.network
    }

    /// Adds a machine with an address of its own.
    pub fn machine(&self, name: &str, region: &str) -> Machine {
        Machine::new(&self.site, name, region)
    }

    /// The process of the test. Its machine is in no region.
    pub fn process(&self) -> &Process {
        &self.process
    }

    /// A directory that is removed after the run.
    pub fn directory(&self) -> &Path {
        &self.site.directory
    }

    /// The simulated time since the start of the run.
    pub fn elapsed(&self) -> Duration {
        self.site.start.elapsed()
    }

    /// A number below `end`, from the seed.
    pub fn below(&self, end: usize) -> usize {
        (self.site.random.random() % end as u64) as usize
    }

    /// Adds a line to the log.
    pub fn note(&self, text: impl Display) {
        self.site.log.add("test".into(), text.to_string());
    }

    /// The log of all processes. The name of [`Sim::directory`] is replaced by `~`, because it differs between runs.
    pub fn log(&self) -> String {
        let text = self.site.log.text(None);
        text.replace(&*self.directory().to_string_lossy(), "~")
    }

    /// Lets simulated time pass.
    pub async fn advance(&self, duration: Duration) {
        sleep(duration).await;
    }

    /// Polls `check` until it returns a value.
    ///
    /// # Panics
    ///
    /// After 60 s, with `what` as the message.
    pub async fn until<T>(&self, what: &str, check: impl AsyncFnMut() -> Option<T>) -> T {
        self.within(WAIT_TIMEOUT, what, check).await
    }

    /// As [`Sim::until`], with another timeout.
    pub async fn within<T>(
        &self,
        limit: Duration,
        what: &str,
        mut check: impl AsyncFnMut() -> Option<T>,
    ) -> T {
        self.retry(limit, what, async || check().await.ok_or(()))
            .await
    }

    /// As [`Sim::within`]; the message of the panic includes the last error.
    pub async fn retry<T, E: Debug>(
        &self,
        limit: Duration,
        what: &str,
        mut check: impl AsyncFnMut() -> Result<T, E>,
    ) -> T {
        let start = clock::now();
        loop {
            let result = check().await;
            let waited = start.elapsed();
            match result {
                Ok(value) if waited <= limit => return value,
                Ok(_) => panic!("{what}: only after {waited:?}, and the limit is {limit:?}"),
                Err(error) if waited >= limit => panic!("{what}: not within {limit:?}: {error:?}"),
                // Long waits poll less often, because each check costs real time. A check that begins at the limit ends too late.
                Err(_) => {
                    sleep(
                        (waited / 10)
                            .clamp(millis(10), millis(500))
                            .min((limit - waited) / 2 + millis(1)),
                    )
                    .await
                }
            }
        }
    }
}
