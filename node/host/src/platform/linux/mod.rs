//! The Linux implementation of the platform functions: direct I/O, socket options, process and socket lookup, and resource
//! usage.

mod files;
mod options;
mod packets;
mod processes;
mod sock_diag;
mod sockets;
mod usage;

pub use files::*;
pub use options::*;
pub use packets::*;
pub use processes::*;
pub use sockets::*;
pub use usage::*;
