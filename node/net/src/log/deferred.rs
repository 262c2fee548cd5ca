//! Deferred logging: a background thread formats lines in batches, so that no call waits for its log line.
//!
//! A deferred line has the time of its event, so it may follow lines that are a few milliseconds newer.

use super::{output, recent};
use crate::clock;
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::sync::OnceLock;
use std::thread::{self, Thread};
use std::time::Duration;
use std::{fmt, io};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// How long the thread collects events before it writes them.
const WAIT: Duration = Duration::from_millis(10);

/// Maximum number of queued events: 4 MB, or 800,000 a second. A caller that fills the queue formats them.
const WAITING_MAX: usize = 8192;

/// Number of lines in one write: 64 KB.
const TOGETHER: usize = 128;

/// The time of an event since 1970, and the closure that logs it.
type Event = (Duration, Box<dyn FnOnce() + Send>);

static WAITING: Mutex<Vec<Event>> = Mutex::new(Vec::new());

/// Held while events are written, so that they keep their order.
static WRITING: Mutex<()> = Mutex::new(());

static THREAD: OnceLock<Thread> = OnceLock::new();

thread_local! {
    /// The time of the deferred event that this thread is logging.
    static HAPPENED: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The second of the last deferred event, and its formatted text.
    static SECOND: RefCell<(Option<u64>, String)> = const { RefCell::new((None, String::new())) };
    /// The lines that this thread has formatted but not yet written.
    static LINES: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Starts the thread, which lives as long as the process.
pub(super) fn start() -> io::Result<()> {
    let started = thread::Builder::new().name("log".to_owned()).spawn(|| {
        loop {
            thread::park();
            thread::sleep(WAIT);
            flush();
        }
    })?;
    THREAD.get_or_init(|| started.thread().clone());
    Ok(())
}

/// Queues `log` for the logging thread. Calls it immediately in a process without that thread.
pub fn defer(log: impl FnOnce() + Send + 'static) {
    let Some(thread) = THREAD.get() else {
        return log();
    };
    let event: Event = (pontoon_host::clock::unix_time(), Box::new(log));
    let mut waiting = WAITING.lock();
    waiting.push(event);
    let number = waiting.len();
    drop(waiting);
    match number {
        1 => thread.unpark(),
        WAITING_MAX.. => flush(),
        _ => {}
    }
}

/// Formats all deferred lines, and passes them on.
pub(super) fn flush() {
    let _in_order = WRITING.lock();
    let events = std::mem::take(&mut *WAITING.lock());
    format(events, emit);
}

fn emit(lines: &[u8]) {
    recent::keep(lines);
    output::write(lines);
}

fn format(events: Vec<Event>, mut write: impl FnMut(&[u8])) {
    let mut events = events.into_iter().peekable();
    while events.peek().is_some() {
        for (happened, log) in events.by_ref().take(TOGETHER) {
            HAPPENED.set(Some(happened));
            log();
        }
        HAPPENED.set(None);
        LINES.with_borrow_mut(|lines| write(lines.drain(..).as_slice()));
    }
}

/// The time at the beginning of a line.
pub(super) struct Timer;

impl FormatTime for Timer {
    fn format_time(&self, to: &mut Writer<'_>) -> fmt::Result {
        let Some(happened) = HAPPENED.get() else {
            return SystemTime.format_time(to);
        };
        SECOND.with_borrow_mut(|(second, text)| {
            if second.replace(happened.as_secs()) != Some(happened.as_secs()) {
                *text = clock::utc(happened.as_secs()).replace('Z', ".");
            }
            to.write_str(text)
        })?;
        // The leading 1 keeps the zeros.
        to.write_str(&itoa::Buffer::new().format(1_000_000 + happened.subsec_micros())[1..])?;
        to.write_str("Z")
    }
}

/// The log writer. Buffers deferred lines, and passes all others on immediately.
pub(super) struct Output;

impl io::Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match HAPPENED.get() {
            Some(_) => LINES.with_borrow_mut(|lines| lines.extend_from_slice(line)),
            None => emit(line),
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_the_time_of_their_events_and_are_written_together_once_and_in_order() {
        let event = |number| -> Event {
            let happened = Duration::from_secs(86_400) + Duration::from_micros(number);
            (happened, Box::new(move || tracing::info!(number)))
        };
        let log = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_target(false);
        let log = log.with_timer(Timer).with_writer(|| Output).finish();
        let _log = tracing::subscriber::set_default(log);
        let mut writes = Vec::new();
        format((0..300).map(event).collect(), |lines| {
            writes.push(String::from_utf8(lines.to_vec()).unwrap());
        });
        let line = |number| format!("1970-01-02T00:00:00.{number:06}Z  INFO number={number}\n");
        assert_eq!(writes.concat(), (0..300).map(line).collect::<String>());
        assert_eq!((writes.len(), HAPPENED.get()), (3, None));
    }
}
