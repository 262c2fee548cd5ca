//! Limits openraft's warnings to one a minute per call site. While a node is down, it logs dozens a second.

use super::RepeatFilter;
use std::time::Duration;
use tracing::subscriber::Interest;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The minimum interval between two lines from one call site.
const QUIET_FOR: Duration = Duration::from_secs(60);

/// Filters by file and line.
#[derive(Debug)]
pub(super) struct OnceAMinute(RepeatFilter);

impl Default for OnceAMinute {
    fn default() -> Self {
        Self(RepeatFilter::every(QUIET_FOR))
    }
}

/// Whether this is an openraft warning. More verbose levels are not limited, because they were explicitly enabled.
fn repeats(metadata: &Metadata<'_>) -> bool {
    metadata.target().starts_with("openraft") && *metadata.level() == Level::WARN
}

impl<S: Subscriber> Layer<S> for OnceAMinute {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if repeats(metadata) {
            Interest::sometimes()
        } else {
            Interest::always()
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _context: Context<'_, S>) -> bool {
        let place = metadata.file().zip(metadata.line());
        match place.filter(|_| repeats(metadata)) {
            Some((file, line)) => self.0.is_due(&format!("{file}:{line}")),
            None => true,
        }
    }
}
