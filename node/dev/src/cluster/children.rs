//! Starts and stops the child processes of `pontoon dev`. They are never restarted automatically.
//!
//! ```text
//! stopped ──start──▶ running ──stop (SIGTERM), kill (SIGKILL), or by itself──▶ stopped
//! ```
//!
//! Each child has its own process group, so that Ctrl-C reaches only `pontoon dev`, which then stops them in order.
//! Each has a pipe as standard input, and exits when that closes, so that none survives if `pontoon dev` is killed.

use super::Error;
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::tasks::{self, Kind};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::{mpsc, watch};

/// The timeout for stopping a process. It exceeds a node's drain deadline.
const STOP_WITHIN: Duration = Duration::from_secs(40);

/// How long a start waits for a process that may be exiting. SIGKILL takes milliseconds, and this is also the delay
/// before starting a running process fails.
const ENDING_WITHIN: Duration = Duration::from_secs(1);

/// The signals sent after Ctrl-C, each with its timeout: SIGTERM, a second one that skips the drain, then SIGKILL.
/// Clean exits take milliseconds, and calls are not waited for, because they are the user's own.
const END_STEPS: [(Signal, Duration); 3] = [
    (Signal::TERM, Duration::from_secs(1)),
    (Signal::TERM, Duration::from_secs(4)),
    (Signal::KILL, Duration::from_secs(10)),
];

/// Maximum number of unread reports of exits: more than there are processes.
const EXITS_MAX: usize = 1024;

/// The name, arguments and log file of a process.
#[derive(Clone, Debug)]
pub(super) struct Spec {
    pub(super) name: String,
    /// Without `--exit-with-stdin`, which a process started by hand must not have.
    pub(super) arguments: Vec<String>,
    pub(super) log: PathBuf,
}

/// An unexpected exit.
#[derive(Debug)]
pub(super) struct Exit {
    pub(super) name: String,
    pub(super) pid: u32,
    pub(super) how: String,
    pub(super) log: PathBuf,
}

/// The processes by name.
#[derive(Clone)]
pub(super) struct Children {
    program: PathBuf,
    processes: Arc<Mutex<BTreeMap<String, Process>>>,
    exits: mpsc::Sender<Exit>,
}

struct Process {
    spec: Spec,
    running: Option<Running>,
}

#[derive(Clone)]
struct Running {
    pid: u32,
    /// Set before a process is asked to end, so that its exit is not reported.
    asked: Arc<std::sync::atomic::AtomicBool>,
    signals: mpsc::Sender<Signal>,
    ended: watch::Receiver<Option<String>>,
}

impl Children {
    /// Creates an empty set of children of `program`. The receiver gets their unexpected exits.
    pub(super) fn new(program: PathBuf) -> (Self, mpsc::Receiver<Exit>) {
        let (exits, heard) = mpsc::channel(EXITS_MAX);
        let children = Self {
            program,
            processes: Arc::default(),
            exits,
        };
        (children, heard)
    }

    /// Adds a process and starts it.
    pub(super) fn add(&self, spec: Spec) -> Result<u32, Error> {
        let name = spec.name.clone();
        self.lock().insert(
            name.clone(),
            Process {
                spec,
                running: None,
            },
        );
        self.start(&name)
    }

    /// Waits up to [`ENDING_WITHIN`] for a process that may be exiting.
    ///
    /// A pasted `kill -9 PID` followed by a start is faster than the kernel, which first has to end every thread,
    /// including those blocked on disk I/O.
    pub(super) async fn settle(&self, name: &str) {
        let running = find(&mut self.lock(), name)
            .ok()
            .and_then(|process| process.alive());
        if let Some(running) = running {
            let mut ended = running.ended;
            // After a timeout, the start reports that the process is still running.
            let _ = tokio::time::timeout(ENDING_WITHIN, ended.wait_for(Option::is_some)).await;
        }
    }

