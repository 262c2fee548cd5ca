//! Prints results on standard output.

use std::fmt::Display;
use std::io::Write as _;

/// Prints a line. Returns false if the output is closed, as after `| head`, which is not an error.
pub fn line(text: impl Display) -> bool {
    writeln!(std::io::stdout(), "{text}").is_ok()
}
