//! Only Linux can reload a node, so these functions fail.

use std::fs::File;
use std::io::{self, ErrorKind::Unsupported};
use std::os::fd::{BorrowedFd, OwnedFd};

/// Unsupported.
pub fn packet_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Err(Unsupported.into())
}

/// Unsupported.
pub fn send_packet(
    _socket: BorrowedFd<'_>,
    _bytes: &[u8],
    _descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    Err(Unsupported.into())
}

/// Unsupported.
pub fn receive_packet(
    _socket: BorrowedFd<'_>,
    _buffer: &mut [u8],
) -> io::Result<(usize, Vec<OwnedFd>)> {
    Err(Unsupported.into())
}

/// Unsupported.
pub fn memory_file() -> io::Result<File> {
    Err(Unsupported.into())
}