    /// Starts a process that does not run.
    pub(super) fn start(&self, name: &str) -> Result<u32, Error> {
        let mut processes = self.lock();
        let process = find(&mut processes, name)?;
        if let Some(running) = process.alive() {
            return Err(Error::new(format!(
                "{name} is already running, as process {}",
                running.pid
            )));
        }
        let running = spawn(&self.program, &process.spec, self.exits.clone())?;
        let pid = running.pid;
        process.running = Some(running);
        Ok(pid)
    }

    /// Signals a running process, waits for it to exit, and describes its exit status.
    pub(super) async fn end(&self, name: &str, signal: Signal) -> Result<String, Error> {
        let running = {
            let mut processes = self.lock();
            let process = find(&mut processes, name)?;
            process
                .alive()
                .ok_or_else(|| Error::new(format!("{name} is not running")))?
        };
        running.signal(signal).await;
        let mut ended = running.ended;
        let how = tokio::time::timeout(STOP_WITHIN, ended.wait_for(Option::is_some)).await;
        match how {
            Ok(how) => Ok(how.ok().and_then(|how| how.clone()).unwrap_or_default()),
            Err(_) => Err(Error::new(format!(
                "{name} (process {}) is still running after {STOP_WITHIN:?}, because it is draining; use `kill` \
                 instead of `stop` to end it immediately",
                running.pid
            ))),
        }
    }

    /// The process id, while it runs.
    pub(super) fn pid(&self, name: &str) -> Option<u32> {
        Some(self.lock().get(name)?.alive()?.pid)
    }

    /// How a process ended, if it has.
    pub(super) fn ended(&self, name: &str) -> Option<String> {
        let processes = self.lock();
        let running = processes.get(name)?.running.as_ref()?;
        running.ended.borrow().clone()
    }

    /// Stops all processes, escalating to SIGKILL, and waits for them to exit.
    pub(super) async fn end_all(&self) {
        let alive: Vec<Running> = self.lock().values().filter_map(Process::alive).collect();
        for (signal, within) in END_STEPS {
            for running in &alive {
                running.signal(signal).await;
            }
            let all_ended = async {
                for running in &alive {
                    // An error means that its task is gone, and so is the process.
                    let _ = running.ended.clone().wait_for(Option::is_some).await;
                }
            };
            if tokio::time::timeout(within, all_ended).await.is_ok() {
                return;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Process>> {
        self.processes.lock()
    }
}

impl Process {
    fn alive(&self) -> Option<Running> {
        let running = self.running.as_ref()?;
        running.ended.borrow().is_none().then(|| running.clone())
    }
}

impl Running {
    async fn signal(&self, signal: Signal) {
        self.asked.store(true, std::sync::atomic::Ordering::SeqCst);
        // The task is gone only when the process is.
        let _ = self.signals.send(signal).await;
    }
}

fn find<'a>(
    processes: &'a mut BTreeMap<String, Process>,
    name: &str,
) -> Result<&'a mut Process, Error> {
    if processes.contains_key(name) {
        return processes
            .get_mut(name)
            .ok_or_else(|| Error::new("unknown name"));
    }
    let names: Vec<_> = processes.keys().map(String::as_str).collect();
    Err(Error::new(format!(
        "there is no process {name}; the names are {}",
        names.join(", ")
    )))
}

fn spawn(program: &PathBuf, spec: &Spec, exits: mpsc::Sender<Exit>) -> Result<Running, Error> {
    let log = std::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&spec.log)
        .map_err(|error| Error::file("open", &spec.log, &error))?;
    let errors = log
        .try_clone()
        .map_err(|error| Error::file("open", &spec.log, &error))?;
    let mut command = Command::new(program);
    if spec.arguments.iter().any(|word| word == "--proxy") {
        // These usually exempt loopback, which would bypass the emulator.
        command.env_remove("NO_PROXY").env_remove("no_proxy");
    }
    let mut child = command
        .args(&spec.arguments)
        .arg("--exit-with-stdin")
        .stdin(Stdio::piped())
        .stdout(log)
        .stderr(errors)
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| Error::new(format!("cannot start {}: {error}", spec.name)))?;
    let pid = child.id().unwrap_or_default();
    let (signals, mut wanted) = mpsc::channel(4);
    let (tell, ended) = watch::channel(None);
    let running = Running {
        pid,
        asked: Arc::default(),
        signals,
        ended,
    };
    let asked = running.asked.clone();
    let name = spec.name.clone();
    let log = spec.log.clone();
    let watch = async move {
        // Held until the end: the child exits when its standard input closes.
        let _stdin = child.stdin.take();
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                // The child is not reaped yet, so its pid can't have been reused.
                Some(signal) = wanted.recv() => deliver(pid, signal),
            }
        };
        let how = describe(status);
        tell.send_replace(Some(how.clone()));
        if !asked.load(std::sync::atomic::Ordering::SeqCst) {
            // If the channel is full or closed, it has no reader any more.
            let _ = exits.try_send(Exit {
                name,
                pid,
                how,
                log,
            });
        }
    };
    drop(tasks::spawn(Kind::Worker, "child process", watch));
    Ok(running)
}

