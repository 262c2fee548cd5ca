//! Writes log lines to standard error on a thread of its own, so that a reader that stalls blocks nothing else (O-LOG-3).

use parking_lot::{Condvar, Mutex};
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The maximum size of the waiting lines: those of 8,000 calls. Further lines are dropped and counted.
const QUEUED_MAX: usize = 4 << 20;

/// How long an exiting process waits for the reader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: Queue = Queue::new();
static IS_STARTED: AtomicBool = AtomicBool::new(false);

/// The lines between the threads that log and the one that writes.
struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    written: Condvar,
}

struct State {
    lines: Vec<u8>,
    is_writing: bool,
    dropped: u64,
    /// The number of dropped lines that the log itself has not reported yet.
    unreported: u64,
}

fn count(lines: &[u8]) -> u64 {
    lines.iter().filter(|byte| **byte == b'\n').count() as u64
}

impl Queue {
    const fn new() -> Self {
        Self {
            state: Mutex::new(State {
                lines: Vec::new(),
                is_writing: false,
                dropped: 0,
                unreported: 0,
            }),
            filled: Condvar::new(),
            written: Condvar::new(),
        }
    }

    fn push(&self, lines: &[u8]) {
        let mut state = self.state.lock();
        if state.lines.len() + lines.len() > QUEUED_MAX {
            let dropped = count(lines);
            state.dropped += dropped;
            state.unreported += dropped;
        } else {
            state.lines.extend_from_slice(lines);
            self.filled.notify_one();
        }
    }

    /// Waits for lines, and writes them. Returns the number of lines that found the queue full since the last call.
    fn write_next(&self, out: &mut impl Write) -> u64 {
        let mut state = self.state.lock();
        self.filled
            .wait_while(&mut state, |state| state.lines.is_empty());
        let lines = std::mem::take(&mut state.lines);
        state.is_writing = true;
        drop(state);

        let result = out.write_all(&lines);

        let mut state = self.state.lock();
        if result.is_err() {
            state.dropped += count(&lines);
        }
        state.is_writing = false;
        self.written.notify_all();
        std::mem::take(&mut state.unreported)
    }

    fn flush(&self, timeout: Duration) {
        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        self.written
            .wait_while_for(&mut self.state.lock(), is_busy, timeout);
    }
}

/// Starts the thread, which lives as long as the process.
pub(super) fn start() -> io::Result<()> {
    let thread = std::thread::Builder::new().name("log-output".to_owned());
    thread.spawn(|| {
        loop {
            let lines = QUEUE.write_next(&mut io::stderr());
            if lines > 0 {
                tracing::warn!(
                    lines,
                    "dropped log lines, because their reader was too slow"
                );
            }
        }
    })?;
    IS_STARTED.store(true, Ordering::Release);
    Ok(())
}

/// Queues whole lines. A process without a log writes them immediately.
pub(super) fn write(lines: &[u8]) {
    if IS_STARTED.load(Ordering::Acquire) {
        QUEUE.push(lines);
    } else {
        let _or_closed = io::stderr().write_all(lines);
    }
}

/// Waits until the queued lines are written, for at most [`FLUSH_TIMEOUT`].
pub(super) fn flush() {
    QUEUE.flush(FLUSH_TIMEOUT);
}

/// The number of log lines that this process could not write.
pub fn dropped() -> u64 {
    QUEUE.state.lock().dropped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_log_3_full_queue_drops_and_counts_whole_lines() {
        let queue = Queue::new();
        let line = [b"x".repeat(1023), b"\n".to_vec()].concat();
        let fitting = QUEUED_MAX / line.len();
        for _ in 0..fitting + 3 {
            queue.push(&line);
        }
        queue.flush(Duration::ZERO);

        let mut out = Vec::new();
        assert_eq!(queue.write_next(&mut out), 3);
        assert_eq!(out, line.repeat(fitting));
        queue.push(b"later\n");
        assert_eq!(queue.write_next(&mut out), 0);
        assert!(out.ends_with(b"x\nlater\n"));
        assert_eq!(queue.state.lock().dropped, 3);
    }

    #[test]
    fn failed_write_is_counted_and_causes_no_further_line() {
        let queue = Queue::new();
        queue.push(b"one\ntwo\n");
        let mut full: &mut [u8] = &mut [];
        assert_eq!(queue.write_next(&mut full), 0);
        assert_eq!(queue.state.lock().dropped, 2);
    }
}
