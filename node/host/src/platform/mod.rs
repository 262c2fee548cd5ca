//! Everything that is specific to Linux.

mod linux;

pub use linux::*;
