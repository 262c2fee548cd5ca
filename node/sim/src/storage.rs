//! The `--restore` and `--save` of simulated workers, which keep each session's sum in one archive per serial.

use crate::cluster::Cluster;
use crate::function::Function;
use crate::sidecar::Sidecar;
use crate::worker::Worker;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_sidecar::worker::shell::{Job, Runner};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The storage that all workers share. Clones share it.
#[derive(Clone, Default)]
pub struct Storage(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The sums, by key and serial.
    archives: BTreeMap<String, BTreeMap<String, i64>>,
    commands: BTreeMap<String, Commands>,
    runs: Vec<Run>,
}

/// The behavior of one worker's commands.
#[derive(Clone, Copy, Debug, Default)]
pub struct Commands {
    /// The duration of a restore.
    pub restore_time: Duration,
    /// The duration of a save.
    pub save_time: Duration,
    /// Restores fail.
    pub restore_fails: bool,
    /// Saves fail.
    pub save_fails: bool,
}

/// One run of a command.
#[derive(Clone, Debug)]
pub struct Run {
    /// It is a save, and not a restore.
    pub is_save: bool,
    /// The worker's name.
    pub worker: String,
    /// `PONTOON_SESSION_ID`.
    pub session: String,
    /// `PONTOON_SESSION_KEY`.
    pub key: String,
    /// `PONTOON_SESSION_SERIAL`.
    pub serial: String,
    /// Its start.
    pub began: Instant,
    /// Its end, if it has succeeded.
    pub succeeded: Option<Instant>,
    /// It has ended with an error.
    pub has_failed: bool,
}

impl Storage {
    /// The output of a command that fails.
    pub const ERROR: &str = "the bucket is unreachable";

    /// As [`Sidecar::start`], with both commands.
    pub fn start(
        &self,
        cluster: &Cluster,
        function: &Function,
        worker: &Worker,
        flags: &[&str],
    ) -> Sidecar {
        let on_end = format!("http://{}{}", Worker::ADDRESS, Worker::ENDED);
        let flags = [
            &[
                "--restore",
                "restore",
                "--save",
                "save",
                "--on-end",
                &on_end,
            ],
            flags,
        ]
        .concat();
        let runner = Machine {
            storage: self.clone(),
            worker: worker.clone(),
        };
        Sidecar::start_with_runner(cluster, function, worker, &flags, Some(Arc::new(runner)))
    }

    /// Changes the commands that a worker starts from now on.
    pub fn change(&self, worker: &Worker, change: impl FnOnce(&mut Commands)) {
        change(
            self.0
                .lock()
                .commands
                .entry(worker.name.clone())
                .or_default(),
        );
    }

    /// All runs so far, in the order of their starts.
    pub fn runs(&self) -> Vec<Run> {
        self.0.lock().runs.clone()
    }

    /// Whether a save of this session has succeeded.
    pub fn has_saved(&self, session: &str) -> bool {
        let is_save = |run: &Run| run.is_save && run.session == session && run.succeeded.is_some();
        self.0.lock().runs.iter().any(is_save)
    }
}

/// Runs the commands of one worker.
struct Machine {
    storage: Storage,
    worker: Worker,
}

impl std::fmt::Debug for Machine {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.worker.name)
    }
}

impl Runner for Machine {
    fn run<'a>(&'a self, job: Job<'a>) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let variable = |suffix| {
                let (_, value) = job
                    .variables
                    .iter()
                    .find(|(name, _)| name.ends_with(suffix))
                    .expect("a variable");
                value.to_string_lossy().into_owned()
            };
            let run = Run {
                is_save: job.command == "save",
                worker: self.worker.name.clone(),
                session: variable("_ID"),
                key: variable("_KEY"),
                serial: variable("_SERIAL"),
                began: clock::now(),
                succeeded: None,
                has_failed: false,
            };
            let (number, commands) = {
                let mut state = self.storage.0.lock();
                state.runs.push(run.clone());
                (
                    state.runs.len() - 1,
                    state.commands.get(&run.worker).copied().unwrap_or_default(),
                )
            };
            let (time, fails) = if run.is_save {
                (commands.save_time, commands.save_fails)
            } else {
                (commands.restore_time, commands.restore_fails)
            };
            // A restore chooses its archive first, and a save's is visible only at its end.
            let newest = |state: &State| Some(*state.archives.get(&run.key)?.last_key_value()?.1);
            let newest = newest(&self.storage.0.lock()).unwrap_or_default();
            job.cancel
                .run_until_cancelled(sleep(time))
                .await
                .ok_or("killed")?;
            let mut state = self.storage.0.lock();
            if fails {
                job.output
                    .inspect(|output| output.push(Storage::ERROR.as_bytes()));
                state.runs[number].has_failed = true;
                return Err("exit status: 1".to_owned());
            }
            state.runs[number].succeeded = Some(clock::now());
            if run.is_save {
                let sum = self.worker.edit_sum(&run.session, |sum| *sum);
                state
                    .archives
                    .entry(run.key)
                    .or_default()
                    .insert(run.serial, sum);
            } else {
                self.worker.edit_sum(&run.session, |sum| *sum = newest);
            }
            Ok(())
        })
    }
}
