//! The log of a run: the lines of all its processes in order, each with the simulated time and the name of its process.

use parking_lot::Mutex;
use pontoon_host::{Host, Local};
use pontoon_net::clock;
use std::io;
use std::sync::{Arc, Once, OnceLock};
use tokio::time::Instant;
use tracing_subscriber::EnvFilter;

/// The variable with another log filter, such as `debug`.
const FILTER_VARIABLE: &str = "PONTOON_SIM_LOG";

/// The log and the name of the current process.
static DESTINATION: Local<OnceLock<(Log, Arc<str>)>> = Local::new(OnceLock::new);

/// The log of one run. Clones share it.
#[derive(Clone)]
pub(crate) struct Log {
    start: Instant,
    lines: Arc<Mutex<Vec<Line>>>,
}

struct Line {
    at: Instant,
    process: Arc<str>,
    text: String,
}

impl Log {
    pub(crate) fn new() -> Log {
        static SUBSCRIBE: Once = Once::new();
        SUBSCRIBE.call_once(|| {
            let filter = std::env::var(FILTER_VARIABLE);
            let filter = EnvFilter::new(filter.as_deref().unwrap_or(pontoon_net::log::FILTER));
            let subscriber = tracing_subscriber::fmt()
                .with_env_filter(filter)
                .with_ansi(false);
            subscriber.without_time().with_writer(|| Writer).init();
        });
        Log {
            start: clock::now(),
            lines: Arc::default(),
        }
    }

    /// Sends the events of a new host here.
    pub(crate) fn attach(&self, host: &Host, process: Arc<str>) {
        host.enter(|| DESTINATION.with(|slot| drop(slot.set((self.clone(), process)))));
    }

    pub(crate) fn add(&self, process: Arc<str>, text: String) {
        self.lines.lock().push(Line {
            at: clock::now(),
            process,
            text,
        });
    }

    /// The lines of the processes with this name, or of all.
    pub(crate) fn text(&self, of: Option<&str>) -> String {
        let lines = self.lines.lock();
        let lines = lines
            .iter()
            .filter(|line| of.is_none_or(|name| *line.process == *name));
        let format = |Line { at, process, text }: &Line| {
            format!(
                "{:9.3} {process} {text}\n",
                (*at - self.start).as_secs_f64()
            )
        };
        lines.map(format).collect()
    }
}

/// The log of the run that the calling process belongs to. It is for panic hooks, which have no [`crate::Sim`].
pub fn current_log() -> Option<String> {
    DESTINATION.with(|slot| slot.get().map(|(log, _)| log.text(None)))
}

/// Receives one formatted event per write.
struct Writer;

impl io::Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some((log, process)) = DESTINATION.with(|slot| slot.get().cloned()) {
            log.add(process, String::from_utf8_lossy(line).trim().to_owned());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
