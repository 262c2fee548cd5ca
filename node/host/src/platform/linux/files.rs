//! Opens files for direct I/O (`O_DIRECT`) on file systems where that is durable, and determines the limit on open files.

use rustix::fs::{AtFlags, OFlags, StatxFlags, statx};
use rustix::process::Rlimit;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// File systems that overwrite in place: ext2 to ext4, and XFS (but for the first write after the
/// file was copied by reference). `statfs(2)` has the numbers.
const IN_PLACE: [u64; 2] = [0xef53, 0x5846_5342];

/// Reopens a file for direct writes of `block` bytes; `None` if a flush of the device would not make those durable.
pub fn open_direct(path: &Path, file: &File, block: usize) -> Option<File> {
    let system = rustix::fs::fstatfs(file).ok()?;
    if !IN_PLACE.contains(&(system.f_type as u64)) || is_buffered(file, block) {
        return None;
    }
    let flags = OFlags::DIRECT.bits() as i32;
    File::options()
        .write(true)
        .custom_flags(flags)
        .open(path)
        .ok()
}

/// Whether the kernel reports that even direct writes go through the page cache, as for encrypted files and journaled data.
/// Kernels before Linux 6.1 don't report it.
fn is_buffered(file: &File, block: usize) -> bool {
    let asked = StatxFlags::DIOALIGN;
    match statx(file, "", AtFlags::EMPTY_PATH, asked) {
        Ok(found) => {
            let told = found.stx_mask & asked.bits() != 0;
            let align = found.stx_dio_offset_align as usize;
            told && (align == 0 || !block.is_multiple_of(align))
        }
        Err(_) => false,
    }
}

/// The highest soft limit on open files that a process with these limits can set; `None` for no limit.
pub fn open_files_max(limit: Rlimit) -> Option<u64> {
    limit.maximum
}
