//! Formats the fields of a text log line as `name=value`. The output equals that of `tracing_subscriber`, whose
//! formatter goes through terminal styling, which costs as much as the rest of a call's line.

use std::fmt::{self, Debug, Write as _};
use tracing::field::{Field, Visit};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::Writer;

/// The initial capacity, in bytes: enough for a call's line.
const CAPACITY: usize = 768;

/// Writes fields.
#[derive(Debug)]
pub(super) struct Fields;

impl<'writer> FormatFields<'writer> for Fields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> fmt::Result {
        // Each write to `writer` is a dynamic call.
        let mut line = Line(String::with_capacity(CAPACITY));
        fields.record(&mut line);
        writer.write_str(line.0.get(1..).unwrap_or_default())
    }
}

/// The fields so far, each after a space.
struct Line(String);

impl Line {
    /// Appends a field's name, and calls `value` to append its value.
    fn write(&mut self, field: &Field, value: impl FnOnce(&mut String)) {
        let name = field.name();
        // Skips the origin of a `log` crate record, which the line already shows.
        if name.starts_with("log.") {
            return;
        }
        self.0.push(' ');
        if name != "message" {
            self.0.push_str(name);
            self.0.push('=');
        }
        value(&mut self.0);
    }
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        let plain = |byte: u8| matches!(byte, b' '..=b'~') & (byte != b'"') & (byte != b'\\');
        // Without an early exit, the check is vectorized.
        match (
            field.name(),
            value.bytes().fold(true, |all, byte| all & plain(byte)),
        ) {
            ("message", _) => self.write(field, |to| to.push_str(value)),
            (_, true) => self.write(field, |to| to.extend(["\"", value, "\""])),
            (_, false) => self.record_debug(field, &value),
        }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.write(field, |to| to.push_str(itoa::Buffer::new().format(value)));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.write(field, |to| write!(to, "{value:?}").unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{self, Write};
    use std::sync::{Arc, Mutex};
    use tracing_subscriber::fmt;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(line)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn say() {
        let error = io::Error::other("no \"way\"\n");
        tracing::info!(
            text = "a b",
            odd = "a \"b\"\\\n\u{e9}\u{1b}",
            number = 7,
            below = -1,
            part = 0.5,
            yes = true,
            none = None::<u64>,
            shown = %"x y",
            %error,
            source = &error as &(dyn std::error::Error + 'static),
            "it has {}",
            "happened"
        );
        tracing::warn!("only text");
        tracing::warn!(only = 1);
    }

    #[test]
    fn output_matches_the_default_formatter() {
        let ours = Lines::default();
        let theirs = Lines::default();
        let plain = || fmt().without_time().with_ansi(false);
        let to = ours.clone();
        let subscriber = plain().fmt_fields(Fields).with_writer(move || to.clone());
        tracing::subscriber::with_default(subscriber.finish(), say);
        let to = theirs.clone();
        let subscriber = plain().with_writer(move || to.clone());
        tracing::subscriber::with_default(subscriber.finish(), say);
        let text = |lines: Lines| String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        let ours = text(ours);
        assert!(ours.contains("it has happened text=\"a b\""), "{ours}");
        assert_eq!(ours, text(theirs));
    }
}
