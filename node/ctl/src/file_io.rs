//! File input and output for CLI commands: size-limited reads, and atomic writes. The path `-` means standard input or output.

use pontoon_net::host::atomic_file;
use pontoon_net::text;
use std::fs;
use std::io::{self, Read, Write as _};
use std::path::Path;

/// Whether a path stands for standard input or output.
pub(super) fn is_stream(path: &Path) -> bool {
    path == Path::new("-")
}

/// Reads a file, or standard input. Fails with `advice` if it exceeds `max` bytes.
pub(super) fn read(path: &Path, max: usize, advice: &str) -> io::Result<Vec<u8>> {
    let too_large = || io::Error::other(format!("it exceeds {} MiB: {advice}", max >> 20));
    let source: Box<dyn Read> = if is_stream(path) {
        Box::new(io::stdin())
    } else if path.metadata()?.len() > max as u64 {
        return Err(too_large());
    } else {
        Box::new(fs::File::open(path)?)
    };
    let mut content = Vec::new();
    let length = source.take(max as u64 + 1).read_to_end(&mut content)?;
    (length <= max).then_some(content).ok_or_else(too_large)
}

/// As [`read`], for a text file.
pub(super) fn read_text(path: &Path, max: usize, advice: &str) -> io::Result<String> {
    let bytes = read(path, max, advice)?;
    Ok(text::decode(&bytes).map_err(io::Error::other)?.into_owned())
}

/// Writes to standard output, or replaces a file atomically.
pub(super) fn put(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    if is_stream(path) {
        io::stdout().write_all(content)
    } else {
        atomic_file::replace(path, content, mode)
    }
}
