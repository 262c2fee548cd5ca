//! Reports the exit of a worker's first process, with its last lines, to the `pontoon sidecar --install` that waits for it (K-OPS-3).

use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, PipeWriter, Read as _, Write as _};
use std::path::Path;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

/// Set if the sidecar runs as a service, to the directory of its files.
pub(crate) const SERVICE_VARIABLE: &str = "PONTOON_SERVICE";

/// The name of the report in that directory. It exists only during an installation.
pub(crate) const REPORT: &str = "first-start";

const TAIL_BYTES: usize = 4096;
const TAIL_LINES: usize = 15;

/// How long the output may take to end after the worker's exit.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

/// The content of the report, with its text for the user.
#[derive(Serialize, Deserialize)]
pub(crate) enum Failure {
    /// The worker's command has not run.
    PortTaken(String),
    Exited(String),
}

impl Failure {
    /// The first complete one in a report.
    #[cfg(unix)]
    pub(crate) fn read(report: &Path) -> Option<Self> {
        let bytes = std::fs::read(report).ok()?;
        Self::deserialize(&mut serde_json::Deserializer::from_slice(&bytes)).ok()
    }

    fn write(&self, mut report: File) {
        let _or_over = report.write_all(serde_json::json!(self).to_string().as_bytes());
    }
}

/// The report; `None` if no installation waits.
fn open_report() -> Option<File> {
    let path = Path::new(&std::env::var_os(SERVICE_VARIABLE)?).join(REPORT);
    File::options().append(true).open(path).ok()
}

/// Fails the installation that waits, if there is one.
pub(crate) fn report_taken_port(text: &str) {
    let is_empty = |report: &File| report.metadata().is_ok_and(|file| file.len() == 0);
    if let Some(report) = open_report().filter(is_empty) {
        Failure::PortTaken(text.to_owned()).write(report);
    }
}

pub(super) struct FirstStart {
    report: File,
    tail: Receiver<Vec<u8>>,
}

impl FirstStart {
    /// Also returns the pipe for the worker's output, which is copied to standard error. `None` if no installation waits.
    pub(super) fn watch() -> Option<(Self, PipeWriter)> {
        let report = open_report()?;
        let (mut output, writer) = io::pipe().ok()?;
        let (sender, tail) = mpsc::channel();
        let copy = move || {
            let mut tail = Vec::new();
            let mut chunk = [0; TAIL_BYTES];
            loop {
                let length = match output.read(&mut chunk) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Ok(0) | Err(_) => return sender.send(tail),
                    Ok(length) => length,
                };
                let _or_closed = io::stderr().write_all(&chunk[..length]);
                tail.extend_from_slice(&chunk[..length]);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
            }
        };
        std::thread::Builder::new().spawn(copy).ok()?;
        Some((Self { report, tail }, writer))
    }

    pub(super) fn report_exit(self, how: &str) {
        let tail = self.tail.recv_timeout(OUTPUT_TIMEOUT).unwrap_or_default();
        let tail = String::from_utf8_lossy(&tail);
        let lines = Vec::from_iter(tail.lines());
        let last = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n  ");
        Failure::Exited(format!("{how}. Its last lines:\n  {last}")).write(self.report);
    }
}
