//! Fallbacks for the Linux-specific functions, on macOS and Windows.

mod options;
#[cfg(unix)]
mod packets;
mod processes;
mod sockets;
#[cfg(unix)]
mod unix;

pub use options::*;
#[cfg(unix)]
pub use packets::*;
pub use processes::*;
pub use sockets::*;
#[cfg(unix)]
pub use unix::*;