fn deliver(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // It fails only when the process has just ended, which is what was wanted.
        let _ = kill_process(pid, signal);
    }
}

fn describe(status: std::io::Result<ExitStatus>) -> String {
    match status {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("exit code {code}"),
            (None, Some(signal)) => format!("signal {signal}"),
            (None, None) => "an unknown status".to_owned(),
        },
        Err(error) => format!("an unknown status ({error})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(folder: &tempfile::TempDir, name: &str, script: &str) -> Spec {
        Spec {
            name: name.to_owned(),
            arguments: vec!["-c".to_owned(), script.to_owned(), "sh".to_owned()],
            log: folder.path().join("log"),
        }
    }

    #[tokio::test]
    async fn unexpected_exit_is_reported_without_restart() {
        let folder = tempfile::tempdir().unwrap();
        let (children, mut exits) = Children::new("/bin/sh".into());
        let pid = children.add(shell(&folder, "a", "exit 3")).unwrap();
        let exit = exits.recv().await.unwrap();
        assert_eq!(
            (exit.name.as_str(), exit.pid, exit.how.as_str()),
            ("a", pid, "exit code 3")
        );
        assert_eq!(children.pid("a"), None);
        assert_eq!(children.ended("a").as_deref(), Some("exit code 3"));
    }

    #[tokio::test]
    async fn stop_kill_start_work_and_requested_exits_are_not_reported() {
        let folder = tempfile::tempdir().unwrap();
        let (children, mut exits) = Children::new("/bin/sh".into());
        let first = children.add(shell(&folder, "a", "read line")).unwrap();
        assert!(
            children
                .start("a")
                .unwrap_err()
                .to_string()
                .contains("is already running")
        );
        assert_eq!(children.end("a", Signal::KILL).await.unwrap(), "signal 9");
        assert!(children.end("a", Signal::TERM).await.is_err());
        assert_ne!(children.start("a").unwrap(), first);
        assert_eq!(children.end("a", Signal::TERM).await.unwrap(), "signal 15");
        let error = children.start("b").unwrap_err().to_string();
        assert!(error.contains("no process b; the names are a"), "{error}");
        assert!(exits.try_recv().is_err());
    }

    #[tokio::test]
    async fn process_that_ignores_sigterm_is_killed() {
        let folder = tempfile::tempdir().unwrap();
        let (children, _deaths) = Children::new("/bin/sh".into());
        children
            .add(shell(
                &folder,
                "a",
                "trap '' TERM; while :; do read line || sleep 1; done",
            ))
            .unwrap();
        children.add(shell(&folder, "b", "read line")).unwrap();
        children.end_all().await;
        assert_eq!((children.pid("a"), children.pid("b")), (None, None));
    }
}
