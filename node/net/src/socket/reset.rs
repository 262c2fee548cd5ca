//! Remembers that a write on a TCP socket has failed with a connection reset, so that reads report it too instead of a clean
//! EOF.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// The kernel reports a reset once. If a write gets that error, reads end as if the peer had closed cleanly, and a truncated
/// stream would look complete.
#[derive(Debug, Default)]
pub struct ResetLatch(AtomicBool);

impl ResetLatch {
    /// Records the error of a write.
    pub fn write_failed(&self, error: &io::Error) {
        let is_reset = error.kind() == io::ErrorKind::ConnectionReset;
        self.0.fetch_or(is_reset, Ordering::Relaxed);
    }

    /// Checks the end of the input.
    ///
    /// # Errors
    ///
    /// `ConnectionReset` if a write has consumed one.
    pub fn check_eof(&self) -> io::Result<()> {
        if self.0.load(Ordering::Relaxed) {
            Err(io::ErrorKind::ConnectionReset.into())
        } else {
            Ok(())
        }
    }
}
